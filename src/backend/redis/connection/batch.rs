//! Combines the acquires and releases of several tasks into a single script call.
//!
//! For an uncontended acquire or release, most of the cost on the server is the overhead of calling
//! a script. When a connection is busy, we therefore collect new requests until all ready tasks
//! have run, and send them together as a *batch*.
//!
//! # Invariants
//!
//! - **R1** A request is sent immediately unless at least [`BUSY_THRESHOLD`] others are in flight.
//!   In that case it is delayed only until the ready tasks have run.
//! - **R2** A request never overtakes an earlier one that it depends on. A release must not
//!   overtake the acquire it undoes, or the key would leak (P10), and an acquire must not overtake
//!   a release of the same lock. To ensure this, collected requests are flushed before any
//!   individual request other than a cleanup, and collected releases run before collected
//!   acquires.
//! - **R3** A caller that is cancelled before the batch is sent is left out of it. An acquire is
//!   always cancelled before its claim is released, so the two never share a batch.
//! - **R4** For each caller, a batch either does what the caller's own script would have done, or
//!   does nothing. If it did nothing, the caller falls back to its own script, so an error on one
//!   lock does not affect the others. The exception is an error that a proxy may have returned even
//!   though the batch ran. A release then fails, because its caller needs to know that its own
//!   request may have deleted the key.
//! - **R5** Each caller has its own deadline, and no caller depends on another being polled.

use std::iter;
use std::mem;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use redis::{Cmd, Value};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::backend::Claim;
use crate::backend::redis::connection::health::Health;
use crate::backend::redis::connection::replicas::wait::WaitRequest;
use crate::backend::redis::connection::transport::{Request, Transport, reply_to};
use crate::backend::redis::errors::failure::Failure;
use crate::backend::redis::script::{Argument, Script, ScriptLoads, Scripts, ServerMode};
use crate::error::Fault;
use crate::types::key::Key;
use crate::util::panic::catch_panic;
use crate::util::task::yield_once;

/// Requests are collected while at least this many others are in flight.
const BUSY_THRESHOLD: usize = 2;
/// The maximum number of callers in a batch. The server is blocked while it runs one.
const MAX_CALLERS: usize = 32;
/// Batches do not pass a grant channel. None of their callers had to wait for its lock, so there
/// are probably no waiters to notify.
const NO_CHANNEL: &str = "";
/// The reply of `batch.lua` when every operation succeeded. Each caller receives a copy.
const ALL_DONE: i64 = 1;

/// Collects requests on one connection, and sends them in batches.
pub(crate) struct Batches {
    transport: Transport,
    health: Arc<Health>,
    /// The number of acquires and releases in progress.
    in_flight: AtomicUsize,
    /// The callers waiting for the next batch to be sent.
    collected: Mutex<Vec<Caller>>,
    /// Held while submitting requests, so that a later request cannot overtake them (R2). New
    /// callers can still be collected while it is held.
    sending: Mutex<()>,
    /// The number of callers that are collected or being submitted. It is usually zero, which lets
    /// most requests skip both locks.
    unsent: AtomicUsize,
    script_loads: Arc<ScriptLoads>,
}

/// A task that is waiting for its reply from a batch.
pub(crate) struct Caller {
    pub(crate) claim: Arc<Claim>,
    pub(crate) op: BatchOp,
    /// `mode` and `scripts` are the same for all callers of a connection.
    pub(crate) mode: ServerMode,
    pub(crate) scripts: Arc<Scripts>,
    pub(crate) deadline: Instant,
    pub(crate) reply: oneshot::Sender<CallerReply>,
    /// The `WAIT` to request once the batch has been submitted.
    pub(crate) wait: Option<WaitRequest>,
}

impl Caller {
    /// Returns the TTL to acquire the lock with, or `None` for a release.
    fn ttl_to_acquire(&self) -> Option<Duration> {
        (self.op != BatchOp::Release).then_some(self.claim.ttl)
    }
}

/// The operation that a batch performs for one caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchOp {
    /// Acquires the lock with a fencing token of at least `floor`.
    Acquire {
        floor: u64,
    },
    Release,
}

