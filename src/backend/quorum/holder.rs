//! Asks the servers of a quorum who holds a lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, timeout_at};

use crate::backend::fan_out::FanOut;
use crate::backend::quorum::Quorum;
use crate::backend::quorum::majority::{Stragglers, nth_smallest_ttl};
use crate::backend::reply::WatchReply;
use crate::backend::server_health::Access;
use crate::error::Fault;
use crate::types::holder::{Holder, Holders};
use crate::types::key::Key;
use crate::types::kind::Kind;

/// What the replies of a majority say about a lock.
pub(super) enum Verdict {
    Agreed(Holders),
    /// Whether each of `values` holds the lock depends on the servers that did not reply (P13).
    Undecided {
        values: Vec<Vec<u8>>,
        fault: Fault,
    },
}

impl Verdict {
    pub(super) fn into_holders(self) -> Result<Holders, Fault> {
        match self {
            Self::Agreed(holders) => Ok(holders),
            Self::Undecided { fault, .. } => Err(fault),
        }
    }
}

/// What the servers have reported about a lock and its queues.
pub(super) struct Survey {
    verdict: Verdict,
    /// Whether waiters are using so many queues that none of them can win a majority. A server with
    /// waiters passes its key from one to the next, and never votes for a waiter of another queue.
    pub(super) is_deadlocked: bool,
}

impl Survey {
    pub(super) fn into_holder(self) -> Result<Option<Holder>, Fault> {
        Ok(self.verdict.into_holders()?.holders.into_iter().next())
    }
}

impl Quorum {
    /// Finds the holder that a majority agrees on, and whether the queues are deadlocked. Intended for a
    /// waiter that will ask again.
    ///
    /// This only waits briefly for an unresponsive server. The replies disagree whenever the lock
    /// changes hands between them, and that is exactly when the next waiter needs to act quickly.
    pub(super) async fn survey(&self, key: &Arc<Key>, timeout: Duration) -> Result<Survey, Fault> {
        let requests = self.send_to_all(|server| {
            let key = Arc::clone(key);
            async move {
                // Measure the reply time, so that a server that has slowed down gets longer next
                // time.
                let request = server.backend.holders(&key, Kind::Mutex, 1, timeout);
                server.timed(Access::Read, request).await
            }
        });
        self.agree_on_holders(requests, Stragglers::Skip).await
    }

    /// Returns the holder that a [`survey`](Self::survey) finds.
    pub(super) async fn holder(
        &self,
        key: &Arc<Key>,
        timeout: Duration,
    ) -> Result<Option<Holder>, Fault> {
        self.survey(key, timeout).await?.into_holder()
    }

    /// Asks every server for the holder and the waiters.
    pub(super) async fn query_holders(
        &self,
        key: &Arc<Key>,
        max_waiters: usize,
        timeout: Duration,
    ) -> Result<Verdict, Fault> {
        let requests = self.send_to_all(|server| {
            let key = Arc::clone(key);
            async move {
                let request = server
                    .backend
                    .holders(&key, Kind::Mutex, max_waiters, timeout);
                server.record(Access::Read, request.await)
            }
        });
        let survey = self.agree_on_holders(requests, Stragglers::Await).await?;
        Ok(survey.verdict)
    }

    /// Returns the holder that a majority agrees on, and asks to be notified when the key
    /// changes. The servers that replied form a majority, so the next holder must write to at least
    /// one of them.
    pub(super) async fn watch_mutex(
        &self,
        key: &Arc<Key>,
        timeout: Duration,
    ) -> Result<WatchReply, Fault> {
        let do_all_track = Arc::new(AtomicBool::new(true));
        let requests = self.send_to_all(|server| {
            let (key, do_all_track) = (Arc::clone(key), Arc::clone(&do_all_track));
            async move {
                let reply = server.backend.watch(&key, Kind::Mutex, timeout).await;
                let reply = server.record(Access::Read, reply)?;
                do_all_track.fetch_and(reply.is_tracked, Ordering::Relaxed);
                Ok(reply.holders)
            }
        });
        let survey = self.agree_on_holders(requests, Stragglers::Await).await?;
        Ok(WatchReply {
            holders: survey.verdict.into_holders()?,
            is_tracked: do_all_track.load(Ordering::Relaxed),
        })
    }

