//! Tests for `tracing` subscribers that stall or panic, and for the background thread exiting.

mod common;

use std::fmt::Debug;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, Once};
use redlease::{Error, LockGuard, Locker, LostReason, blocking};
use testkit::*;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::common::waiters::*;

/// The TTL of a lease that is renewed while a subscriber is stalled. It survives a pause of 2 s on
/// a busy machine, and is much shorter than the stall, which lasts for up to [`DEADLINE`].
const LEASE: Duration = Duration::from_secs(3);

/// The subscriber for this process. The key in an event determines how it misbehaves.
struct FaultySubscriber;

static WARNED_KEYS: Mutex<Vec<String>> = Mutex::new(Vec::new());
static STALLED: Mutex<bool> = Mutex::new(true);
static RESUME: Condvar = Condvar::new();

/// The value of an event's `lock` field.
#[derive(Default)]
struct LockField(String);

impl Visit for LockField {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "lock" {
            self.0 = format!("{value:?}");
        }
    }
}

impl Subscriber for FaultySubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().starts_with("redlease")
    }

    fn event(&self, event: &Event<'_>) {
        let mut lock = LockField::default();
        event.record(&mut lock);
        let is_warning = *event.metadata().level() == Level::WARN;
        if is_warning {
            WARNED_KEYS.lock().push(lock.0.clone());
        }
        if is_warning && lock.0.starts_with("stall") {
            let mut stalled = STALLED.lock();
            RESUME.wait_while_for(&mut stalled, |stalled| *stalled, DEADLINE);
        }
        if lock.0.starts_with("panic") {
            panic_on_purpose();
        }
    }

    fn new_span(&self, attributes: &Attributes<'_>) -> Id {
        let mut lock = LockField::default();
        attributes.record(&mut lock);
        if lock.0.starts_with("no span") {
            panic_on_purpose();
        }
        let mut spans = SPANS.lock();
        spans.push(lock.0);
        Id::from_u64(spans.len() as u64)
    }

    fn record(&self, id: &Id, _: &Record<'_>) {
        on_span_step("record", id);
    }

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, id: &Id) {
        on_span_step("enter", id);
    }

    fn exit(&self, id: &Id) {
        on_span_step("exit", id);
    }

    fn try_close(&self, id: Id) -> bool {
        on_span_step("close", &id);
        true
    }
}

/// The key of each span.
static SPANS: Mutex<Vec<String>> = Mutex::new(Vec::new());
/// The steps at which a span's key made the subscriber panic.
static PANICS: Mutex<Vec<&str>> = Mutex::new(Vec::new());

/// Whether a call is stuck in its span, or `None` if no call has been stuck yet.
static STUCK: Mutex<Option<bool>> = Mutex::new(None);
static UNSTUCK: Condvar = Condvar::new();

/// Panics if the span's key starts with the name of the current step.
fn on_span_step(step: &'static str, id: &Id) {
    let key = SPANS.lock()[id.into_u64() as usize - 1].clone();
    if key.starts_with("stuck") {
        let mut stuck = STUCK.lock();
        *stuck = stuck.or(Some(true));
        UNSTUCK.wait_while_for(&mut stuck, |stuck| *stuck == Some(true), DEADLINE);
        *stuck = Some(false);
    }
    if key.starts_with(step) {
        PANICS.lock().push(step);
        panic_on_purpose();
    }
}

fn subscribe() {
    static SUBSCRIBED: Once = Once::new();
    SUBSCRIBED.call_once(|| {
        tracing::subscriber::set_global_default(FaultySubscriber)
            .expect("no other global subscriber should be set")
    });
}

fn has_warning(key: &str) -> bool {
    WARNED_KEYS.lock().iter().any(|heard| heard == key)
}

async fn until_warning(key: &str) {
    eventually("the subscriber receives a warning about the key", || {
        has_warning(key)
    })
    .await;
}

/// Waits until a renewal that is sent after this call has extended a lease whose TTL is [`LEASE`].
async fn until_renewed(guard: &LockGuard) {
    let beyond = Instant::now() + LEASE;
    eventually("the lease is renewed", || {
        assert!(!guard.is_lost(), "{:?}", guard.lost_reason());
        Instant::now() + guard.remaining() > beyond
    })
    .await;
}