/// One caller's part of a batch reply. `Value::Nil` means the batch did nothing for that caller.
type CallerReply = Result<Value, Fault>;

/// Counts an acquire or a release as in flight until it is dropped.
pub(crate) struct InFlightGuard {
    batches: Arc<Batches>,
    /// Whether the connection is busy enough for the request to be batched (R1).
    pub(crate) is_busy: bool,
}

impl Batches {
    pub(super) fn new(
        transport: Transport,
        health: Arc<Health>,
        script_loads: Arc<ScriptLoads>,
    ) -> Arc<Self> {
        Arc::new(Self {
            transport,
            health,
            in_flight: AtomicUsize::new(0),
            collected: Mutex::default(),
            sending: Mutex::default(),
            unsent: AtomicUsize::new(0),
            script_loads,
        })
    }

    /// Counts an acquire or a release as in flight.
    pub(crate) fn begin(self: &Arc<Self>) -> InFlightGuard {
        InFlightGuard {
            is_busy: self.in_flight.fetch_add(1, Ordering::Relaxed) >= BUSY_THRESHOLD,
            batches: Arc::clone(self),
        }
    }

    /// Adds a caller to the next batch and waits for its reply. `reply` must be the receiving half
    /// of `caller.reply`.
    pub(crate) async fn call(
        self: &Arc<Self>,
        caller: Caller,
        reply: oneshot::Receiver<CallerReply>,
    ) -> CallerReply {
        let deadline = caller.deadline;
        self.collect(caller);
        let reply = self.health.shared_outcome(reply, deadline).await?;
        let why = "the connection's tokio runtime has shut down";
        reply.unwrap_or_else(|_| Err(self.health.no_reply(why)))
    }

    /// Queues a caller for the next batch. The first caller spawns the task that sends the batch.
    fn collect(self: &Arc<Self>, caller: Caller) {
        self.unsent.fetch_add(1, Ordering::Relaxed);
        let mut collected = self.collected.lock();
        let is_first = collected.is_empty();
        collected.push(caller);
        drop(collected);
        if is_first {
            // If the runtime has shut down, the task is dropped without running. The guard then
            // sends the requests, so that their callers get an error.
            let batches = DropGuard::new(Arc::clone(self), |batches| batches.send_collected());
            self.transport.spawn_for_any_worker(async move {
                yield_once().await;
                let deliveries = DropGuard::dismiss(batches).send_batches();
                join_all(deliveries).await;
            });
        }
    }

    /// Flushes the collected requests. This must be called before sending an individual request,
    /// which would otherwise overtake them (R2).
    pub(super) fn send_collected(self: &Arc<Self>) {
        if self.unsent.load(Ordering::Acquire) == 0 {
            return;
        }
        let deliveries = self.send_batches();
        // Spawn outside the lock. A runtime that has shut down drops the task immediately, which
        // wakes the callers, and their wakers may run user code.
        if !deliveries.is_empty() {
            self.transport.spawn_for_any_worker(async move {
                join_all(deliveries).await;
            });
        }
    }

    /// Submits the collected requests to redis-rs. Returns one future per batch, which delivers the
    /// reply to that batch's callers.
    fn send_batches(self: &Arc<Self>) -> Vec<impl Future<Output = ()> + use<>> {
        let _sending = self.sending.lock();
        let mut callers = mem::take(&mut *self.collected.lock());
        let count = callers.len();
        // Skip callers that have been cancelled (R3).
        callers.retain(|caller| !caller.reply.is_closed());
        // Put releases first, so that an acquire cannot overtake a release of the same lock (R2).
        callers.sort_by_key(Caller::ttl_to_acquire);
        let mut callers = callers.into_iter().peekable();
        let mut deliveries = Vec::new();
        while callers.peek().is_some() {
            // All acquires in a batch must have the same TTL.
            let mut common_ttl = None;
            let mut fits = |next: &Caller| {
                let ttl = next.ttl_to_acquire();
                ttl.is_none_or(|ttl| *common_ttl.get_or_insert(ttl) == ttl)
            };
            let batch = iter::from_fn(|| callers.next_if(&mut fits));
            let mut batch: Vec<_> = batch.take(MAX_CALLERS).collect();
            // The script takes its arguments, and returns its results, with the acquires first.
            batch.sort_by_key(|caller| caller.op == BatchOp::Release);
            let request = self.send(&batch);
            let waits = batch.iter_mut().filter_map(|caller| caller.wait.take());
            waits.for_each(WaitRequest::send);
            deliveries.push(Arc::clone(self).deliver(request, batch));
        }
        self.unsent.fetch_sub(count, Ordering::Release);
        deliveries
    }