    /// Finds the holder that a majority agrees on. The waiters are taken from the server that
    /// reports the most, because its queue is the one in use.
    async fn agree_on_holders(
        &self,
        mut requests: FanOut<Result<Holders, Fault>>,
        stragglers: Stragglers,
    ) -> Result<Survey, Fault> {
        let mut found = Holders::default();
        // One entry per server that has replied, which is `None` if the key is free there.
        let mut named: Vec<Option<Holder>> = Vec::new();
        let mut faults = Vec::new();
        let mut queues = 0;
        let start = Instant::now();
        let mut deadline = None;
        loop {
            let next = match deadline {
                Some(deadline) => timeout_at(deadline, requests.next()).await.ok().flatten(),
                None => requests.next().await,
            };
            let Some((_, reply)) = next else { break };
            let reply = match reply {
                Ok(reply) => reply,
                Err(fault) => {
                    faults.push(fault);
                    continue;
                }
            };
            queues += usize::from(reply.waiting > 0 && !reply.holders.is_empty());
            if reply.waiting > found.waiting {
                (found.waiting, found.waiters) = (reply.waiting, reply.waiters);
            }
            let holder = reply.holders.into_iter().next();
            named.push(holder.clone());
            let agreeing = named
                .iter()
                .filter(|other| value_of(other) == value_of(&holder));
            if agreeing.clone().count() >= self.majority {
                *self.last_majority.lock() = Instant::now();
                // The holder loses this majority as soon as the first of these keys expires.
                let ttls = agreeing
                    .clone()
                    .flatten()
                    .map(|holder| holder.ttl)
                    .collect();
                let ttl = nth_smallest_ttl(ttls, 1);
                let since = latest_grant(agreeing.flatten());
                found.holders.extend(holder.map(|holder| Holder {
                    ttl,
                    since,
                    ..holder
                }));
                // A follower sends nothing else to most servers, so these requests have to run to
                // their end to show that a server has stopped replying.
                requests.finish_in_background();
                return Ok(Survey {
                    verdict: Verdict::Agreed(found),
                    is_deadlocked: false,
                });
            }
            if stragglers == Stragglers::Skip && named.len() == self.majority {
                deadline = Some(self.straggler_deadline(start, &requests));
            }
        }
        let silent = requests
            .servers()
            .map(|member| self.servers[member].backend.server());
        faults
            .extend(silent.map(|server| Fault::no_reply(&server, "it is slower than the others")));
        requests.finish_in_background();
        if named.len() < self.majority {
            return Err(self.no_majority(&faults));
        }
        *self.last_majority.lock() = Instant::now();
        let may_have_majority = |holder: &&Holder| {
            let agreeing = named
                .iter()
                .flatten()
                .filter(|other| other.value == holder.value);
            agreeing.count() + faults.len() >= self.majority
        };
        let possible = named.iter().flatten().filter(may_have_majority);
        let values: Vec<_> = possible.map(|holder| holder.value.clone()).collect();
        let verdict = if values.is_empty() {
            Verdict::Agreed(found)
        } else {
            let fault = self.no_majority(&faults);
            Verdict::Undecided { values, fault }
        };
        let rival_queues = queues.saturating_sub(1);
        Ok(Survey {
            verdict,
            is_deadlocked: named.len() - rival_queues < self.majority,
        })
    }
}

/// Returns the latest grant time that the servers report, or `None` if any of them is unknown. An
/// individual server may report the previous holder's time, because the queue passes the key to a
/// waiter without writing the counter.
///
/// The time can be unknown on a server that only got the key when it was repaired.
fn latest_grant<'a>(holders: impl Iterator<Item = &'a Holder>) -> Option<SystemTime> {
    let times: Option<Vec<_>> = holders.map(|holder| holder.since).collect();
    times?.into_iter().max()
}

fn value_of(holder: &Option<Holder>) -> Option<&[u8]> {
    holder.as_ref().map(|holder| holder.value.as_slice())
}
