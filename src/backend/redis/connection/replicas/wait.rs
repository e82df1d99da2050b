//! Sends `WAIT`.
//!
//! `WAIT` blocks its connection until the replicas acknowledge or it times out. For that reason,
//! each connection has at most one `WAIT` in flight, which a background task sends on behalf of all
//! callers, so that none depends on another being polled (P9).
//!
//! # Invariants
//!
//! - **W1** A caller gets the result of a `WAIT` that was sent on the same connection after the last
//!   copy of its script. It asks for one when that copy has been submitted, or after the reply.
//! - **W2** Other requests are delayed by at most one `WAIT`, and that delay does not count towards
//!   their timeouts. Missing replicas therefore do not make a connection look dead (P13).

use std::future::pending;
use std::iter::{from_fn, successors};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{FutureExt, join, join_all};
use redis::{Cmd, Value};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use crate::backend::redis::connection::Connection;
use crate::error::{Fault, TooFewReplicas};
use crate::telemetry::metrics::measurement::Measurement;
use crate::telemetry::metrics::record;
use crate::util::panic::catch_panic;
use crate::util::task::yield_once;

/// The timeout for `WAIT` is the command timeout divided by this number.
const WAITS_PER_COMMAND_TIMEOUT: u32 = 4;
/// `WAIT` takes its timeout in milliseconds, and treats 0 as no timeout.
pub(super) const MIN_WAIT: Duration = Duration::from_millis(1);
/// `WAIT` delays the releases and heartbeats behind it, so it is kept short even if
/// `command_timeout` is long.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// How far a `WAIT` can overrun its timeout, given that we [wake the server](Connection::send_waking).
const SERVER_DELAY: Duration = Duration::from_millis(150);
/// How long after its timeout a `WAIT` has expired on a server that counts whole milliseconds.
const FIRST_WAKE_UP: Duration = Duration::from_millis(3);
/// This many pings cover most of a second, after which any server has had a tick.
const MAX_WAKE_UPS: u32 = 9;
/// The longest time for which a `WAIT` is held back for [more callers](LastWait). It is also limited to a
/// small part of the last one's duration.
const MAX_GATHERING: Duration = Duration::from_micros(200);
/// The resolution of tokio's timers.
const MIN_WAKE_UP_INTERVAL: Duration = Duration::from_millis(1);

/// How many replicas must confirm a write, and how quickly.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequiredReplicas {
    pub(crate) count: u32,
    pub(crate) command_timeout: Duration,
}

impl RequiredReplicas {
    /// Returns the timeout to pass to `WAIT`.
    pub(super) fn timeout(self) -> Duration {
        let timeout = self.command_timeout / WAITS_PER_COMMAND_TIMEOUT;
        Duration::from_millis(timeout.clamp(MIN_WAIT, MAX_WAIT).as_millis() as u64)
    }

    /// Returns the longest time for which a `WAIT` can block its connection.
    fn max_block(self) -> Duration {
        self.timeout() + SERVER_DELAY
    }
}

/// What a caller is told about its `WAIT`, unless that fails.
#[derive(Clone)]
pub(super) enum Waited {
    Confirmed,
    TooFew(TooFewReplicas),
    /// The caller has to decide again whether it needs one. Holds the shortfall of the `WAIT` that it has
    /// just missed, if that is why.
    Skipped(Option<TooFewReplicas>),
}

pub(super) type Outcome = Result<Waited, Fault>;

/// A caller that is waiting for the result of a `WAIT`.
pub(crate) struct WaitCaller {
    result: oneshot::Sender<Outcome>,
    /// Whether the reply is awaited for as long as the caller needs it, rather than `command_timeout`.
    is_patient: bool,
}

/// A request for a `WAIT` that has not been made yet.
pub(crate) struct WaitRequest {
    callers: mpsc::UnboundedSender<WaitCaller>,
    caller: WaitCaller,
}

/// Receives the outcome of a [`WaitRequest`]. Dropping it withdraws the request.
pub(crate) struct WaitResult(oneshot::Receiver<Outcome>);