    /// Submits a batch to redis-rs.
    fn send(&self, callers: &[Caller]) -> Request {
        let script = callers[0].scripts.get(Script::Batch);
        let keys = batch_keys(callers);
        let arguments = batch_arguments(callers);
        let command = if self.script_loads.begin_once(Script::Batch) {
            script.eval(&keys, &arguments, NO_CHANNEL)
        } else {
            script.evalsha(&keys, &arguments, NO_CHANNEL)
        };
        self.transport.submit(None, command)
    }

    /// Submits the release that undoes a cancelled request. That request has either been submitted
    /// already or never will be (R3). The collected requests are not flushed, because their callers
    /// may be about to cancel too.
    pub(super) fn submit_cleanup(&self, command: Cmd) -> Request {
        let _sending = self.sending.lock();
        self.transport.submit(None, command)
    }

    /// Delivers the reply to a batch's callers, resending releases as needed.
    async fn deliver(self: Arc<Self>, mut request: Request, mut callers: Vec<Caller>) {
        loop {
            callers = self.deliver_once(request, callers).await;
            if callers.is_empty() {
                return;
            }
            request = self.send(&callers);
        }
    }

    /// Delivers one reply, and returns the callers whose releases need to be resent.
    ///
    /// If the batch did not run, acquiring callers fall back to their own scripts. Releases are
    /// resent here instead, because the lock must be freed even if the caller is not polled again
    /// for a long time (P9).
    async fn deliver_once(&self, request: Request, mut callers: Vec<Caller>) -> Vec<Caller> {
        let deadlines = callers.iter().map(|caller| caller.deadline);
        let deadline = deadlines.max().unwrap_or_else(Instant::now);
        let mut releases = Vec::new();
        let replies = match self.health.reply(reply_to(request), deadline).await {
            Ok(Value::Array(replies)) => replies.into_iter().map(Ok).collect(),
            Ok(Value::Int(ALL_DONE)) => vec![Ok(Value::Int(ALL_DONE)); callers.len()],
            Ok(_) => Vec::new(),
            Err(Failure::NoScript(_)) => {
                // Another batch may have loaded the script by now, but sending it twice is
                // harmless.
                self.script_loads.forget(Script::Batch);
                releases = callers.split_off(count_acquires(&callers));
                Vec::new()
            }
            Err(failure) => {
                let fault = Fault::from(failure);
                // The refusal may have been caused by just one of the acquires, so resend the
                // releases on their own.
                if is_refusal(&fault) && count_acquires(&callers) > 0 {
                    releases = callers.split_off(count_acquires(&callers));
                }
                vec![Err(fault); callers.len()]
            }
        };
        let replies = replies.into_iter().chain(iter::repeat(Ok(Value::Nil)));
        for (caller, reply) in callers.into_iter().zip(replies) {
            // The waker may run user code, which can panic.
            catch_panic(|| caller.reply.send(reply));
        }
        releases
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.batches.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns `true` if the error proves that the batch did not run. Any other error could come from a
/// proxy that forwarded the batch and then lost the server's reply.
pub(crate) fn is_refusal(fault: &Fault) -> bool {
    fault.is_error_reply() && fault.permanent
}

/// Returns the number of acquires in a batch. Acquires are sorted before releases.
fn count_acquires(callers: &[Caller]) -> usize {
    callers.partition_point(|caller| caller.op != BatchOp::Release)
}

fn claims(callers: &[Caller]) -> impl Iterator<Item = &Arc<Claim>> {
    callers.iter().map(|caller| &caller.claim)
}

/// Builds the `KEYS` for `batch.lua`.
fn batch_keys(callers: &[Caller]) -> Vec<&str> {
    let (acquires, releases) = callers.split_at(count_acquires(callers));
    let mut keys = match callers[0].mode {
        ServerMode::Quorum => keys_by_type(claims(acquires), Key::quorum_keys),
        ServerMode::Standalone => keys_by_type(claims(acquires), Key::mutex_keys),
    };
    keys.extend(keys_by_type(claims(releases), Key::mutex_keys));
    keys
}

/// Builds the `ARGV` for `batch.lua`.
fn batch_arguments(callers: &[Caller]) -> Vec<Argument<'_>> {
    let mut arguments = Vec::with_capacity(3 + 2 * callers.len());
    arguments.extend([
        Argument::Number(count_acquires(callers) as u64),
        Argument::Number(callers[0].claim.ttl_millis()),
        Argument::Text(NO_CHANNEL),
    ]);
    for caller in callers {
        arguments.push(Argument::Text(&caller.claim.value));
        if let BatchOp::Acquire { floor } = caller.op {
            arguments.push(Argument::Number(floor));
        }
    }
    arguments
}

/// Orders the keys of several locks the way `batch.lua` and `acquire_all.lua` expect: all lock
/// keys, then all fencing counters, and so on. This lets a script pass all keys of one kind to a
/// single command.
pub(crate) fn keys_by_type<'a, const KINDS: usize>(
    claims: impl Iterator<Item = &'a Arc<Claim>>,
    keys: fn(&'a Key) -> [&'a str; KINDS],
) -> Vec<&'a str> {
    let locks: Vec<_> = claims.map(|claim| keys(&claim.key)).collect();
    let kinds = (0..KINDS).flat_map(|kind| locks.iter().map(move |keys| keys[kind]));
    kinds.collect()
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use tokio::io::AsyncReadExt;
    use tokio::time::timeout;

    use super::*;
    use crate::backend::redis::connection::tests::connection;
    use crate::types::kind::Kind;
    use crate::types::options::COUNTER_TTL;

    const LIMIT: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn p10_batched_releases_then_acquires_are_written_before_a_later_request() {
        let (connection, mut written) = connection().await;
        let deadline = Instant::now() + LIMIT;
        let mut calls = Vec::new();
        let acquire = BatchOp::Acquire { floor: 1 };
        // Fill a whole batch, because the order within a batch is up to the script.
        let releases = iter::repeat_n(("released", BatchOp::Release), MAX_CALLERS);
        for (value, op) in iter::once(("acquired", acquire)).chain(releases) {
            let key = Arc::new(Key::new("", "a".to_owned()));
            let (sender, reply) = oneshot::channel();
            let caller = Caller {
                claim: Arc::new(Claim::new(key, value.into(), Kind::Mutex, LIMIT)),
                op,
                mode: ServerMode::Standalone,
                scripts: Arc::new(Scripts::new(COUNTER_TTL)),
                deadline,
                reply: sender,
                wait: None,
            };
            calls.push(Box::pin(connection.batches.call(caller, reply)));
        }
        let mut context = Context::from_waker(Waker::noop());
        for call in &mut calls {
            assert!(call.as_mut().poll(&mut context).is_pending());
        }
        let ping = redis::cmd("PING");
        let mut alone = Box::pin(connection.send(&ping, deadline));
        assert!(alone.as_mut().poll(&mut context).is_pending());

        let mut seen = String::new();
        let words = ["released", "acquired", "PING"];
        while !words.iter().all(|word| seen.contains(word)) {
            let mut bytes = [0; 4096];
            let read = timeout(LIMIT, written.read(&mut bytes)).await;
            seen.push_str(std::str::from_utf8(&bytes[..read.unwrap().unwrap()]).unwrap());
        }
        assert!(
            words.is_sorted_by_key(|word| seen.find(word)),
            "the requests must be written in order: {seen}"
        );
    }
}
