//! Tests the quorum with fault-injecting in-memory stores and a paused clock.

mod claim_state;
mod deadline;
mod fence;
mod holder;
pub(crate) mod link;
mod member;
mod no_history;
mod nomination;
mod patient;
mod release;
mod renew;
mod simultaneous_tries;
mod split_vote;

use std::slice;

use self::no_history::NoHistory;
use super::majority::{majority_deadline, nth_smallest_ttl};
use super::*;
use crate::backend::tests::NoopListener;
use crate::backend::tests::faulty::{Faulty, InjectedFault};
use crate::error::LostReason;
use crate::util::clock::{Clock, Moment};

const TTL: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(1);

struct Fixture {
    stores: Vec<Arc<Faulty>>,
    quorum: Quorum,
    key: Arc<Key>,
}

impl Fixture {
    fn new(count: usize) -> Self {
        let clock = Clock::paused_or_system();
        Self::with_stores((0..count).map(|_| Faulty::new(clock.clone())).collect())
    }

    fn with_stores(stores: Vec<Arc<Faulty>>) -> Self {
        let members = stores
            .iter()
            .map(|store| Arc::clone(store) as Arc<dyn Member>);
        Self {
            quorum: Quorum::new(
                members.collect(),
                &QuorumPushListener::new(Arc::new(NoopListener)),
                Arc::new(NoHistory),
            ),
            stores,
            key: Arc::new(Key::new("", "k".to_owned())),
        }
    }

    fn claim(&self, value: &str) -> Arc<Claim> {
        Arc::new(Claim::new(
            Arc::clone(&self.key),
            value.into(),
            Kind::Mutex,
            TTL,
        ))
    }

    async fn acquire(&self, claim: &Arc<Claim>) -> Result<Attempt, Fault> {
        self.quorum.acquire(claim, Fences::floor(1), TIMEOUT).await
    }

    async fn heartbeat(&self, claim: &Arc<Claim>) -> Result<HeartbeatReply, Fault> {
        self.quorum
            .enqueue(claim, None, Fences::floor(1), TIMEOUT)
            .await
    }

    async fn granted(&self, value: &str) -> Arc<Claim> {
        let claim = self.claim(value);
        let attempt = self.acquire(&claim).await.unwrap();
        assert!(matches!(attempt, Attempt::Granted { .. }));
        settle().await;
        claim
    }

    /// Cleans up a claim that was not granted, as the watchdog would. Returns whether that was
    /// needed.
    async fn clean_up_claim(&self, claim: &Arc<Claim>) -> bool {
        if self.quorum.release_in_doubt(claim).is_none() {
            return false;
        }
        self.quorum.release_one(claim, TIMEOUT).await.unwrap();
        if let Some(rest) = self.quorum.remaining_replies(claim) {
            rest.await;
        }
        true
    }

    /// Makes another claim take the key on one member.
    async fn taken_at(&self, member: usize, value: &str) -> Arc<Claim> {
        let claim = self.claim(value);
        let memory = &self.stores[member].memory;
        let taken = memory.acquire(&claim, Fences::floor(1), TIMEOUT).await;
        assert!(matches!(taken, Ok(Attempt::Granted { .. })));
        claim
    }

    /// Makes one member lose the key.
    fn remove_key_at(&self, member: usize) {
        assert!(self.stores[member].memory.remove(&self.key));
    }

    async fn value_at(&self, member: usize) -> Option<String> {
        let holder = self.stores[member]
            .memory
            .holders(&self.key, Kind::Mutex, 1000, TIMEOUT)
            .await;
        let holder = holder.unwrap().holders.pop()?;
        Some(String::from_utf8(holder.value).unwrap())
    }
}

