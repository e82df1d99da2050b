//! Work that callers leave to the watchdog must not delay deadlines and renewals (D4). A paused
//! clock does not advance while there is work to do, so these tests count the releases that were
//! sent first instead of measuring time.

use tokio::task::yield_now;
use tokio::time::advance;

use super::*;

const BACKLOG: u32 = 5_000;
/// Far fewer than the pile, and more than a few waves of the sender.
const FEW: u32 = 1_000;
/// How long before the next renewal or deadline the pile of releases is created.
const SOON: Duration = Duration::from_millis(30);

async fn drop_many_guards(f: &Fixture, fault: Option<InjectedFault>) {
    let mut locks = Vec::new();
    f.store.always(None);
    for number in 0..BACKLOG {
        locks.push(f.hold(&format!("dropped:{number}")).await);
    }
    f.store.always(fault);
}

async fn releases_before(f: &Fixture, has_happened: impl Fn() -> bool) -> u32 {
    advance(SOON).await;
    for _ in 0..10 * BACKLOG {
        if has_happened() {
            return f.store.releases();
        }
        yield_now().await;
    }
    panic!("the awaited event should happen while the backlog is being released");
}

#[tokio::test(start_paused = true)]
async fn a_renewal_overtakes_the_releases_of_dropped_guards() {
    let f = Fixture::new();
    let _held = f.hold("held").await;
    sleep(RENEW_EVERY - SOON).await;
    drop_many_guards(&f, None).await;
    let releases = releases_before(&f, || f.store.renewals() > 0).await;
    assert!(
        releases < FEW,
        "the renewal should not wait behind {releases} releases"
    );
    f.core.releases.wait_async().await;
    assert_eq!(f.store.releases(), BACKLOG);
}

#[tokio::test(start_paused = true)]
async fn a_renewal_overtakes_the_cleanup_of_cancelled_calls() {
    let f = Fixture::new();
    let _held = f.hold("held").await;
    sleep(RENEW_EVERY - SOON).await;
    for number in 0..BACKLOG {
        let key = key_of(&format!("cancelled:{number}"));
        let claim = f.core.new_claim(&key, &checked(Options::default()), None);
        f.core.undo_acquire(&claim);
    }
    let releases = releases_before(&f, || f.store.renewals() > 0).await;
    assert!(
        releases < FEW,
        "the renewal should not wait behind {releases} releases"
    );
    f.core.releases.wait_async().await;
    assert_eq!(f.store.releases(), BACKLOG);
}

#[tokio::test(start_paused = true)]
async fn p4_a_deadline_overtakes_the_releases_of_dropped_guards() {
    let f = Fixture::new();
    let held = f.hold("held").await;
    let token = held.lease().token();
    f.store.always(Some(InjectedFault::Fail));
    sleep(TTL - SOON).await;
    assert!(!token.is_cancelled());
    drop_many_guards(&f, Some(InjectedFault::Fail)).await;
    let releases = releases_before(&f, || token.is_cancelled()).await;
    assert!(
        releases < FEW,
        "the deadline should not wait behind {releases} releases"
    );
}

#[tokio::test(start_paused = true)]
async fn retries_in_an_outage_are_paced_and_free_every_key_after_it() {
    let f = Fixture::new();
    drop_many_guards(&f, Some(InjectedFault::Fail)).await;
    sleep(Duration::from_millis(50)).await;
    let retries = f.store.releases() - BACKLOG;
    assert!(
        (1..FEW).contains(&retries),
        "expected a few paced retries, got {retries}"
    );
    f.store.clear();
    let began = Instant::now();
    f.core.releases.wait_async().await;
    assert!(
        began.elapsed() < TTL * 2 / 3,
        "the releases should finish well before the keys expire"
    );
    for number in 0..BACKLOG {
        assert_eq!(f.holder(&key_of(&format!("dropped:{number}"))).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn unanswered_releases_throttle_the_queue_but_do_not_block_it() {
    let f = Fixture::new();
    drop_many_guards(&f, Some(InjectedFault::Hang)).await;
    sleep(TICK).await;
    assert!(
        f.store.releases() < BACKLOG / 4,
        "unanswered releases should be throttled, but {} were sent",
        f.store.releases()
    );
    // The first releases have not timed out by then.
    sleep(f.core.settings.command_timeout / 2).await;
    assert_eq!(f.store.releases(), BACKLOG);
}

#[tokio::test(start_paused = true)]
async fn releases_in_flight_stay_bounded_if_the_store_replies_slowly() {
    let f = Fixture::new();
    drop_many_guards(&f, Some(InjectedFault::Hang)).await;
    sleep(TICK).await;
    let in_flight = f.store.releases();
    for _ in 0..20 {
        f.core.release_queue.in_flight.record_reply();
        sleep(Duration::from_millis(10)).await;
    }
    assert!(in_flight < BACKLOG);
    assert_eq!(f.store.releases(), in_flight);
}