impl WaitRequest {
    /// Makes the request. The script that it is for must have been submitted (W1).
    pub(crate) fn send(self) {
        // If the task has exited, this drops the caller, whose receiver then returns an error.
        let _ = self.callers.send(self.caller);
    }
}

impl WaitCaller {
    fn tell(self, outcome: Outcome) {
        // The waker may run user code, which can panic.
        catch_panic(|| self.result.send(outcome));
    }
}

impl Connection {
    /// Waits for the `early` request, or for a new one.
    pub(super) async fn wait(
        self: &Arc<Self>,
        required: RequiredReplicas,
        early: Option<WaitResult>,
        deadline: Option<Instant>,
    ) -> Outcome {
        let is_early = early.is_some();
        let WaitResult(result) = early.unwrap_or_else(|| {
            let (request, result) = self.prepare_wait(required, deadline.is_none());
            request.send();
            result
        });
        let outcome = result.map(|outcome| match outcome {
            // It may have spent its time behind a slow script, which has been answered since.
            Ok(Err(fault)) if is_early && fault.is_timeout() => Ok(Waited::Skipped(None)),
            Ok(outcome) => outcome,
            Err(_) => Err((self.health).no_reply("the connection's tokio runtime has shut down")),
        });
        let Some(deadline) = deadline else {
            return outcome.await;
        };
        let deadline = self.allow_for_wait(required, deadline);
        self.health.shared_outcome(outcome, deadline).await?
    }

    /// Extends a deadline by as much as a `WAIT` can take, so that even a caller with little time left
    /// finds out how many replicas are missing.
    pub(super) fn allow_for_wait(&self, required: RequiredReplicas, deadline: Instant) -> Instant {
        deadline.max(self.health.earliest_deadline() + required.max_block())
    }

    pub(super) fn prepare_wait(
        self: &Arc<Self>,
        required: RequiredReplicas,
        is_patient: bool,
    ) -> (WaitRequest, WaitResult) {
        let callers = self.replica_callers.get_or_init(|| {
            let (sender, callers) = mpsc::unbounded_channel();
            let task = serve_callers(Arc::downgrade(self), required, callers);
            self.transport.spawn_for_any_worker(task);
            sender
        });
        let (result, outcome) = oneshot::channel();
        let (callers, caller) = (callers.clone(), WaitCaller { result, is_patient });
        (WaitRequest { callers, caller }, WaitResult(outcome))
    }

    /// Sends a `WAIT` that confirms no write. Its `timeout` must be too short to hold up other requests.
    pub(super) async fn probe_wait(
        &self,
        count: u32,
        timeout: Duration,
        deadline: Instant,
    ) -> Result<Value, Fault> {
        let wait = wait_command(count, timeout);
        self.send_waking(self.request(&wait, deadline), timeout)
            .await
    }

    /// Awaits the reply to a `WAIT`, and sends pings whenever an idle server would only act at its next
    /// tick, which can be a second away. Their replies are queued behind that `WAIT`.
    async fn send_waking<T>(&self, wait: impl Future<Output = T>, timeout: Duration) -> T {
        let wake = async {
            let (sent, mut pings) = (Instant::now(), Vec::new());
            for time in wake_ups(timeout, self.facts().signs.defers_acknowledgements) {
                sleep_until(sent + time).await;
                pings.push(self.transport.submit(None, redis::cmd("PING")));
            }
            pending().await
        };
        tokio::select! {
            biased;
            reply = wait => reply,
            never = wake => never,
        }
    }

