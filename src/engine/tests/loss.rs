use std::assert_matches;
use std::error::Error as _;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::table::{Group, Requester};
use crate::util::test_subscriber::set_default;

async fn until_cancelled(token: &CancellationToken) {
    let cancelled = timeout(2 * TTL, token.cancelled()).await;
    cancelled.expect("the token should be cancelled by the lease's deadline");
}

#[tokio::test(start_paused = true)]
async fn p4_the_token_fires_at_the_deadline_whatever_the_store_does() {
    for fault in [
        InjectedFault::Fail,
        InjectedFault::Refuse,
        InjectedFault::Hang,
    ] {
        let f = Fixture::new();
        let (lock, waiter) = (f.hold("k").await, f.user("k"));
        let lease = lock.lease();
        f.store.always(Some(fault));
        let began = Instant::now();
        let life = lease.remaining();
        until_cancelled(&lease.token()).await;
        let fired = began.elapsed();
        assert!(
            fired >= life && fired <= life + TICK,
            "with {fault:?}, the token should fire after {life:?}, not {fired:?}"
        );
        let lost = lease.ensure_held().unwrap_err();
        assert_eq!(lost.reason(), LostReason::Expired, "{fault:?}");
        let cause = lost
            .source()
            .expect("the loss should have the renewal's error as its source");
        assert_eq!(cause.to_string(), "on purpose");
        assert!(waiter.is_called_to_contend());
    }
}

#[tokio::test(start_paused = true)]
async fn p5_a_lost_lease_is_not_renewed_again() {
    let f = Fixture::new();
    let (lock, waiters) = (f.hold("k").await, [f.user("k"), f.user("k")]);
    let lease = lock.lease();
    sleep(2 * FIRST_CHECK).await;
    f.store.next([InjectedFault::ReportNotOurs]);
    let began = Instant::now();
    until_cancelled(&lease.token()).await;
    assert!(
        began.elapsed() <= RENEW_EVERY + TICK,
        "the token should fire at the refused renewal, not at the deadline"
    );
    assert!(matches!(lease.lost_reason(), Some(LostReason::Removed)));
    let renewals = f.store.renewals();
    assert!(waiters[0].is_called_to_contend());
    for _ in 0..5 {
        sleep(TTL).await;
        // Poll the contender so that it does not lose its turn (K6).
        assert!(
            waiters[0]
                .waiter
                .on_poll(&mut Context::from_waker(Waker::noop()))
        );
    }
    assert_eq!(f.store.renewals(), renewals);
    drop(lock);
    assert!(
        waiters[1].poll().is_pending(),
        "K2: dropping the lost lock must not end a second turn"
    );
}

#[tokio::test(start_paused = true)]
async fn p5_a_holders_renewal_fails_if_it_has_no_reply_by_the_deadline() {
    let f = Fixture::new();
    let lock = f.hold("k").await;
    f.store.always(Some(InjectedFault::Hang));
    let renewal = tokio::spawn(lock.renew());
    until_cancelled(&lock.lease().token()).await;
    let error = renewal.await.unwrap().unwrap_err();
    assert_matches!(error, Error::Lost(_));
    assert!(lock.lease().is_lost());
}

#[tokio::test(start_paused = true)]
async fn p4_renew_returns_a_loss_that_the_watchdog_has_not_reported_yet() {
    let f = Fixture::new();
    let lock = f.hold("k").await;
    let taken = f.core.table.refused(lock.first(), Requester::Watchdog);
    assert!(taken.is_some() && !lock.lease().is_lost());
    let key = key_of("k");
    f.store
        .force_release(&key, Kind::Mutex, None, TTL)
        .await
        .unwrap();
    let renewed = lock.renew().await;
    assert_matches!(renewed, Err(Error::Lost(_)));
}

#[tokio::test(start_paused = true)]
async fn p4_releasing_or_dropping_an_expired_lease_cancels_its_token() {
    for is_released in [false, true] {
        for has_waiter in [false, true] {
            let f = Fixture::stopped();
            let lock = f.hold("k").await;
            let waiter = has_waiter.then(|| f.user("k"));
            let token = lock.lease().token();
            sleep(TTL).await;
            assert!(
                !token.is_cancelled(),
                "the token should not fire yet, because no watchdog is running"
            );
            if is_released {
                assert!(matches!(lock.release().await, Err(Error::Lost(_))));
            } else {
                drop(lock);
            }
            assert!(token.is_cancelled());
            f.core.releases.wait_async().await;
            assert!(waiter.is_none_or(|waiter| waiter.is_called_to_contend()));
        }
    }
}

