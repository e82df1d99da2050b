//! Tests for a guard's cancellation tokens with wakers that run user code, as they do in some
//! executors.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;
use redlease::CancellationToken;
use redlease::blocking::{LockGuard, Locker};
use testkit::{eventually_blocking, panic_on_purpose};

const TOKENS: [fn(&LockGuard) -> CancellationToken; 2] = [LockGuard::lost, LockGuard::ended];

struct FnWaker<F>(F);

impl<F: Fn()> Wake for FnWaker<F> {
    fn wake(self: Arc<Self>) {
        self.0();
    }
}

#[test]
fn p12_a_waker_may_use_and_drop_the_guard() {
    for token_of in TOKENS {
        let lock = Locker::in_memory().mutex("k");
        let guard = lock.lock().unwrap();
        let token = token_of(&guard);
        let guard = Mutex::new(Some(guard));
        let waker = Waker::from(Arc::new(FnWaker(move || {
            let guard = guard
                .lock()
                .take()
                .expect("the waker should only be woken once");
            assert!(token_of(&guard).is_cancelled());
        })));
        let mut fired = pin!(token.cancelled());
        let before = fired.as_mut().poll(&mut Context::from_waker(&waker));
        assert!(before.is_pending());
        let operator = std::thread::spawn(move || {
            lock.force_release().unwrap();
            lock.try_lock().unwrap().is_some()
        });
        eventually_blocking(
            "the thread that calls `force_release` and `try_lock` finishes",
            || operator.is_finished(),
        );
        assert!(operator.join().unwrap());
    }
}

#[test]
fn p12_a_dropped_guard_is_released_even_if_a_waker_panics() {
    let lock = Locker::in_memory().mutex("k");
    let guard = lock.lock().unwrap();
    let ended = guard.ended();
    let waker = Waker::from(Arc::new(FnWaker(|| panic_on_purpose())));
    let mut fired = pin!(ended.cancelled());
    let before = fired.as_mut().poll(&mut Context::from_waker(&waker));
    assert!(before.is_pending());
    drop(guard);
    assert!(ended.is_cancelled());
    assert!(lock.try_lock().unwrap().is_some());
}
