//! Tests patient renewals with the default `command_timeout` and renewal interval.

use super::*;
use crate::backend::LeaseRequest;
use crate::engine::watchdog::patient::PATIENCE;
use crate::types::options::lease_time;

const SECOND: Duration = Duration::from_secs(1);
const NEVER: Duration = Duration::MAX;

impl Fixture {
    async fn hold_for_ttl(&self, key: &str, seconds: u32) -> OwnedLock {
        self.hold_with(key, with_ttl(seconds)).await
    }

    async fn hold_with(&self, key: &str, options: Options) -> OwnedLock {
        let options = options.check(None, Kind::Mutex).unwrap();
        self.win(self.enter(key, &options)).await
    }

    fn reply_after(&self, time: Duration) {
        self.store.always(Some(InjectedFault::SlowReply(time)));
    }

    fn patient_renewals(&self) -> usize {
        self.store.calls("renew_patiently")
    }

    /// Waits until the next patient renewal has been sent.
    async fn until_patient_renewal(&self) {
        let (before, began) = (self.patient_renewals(), Instant::now());
        while self.patient_renewals() == before {
            assert!(began.elapsed() < 60 * SECOND, "expected a patient renewal");
            sleep(TICK).await;
        }
    }
}

fn with_ttl(seconds: u32) -> Options {
    Options {
        ttl: seconds * SECOND,
        ..Options::default()
    }
}

