use futures_util::StreamExt;

use super::*;

#[tokio::test(start_paused = true)]
async fn several_locks_are_renewed_by_one_request_to_each_member() {
    let f = Fixture::new(3);
    let first = f.granted("a").await;
    let f = Fixture {
        key: Arc::new(Key::new("", "other".to_owned())),
        ..f
    };
    let claims = [first, f.granted("b").await];
    let renew = async || {
        let renewals: Vec<_> = f
            .quorum
            .renew_or_check(&claims, LeaseRequest::Renew, TIMEOUT)
            .collect()
            .await;
        assert_eq!(renewals.len(), 2);
        let mut renewals = renewals.iter().map(|(_, renewal)| renewal);
        assert!(renewals.all(|renewal| matches!(renewal, Ok(LeaseStatus::Ours { .. }))));
        settle().await;
        let calls = |name| {
            f.stores
                .iter()
                .map(|store| store.calls(name))
                .sum::<usize>()
        };
        [calls("renew_many"), calls("renew")]
    };
    assert_eq!(renew().await, [3, 0]);
    // A lock that is missing on one member is renewed individually, which repairs it.
    f.remove_key_at(0);
    assert_eq!(renew().await, [6, 3]);
    assert_eq!(f.value_at(0).await.as_deref(), Some("b"));
}

#[tokio::test(start_paused = true)]
async fn p2_locks_that_are_renewed_together_are_repaired_at_a_slow_member() {
    let f = Fixture::new(3);
    let first = f.granted("a").await;
    let f = Fixture {
        key: Arc::new(Key::new("", "other".to_owned())),
        ..f
    };
    let claims = [first, f.granted("b").await];
    f.remove_key_at(2);
    f.stores[2].always(Some(InjectedFault::Lag(Duration::from_millis(200))));
    f.quorum
        .renew_or_check(&claims, LeaseRequest::Renew, TIMEOUT)
        .count()
        .await;
    tokio::time::sleep(TIMEOUT).await;
    assert_eq!(f.value_at(2).await.as_deref(), Some("b"));
    assert_eq!(f.stores[2].calls("restore"), 1);
}

#[tokio::test(start_paused = true)]
async fn p2_an_inconclusive_check_repairs_a_member_that_lost_the_key() {
    let f = Fixture::new(3);
    let claim = f.granted("a").await;
    f.remove_key_at(2);
    f.stores[1].always(Some(InjectedFault::Fail));
    assert!(f.quorum.check_one(&claim, TIMEOUT).await.is_err());
    settle().await;
    assert_eq!(f.value_at(2).await.as_deref(), Some("a"));
}

#[tokio::test(start_paused = true)]
async fn p2_a_renewal_starts_repairs_without_waiting_for_an_unresponsive_member() {
    let f = Fixture::new(3);
    let claim = f.granted("a").await;
    f.remove_key_at(2);
    f.stores[1].always(Some(InjectedFault::Freeze));
    let renewal = f.quorum.renew_one(&claim, LeaseRequest::Renew, TIMEOUT);
    assert!(tokio::time::timeout(TIMEOUT / 2, renewal).await.is_err());
    assert_eq!(f.value_at(2).await.as_deref(), Some("a"));
}

/// On the other members, a contender may have overwritten the marker left by `force_release`.
#[tokio::test(start_paused = true)]
async fn p4_a_claim_revoked_on_one_member_is_not_repaired_on_the_others() {
    let f = Fixture::new(5);
    let claim = f.granted("a").await;
    let forced = f.stores[0].force_release(&f.key, Kind::Mutex, None, TIMEOUT);
    assert!(forced.await.unwrap());
    f.quorum
        .renew_one(&claim, LeaseRequest::Renew, TIMEOUT)
        .await
        .unwrap();
    settle().await;
    f.remove_key_at(1);
    f.quorum
        .renew_one(&claim, LeaseRequest::Renew, TIMEOUT)
        .await
        .unwrap();
    settle().await;
    assert_eq!(f.value_at(1).await, None);
}