/// Runs all tasks until they are waiting for the clock.
async fn settle() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_unresponsive_member_does_not_delay_acquire_renew_or_release() {
    let f = Fixture::new(3);
    f.stores[0].always(Some(InjectedFault::Freeze));
    let start = Instant::now();
    let claim = f.granted("a").await;
    let renewal = f
        .quorum
        .renew_one(&claim, LeaseRequest::Renew, TIMEOUT)
        .await
        .unwrap();
    assert!(matches!(renewal, LeaseStatus::Ours { .. }));
    assert_eq!(
        f.quorum.release_one(&claim, TIMEOUT).await.unwrap(),
        Freed::Freed
    );
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn p10_a_late_vote_is_kept_only_while_the_lock_is_held() {
    let f = Fixture::new(3);
    f.stores[0].always(Some(InjectedFault::Freeze));
    let _kept = f.granted("a").await;
    f.stores[0].always(None);
    settle().await;
    assert_eq!(f.value_at(0).await.as_deref(), Some("a"));

    let f = Fixture::new(3);
    f.stores[0].always(Some(InjectedFault::Freeze));
    let claim = f.granted("a").await;
    f.quorum.release_one(&claim, TIMEOUT).await.unwrap();
    f.stores[0].always(None);
    settle().await;
    assert_eq!(f.value_at(0).await, None);
    assert!(f.stores[0].calls("release") > 0);
}

#[tokio::test(start_paused = true)]
async fn a_split_vote_does_not_wait_for_an_unresponsive_member() {
    let f = Fixture::new(3);
    f.taken_at(1, "other").await;
    f.stores[2].always(Some(InjectedFault::Freeze));
    let start = Instant::now();
    let claim = f.claim("a");
    let attempt = f.acquire(&claim).await.unwrap();
    assert!(matches!(attempt, Attempt::NotGranted { ttl: Some(_), .. }));
    assert!(start.elapsed() < TIMEOUT / 10);
    assert!(f.quorum.release_in_doubt(&claim).is_some());
    f.quorum.release_one(&claim, TIMEOUT).await.unwrap();
    settle().await;
    f.stores[2].always(None);
    settle().await;
    for member in [0, 2] {
        assert_eq!(f.value_at(member).await, None);
    }
    assert!(
        !f.clean_up_claim(&claim).await,
        "the claim should need no further cleanup"
    );
}

/// How long we wait for a slow member depends on its own usual reply time, not on the others'.
#[tokio::test(start_paused = true)]
async fn a_consistently_slow_member_can_complete_a_majority() {
    let f = Fixture::new(3);
    f.taken_at(1, "other").await;
    f.stores[2].always(Some(InjectedFault::Lag(Duration::from_millis(200))));
    for attempt in 0..5 {
        let claim = f.claim(&format!("attempt {attempt}"));
        if let Attempt::Granted { .. } = f.acquire(&claim).await.unwrap() {
            return;
        }
        f.clean_up_claim(&claim).await;
    }
    panic!("the lock should be granted, because two of three servers are free");
}

#[tokio::test(start_paused = true)]
async fn requests_fail_only_if_a_majority_of_members_fail() {
    let f = Fixture::new(5);
    f.stores[0].always(Some(InjectedFault::Fail));
    f.stores[1].always(Some(InjectedFault::Fail));
    let first = f.granted("a").await;
    let attempt = f.acquire(&f.claim("b")).await.unwrap();
    assert!(matches!(attempt, Attempt::NotGranted { .. }));
    f.stores[2].always(Some(InjectedFault::Fail));
    assert!(f.acquire(&f.claim("c")).await.is_err());
    assert!(
        f.quorum
            .renew_one(&first, LeaseRequest::Renew, TIMEOUT)
            .await
            .is_err()
    );
    assert!(f.quorum.release_one(&first, TIMEOUT).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn p7_a_member_that_lost_the_key_is_repaired() {
    let f = Fixture::new(3);
    let claim = f.granted("a").await;
    // Covers members that reply both before and after the majority.
    for lost in 0..3 {
        f.remove_key_at(lost);
        f.quorum
            .renew_one(&claim, LeaseRequest::Renew, TIMEOUT)
            .await
            .unwrap();
        settle().await;
        assert_eq!(f.value_at(lost).await.as_deref(), Some("a"));
    }
}

/// Returns a claim that the first member refused, and the claim that has the key on that member.
async fn granted_by_a_bare_majority(f: &Fixture) -> (Arc<Claim>, Arc<Claim>) {
    let loser = f.taken_at(0, "loser").await;
    (f.granted("a").await, loser)
}

#[tokio::test(start_paused = true)]
async fn a_member_that_refused_gets_the_key_when_it_is_free() {
    let f = Fixture::new(3);
    let (claim, loser) = granted_by_a_bare_majority(&f).await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert_eq!(f.value_at(0).await.as_deref(), Some("loser"));
    f.stores[0]
        .memory
        .release(slice::from_ref(&loser), TIMEOUT)
        .only()
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(f.value_at(0).await.as_deref(), Some("a"));
    f.quorum.release_one(&claim, TIMEOUT).await.unwrap();
    settle().await;
    for member in 0..3 {
        assert_eq!(f.value_at(member).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_repair_gives_up_on_a_member_that_keeps_refusing() {
    let f = Fixture::new(3);
    let (claim, _loser) = granted_by_a_bare_majority(&f).await;
    tokio::time::sleep(TTL / 3).await;
    let restores = f.stores[0].calls("restore");
    assert!(
        (2..30).contains(&restores),
        "expected 2 to 29 repair attempts, got {restores}"
    );
    tokio::time::sleep(TTL / 3).await;
    assert_eq!(f.stores[0].calls("restore"), restores);
    // The first member never had our key, so it gets no release (S3).
    f.quorum.release_one(&claim, TIMEOUT).await.unwrap();
    settle().await;
    assert_eq!(f.stores[0].calls("release"), 0);
}

#[tokio::test(start_paused = true)]
async fn p10_a_member_that_refused_does_not_get_the_key_after_the_release() {
    let f = Fixture::new(3);
    let (claim, loser) = granted_by_a_bare_majority(&f).await;
    f.quorum.release_one(&claim, TIMEOUT).await.unwrap();
    f.stores[0]
        .memory
        .release(slice::from_ref(&loser), TIMEOUT)
        .only()
        .await
        .unwrap();
    tokio::time::sleep(TTL / 2).await;
    assert_eq!(f.stores[0].calls("restore"), 0);
    assert_eq!(f.value_at(0).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_failed_acquire_is_released_only_on_members_that_voted_for_it() {
    let f = Fixture::new(3);
    for member in 1..3 {
        f.taken_at(member, "other").await;
    }
    let claim = f.claim("a");
    let attempt = f.acquire(&claim).await.unwrap();
    assert!(matches!(attempt, Attempt::NotGranted { .. }));
    assert_eq!(f.value_at(0).await, None);
    let releases: Vec<_> = f
        .stores
        .iter()
        .map(|store| store.calls("release"))
        .collect();
    assert_eq!(
        releases,
        [1, 0, 0],
        "S3: only the member that voted for the claim may get a release"
    );
    assert!(f.quorum.release_in_doubt(&claim).is_none());
}

#[tokio::test(start_paused = true)]
async fn p10_an_acquire_that_runs_after_the_release_is_followed_by_another_release() {
    let f = Fixture::new(3);
    f.stores[0].always(Some(InjectedFault::RunLate));
    let claim = f.granted("a").await;
    f.quorum.release_one(&claim, TIMEOUT).await.unwrap();
    settle().await;
    assert_eq!(f.stores[0].run_late().await, 1);
    assert_eq!(f.value_at(0).await, None);
}

#[tokio::test(start_paused = true)]
async fn p10_a_repair_that_runs_after_the_release_is_followed_by_another_release() {
    let f = Fixture::new(3);
    let claim = f.granted("a").await;
    f.remove_key_at(0);
    f.stores[0].always(Some(InjectedFault::RunLate));
    f.quorum
        .renew_one(&claim, LeaseRequest::Renew, TIMEOUT)
        .await
        .unwrap();
    settle().await;
    f.quorum.release_one(&claim, TIMEOUT).await.unwrap();
    settle().await;
    assert_eq!(f.stores[0].run_late().await, 1);
    assert_eq!(f.value_at(0).await, None);
}

#[tokio::test(start_paused = true)]
async fn p7_a_lock_lost_on_a_majority_is_released_instead_of_repaired() {
    let f = Fixture::new(3);
    let claim = f.granted("a").await;
    (0..2).for_each(|member| f.remove_key_at(member));
    let renewal = f
        .quorum
        .renew_one(&claim, LeaseRequest::Renew, TIMEOUT)
        .await
        .unwrap();
    assert!(matches!(renewal, LeaseStatus::Lost(LostReason::Removed)));
    settle().await;
    for (member, store) in f.stores.iter().enumerate() {
        assert_eq!(f.value_at(member).await, None);
        assert_eq!(store.calls("restore"), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn p10_no_repair_begins_after_the_release() {
    let f = Fixture::new(3);
    let claim = f.granted("a").await;
    f.remove_key_at(0);
    // Delay the renewal on the first member until the others have renewed and released.
    f.stores[0].always(Some(InjectedFault::Freeze));
    f.quorum
        .renew_one(&claim, LeaseRequest::Renew, TIMEOUT)
        .await
        .unwrap();
    f.quorum.release_one(&claim, TIMEOUT).await.unwrap();
    f.stores[0].always(None);
    settle().await;
    assert!(f.stores[0].calls("renew") > 0);
    assert_eq!(f.stores[0].calls("restore"), 0);
    assert_eq!(f.value_at(0).await, None);
}

#[tokio::test(start_paused = true)]
async fn p10_an_in_flight_repair_does_not_outlive_the_release() {
    let f = Fixture::new(3);
    let claim = f.granted("a").await;
    f.remove_key_at(0);
    f.quorum
        .renew_one(&claim, LeaseRequest::Renew, TIMEOUT)
        .await
        .unwrap();
    // The repair has started in the background. Delay its request.
    f.stores[0].always(Some(InjectedFault::Freeze));
    settle().await;
    f.quorum.release_one(&claim, TIMEOUT).await.unwrap();
    f.stores[0].always(None);
    settle().await;
    assert_eq!(f.value_at(0).await, None);
    let log = f.stores[0].log();
    let last = |name| log.iter().rposition(|call| *call == name);
    assert!(
        last("release") > last("restore"),
        "the release must come after the last repair: {log:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_retried_release_counts_keys_freed_by_the_earlier_attempt() {
    let f = Fixture::new(3);
    let claim = f.granted("a").await;
    f.stores[1].always(Some(InjectedFault::Fail));
    f.stores[2].always(Some(InjectedFault::Fail));
    assert!(f.quorum.release_one(&claim, TIMEOUT).await.is_err());
    f.stores[1].always(None);
    assert_eq!(
        f.quorum.release_one(&claim, TIMEOUT).await.unwrap(),
        Freed::Freed
    );
}

#[tokio::test(start_paused = true)]
async fn a_release_is_retried_on_a_failed_member_until_it_recovers() {
    let f = Fixture::new(3);
    let claim = f.granted("a").await;
    f.stores[2].always(Some(InjectedFault::Fail));
    f.quorum.release_one(&claim, TIMEOUT).await.unwrap();
    settle().await;
    f.stores[2].always(None);
    tokio::time::sleep(TIMEOUT).await;
    assert_eq!(f.value_at(2).await, None);
}

#[test]
fn p3_the_lease_lasts_as_long_as_a_majority_keeps_the_key() {
    let deadlines = [5, 9, 7].map(Moment::from_nanos);
    assert_eq!(
        majority_deadline(deadlines.into_iter(), 2),
        Moment::from_nanos(7)
    );
}

#[test]
fn a_key_without_a_ttl_is_the_last_to_become_free() {
    let second = Duration::from_secs(1);
    let ttls = vec![None, Some(2 * second), Some(second)];
    assert_eq!(nth_smallest_ttl(ttls.clone(), 1), Some(second));
    assert_eq!(nth_smallest_ttl(ttls, 3), None);
}

#[tokio::test(start_paused = true)]
async fn a_check_reports_the_majority_status_and_whether_a_repair_is_needed() {
    let f = Fixture::new(3);
    let claim = f.granted("a").await;
    let check = async || f.quorum.check_one(&claim, TIMEOUT).await;
    assert!(matches!(
        check().await,
        Ok(LeaseStatus::Ours { deadline: Some(_) })
    ));
    f.stores[0].always(Some(InjectedFault::Freeze));
    let start = Instant::now();
    assert!(matches!(
        check().await,
        Ok(LeaseStatus::Ours { deadline: Some(_) })
    ));
    let waited = start.elapsed();
    assert!(
        waited < TIMEOUT / 10,
        "the check must not wait for the frozen member"
    );
    f.stores[0].always(None);
    f.remove_key_at(0);
    assert!(matches!(
        check().await,
        Ok(LeaseStatus::Ours { deadline: None })
    ));
    f.remove_key_at(1);
    let check = check().await;
    assert!(matches!(check, Ok(LeaseStatus::Lost(LostReason::Removed))));
    settle().await;
    assert_eq!(
        f.value_at(2).await,
        None,
        "the key that is left on a minority must be released"
    );
    assert_eq!(f.stores[2].calls("renew"), 0);
}
