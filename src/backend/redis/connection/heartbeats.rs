//! Combines the heartbeats of a crowd of waiters for one shared lock into *heartbeat groups*.
//!
//! Every waiting reader sends its own heartbeats, and so do many waiters for permits. Sent one by one,
//! they can keep the server too busy for any other lock. Each waiter still decides when to send a
//! heartbeat, so the rules of the queue (G1 to G6) do not change.
//!
//! # Invariants
//!
//! - **H1** Grouping starts when [`BUSY_THRESHOLD`] other heartbeats for the lock are in flight, and
//!   ends when none has arrived since the last group. A heartbeat waits for at most [`MAX_DELAY`].
//! - **H2** A group never adds a waiter to the queue. A member either gets the reply that its own
//!   script would have given, or falls back to that script.
//! - **H3** A group is sent once. A member that is cancelled or times out before then is left out, so
//!   its heartbeat never follows its release on this connection (P10).
//! - **H4** A group can grant the lock, so it is not sent during a failover or on a broken connection.
//!   `restart_grace` only has to be checked before joining, because a connection's grace period never
//!   starts again (P15).
//! - **H5** Each member has its own deadline, and no member depends on another being polled.

use std::collections::HashMap;
use std::iter;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use redis::{Cmd, Value};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::transport::{Request, reply_to};
use crate::backend::redis::errors::failure::Failure;
use crate::backend::redis::script::{Argument, Script, Scripts};
use crate::backend::{Claim, Fences};
use crate::error::Fault;
use crate::types::kind::{Demand, Kind};
use crate::types::options::whole_millis;
use crate::util::clock::{Clock, Moment};
use crate::util::panic::catch_panic;

const BUSY_THRESHOLD: usize = 8;
/// The maximum number of members in a group. The server is blocked while it runs one.
const MAX_MEMBERS: usize = 256;
/// The longest wait for the reply to the previous group. On a slow link, waiting for a whole round trip
/// would leave too little of a short lease.
const MAX_DELAY: Duration = Duration::from_millis(20);
/// That wait is shorter if the queue in Redis is. On a slow link, even a small crowd has many heartbeats
/// in flight. It adds little load, and delaying it would slow down its handovers.
const DELAY_PER_WAITER: Duration = Duration::from_micros(20);
/// Stands for the common reply of `shared_heartbeats.lua`.
const BEHIND: Value = Value::Int(0);

/// A lock's key, and whether it is a semaphore. The script only checks the kind of one member.
type LockId = (Arc<str>, bool);
/// A member's reply and when its group was sent, or `None` if it has to send its own heartbeat.
type MemberReply = Result<Option<(Value, Moment)>, Fault>;

/// The heartbeats that are in flight on one connection.
#[derive(Default)]
pub(super) struct Heartbeats {
    crowds: Mutex<HashMap<LockId, Crowd>>,
}

/// The heartbeats for one lock.
#[derive(Default)]
struct Crowd {
    in_flight: usize,
    /// The number of waiters in all processes, according to the last group.
    queue_length: u32,
    /// The members of the next groups. This is `Some` while a task is sending groups.
    collected: Option<Vec<Member>>,
}

struct Member {
    claim: Arc<Claim>,
    demand: Demand,
    deadline: Instant,
    reply: oneshot::Sender<MemberReply>,
}

/// What it takes to send a lock's groups. This is the same for all of their members.
pub(crate) struct GroupSender {
    pub(crate) scripts: Arc<Scripts>,
    pub(crate) clock: Clock,
    /// `None` for permits.
    pub(crate) data_age: Option<[u64; 2]>,
    pub(crate) is_failing_over: Box<dyn Fn() -> bool + Send + Sync>,
}

/// Counts a heartbeat as in flight until it is dropped.
pub(crate) struct Heartbeat {
    connection: Arc<Connection>,
    lock: LockId,
    demand: Demand,
    /// Whether there are enough other heartbeats for this one to join a group (H1).
    pub(crate) is_crowded: bool,
}

impl Heartbeat {
    /// Returns `None` for a mutex or a writer, which only have one contender in each process (K2).
    pub(crate) fn begin(connection: &Arc<Connection>, claim: &Claim) -> Option<Self> {
        let demand = claim.kind.demand().filter(|_| claim.kind != Kind::Writer)?;
        let lock = (Arc::clone(claim.key.name()), claim.kind.is_permits());
        let is_crowded = connection.heartbeats.update(&lock, |crowd| {
            crowd.in_flight += 1;
            crowd.in_flight > BUSY_THRESHOLD || crowd.collected.is_some()
        });
        Some(Self {
            connection: Arc::clone(connection),
            lock,
            demand,
            is_crowded,
        })
    }

