use futures_util::StreamExt;
use tokio_util::sync::CancellationToken;

use super::*;

const ROUND_TRIP: Duration = Duration::from_secs(2);
const SLOW: InjectedFault = InjectedFault::SlowReply(ROUND_TRIP);

/// Returns a quorum that has become slow after granting a claim.
async fn slow_quorum(count: usize) -> (Fixture, Arc<Claim>) {
    let f = Fixture::new(count);
    let claim = f.granted("a").await;
    f.stores.iter().for_each(|store| store.always(Some(SLOW)));
    (f, claim)
}

async fn renew_patiently(f: &Fixture, claim: &Arc<Claim>) -> Result<LeaseStatus, Fault> {
    let claims = [PatientClaim {
        claim: Arc::clone(claim),
        unanswered_since: Moment::default(),
        ended: CancellationToken::new(),
        is_held: Arc::new(|| true),
    }];
    let replies: Vec<_> = f.quorum.renew_patiently(&claims, TTL).collect().await;
    let [(_, reply)] = replies.try_into().unwrap();
    reply
}

#[tokio::test(start_paused = true)]
async fn p13_a_slow_majority_renews_without_waiting_for_a_frozen_member() {
    for frozen in 0..3 {
        let (f, claim) = slow_quorum(3).await;
        f.stores[frozen].always(Some(InjectedFault::Freeze));
        let ordinary = f
            .quorum
            .renew_one(&claim, LeaseRequest::Renew, TIMEOUT)
            .await;
        assert!(ordinary.unwrap_err().is_timeout());
        let began = Instant::now();
        let status = renew_patiently(&f, &claim).await.unwrap();
        assert!(matches!(status, LeaseStatus::Ours { deadline: Some(_) }));
        assert_eq!(began.elapsed(), ROUND_TRIP);
    }
}

#[tokio::test(start_paused = true)]
async fn p2_a_patient_renewal_needs_a_majority_of_distinct_members() {
    let (f, claim) = slow_quorum(5).await;
    f.stores[0].always(Some(InjectedFault::Fail));
    f.remove_key_at(1);
    assert!(renew_patiently(&f, &claim).await.is_ok());
    state_of(&claim).set_duplicate(2);
    assert!(renew_patiently(&f, &claim).await.is_err());
}

/// Repairs and releases would otherwise inherit its long timeout.
#[tokio::test(start_paused = true)]
async fn a_patient_renewal_neither_repairs_nor_releases() {
    for removed in [1, 2] {
        let (f, claim) = slow_quorum(3).await;
        (0..removed).for_each(|member| f.remove_key_at(member));
        let status = renew_patiently(&f, &claim).await.unwrap();
        assert_eq!(matches!(status, LeaseStatus::Lost(_)), removed == 2);
        tokio::time::sleep(TTL).await;
        for store in &f.stores {
            assert_eq!(store.log().last(), Some(&"renew_patiently"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_patient_reply_does_not_count_as_a_recovery() {
    let (f, claim) = slow_quorum(3).await;
    let ordinary = f
        .quorum
        .renew_one(&claim, LeaseRequest::Renew, TIMEOUT)
        .await;
    assert!(ordinary.is_err());
    renew_patiently(&f, &claim).await.unwrap();
    let mut servers = f.quorum.servers.iter();
    assert!(servers.all(|server| server.health.has_just_failed()));
}