/// The lease's deadline passes while the release is in flight.
#[tokio::test(start_paused = true)]
async fn p4_a_lease_that_was_released_in_time_fires_no_token() {
    for fixture in [Fixture::new, Fixture::stopped] {
        let f = fixture();
        let (lock, waiter) = (f.hold("k").await, f.user("k"));
        let lease = Arc::clone(lock.lease());
        let token = lease.token();
        // Wait out the handover window, so that the release asks Redis who else is waiting.
        sleep(FIRST_CHECK / 2).await;
        f.store.always(Some(InjectedFault::Hang));
        let release = tokio::spawn(lock.release());
        sleep(2 * TTL).await;
        assert!(lease.is_lost() && !token.is_cancelled());
        f.store.clear();
        let _ = release.await.unwrap();
        f.core.releases.wait_async().await;
        assert!(
            !token.is_cancelled(),
            "L4: a release must not cancel the token"
        );
        assert!(waiter.is_called_to_contend());
    }
}

#[tokio::test(start_paused = true)]
async fn a_watchdog_that_dies_loses_its_leases_and_closes_the_locker() {
    let f = Fixture::new();
    let (lock, waiter) = (f.hold("k").await, f.user("k"));
    let late = f.user("other");
    let token = lock.lease().token();
    f.task.abort();
    until_cancelled(&token).await;
    assert!(matches!(
        lock.lease().lost_reason(),
        Some(LostReason::Closed)
    ));
    assert!(matches!(waiter.poll(), Poll::Ready(None)));
    let late = f.win(late).await;
    let reason = late.lease().lost_reason();
    assert!(
        matches!(reason, Some(LostReason::Closed)),
        "a lease granted after the watchdog died must be lost as Closed"
    );
    assert!(f.core.table.is_closed());
}

/// A waker that panics.
struct PanickingWaker(AtomicUsize);

impl Wake for PanickingWaker {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
        panic!("this waker panics on purpose");
    }
}

#[tokio::test(start_paused = true)]
async fn p4_a_waker_that_panics_on_one_loss_does_not_suppress_other_losses() {
    let f = Fixture::new();
    let locks = [f.hold("k").await, f.hold("other").await];
    let waiters = [f.user("k"), f.user("other")];
    let panics = Arc::new(PanickingWaker(AtomicUsize::new(0)));
    let waker = Waker::from(Arc::clone(&panics));
    for waiter in &waiters {
        let mut context = Context::from_waker(&waker);
        assert!(waiter.waiter.poll_called(&mut context).is_pending());
    }
    let tokens = locks.each_ref().map(|lock| lock.lease().token());
    f.store.always(Some(InjectedFault::Hang));
    sleep(2 * TTL).await;
    assert_eq!(panics.0.load(Ordering::SeqCst), 2);
    assert!(tokens.iter().all(|token| token.is_cancelled()));
    assert!(waiters.iter().all(User::is_called_to_contend));
    assert!(!f.task.is_finished() && !f.core.table.is_closed());
}

/// A subscriber that checks whether a release is pending when it is called.
#[derive(Clone)]
struct ReleaseObserver {
    core: Arc<LockerCore>,
    saw_release: Arc<AtomicBool>,
}

impl io::Write for ReleaseObserver {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let is_pending = !self.core.releases.wait(Duration::ZERO);
        self.saw_release.fetch_or(is_pending, Ordering::SeqCst);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn p4_a_multi_key_loss_is_logged_after_its_release_is_queued() {
    let f = Fixture::stopped();
    let group = Arc::<Group>::default();
    let mut held = f.hold_in_group(&group, &["k", "other"]).await;
    let options = checked(Options::default());
    assert!(
        f.core.table.join(&group, &mut held.leases, 1_000, &options),
        "joining should succeed while both keys are held"
    );
    sleep(TTL).await;
    let observer = ReleaseObserver {
        core: Arc::clone(&f.core),
        saw_release: Arc::default(),
    };
    let saw_release = Arc::clone(&observer.saw_release);
    let subscriber = tracing_subscriber::fmt().with_writer(move || observer.clone());
    let _listening = set_default(subscriber.finish());
    drop(held);
    assert!(
        saw_release.load(Ordering::SeqCst),
        "D3: the release must be queued before the loss is logged"
    );
}

#[tokio::test(start_paused = true)]
async fn p4_the_token_of_a_handed_over_lease_fires_at_its_own_max_hold() {
    let f = Fixture::new();
    let limit = RENEW_EVERY / 10;
    let lock = f.hold("k").await;
    let mut successor = f.user_with(
        "k",
        Options {
            max_hold: Some(limit),
            ..Options::default()
        },
    );
    // The watchdog has gone to sleep until the first check.
    sleep(TICK).await;
    drop(lock);
    let successor = successor.expect_handover();
    let began = Instant::now();
    until_cancelled(&successor.lease().token()).await;
    assert!(
        began.elapsed() <= limit + TICK,
        "the token should fire at max_hold, but took {:?}",
        began.elapsed()
    );
    assert!(matches!(
        successor.lease().lost_reason(),
        Some(LostReason::MaxHold)
    ));
}