    /// Joins the next group, and waits for its reply.
    pub(crate) async fn send_in_group(
        &self,
        claim: &Arc<Claim>,
        sender: GroupSender,
        deadline: Instant,
    ) -> MemberReply {
        let connection = &self.connection;
        let (reply, receiver) = oneshot::channel();
        let member = Member {
            claim: Arc::clone(claim),
            demand: self.demand,
            deadline,
            reply,
        };
        let needs_task = connection.heartbeats.update(&self.lock, |crowd| {
            let needs_task = crowd.collected.is_none();
            crowd.collected.get_or_insert_default().push(member);
            needs_task
        });
        if needs_task {
            let task = sender.run(Arc::clone(connection), self.lock.clone());
            connection.transport.spawn_for_any_worker(task);
        }
        let reply = connection.health.shared_outcome(receiver, deadline).await?;
        reply.unwrap_or(Ok(None))
    }
}

impl Drop for Heartbeat {
    fn drop(&mut self) {
        // This also waits for a group that another thread is submitting (H3).
        let heartbeats = &self.connection.heartbeats;
        heartbeats.update(&self.lock, |crowd| crowd.in_flight -= 1);
    }
}

impl Heartbeats {
    /// Calls `change` on a lock's entry, and removes the entry if it is no longer needed.
    fn update<T>(&self, lock: &LockId, change: impl FnOnce(&mut Crowd) -> T) -> T {
        let mut crowds = self.crowds.lock();
        let crowd = crowds.entry(lock.clone()).or_default();
        let result = change(crowd);
        if crowd.in_flight == 0 && crowd.collected.is_none() {
            crowds.remove(lock);
        }
        result
    }
}

struct Group {
    members: Vec<Member>,
    sent: Moment,
    /// `None` if the group must not be sent (H4).
    request: Option<Request>,
}

impl GroupSender {
    /// Sends what has been collected after each reply or a short delay, until that is nothing.
    async fn run(self, connection: Arc<Connection>, lock: LockId) {
        loop {
            let may_send = !(self.is_failing_over)() && !connection.is_broken();
            let groups = connection.heartbeats.update(&lock, |crowd| {
                crowd.collected.take_if(|members| members.is_empty());
                let members = mem::take(crowd.collected.as_mut()?).into_iter();
                let mut members = members
                    .filter(|member| !member.reply.is_closed())
                    .peekable();
                let next_group = || {
                    members.peek()?;
                    let members = Vec::from_iter(members.by_ref().take(MAX_MEMBERS));
                    // Leases count from this stamp, so it is taken before sending (G2, P3).
                    let sent = self.clock.now();
                    let command = may_send.then(|| self.command(&connection, &members, sent));
                    let request = command.map(|command| connection.transport.submit(None, command));
                    Some(Group {
                        members,
                        sent,
                        request,
                    })
                };
                Some((
                    Vec::from_iter(iter::from_fn(next_group)),
                    crowd.queue_length,
                ))
            });
            let Some((groups, queue_length)) = groups else {
                return;
            };
            let deliveries = groups
                .into_iter()
                .map(|group| group.deliver(Arc::clone(&connection), lock.clone()));
            let delay = MAX_DELAY.min(DELAY_PER_WAITER * queue_length);
            let _ = timeout(delay, tokio::spawn(join_all(deliveries))).await;
        }
    }

    fn command(&self, connection: &Connection, members: &[Member], sent: Moment) -> Cmd {
        let (stamp, channel) = (sent.nanos(), &connection.channel);
        let record = |Member { claim, demand, .. }: &Member| {
            let (life, ttl) = (whole_millis(claim.waiter_ttl()), claim.ttl_millis());
            let Demand { weight, limit } = demand;
            // These kinds of lock are never handed over, so they need one fencing token.
            format!("{life} {ttl} 1 {stamp} {weight} {limit} {channel}")
        };
        let records: Vec<_> = members.iter().map(record).collect();
        let mut arguments = vec![Argument::Number(Fences::floor(1).first)];
        arguments.extend(match self.data_age {
            Some(age) => age.map(Argument::Number),
            None => [Argument::Text(""); 2],
        });
        for (member, record) in members.iter().zip(&records) {
            arguments.extend([Argument::Text(&member.claim.value), Argument::Text(record)]);
        }
        let keys = members[0].claim.key.shared();
        let script = self.scripts.get(Script::SharedHeartbeats);
        if connection.script_loads.begin_once(Script::SharedHeartbeats) {
            script.eval(&keys, &arguments, channel)
        } else {
            script.evalsha(&keys, &arguments, channel)
        }
    }
}

impl Group {
    /// Gives each member its part of the reply.
    async fn deliver(mut self, connection: Arc<Connection>, lock: LockId) {
        let items = self.reply(&connection).await;
        if let Ok([.., Value::Int(length)]) = items.as_deref() {
            let heartbeats = &connection.heartbeats;
            heartbeats.update(&lock, |crowd| crowd.queue_length = *length as u32);
        }
        for (index, member) in self.members.into_iter().enumerate() {
            let reply = items.as_ref().map(|items| match items.get(index + 1)? {
                Value::Nil => None,
                own if *own == BEHIND => Some((items[0].clone(), self.sent)),
                own => Some((own.clone(), self.sent)),
            });
            // The waker may run user code, which can panic.
            catch_panic(|| member.reply.send(reply.map_err(Fault::clone)));
        }
    }

