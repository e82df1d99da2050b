//! Uses `WAIT` to check that a master's replicas have received a connection's writes.
//!
//! `WAIT` blocks its connection until the replicas acknowledge or it times out. For that reason,
//! each connection has at most one `WAIT` in flight, which a background task sends on behalf of all
//! callers. Unless the user has set a count, [`automatic`] decides whether to wait, and when to
//! continue without a replica.
//!
//! # Invariants
//!
//! - **W1** A caller gets the result of a `WAIT` that was sent on the same connection after the
//!   caller asked for it.
//! - **W2** No caller depends on another caller being polled (P9).
//! - **W3** Other requests are delayed by at most one `WAIT`, and that delay does not count towards
//!   their timeouts. Missing replicas therefore do not make a connection look dead (P13).

pub(crate) mod automatic;
mod report;

use std::future::pending;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{join, join_all};
use redis::{Cmd, Value};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::replicas::automatic::Automatic;
use crate::error::{Fault, RefusalReason, TooFewReplicas};
use crate::telemetry::metrics::measurement::Measurement;
use crate::telemetry::metrics::record;
use crate::util::panic::catch_panic;
use crate::util::task::yield_once;

/// The timeout for `WAIT` is the command timeout divided by this number.
const WAITS_PER_COMMAND_TIMEOUT: u32 = 4;
/// `WAIT` takes its timeout in milliseconds, and treats 0 as no timeout.
const MIN_WAIT: Duration = Duration::from_millis(1);
/// `WAIT` delays the releases and heartbeats behind it, so it is kept short even if
/// `command_timeout` is long.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// How far a `WAIT` can overrun its timeout, given that we [wake the server](Connection::send_waking).
const SERVER_DELAY: Duration = Duration::from_millis(150);
/// More replicas than any master has, but few enough to be a valid argument everywhere.
const IMPOSSIBLE_REPLICAS: u32 = 1000;
/// How long after its timeout a `WAIT` has expired on a server that counts whole milliseconds.
const FIRST_WAKE_UP: Duration = Duration::from_millis(3);
/// This many pings cover most of a second, after which any server has had a tick.
const MAX_WAKE_UPS: u32 = 9;

/// The setting of `wait_for_replicas` for one connection.
#[derive(Clone)]
pub(crate) enum ReplicaWait {
    Off,
    Automatic(Arc<Automatic>),
    Explicit(RequiredReplicas),
}

impl ReplicaWait {
    /// Returns the replicas that a lease currently waits for, if any.
    pub(crate) fn required(&self) -> Option<RequiredReplicas> {
        match self {
            Self::Off => None,
            Self::Automatic(automatic) => automatic.required(),
            Self::Explicit(required) => Some(*required),
        }
    }

    pub(crate) fn is_explicit(&self) -> bool {
        matches!(self, Self::Explicit(_))
    }

    pub(crate) fn is_asking_witness(&self) -> bool {
        matches!(self, Self::Automatic(automatic) if automatic.is_asking_witness())
    }
}

/// How many replicas must confirm a write, and how quickly.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequiredReplicas {
    pub(crate) count: u32,
    pub(crate) command_timeout: Duration,
}

impl RequiredReplicas {
    /// Returns the timeout to pass to `WAIT`.
    fn timeout(self) -> Duration {
        let timeout = self.command_timeout / WAITS_PER_COMMAND_TIMEOUT;
        Duration::from_millis(timeout.clamp(MIN_WAIT, MAX_WAIT).as_millis() as u64)
    }

    /// Returns the longest time for which a `WAIT` can block its connection.
    fn max_block(self) -> Duration {
        self.timeout() + SERVER_DELAY
    }
}

type Outcome = Result<(), Fault>;

/// A caller that is waiting for the result of a `WAIT`.
pub(super) struct WaitCaller {
    result: oneshot::Sender<Outcome>,
    limit: WaitLimit,
}

impl WaitCaller {
    fn is_patient(&self) -> bool {
        self.limit == WaitLimit::None
    }
}

