//! When the token of `ended()` fires.

use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use redlease::{Lock, LockGuard, blocking};
use testkit::{DEADLINE, unique_key};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::common::stores::Backend;

/// The ways in which a holder can give up a lock.
#[derive(Clone, Copy, Debug)]
enum Ending {
    Drop,
    Unlock,
    UnlockAfter,
    UnlockNeverPolled,
    UnlockCancelled,
}

impl Ending {
    const ALL: [Self; 5] = [
        Self::Drop,
        Self::Unlock,
        Self::UnlockAfter,
        Self::UnlockNeverPolled,
        Self::UnlockCancelled,
    ];

    async fn end(self, guard: LockGuard) {
        match self {
            Self::Drop => drop(guard),
            Self::Unlock => guard.unlock().await.unwrap(),
            Self::UnlockAfter => guard.unlock_after(Duration::from_millis(1)).await.unwrap(),
            Self::UnlockNeverPolled => drop(guard.unlock()),
            Self::UnlockCancelled => drop(guard.unlock().now_or_never()),
        }
    }
}

/// A waker that calls a function and sends the result to a channel.
struct Observer<F, T>(Mutex<F>, mpsc::Sender<T>);

impl<F: FnMut() -> T, T> Wake for Observer<F, T> {
    fn wake(self: Arc<Self>) {
        let _ = self.1.send(self.0.lock()());
    }
}

/// Passes `guard` to `end`, and returns what `observe` saw at the moment the token fired.
async fn observe_end<T: Send + 'static>(
    guard: LockGuard,
    end: impl AsyncFnOnce(LockGuard),
    observe: impl FnMut() -> T + Send + 'static,
) -> T {
    let (ended, lost) = (guard.ended(), guard.lost());
    let (sender, seen) = mpsc::channel();
    let waker = Waker::from(Arc::new(Observer(Mutex::new(observe), sender)));
    let mut fired = pin!(ended.cancelled());
    let before = fired.as_mut().poll(&mut Context::from_waker(&waker));
    assert!(before.is_pending());
    end(guard).await;
    assert!(
        !lost.is_cancelled(),
        "a release must not cancel the `lost` token"
    );
    seen.try_recv()
        .expect("the `ended` token should have fired")
}

/// Passes `guard` to `end`, and asserts that the token fires while Redis still has the guard's
/// value.
async fn assert_fires_first(
    guard: LockGuard,
    observer: &Lock,
    end: impl AsyncFnOnce(LockGuard) + Send + 'static,
) {
    let value = guard.value().as_bytes().to_vec();
    let observer = blocking::Lock::from(observer.clone());
    // Keep the test's runtime running, because the blocking call borrows its connection if the
    // watchdog's has just timed out.
    let observe = move || observer.holders();
    let seen = spawn_blocking(|| Handle::current().block_on(observe_end(guard, end, observe)));
    let seen = seen.await.unwrap();
    assert!(seen.unwrap().holders.iter().any(|one| one.value == value));
}

pub async fn each_release_fires_ended_before_the_lock_is_free(b: Backend) {
    for ending in Ending::ALL {
        println!("{ending:?}");
        let key = unique_key();
        let guard = b.lock(&b.one, &key).lock().await.unwrap();
        let observer = b.lock(&b.other, &key);
        let end = async move |guard| ending.end(guard).await;
        assert_fires_first(guard, &observer, end).await;
    }
}

pub async fn into_lease_fires_ended_before_the_lock_can_be_adopted(b: Backend) {
    let key = unique_key();
    let guard = b.lock(&b.one, &key).lock().await.unwrap();
    let give_away = async |guard: LockGuard| drop(guard.into_lease().await.unwrap());
    assert_fires_first(guard, &b.lock(&b.other, &key), give_away).await;
}

pub async fn ended_fires_before_a_local_waiter_gets_the_lock(b: Backend) {
    for ending in Ending::ALL {
        let lock = b.lock(&b.one, &unique_key()).handover_for(DEADLINE);
        let waiter = || {
            let lock = lock.clone();
            let mut waiter = async move { lock.lock().await }.boxed();
            assert!((&mut waiter).now_or_never().is_none());
            waiter
        };
        // With a waiter behind it, the second holder can hand over its lease without a request.
        let first = lock.lock().await.unwrap();
        let (second, mut third) = (waiter(), waiter());
        drop(first);
        let guard = second.await.unwrap();
        let end = async |guard| ending.end(guard).await;
        let next = observe_end(guard, end, move || (&mut third).now_or_never()).await;
        assert!(
            next.is_none(),
            "`ended` must fire before the next holder gets the lock ({ending:?}): {next:?}"
        );
    }
}

pub async fn each_loss_fires_ended(b: Backend) {
    let key = unique_key();
    let guard = b.lock(&b.one, &key).lock().await.unwrap();
    let ended = guard.ended();
    guard.ended().cancel();
    guard.renew().await.unwrap();
    assert!(!ended.is_cancelled() && !guard.ended().is_cancelled());
    assert!(!guard.lost().is_cancelled());
    b.lock(&b.one, &key).force_release().await.unwrap();
    assert!(ended.is_cancelled());

    let hanging = b.lock(&b.one, &unique_key());
    let hanging = hanging.max_hold(Duration::from_millis(300));
    let guard = hanging.lock().await.unwrap();
    let expired = timeout(DEADLINE, guard.ended().cancelled_owned());
    expired
        .await
        .expect("`ended` should fire when max_hold elapses");
    assert!(guard.is_lost());

    let guard = b.lock(&b.one, &unique_key()).lock().await.unwrap();
    let not_asked = b.lock(&b.one, &unique_key()).lock().await.unwrap();
    let ended = guard.ended();
    b.one.close(DEADLINE).await.unwrap();
    assert!(ended.is_cancelled());
    assert!(
        not_asked.ended().is_cancelled(),
        "a token created after the loss should already be cancelled"
    );
}

pub async fn a_blocking_guard_fires_ended_on_release_and_loss(b: Backend) {
    b.without_async(|b| {
        let endings: [fn(blocking::LockGuard, &blocking::Lock); 4] = [
            |guard, _| drop(guard),
            |guard, _| guard.unlock().unwrap(),
            |guard, _| guard.unlock_after(DEADLINE).unwrap(),
            |guard, lock| {
                lock.force_release().unwrap();
                assert!(guard.ended().is_cancelled());
            },
        ];
        for end in endings {
            let lock = b.blocking_lock(&b.one, &unique_key());
            let guard = lock.lock().unwrap();
            let ended = guard.ended();
            assert!(!ended.is_cancelled());
            end(guard, &lock);
            assert!(ended.is_cancelled());
        }
        let lock = b.blocking_lock(&b.one, &unique_key());
        let ended = lock.run_checked(blocking::LockGuard::ended).unwrap();
        assert!(ended.is_cancelled());
    })
    .await;
}
