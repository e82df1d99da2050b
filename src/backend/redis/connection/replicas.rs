//! Asks a master, by `WAIT`, whether its replicas have what was written over a connection.
//!
//! `WAIT` blocks its connection until the replicas have confirmed, or until its own timeout. So the
//! callers of a connection share one `WAIT` at a time, and a task sends it for them.
//!
//! # Invariants
//!
//! * **W1** A caller gets the result of a `WAIT` that was sent after the caller asked, over the same
//!   connection.
//! * **W2** No caller depends on another caller being polled (P9).
//! * **W3** Other requests wait behind at most one `WAIT`, and that time does not count towards their
//!   timeouts. So missing replicas do not make a connection look dead (P13).

use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::Value;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::error::{Fault, TooFewReplicas};
use crate::telemetry::metrics::fact::Fact;
use crate::telemetry::metrics::record;
use crate::util::panic::catch_panic;

/// The timeout of `WAIT` is the timeout of a command divided by this.
const WAITS_PER_COMMAND_TIMEOUT: u32 = 4;
/// `WAIT` counts in milliseconds, and 0 would mean no timeout.
const MIN_WAIT: Duration = Duration::from_millis(1);
/// Releases and heartbeats are held up behind a `WAIT`, so it stays short even if `command_timeout` is
/// long.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// An idle server checks timeouts only ten times a second, so a `WAIT` can end this much too late.
const SERVER_DELAY: Duration = Duration::from_millis(150);

/// How many replicas have to confirm a write, and how soon.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequiredReplicas {
    count: u32,
    command_timeout: Duration,
}

impl RequiredReplicas {
    /// Returns `None` if no replica is required.
    pub(crate) fn new(count: u32, command_timeout: Duration) -> Option<Self> {
        (count > 0).then_some(Self {
            count,
            command_timeout,
        })
    }

    /// The timeout that `WAIT` is sent with.
    fn timeout(self) -> Duration {
        let timeout = self.command_timeout / WAITS_PER_COMMAND_TIMEOUT;
        Duration::from_millis(timeout.clamp(MIN_WAIT, MAX_WAIT).as_millis() as u64)
    }

    /// How long a `WAIT` can block its connection.
    fn max_block(self) -> Duration {
        self.timeout() + SERVER_DELAY
    }
}

type Outcome = Result<(), Fault>;

impl Connection {
    /// Waits until enough replicas have every write that has had its reply over this connection.
    ///
    /// Waits past the deadline for as long as the `WAIT` may take, so that a caller with little time
    /// still learns how many replicas are missing.
    pub(crate) async fn wait_for_replicas(
        self: &Arc<Self>,
        required: RequiredReplicas,
        deadline: Instant,
    ) -> Outcome {
        let before = self.health.snapshot();
        let asked = Instant::now();
        let deadline = deadline.max(before.extend_deadline(asked) + required.max_block());
        let callers = self.replica_callers.get_or_init(|| {
            let (sender, callers) = mpsc::unbounded_channel();
            let task = serve_callers(Arc::downgrade(self), required, callers);
            self.transport.spawn_for_any_worker(task);
            sender
        });
        let (caller, outcome) = oneshot::channel();
        // If the task has ended, `caller` is dropped, which `outcome` reports.
        let _ = callers.send(caller);
        tokio::select! {
            biased;
            outcome = outcome => {
                outcome.unwrap_or_else(|_| Err(self.health.no_reply("its runtime has ended")))
            }
            () = self.health.timed_out(asked, deadline) => Err(self.health.give_up(before)),
        }
    }

    /// Sends one `WAIT`. Fails if too few replicas confirm.
    async fn send_wait(&self, required: RequiredReplicas) -> Outcome {
        let timeout = required.timeout();
        let mut wait = redis::cmd("WAIT");
        wait.arg(required.count).arg(timeout.as_millis() as u64);
        let now = Instant::now();
        // The server serves nothing else on this connection meanwhile, so other requests get more time
        // (W3).
        let _blocked = self.health.block_until(now + required.max_block());
        match self.request(&wait, now + required.command_timeout).await? {
            Value::Int(confirmed) if confirmed >= required.count.into() => Ok(()),
            Value::Int(confirmed) => {
                record(Fact::TooFewReplicas);
                self.health.set_may_be_deposed(confirmed == 0);
                let cause = TooFewReplicas {
                    confirmed,
                    required: required.count,
                    timeout,
                };
                Err(Fault::temporary(self.server(), cause))
            }
            other => Err(self.unexpected(&other)),
        }
    }
}

/// Sends one `WAIT` after the other, each for the callers that have asked by then (W1). Ends with the
/// connection.
async fn serve_callers(
    connection: Weak<Connection>,
    required: RequiredReplicas,
    mut asking: mpsc::UnboundedReceiver<oneshot::Sender<Outcome>>,
) {
    let mut callers = Vec::new();
    while asking.recv_many(&mut callers, usize::MAX).await > 0 {
        callers.retain(|caller| !caller.is_closed());
        if callers.is_empty() {
            continue;
        }
        let Some(connection) = connection.upgrade() else {
            return;
        };
        let outcome = connection.send_wait(required).await;
        for caller in callers.drain(..) {
            // The waker may be the user's code.
            catch_panic(|| caller.send(outcome.clone()));
        }
    }
}
