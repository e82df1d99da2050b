use super::*;

#[tokio::test(start_paused = true)]
async fn a_dropped_guards_release_is_retried_until_it_gets_a_reply() {
    let f = Fixture::new();
    let lock = f.hold("k").await;
    f.store.next([
        InjectedFault::Fail,
        InjectedFault::LoseReply,
        InjectedFault::Fail,
    ]);
    drop(lock);
    f.core.releases.wait_async().await;
    assert_eq!(f.store.releases(), 4);
    assert!(f.is_free("k"));
    let holder = f.holder(&key_of("k")).await;
    assert_eq!(holder, None);
}

#[tokio::test(start_paused = true)]
async fn a_release_is_abandoned_once_the_key_has_expired() {
    let f = Fixture::new();
    let lock = f.hold("k").await;
    f.store.always(Some(InjectedFault::Fail));
    let began = Instant::now();
    drop(lock);
    f.core.releases.wait_async().await;
    assert!(began.elapsed() >= TTL);
    assert!(began.elapsed() < 3 * TTL);
    assert!(f.is_free("k"));
}

#[tokio::test(start_paused = true)]
async fn a_release_is_retried_until_an_extended_key_expires() {
    for left in [Duration::ZERO, 10 * TTL] {
        let f = Fixture::new();
        let lock = f.hold("k").await;
        lock.claim().extend(f.core.clock.now(), 100 * TTL);
        sleep(100 * TTL - left).await;
        f.store.always(Some(InjectedFault::Fail));
        let began = Instant::now();
        drop(lock);
        f.core.releases.wait_async().await;
        let key_lives = left.max(TTL);
        let tried_for = began.elapsed();
        assert!(
            (key_lives..key_lives + 2 * TTL).contains(&tried_for),
            "retries should last until the key expires, but lasted {tried_for:?}"
        );
    }
}