/// How long the reply to a `WAIT` is awaited.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitLimit {
    CommandTimeout,
    /// For as long as any caller needs it.
    None,
}

impl Connection {
    /// Waits until enough replicas have received every write that has completed on this connection.
    ///
    /// This may wait past the deadline, for as long as the `WAIT` can take, so that even a caller
    /// with little time left finds out how many replicas are missing.
    pub(crate) async fn wait_for_replicas(
        self: &Arc<Self>,
        required: RequiredReplicas,
        deadline: Instant,
    ) -> Outcome {
        let before = self.health.snapshot();
        let requested_at = Instant::now();
        let deadline = deadline.max(before.extend_deadline(requested_at) + required.max_block());
        tokio::select! {
            biased;
            outcome = self.join_next_wait(required, WaitLimit::CommandTimeout) => outcome,
            () = self.health.timed_out(requested_at, deadline) => Err(
                // The server has replied, so it must not be reported as silent.
                if self.replicas.is_asking_witness() {
                    self.unconfirmed(TooFewReplicas::NoWitness)
                } else {
                    self.health.give_up(before)
                }
            ),
        }
    }

    /// Like [`wait_for_replicas`](Self::wait_for_replicas), but without a timeout.
    pub(crate) async fn wait_for_replicas_patiently(
        self: &Arc<Self>,
        required: RequiredReplicas,
    ) -> Outcome {
        self.join_next_wait(required, WaitLimit::None).await
    }

    async fn join_next_wait(
        self: &Arc<Self>,
        required: RequiredReplicas,
        limit: WaitLimit,
    ) -> Outcome {
        let callers = self.replica_callers.get_or_init(|| {
            let (sender, callers) = mpsc::unbounded_channel();
            let task = serve_callers(Arc::downgrade(self), required, callers);
            self.transport.spawn_for_any_worker(task);
            sender
        });
        let (result, outcome) = oneshot::channel();
        // If the task has exited, this drops `result`, and `outcome` returns an error.
        let _ = callers.send(WaitCaller { result, limit });
        let why = "the connection's tokio runtime has shut down";
        outcome
            .await
            .unwrap_or_else(|_| Err(self.health.no_reply(why)))
    }

    /// Sends a `WAIT` for `count` replicas that returns almost immediately.
    pub(crate) async fn probe_wait(&self, count: u32, deadline: Instant) -> Result<Value, Fault> {
        let wait = wait_command(count, MIN_WAIT);
        self.send_waking(self.request(&wait, deadline), MIN_WAIT)
            .await
    }

    /// Fails if the server replies to `WAIT n` with `n` regardless of its replicas, as some proxies
    /// do (P14), or with an error.
    pub(crate) async fn refuse_fake_wait(&self, deadline: Instant) -> Outcome {
        match self.probe_wait(IMPOSSIBLE_REPLICAS, deadline).await? {
            Value::Int(confirmed) if confirmed >= IMPOSSIBLE_REPLICAS.into() => {
                let text = format!(
                    "WAIT claims that {confirmed} replicas have confirmed, so a proxy is replying \
                     without asking the server: connect to the server directly"
                );
                Err(self.refusal(text).because(RefusalReason::FakeWait))
            }
            _ => Ok(()),
        }
    }

    /// Awaits the reply to a `WAIT`. Once its `timeout` has passed, this sends pings at doubling
    /// intervals, because an idle server would only notice at its next tick, which can be a second away.
    ///
    /// One ping is not enough, because it can reach the server together with a delayed `WAIT`. The
    /// pings do not wait for each other, because their replies are queued behind that `WAIT`.
    async fn send_waking<T>(&self, wait: impl Future<Output = T>, timeout: Duration) -> T {
        let wake = async {
            sleep(timeout).await;
            let pings = (0..MAX_WAKE_UPS).map(|round| async move {
                sleep(FIRST_WAKE_UP * (1 << round)).await;
                self.ping_unrecorded().await
            });
            join_all(pings).await;
            pending().await
        };
        tokio::select! {
            biased;
            reply = wait => reply,
            never = wake => never,
        }
    }