/// Returns a key whose prefix tells the subscriber how to handle its events.
fn key(behaviour: &str) -> String {
    format!("{behaviour}:{}", unique_key())
}

async fn hold(locker: &Locker, key: &str, ttl: Duration) -> LockGuard {
    let lock = locker.mutex(key).ttl(ttl);
    within(DEADLINE, "the free lock is acquired", lock.lock())
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p4_a_stalled_subscriber_delays_neither_renewals_nor_the_lost_token() {
    subscribe();
    let server = Server::start();
    let locker = connect(&server).await;
    let stolen = key("stall");
    let victim = hold(&locker, &stolen, TTL).await;
    let guard = hold(&locker, &key("quiet"), LEASE).await;
    let () = server.command(&["DEL", &stolen]);
    within(
        DEADLINE,
        "the lost token fires after the key is deleted",
        victim.lost().cancelled(),
    )
    .await;
    until_warning(&stolen).await;
    until_renewed(&guard).await;
    let next = hold(&locker, &stolen, TTL).await;
    drop(next);
    until_released([&server], [&stolen]).await;
    server.freeze();
    let late = tokio::task::spawn_blocking(move || {
        eventually_blocking("the guard's lease expires", || guard.is_lost());
        let over = Instant::now();
        eventually_blocking("the lost token fires after the lease expires", || {
            guard.lost().is_cancelled()
        });
        over.elapsed()
    });
    let late = done(late).await;
    server.thaw();
    assert!(
        late < LEASE,
        "the lost token should fire promptly despite the stalled subscriber, but was {late:?} late"
    );
    *STALLED.lock() = false;
    RESUME.notify_all();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p4_a_subscriber_that_stalls_in_a_span_blocks_only_that_call() {
    subscribe();
    let server = Server::start();
    let locker = connect(&server).await;
    let guard = hold(&locker, &key("quiet"), LEASE).await;
    // A stalled worker thread could stop the runtime's timers, and with them this test.
    let (lock, runtime) = (
        locker.mutex(key("stuck")),
        tokio::runtime::Handle::current(),
    );
    let stuck = tokio::task::spawn_blocking(move || runtime.block_on(lock.lock()).unwrap());
    eventually("the subscriber has stalled in the call's span", || {
        STUCK.lock().is_some()
    })
    .await;
    until_renewed(&guard).await;
    drop(hold(&locker, &key("quiet"), LEASE).await);
    assert_eq!(
        *STUCK.lock(),
        Some(true),
        "the subscriber should still be stalled in the span"
    );
    *STUCK.lock() = Some(false);
    UNSTUCK.notify_all();
    drop(done(stuck).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p4_a_panicking_subscriber_does_not_affect_other_leases() {
    subscribe();
    let server = Server::start();
    let locker = connect(&server).await;
    let stolen = key("panic");
    let victim = hold(&locker, &stolen, TTL).await;
    let guard = hold(&locker, &key("panic"), LEASE).await;
    let () = server.command(&["DEL", &stolen]);
    within(
        DEADLINE,
        "the lost token fires after the key is deleted",
        victim.lost().cancelled(),
    )
    .await;
    until_warning(&stolen).await;
    until_renewed(&guard).await;
    let next = hold(&locker, &stolen, TTL).await;
    drop(next);
    until_released([&server], [&stolen]).await;
}

#[tokio::test]
async fn p12_a_panicking_subscriber_does_not_make_drop_panic() {
    subscribe();
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.mutex(key("panic"));
    let limit = Duration::from_millis(30);
    for _ in 0..5 {
        let guard = lock.clone().max_hold(limit).lock().await.unwrap();
        while !guard.is_lost() {
            std::hint::spin_loop();
        }
        drop(guard);
    }
    until_warning(lock.key()).await;
    until_released([&server], [lock.key()]).await;
    let guard = hold(&locker, &key("panic"), TTL).await;
    let () = server.command(&["SET", guard.key(), "thief"]);
    assert!(matches!(guard.renew().await, Err(Error::Lost(_))));
    assert!(guard.lost().is_cancelled());
    until_warning(guard.key()).await;
}

#[tokio::test]
async fn p12_locks_keep_working_if_the_subscriber_panics_in_a_span() {
    subscribe();
    let server = Server::start();
    let locker = connect(&server).await;
    for step in ["no span", "enter", "record", "exit", "close"] {
        let lock = locker.mutex(key(step)).ttl(TTL);
        let guard = lock.lock().await.unwrap();
        assert!(lock.try_lock().await.unwrap().is_none());
        let waiter = wait_for(&lock);
        guard.unlock().await.unwrap();
        drop(done(waiter).await);
        let token = async |guard: &LockGuard| guard.fencing_token();
        assert!(lock.run(token).await.unwrap() > 0);
        let twin = blocking::Lock::from(lock.clone());
        let routine = move || twin.run_checked(|guard| guard.fencing_token());
        assert!(done(tokio::task::spawn_blocking(routine)).await.unwrap() > 0);
        until_released([&server], [lock.key()]).await;
        assert!(step == "no span" || PANICS.lock().contains(&step), "{step}");
    }
}

#[tokio::test]
async fn p12_a_panicking_job_unwinds_and_releases_even_if_its_span_panics_too() {
    subscribe();
    let server = Server::start();
    let lock = connect(&server).await.mutex(key("exit")).ttl(TTL);
    let run = lock.clone();
    let task = tokio::spawn(async move { run.run(async |_| panic_on_purpose()).await });
    let outcome: Result<Result<(), _>, _> =
        within(DEADLINE, "the panicking task finishes", task).await;
    assert!(outcome.unwrap_err().is_panic());
    until_released([&server], [lock.key()]).await;
}

#[tokio::test]
async fn close_releases_all_guards_even_if_the_subscriber_panics() {
    subscribe();
    let server = Server::start();
    let locker = connect(&server).await;
    let mut guards = Vec::new();
    for _ in 0..5 {
        guards.push(hold(&locker, &key("panic"), TTL).await);
    }
    locker.close(DEADLINE).await.unwrap();
    for guard in &guards {
        assert!(matches!(guard.lost_reason(), Some(LostReason::Closed)));
        assert!(guard.lost().is_cancelled());
        assert!(
            !server.exists(guard.key()),
            "`close` must delete every guard's key"
        );
    }
}

/// A user-supplied waker that panics. It runs on the locker's thread when a lease is lost.
struct PanickingWaker;

impl PanickingWaker {
    fn register_with<F: Future>(future: &mut Pin<Box<F>>) {
        let waker = Arc::new(Self).into();
        let first = future.as_mut().poll(&mut Context::from_waker(&waker));
        assert!(first.is_pending());
    }
}

impl Wake for PanickingWaker {
    fn wake(self: Arc<Self>) {
        panic_on_purpose();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p4_a_panicking_waker_does_not_affect_other_guards_or_waiters() {
    subscribe();
    let server = Server::start();
    let locker = connect(&server).await;
    let held = hold(&locker, &key("quiet"), TTL).await;
    let waiter = wait_for(&locker.mutex(held.key()).ttl(TTL));
    let short = |name: String| locker.mutex(name).ttl(TTL).max_hold(LEASE);
    let with_bad_waker = short(key("quiet")).lock().await.unwrap();
    let other = short(key("quiet")).lock().await.unwrap();
    let behind = wait_for(&locker.mutex(with_bad_waker.key()).ttl(TTL));
    let mut lost = Box::pin(with_bad_waker.lost().cancelled_owned());
    PanickingWaker::register_with(&mut lost);
    within(
        DEADLINE,
        "the other guard's lost token fires",
        other.lost().cancelled(),
    )
    .await;
    eventually("the lost token with the panicking waker fires", || {
        with_bad_waker.lost().is_cancelled()
    })
    .await;
    drop(lost);
    drop(with_bad_waker);
    assert!(
        !done(behind).await.is_lost(),
        "the waiter behind the guard with the panicking waker should get a valid lease"
    );
    held.renew().await.unwrap();
    drop(held);
    assert!(!done(waiter).await.is_lost());
}
