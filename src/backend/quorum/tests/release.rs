use super::*;

/// Returns a claim that all members have granted, except for the first `refusing` ones.
async fn granted_without(f: &Fixture, refusing: usize) -> Arc<Claim> {
    for member in 0..refusing {
        f.taken_at(member, "rival").await;
    }
    f.granted("a").await
}

#[tokio::test(start_paused = true)]
async fn a_release_that_depends_on_a_silent_member_ends_after_one_timeout() {
    let f = Fixture::new(3);
    let claim = granted_without(&f, 1).await;
    f.stores[2].always(Some(InjectedFault::Hang));
    let start = Instant::now();
    let freed = f.quorum.release_one(&claim, TIMEOUT).await;
    assert_eq!(freed.unwrap(), Freed::Unverified);
    assert_eq!(start.elapsed(), TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_slow_member_can_still_report_the_loss() {
    let f = Fixture::new(3);
    let claim = granted_without(&f, 1).await;
    f.remove_key_at(2);
    f.stores[2].always(Some(InjectedFault::Lag(TIMEOUT / 2)));
    let freed = f.quorum.release_one(&claim, TIMEOUT).await;
    assert_eq!(freed.unwrap(), Freed::NotOurs);
}

#[tokio::test(start_paused = true)]
async fn a_release_keeps_failing_if_a_member_has_lost_the_key_and_another_is_down() {
    let f = Fixture::new(3);
    let claim = granted_without(&f, 0).await;
    f.remove_key_at(0);
    f.stores[2].always(Some(InjectedFault::Fail));
    for _ in 0..2 {
        assert!(f.quorum.release_one(&claim, TIMEOUT).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_release_waits_for_the_member_that_completes_a_majority_without_the_key() {
    let f = Fixture::new(5);
    let claim = granted_without(&f, 1).await;
    f.stores[2].always(Some(InjectedFault::Lag(TIMEOUT / 2)));
    f.stores[3].always(Some(InjectedFault::Fail));
    f.stores[4].always(Some(InjectedFault::Fail));
    let freed = f.quorum.release_one(&claim, TIMEOUT).await;
    assert_eq!(freed.unwrap(), Freed::Unverified);
}

#[tokio::test(start_paused = true)]
async fn a_release_fails_if_a_majority_may_still_have_the_key() {
    let f = Fixture::new(3);
    let claim = granted_without(&f, 1).await;
    f.stores[1].always(Some(InjectedFault::Fail));
    f.stores[2].always(Some(InjectedFault::Fail));
    assert!(f.quorum.release_one(&claim, TIMEOUT).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_release_fails_if_a_repair_found_a_rival_on_one_member_and_another_is_down() {
    let f = Fixture::new(3);
    let claim = granted_without(&f, 0).await;
    f.stores[2].always(Some(InjectedFault::Fail));
    f.remove_key_at(0);
    let renewal = f
        .quorum
        .renew_one(&claim, LeaseRequest::Renew, TIMEOUT)
        .await;
    assert!(renewal.is_err());
    f.taken_at(0, "rival").await;
    tokio::time::sleep(TIMEOUT).await;
    assert!(f.stores[0].calls("restore") > 0);
    assert!(f.quorum.release_one(&claim, TIMEOUT).await.is_err());
}