    /// Sends one `WAIT` for the callers.
    async fn send_wait(&self, required: RequiredReplicas, callers: &mut [WaitCaller]) -> Outcome {
        let timeout = required.timeout();
        let wait = wait_command(required.count, timeout);
        let now = Instant::now();
        // The server processes nothing else on this connection during the `WAIT`, so give other
        // requests extra time (W2).
        let _blocked = self.health.block_until(now + required.max_block());
        let reply = if callers.iter().any(|caller| caller.is_patient) {
            let all_gone = join_all(callers.iter_mut().map(|caller| caller.result.closed()));
            // The next `WAIT` must not be sent while this one can still block the connection (W2).
            let unwanted = join(all_gone, sleep(required.max_block()));
            tokio::select! {
                biased;
                reply = self.send_waking(self.send_patiently(None, wait, None), timeout) => reply?,
                _ = unwanted => return Err(self.health.no_reply("no answer in time")),
            }
        } else {
            let request = self.request(&wait, now + required.command_timeout);
            self.send_waking(request, timeout).await?
        };
        match reply {
            Value::Int(confirmed) if confirmed >= required.count.into() => Ok(Waited::Confirmed),
            Value::Int(confirmed) => {
                record(Measurement::TooFewReplicas);
                Ok(Waited::TooFew(TooFewReplicas::Count {
                    confirmed,
                    required: required.count,
                    timeout,
                }))
            }
            other => Err(self.unexpected(&other)),
        }
    }
}

/// Returns how long after a `WAIT` to wake the server.
fn wake_ups(timeout: Duration, defers_acknowledgements: bool) -> impl Iterator<Item = Duration> {
    // We cannot know when the acknowledgement arrives, so overshoot that by at most a quarter.
    let next = |time: &Duration| Some(*time + MIN_WAKE_UP_INTERVAL.max(*time / 4));
    let before_timeout = successors(defers_acknowledgements.then_some(Duration::ZERO), next);
    // One ping is not enough, because it can reach the server together with a delayed `WAIT`.
    let after_timeout = (0..MAX_WAKE_UPS).map(move |n| timeout + FIRST_WAKE_UP * (1 << n));
    before_timeout
        .take_while(move |time| *time < timeout)
        .chain(after_timeout)
}

fn wait_command(count: u32, timeout: Duration) -> Cmd {
    let millis = timeout.as_millis() as u64;
    redis::cmd("WAIT").arg(count).arg(millis).take()
}

/// The callers of a connection's last `WAIT`.
///
/// Tasks that lock in a loop are back within microseconds, but on several threads. One that just misses
/// the next `WAIT` has to sit through two, which costs four such tasks a quarter of their locks.
#[derive(Clone, Copy)]
struct LastWait {
    answered: usize,
    /// How many others had already asked for the next one.
    queued: usize,
    gather_until: std::time::Instant,
}

impl LastWait {
    /// Returns `true` if some of the callers are back already, so that the rest are about to follow.
    fn expects_more_than(self, callers: usize) -> bool {
        let returned = callers.saturating_sub(self.queued);
        (1..self.answered).contains(&returned) && std::time::Instant::now() < self.gather_until
    }
}

/// Sends one `WAIT` at a time, each on behalf of all callers that have asked so far (W1). Exits
/// when the connection is dropped.
async fn serve_callers(
    connection: Weak<Connection>,
    required: RequiredReplicas,
    mut requests: mpsc::UnboundedReceiver<WaitCaller>,
) {
    let mut callers = Vec::new();
    let mut last: Option<LastWait> = None;
    while requests.recv_many(&mut callers, usize::MAX).await > 0 {
        let Some(connection) = connection.upgrade() else {
            return;
        };
        loop {
            // Let the other tasks that are ready submit their scripts, and join this `WAIT`.
            yield_once().await;
            connection.batches.send_collected();
            callers.extend(from_fn(|| requests.try_recv().ok()));
            if !last.is_some_and(|last| last.expects_more_than(callers.len())) {
                break;
            }
        }
        callers.retain(|caller| !caller.result.is_closed());
        if callers.is_empty() {
            continue;
        }
        let sent = std::time::Instant::now();
        let outcome = connection.on_waited(connection.send_wait(required, &mut callers).await);
        // These asked before the replicas were known to be missing, and would double the stall (W2).
        while let Ok(Waited::TooFew(cause)) = &outcome
            && let Ok(caller) = requests.try_recv()
        {
            caller.tell(Ok(Waited::Skipped(Some(cause.clone()))));
        }
        last = Some(LastWait {
            answered: callers.len(),
            queued: requests.len(),
            gather_until: std::time::Instant::now() + MAX_GATHERING.min(sent.elapsed() / 12),
        });
        for caller in callers.drain(..) {
            caller.tell(outcome.clone());
        }
    }
}