    /// Waits for the items of the reply. There are none if every member has to fall back (H2).
    async fn reply(&mut self, connection: &Connection) -> Result<Vec<Value>, Fault> {
        let Some(request) = self.request.take() else {
            return Ok(Vec::new());
        };
        let deadlines = self.members.iter().map(|member| member.deadline);
        let deadline = deadlines.fold(Instant::now(), Instant::max);
        match connection.health.reply(reply_to(request), deadline).await {
            Ok(Value::Array(items)) if items.len() == self.members.len() + 2 => Ok(items),
            Err(Failure::Fault(fault)) if !fault.is_error_reply() => Err(fault),
            Err(Failure::NoScript(_)) => {
                connection.script_loads.forget(Script::SharedHeartbeats);
                Ok(Vec::new())
            }
            // The members' own calls follow redirections, log in again and explain errors.
            _ => Ok(Vec::new()),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::{BoxFuture, join};
    use std::sync::atomic::{AtomicBool, Ordering};
    use tokio::io::{AsyncReadExt, DuplexStream};

    use super::*;
    use crate::backend::redis::connection::tests::connection;
    use crate::types::key::Key;
    use crate::types::options::COUNTER_TTL;

    const SECOND: Duration = Duration::from_secs(1);

    /// A connection to a server that never replies.
    struct Fixture {
        connection: Arc<Connection>,
        stream: DuplexStream,
        is_failing_over: Arc<AtomicBool>,
    }

    impl Fixture {
        async fn new() -> Self {
            let (connection, stream) = connection().await;
            Self {
                connection: Arc::new(connection),
                stream,
                is_failing_over: Arc::default(),
            }
        }

        /// Adds a member to the next group, which is sent when the test yields.
        fn join(&self, value: &str, limit: Duration) -> BoxFuture<'static, MemberReply> {
            let key = Arc::new(Key::new("", "k".to_owned()));
            let claim = Arc::new(Claim::new(key, value.into(), Kind::Reader, SECOND));
            let heartbeat = Heartbeat::begin(&self.connection, &claim).unwrap();
            let is_failing_over = Arc::clone(&self.is_failing_over);
            let sender = GroupSender {
                scripts: Arc::new(Scripts::new(COUNTER_TTL)),
                clock: Clock::paused_or_system(),
                data_age: None,
                is_failing_over: Box::new(move || is_failing_over.load(Ordering::Relaxed)),
            };
            let deadline = Instant::now() + limit;
            let mut call =
                async move { heartbeat.send_in_group(&claim, sender, deadline).await }.boxed();
            assert!((&mut call).now_or_never().is_none());
            call
        }

        /// Returns what is written within `time`.
        async fn written(&mut self, time: Duration) -> String {
            let mut bytes = Vec::new();
            let _ = timeout(time, self.stream.read_to_end(&mut bytes)).await;
            String::from_utf8(bytes).unwrap()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn p13_each_member_times_out_at_its_own_deadline() {
        let (f, start) = (Fixture::new().await, Instant::now());
        let time_to_fail = |limit| {
            f.join("ann", limit)
                .map(|reply| reply.map_err(|_| start.elapsed()))
        };
        let (long, short) = join(time_to_fail(5 * SECOND), time_to_fail(SECOND / 10)).await;
        assert_eq!((long, short), (Err(5 * SECOND), Err(SECOND / 10)));
        assert!(f.connection.heartbeats.crowds.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn p10_a_cancelled_member_is_left_out_and_an_unpolled_one_is_sent_once() {
        let mut f = Fixture::new().await;
        drop(f.join("reader:cancelled", SECOND));
        let _unpolled = f.join("reader:unpolled", SECOND);
        let written = f.written(5 * SECOND).await;
        assert!(!written.contains("reader:cancelled"));
        assert_eq!(written.matches("reader:unpolled").count(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_group_waits_briefly_for_the_previous_one_and_only_if_the_queue_is_long() {
        for (queue_length, is_delayed) in [(50, false), (50_000, true)] {
            let mut f = Fixture::new().await;
            let _first = f.join("reader:first", SECOND);
            let heartbeats = &f.connection.heartbeats;
            heartbeats.update(&("k".into(), false), |it| it.queue_length = queue_length);
            assert!(f.written(SECOND / 200).await.contains("reader:first"));
            let _second = f.join("reader:second", SECOND);
            assert_eq!(f.written(SECOND / 200).await.is_empty(), is_delayed);
            assert_eq!(f.written(SECOND / 50).await.is_empty(), !is_delayed);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn p1_a_group_is_not_sent_if_the_master_comes_into_doubt_after_its_members_joined() {
        let incidents: [fn(&Fixture); 2] = [
            |f| f.is_failing_over.store(true, Ordering::Relaxed),
            |f| f.connection.health.set_abandoned("replaced"),
        ];
        for incident in incidents {
            let mut f = Fixture::new().await;
            let member = f.join("ann", SECOND);
            incident(&f);
            assert!(matches!(member.await, Ok(None)));
            assert_eq!(f.written(SECOND).await, "");
        }
    }
}