#[tokio::test(start_paused = true)]
async fn p13_a_lease_survives_slow_replies_that_begin_at_any_moment() {
    // Waiting for replicas can take three round trips.
    for (ttl, millis) in [(10, 1200), (10, 2000), (10, 3 * 1200), (60, 3 * 5000)] {
        for step in 0..=10 {
            let f = Fixture::new();
            let lock = f.hold_for_ttl("k", ttl).await;
            sleep(ttl * SECOND / 30 * step).await;
            f.reply_after(Duration::from_millis(millis));
            sleep(5 * ttl * SECOND).await;
            assert!(!lock.lease().is_lost(), "{ttl} s, {millis} ms, step {step}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn p3_a_patient_renewal_counts_from_when_it_was_sent() {
    let f = Fixture::new();
    let lock = f.hold_for_ttl("k", 60).await;
    f.reply_after(5 * SECOND);
    f.until_patient_renewal().await;
    let latest = f.core.clock.now() + lease_time(60 * SECOND);
    sleep(6 * SECOND).await;
    let deadline = lock.lease().deadline();
    assert!(deadline <= latest && latest <= deadline + 2 * TICK);
}

#[tokio::test(start_paused = true)]
async fn p5_a_reply_after_the_deadline_does_not_revive_the_lease() {
    let f = Fixture::new();
    let lock = f.hold_for_ttl("k", 10).await;
    let token = lock.lease().token();
    f.reply_after(8 * SECOND);
    sleep(10 * SECOND).await;
    assert!(token.is_cancelled());
    let requests = f.store.log();
    sleep(5 * SECOND).await;
    assert_eq!(lock.lease().lost_reason(), Some(LostReason::Expired));
    assert_eq!((f.patient_renewals(), f.store.log()), (1, requests));
}

#[tokio::test(start_paused = true)]
async fn p5_a_patient_renewal_is_unwanted_before_the_watchdog_notices_the_expiry() {
    let f = Fixture::stopped();
    let lock = f.hold_for_ttl("k", 10).await;
    sleep(5 * SECOND).await;
    let now = f.core.clock.now();
    let timeout = Fault::no_reply(&f.store.server(), "no answer in time");
    let begun = f
        .core
        .table
        .begin_patient_renewal(lock.first(), &timeout, now);
    let (_, patient) = begun.unwrap();
    assert!(patient.is_wanted());
    sleep(5 * SECOND).await;
    assert!(!patient.is_wanted());
}

#[tokio::test(start_paused = true)]
async fn p4_a_deleted_key_is_noticed_by_the_next_patient_renewal() {
    let f = Fixture::new();
    let lock = f.hold_for_ttl("k", 60).await;
    f.reply_after(2 * SECOND);
    assert!(f.store.memory.remove(&key_of("k")));
    sleep(24 * SECOND).await;
    assert_eq!(lock.lease().lost_reason(), Some(LostReason::Removed));
}

#[tokio::test(start_paused = true)]
async fn p13_a_patient_reply_is_discarded_after_a_later_renewal() {
    let f = Fixture::new();
    let lock = f.hold_for_ttl("k", 60).await;
    f.reply_after(5 * SECOND);
    // The old master does not have the key, but the new one does.
    assert!(f.store.memory.remove(&key_of("k")));
    f.until_patient_renewal().await;
    f.store.clear();
    let restored = f.store.acquire(lock.claim(), Fences::floor(1), SECOND);
    restored.await.unwrap();
    sleep(10 * SECOND).await;
    assert_eq!(lock.lease().lost_reason(), None);
}

#[tokio::test(start_paused = true)]
async fn p13_a_patient_renewal_on_a_dead_connection_does_not_block_the_next_incident() {
    let f = Fixture::new();
    let lock = f.hold_for_ttl("k", 10).await;
    f.reply_after(NEVER);
    f.until_patient_renewal().await;
    f.store.clear();
    sleep(SECOND).await;
    f.reply_after(2 * SECOND);
    sleep(2 * PATIENCE).await;
    assert!(!lock.lease().is_lost());
}

#[tokio::test(start_paused = true)]
async fn p13_retries_do_not_wait_for_a_patient_renewal_on_a_dead_connection() {
    for ttl in [1, 3, 10] {
        let f = Fixture::new();
        let lock = f.hold_for_ttl("k", ttl).await;
        sleep(2 * FIRST_CHECK).await;
        f.reply_after(NEVER);
        f.until_patient_renewal().await;
        // It takes a second timeout to replace the connection.
        f.store.clear();
        f.store.next([InjectedFault::SlowReply(NEVER)]);
        sleep(2 * ttl * SECOND).await;
        assert!(!lock.lease().is_lost(), "{ttl} s");
    }
}

#[tokio::test(start_paused = true)]
async fn p13_a_lease_that_ends_does_not_shorten_the_patience_of_its_batch() {
    let f = Fixture::new();
    let together = |ttl, max_hold| Options {
        renew_every: Some(3 * SECOND),
        max_hold,
        ..with_ttl(ttl)
    };
    let short = f.hold_with("short", together(7, None)).await;
    let limited = f.hold_with("limited", together(60, Some(7 * SECOND))).await;
    let long = f.hold_with("long", together(60, None)).await;
    let first_deadline = long.lease().deadline();
    sleep(SECOND).await;
    f.reply_after(5 * SECOND);
    f.until_patient_renewal().await;
    assert_eq!(f.patient_renewals(), 3);
    sleep(5 * SECOND + TICK).await;
    assert_eq!(short.lease().lost_reason(), Some(LostReason::Expired));
    assert_eq!(limited.lease().lost_reason(), Some(LostReason::MaxHold));
    assert!(long.lease().deadline() > first_deadline);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_replies_or_fails_promptly_gets_no_patient_renewal() {
    let in_time = InjectedFault::SlowReply(SECOND * 9 / 10);
    for fault in [in_time, InjectedFault::LoseReply] {
        let f = Fixture::new();
        let _lock = f.hold_for_ttl("k", 10).await;
        f.store.always(Some(fault));
        sleep(30 * SECOND).await;
        assert_eq!(f.patient_renewals(), 0, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_store_gets_one_patient_renewal_per_interval_until_it_recovers() {
    let f = Fixture::new();
    let lock = f.hold_for_ttl("k", 60).await;
    f.reply_after(2 * SECOND);
    sleep(218 * SECOND).await;
    assert_eq!(f.patient_renewals(), 10);
    assert!(f.store.renewals() + f.store.checks() <= 218);
    assert!(lock.lease().last_renewal_failed());

    f.store.clear();
    sleep(2 * SECOND).await;
    assert!(!lock.lease().last_renewal_failed());
    let before = f.store.log().len();
    sleep(60 * SECOND).await;
    assert_eq!(f.store.log()[before..], ["renew"; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_silent_store_gets_one_patient_renewal_at_a_time() {
    let f = Fixture::new();
    let options = Options {
        renew_every: Some(SECOND),
        ..with_ttl(24 * 3600)
    };
    let _lock = f.hold_with("k", options).await;
    f.reply_after(NEVER);
    sleep(5 * PATIENCE).await;
    assert_eq!(f.patient_renewals(), 5);
}

#[tokio::test(start_paused = true)]
async fn p12_closing_does_not_wait_for_a_patient_renewal() {
    let f = Fixture::new();
    let _lock = f.hold_for_ttl("k", 60).await;
    f.reply_after(NEVER);
    f.until_patient_renewal().await;
    f.store.clear();
    f.core.close();
    f.core.wait_until_released(TICK).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn p9_a_minimum_hold_is_released_again_after_a_patient_renewal() {
    let f = Fixture::new();
    let lock = f.hold_for_ttl("k", 60).await;
    f.reply_after(5 * SECOND);
    f.until_patient_renewal().await;
    f.store.clear();
    let claims = [Arc::clone(lock.claim())];
    claims[0].set_min_hold(f.core.clock.now() + 10 * SECOND);
    drop(lock);
    sleep(SECOND).await;
    // The renewal only reaches the store now.
    let late = f
        .store
        .memory
        .renew_or_check(&claims, LeaseRequest::RenewUntracked, SECOND);
    late.only().await.unwrap();
    sleep(10 * SECOND).await;
    assert!(f.holder(&key_of("k")).await.is_none());
}