    /// Creates the fault for a server on which `WAIT` is not available.
    pub(crate) fn missing_wait(&self, why: &str) -> Fault {
        let text = format!("wait_for_replicas needs the command WAIT, but {why}");
        self.refusal(text).because(RefusalReason::MissingCommand)
    }

    /// Decides whether the callers' writes count.
    async fn confirm_for(&self, required: RequiredReplicas, callers: &mut [WaitCaller]) -> Outcome {
        let shortfall = match &self.replicas {
            ReplicaWait::Automatic(automatic) => automatic.confirm(self, callers).await?,
            _ => self.send_wait(required, callers).await?,
        };
        shortfall.map_or(Ok(()), |cause| Err(self.unconfirmed(cause)))
    }

    /// Sends one `WAIT` for the callers. Returns the shortfall if too few replicas confirm.
    async fn send_wait(
        &self,
        required: RequiredReplicas,
        callers: &mut [WaitCaller],
    ) -> Result<Option<TooFewReplicas>, Fault> {
        let timeout = required.timeout();
        let wait = wait_command(required.count, timeout);
        let now = Instant::now();
        // The server processes nothing else on this connection during the `WAIT`, so give other
        // requests extra time (W3).
        let _blocked = self.health.block_until(now + required.max_block());
        let reply = if callers.iter().any(WaitCaller::is_patient) {
            let all_gone = join_all(callers.iter_mut().map(|caller| caller.result.closed()));
            // The next `WAIT` must not be sent while this one can still block the connection (W3).
            let unwanted = join(all_gone, sleep(required.max_block()));
            tokio::select! {
                biased;
                reply = self.send_waking(self.send_patiently(None, wait), timeout) => reply?,
                _ = unwanted => return Err(self.health.no_reply("no answer in time")),
            }
        } else {
            let request = self.request(&wait, now + required.command_timeout);
            self.send_waking(request, timeout).await?
        };
        match reply {
            Value::Int(confirmed) if confirmed >= required.count.into() => Ok(None),
            Value::Int(confirmed) => {
                record(Measurement::TooFewReplicas);
                Ok(Some(TooFewReplicas::Count {
                    confirmed,
                    required: required.count,
                    timeout,
                }))
            }
            other => Err(self.unexpected(&other)),
        }
    }

    /// Creates the fault for a write that does not count. Without any replica, the address may
    /// already lead to a new master (C7).
    fn unconfirmed(&self, cause: TooFewReplicas) -> Fault {
        let has_replica = matches!(cause, TooFewReplicas::Count { confirmed: 1.., .. });
        self.health.set_may_be_demoted(!has_replica);
        Fault::temporary(self.server(), cause)
    }
}

fn wait_command(count: u32, timeout: Duration) -> Cmd {
    let millis = timeout.as_millis() as u64;
    redis::cmd("WAIT").arg(count).arg(millis).take()
}

/// Sends one `WAIT` at a time, each on behalf of all callers that have asked so far (W1). Exits
/// when the connection is dropped.
async fn serve_callers(
    connection: Weak<Connection>,
    required: RequiredReplicas,
    mut requests: mpsc::UnboundedReceiver<WaitCaller>,
) {
    let mut callers = Vec::new();
    while requests.recv_many(&mut callers, usize::MAX).await > 0 {
        // The reply to a batch wakes its callers one by one, so let the others join this `WAIT`.
        yield_once().await;
        callers.extend(std::iter::from_fn(|| requests.try_recv().ok()));
        callers.retain(|caller| !caller.result.is_closed());
        if callers.is_empty() {
            continue;
        }
        let Some(connection) = connection.upgrade() else {
            return;
        };
        let outcome = connection.confirm_for(required, &mut callers).await;
        for caller in callers.drain(..) {
            // The waker may run user code, which can panic.
            catch_panic(|| caller.result.send(outcome.clone()));
        }
    }
}