/// The next waiter then finds out from its own request whether the store is replying.
#[tokio::test(start_paused = true)]
async fn p11_the_turn_ends_with_the_first_reply_or_fault_of_a_release() {
    for fault in [None, Some(InjectedFault::Fail), Some(InjectedFault::Refuse)] {
        let f = Fixture::new();
        let lock = f.hold("k").await;
        let other = f.user_with(
            "k",
            Options {
                handover_for: Duration::ZERO,
                ..Options::default()
            },
        );
        f.store.always(fault);
        drop(lock);
        assert!(
            other.poll().is_pending(),
            "the turn must not end before the release has a reply or fails"
        );
        sleep(TICK).await;
        assert!(
            other.is_called_to_contend(),
            "the next waiter should be called to contend (fault: {fault:?})"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn p12_a_release_dropped_at_any_await_point_ends_in_the_background() {
    for has_waiter in [false, true] {
        for times in 0..6 {
            let f = Fixture::new();
            let lock = f.hold("k").await;
            let waiter = has_waiter.then(|| f.user("k"));
            // Wait out the handover window, so that the release asks Redis who else is waiting.
            sleep(FIRST_CHECK / 2).await;
            f.store.next([
                InjectedFault::LoseReply,
                InjectedFault::YieldOnce,
                InjectedFault::YieldOnce,
            ]);
            {
                let mut release = std::pin::pin!(lock.release());
                let mut context = Context::from_waker(Waker::noop());
                for _ in 0..times {
                    if release.as_mut().poll(&mut context).is_ready() {
                        break;
                    }
                    tokio::task::yield_now().await;
                }
            }
            f.core.releases.wait_async().await;
            match waiter {
                Some(waiter) => drop(waiter),
                None => assert!(
                    f.is_free("k"),
                    "the key must be freed when the release is dropped after {times} polls"
                ),
            }
            f.core.releases.wait_async().await;
            let holder = f.holder(&key_of("k")).await;
            assert_eq!(holder, None, "{times}");
            assert!(
                f.is_free("k"),
                "the key must be freed when the release is dropped after {times} polls"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_drop_after_the_handover_window_hands_over_only_after_a_keep_request() {
    let f = Fixture::new();
    let (lock, mut successor) = (f.hold("k").await, f.user("k"));
    let fence = lock.lease().fence();
    sleep(FIRST_CHECK / 2).await;
    drop(lock);
    assert!(successor.poll().is_pending());
    f.core.releases.wait_async().await;
    let lock = successor.expect_handover();
    assert!(
        lock.lease().fence() > fence + 1,
        "P8: a new handover window must use newly reserved tokens"
    );
    assert_eq!(f.store.releases(), 0);
}

/// Otherwise, no event would be logged when the guard is dropped.
#[tokio::test(start_paused = true)]
async fn a_lease_counts_as_released_while_its_keep_request_is_pending() {
    let f = Fixture::new();
    let (lock, successor) = (f.hold("k").await, f.user("k"));
    let lease = Arc::clone(lock.lease());
    sleep(FIRST_CHECK / 2).await;
    drop(lock);
    assert!(successor.poll().is_pending());
    assert!(lease.was_released());
    f.core.releases.wait_async().await;
}

/// The holder had the lock right up until it released it, so this is not a loss.
#[tokio::test(start_paused = true)]
async fn a_release_that_waits_for_a_reply_succeeds_if_the_locker_is_closed() {
    let f = Fixture::new();
    let (lock, _waiter) = (f.hold("k").await, f.user("k"));
    let token = lock.lease().token();
    sleep(FIRST_CHECK / 2).await;
    f.store.next([InjectedFault::YieldOnce]);
    let mut release = std::pin::pin!(lock.release());
    let mut context = Context::from_waker(Waker::noop());
    assert!(release.as_mut().poll(&mut context).is_pending());
    f.core.close();
    release.await.unwrap();
    f.core.releases.wait_async().await;
    assert!(!token.is_cancelled());
    assert_eq!(f.holder(&key_of("k")).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_release_succeeds_if_close_frees_the_key_during_its_keep_request() {
    let f = Fixture::new();
    let (lock, _waiter) = (f.hold("k").await, f.user("k"));
    sleep(FIRST_CHECK / 2).await;
    f.store.next([InjectedFault::Lag(TICK)]);
    let mut release = std::pin::pin!(lock.release());
    let mut context = Context::from_waker(Waker::noop());
    assert!(release.as_mut().poll(&mut context).is_pending());
    f.core.close();
    f.core.releases.wait_async().await;
    assert_eq!(f.holder(&key_of("k")).await, None);
    release.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_ends_after_its_release_began_is_not_lost() {
    for is_closed in [false, true] {
        let f = Fixture::new();
        let (lock, _waiter) = (f.hold("k").await, f.user("k"));
        let token = lock.lease().token();
        sleep(FIRST_CHECK / 2).await;
        f.store.next([InjectedFault::Hang]);
        let mut release = Box::pin(lock.release());
        let mut context = Context::from_waker(Waker::noop());
        assert!(release.as_mut().poll(&mut context).is_pending());
        sleep(2 * TTL).await;
        if is_closed {
            f.core.close();
        }
        drop(release);
        f.core.releases.wait_async().await;
        assert!(
            !token.is_cancelled(),
            "the token must not be cancelled (closed: {is_closed})"
        );
    }
}

/// The release was sent before the locker was closed.
#[tokio::test(start_paused = true)]
async fn p5_a_release_reports_a_loss_even_if_the_locker_closes_concurrently() {
    let f = Fixture::new();
    let lock = f.hold("k").await;
    let removed = f
        .store
        .force_release(&key_of("k"), Kind::Mutex, None, TTL)
        .await;
    assert!(removed.unwrap());
    f.store.next([InjectedFault::YieldOnce]);
    let mut release = std::pin::pin!(lock.release());
    let mut context = Context::from_waker(Waker::noop());
    assert!(release.as_mut().poll(&mut context).is_pending());
    f.core.close();
    let released = release.await;
    assert!(matches!(released, Err(Error::Lost(_))), "{released:?}");
}

/// Without a reply, the claim may still be ours, so it is released.
#[tokio::test(start_paused = true)]
async fn a_keep_request_without_a_reply_is_followed_by_a_release() {
    for fault in [
        InjectedFault::Fail,
        InjectedFault::LoseReply,
        InjectedFault::ReportNotOurs,
    ] {
        let f = Fixture::new();
        let (lock, waiter) = (f.hold("k").await, f.user("k"));
        sleep(FIRST_CHECK / 2).await;
        f.store.next([fault]);
        drop(lock);
        f.core.releases.wait_async().await;
        assert!(
            waiter.is_called_to_contend(),
            "the next waiter should be called to contend (fault: {fault:?})"
        );
        let releases = u32::from(fault != InjectedFault::ReportNotOurs);
        assert_eq!(f.store.releases(), releases, "{fault:?}");
    }
}

/// A runtime that has shut down drops any task that is spawned on it.
#[test]
fn p12_a_guard_dropped_after_runtime_shutdown_ends_its_turn() {
    for after_handover_window in [false, true] {
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.unwrap();
        let (f, lock, waiter) = runtime.block_on(async {
            let f = Fixture::with(|core| {
                // Leak the guard, so that the end of this task does not close the lock table.
                std::mem::forget(core);
                std::future::ready(())
            });
            let (lock, waiter) = (f.hold("k").await, f.user("k"));
            if after_handover_window {
                sleep(FIRST_CHECK).await;
            } else {
                let cause = Cause::new(io::Error::other("no hand-over"));
                lock.lease().set_last_error(Some(cause));
            }
            (f, lock, waiter)
        });
        drop(runtime);
        drop(lock);
        assert!(waiter.is_called_to_contend());
        drop(waiter);
        assert!(f.is_free("k"));
    }
}

#[tokio::test(start_paused = true)]
async fn p10_a_grant_for_a_waiter_that_has_left_is_released() {
    let f = Fixture::new();
    let user = f.user("k");
    let claim = Arc::new(Claim::new(key_of("k"), "v".into(), Kind::Mutex, TTL));
    f.core.table.queue(&user.waiter, &claim);
    drop(user);
    let granted = f.store.acquire(&claim, Fences::floor(1), TTL).await;
    assert!(matches!(granted, Ok(Attempt::Granted { .. })));
    f.core.table.granted(Grant {
        key: "k".to_owned(),
        value: "v".to_owned(),
        fences: Fences::floor(1),
        stamp: f.core.clock.now(),
        life: TTL,
        needs_confirmation: false,
    });
    sleep(TICK).await;
    f.core.releases.wait_async().await;
    let holder = f.holder(&key_of("k")).await;
    assert_eq!(holder, None);
}

#[tokio::test(start_paused = true)]
async fn close_releases_held_locks_and_queued_claims() {
    let f = Fixture::new();
    let lock = f.hold("k").await;
    let user = f.user("other");
    let claim = Arc::new(Claim::new(key_of("other"), "v".into(), Kind::Mutex, TTL));
    f.core.table.queue(&user.waiter, &claim);
    let granted = f.store.acquire(&claim, Fences::floor(1), TTL).await;
    assert!(matches!(granted, Ok(Attempt::Granted { .. })));
    f.core.close();
    assert!(lock.lease().token().is_cancelled());
    f.core.releases.wait_async().await;
    for key in ["k", "other"] {
        let holder = f.holder(&key_of(key)).await;
        assert_eq!(holder, None, "{key}");
    }
}

/// A waker that closes the locker, as another thread could at that moment.
struct Closer {
    core: Arc<LockerCore>,
    closed: OnceLock<Result<(), Fault>>,
}

impl Wake for Closer {
    fn wake(self: Arc<Self>) {
        self.core.close();
        let closed = self.core.block_until_released(Duration::ZERO);
        self.closed.get_or_init(|| closed);
    }
}

/// Dropping an expired lease cancels its token after the lease is removed, but before its release
/// is queued.
#[tokio::test(start_paused = true)]
async fn close_waits_for_a_guard_that_is_being_dropped() {
    for has_group in [false, true] {
        let f = Fixture::stopped();
        let held = if has_group {
            f.hold_in_group(&Arc::default(), &["k"]).await
        } else {
            f.hold("k").await
        };
        let closer = Arc::new(Closer {
            core: Arc::clone(&f.core),
            closed: OnceLock::new(),
        });
        let waker = Waker::from(Arc::clone(&closer));
        let mut lost = Box::pin(held.lease().token().cancelled_owned());
        let polled = lost.as_mut().poll(&mut Context::from_waker(&waker));
        assert!(polled.is_pending());
        sleep(TTL).await;
        drop(held);
        assert!(matches!(closer.closed.get(), Some(Err(_))), "{has_group}");
    }
}
