use super::*;

/// Heartbeats for several keys that fail during the same outage count as a single failure.
#[tokio::test(start_paused = true)]
async fn concurrent_heartbeat_failures_pause_the_queue_only_once() {
    let f = Fixture::new(3);
    f.stores[0].always(Some(InjectedFault::Freeze));
    let (one, other) = (f.claim("a"), f.claim("b"));
    let (one, other) = tokio::join!(f.heartbeat(&one), f.heartbeat(&other));
    assert!(one.is_ok() && other.is_ok());
    assert!(!f.quorum.servers[0].may_queue(Instant::now()));
    tokio::time::advance(Duration::from_secs(1)).await;
    assert!(f.quorum.servers[0].may_queue(Instant::now()));
}

/// The claim has to leave the first server's queue. A `leave` can be sent twice, and may run so
/// late that it would remove a vote.
#[tokio::test(start_paused = true)]
async fn p2_a_claim_is_not_reused_after_its_queue_has_moved() {
    let f = Fixture::new(3);
    f.granted("other").await;
    let claim = f.claim("a");
    assert!(matches!(
        f.heartbeat(&claim).await,
        Ok(HeartbeatReply::Waiting(_))
    ));
    assert!(!f.quorum.has_ended(&claim));
    f.stores[0].always(Some(InjectedFault::Freeze));
    assert!(matches!(
        f.heartbeat(&claim).await,
        Ok(HeartbeatReply::Waiting(_))
    ));
    assert!(f.quorum.has_ended(&claim));
}

#[tokio::test(start_paused = true)]
async fn a_late_vote_counts_and_is_not_requested_again() {
    let f = Fixture::new(3);
    f.taken_at(1, "other").await;
    f.stores[2].always(Some(InjectedFault::Freeze));
    let claim = f.claim("a");
    assert!(matches!(
        f.heartbeat(&claim).await,
        Ok(HeartbeatReply::Waiting(_))
    ));
    f.stores[2].always(None);
    settle().await;
    assert!(matches!(
        f.heartbeat(&claim).await,
        Ok(HeartbeatReply::Granted { .. })
    ));
    assert_eq!(f.stores[2].calls("acquire"), 1);
}

/// The unanswered release may still run, and would then remove a later vote.
#[tokio::test(start_paused = true)]
async fn p2_a_claim_is_not_reused_after_releasing_a_vote_fails() {
    let f = Fixture::new(5);
    for member in 2..5 {
        f.taken_at(member, "other").await;
    }
    let claim = f.claim("a");
    let fail = async {
        // This member has already voted, and the others are being asked again.
        tokio::time::sleep(Duration::from_millis(1)).await;
        f.stores[1].always(Some(InjectedFault::Fail));
    };
    let (heartbeat, ()) = tokio::join!(f.heartbeat(&claim), fail);
    assert!(matches!(heartbeat, Ok(HeartbeatReply::Waiting(_))));
    assert!(f.quorum.has_ended(&claim));
}

/// If the unresponsive member also has the old key, it could belong to a holder. This is still not
/// an outage, because a majority has replied.
#[tokio::test(start_paused = true)]
async fn p13_one_unresponsive_member_is_not_an_outage_for_a_waiter() {
    let f = Fixture::new(3);
    f.taken_at(0, "old").await;
    f.stores[2].always(Some(InjectedFault::Freeze));
    let claim = f.claim("a");
    assert!(matches!(
        f.heartbeat(&claim).await,
        Ok(HeartbeatReply::Waiting(_))
    ));
    // Advance past the time that waiters will go without a reply from a majority.
    tokio::time::advance(2 * TIMEOUT).await;
    let start = Instant::now();
    let heartbeat = f.heartbeat(&claim).await;
    assert!(matches!(heartbeat, Ok(HeartbeatReply::Waiting(_))));
    assert!(
        start.elapsed() < TIMEOUT / 10,
        "the heartbeat must not wait for the unresponsive member"
    );
}

#[tokio::test(start_paused = true)]
async fn p11_a_waiter_adapts_to_a_member_that_has_become_slow() {
    const LAG: Duration = Duration::from_millis(200);
    let f = Fixture::new(3);
    f.taken_at(0, "old").await;
    f.stores[2].always(Some(InjectedFault::Lag(LAG)));
    let claim = f.claim("a");
    for _ in 0..10 {
        if let HeartbeatReply::Granted { .. } = f.heartbeat(&claim).await.unwrap() {
            return;
        }
        tokio::time::sleep(2 * LAG).await;
    }
    panic!("the lock should be granted, because two of three servers are free");
}

/// Cancels the heartbeat that is releasing the vote. The release may still run, and would then
/// remove a key that a renewal has counted.
#[tokio::test(start_paused = true)]
async fn p2_a_claim_is_not_granted_while_one_of_its_votes_is_being_released() {
    const LATE: Duration = Duration::from_millis(100);
    let f = Fixture::new(3);
    let (old, claim) = (f.taken_at(0, "old").await, f.claim("a"));
    f.stores[2].always(Some(InjectedFault::Lag(LATE)));
    // On the second pass the claim asks for votes, because it has been nominated.
    for is_notified in [false, true] {
        assert!(!is_notified || f.quorum.waiters.notify(&claim.value));
        assert!(matches!(
            f.heartbeat(&claim).await,
            Ok(HeartbeatReply::Waiting(_))
        ));
    }
    tokio::time::sleep(2 * LATE).await;
    let cancelled = tokio::time::timeout(LATE / 2, f.heartbeat(&claim)).await;
    assert!(cancelled.is_err());
    assert_eq!(f.stores[2].calls("release"), 1);
    f.stores[0]
        .memory
        .release(slice::from_ref(&old), TIMEOUT)
        .only()
        .await
        .unwrap();
    assert!(f.quorum.waiters.notify(&claim.value));
    assert!(matches!(
        f.heartbeat(&claim).await,
        Ok(HeartbeatReply::Waiting(_))
    ));
    assert!(f.quorum.has_ended(&claim));
}

/// The announcement and the reply to the first heartbeat can arrive together.
#[tokio::test(start_paused = true)]
async fn a_nomination_that_is_announced_before_the_first_reply_is_not_reported_as_missed() {
    for (announcements, missed) in [(1, 0), (0, 1)] {
        let f = Fixture::new(3);
        let holder = f.granted("other").await;
        let claim = f.claim("a");
        f.stores[0].always(Some(InjectedFault::Lag(Duration::from_millis(10))));
        let announce = async {
            tokio::time::sleep(Duration::from_millis(5)).await;
            for _ in 0..announcements {
                f.quorum.waiters.notify(&claim.value);
            }
        };
        let (heartbeat, ()) = tokio::join!(f.heartbeat(&claim), announce);
        assert!(matches!(heartbeat, Ok(HeartbeatReply::Waiting(_))));
        f.quorum.release_one(&holder, TIMEOUT).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(matches!(
            f.heartbeat(&claim).await,
            Ok(HeartbeatReply::Granted { .. })
        ));
        assert_eq!(f.stores[0].calls("missed grant"), missed);
    }
}

#[tokio::test(start_paused = true)]
async fn p15_an_expired_vote_does_not_count_even_if_its_key_reappears() {
    let f = Fixture::new(3);
    for member in 1..3 {
        f.taken_at(member, "other").await;
    }
    let claim = f.claim("a");
    f.heartbeat(&claim).await.unwrap();
    tokio::time::advance(2 * TTL).await;
    f.taken_at(0, "a").await;
    f.taken_at(1, "other").await;
    let reply = f.heartbeat(&claim).await;
    assert!(matches!(reply, Ok(HeartbeatReply::Waiting(_))), "{reply:?}");
}

#[tokio::test(start_paused = true)]
async fn p13_a_heartbeat_fails_after_asking_a_majority_once_each() {
    for count in [3, 5] {
        let f = Fixture::new(count);
        for store in &f.stores {
            store.always(Some(InjectedFault::Fail));
        }
        let requests = || f.stores.iter().map(|store| store.acquires());
        // At first no queue is paused, then some are, and then all.
        for _ in 0..3 {
            let before: Vec<_> = requests().collect();
            f.heartbeat(&f.claim("a")).await.unwrap_err();
            let sent = requests().zip(before).map(|(after, before)| after - before);
            let sent: Vec<_> = sent.filter(|sent| *sent > 0).collect();
            assert_eq!(sent, vec![1; f.quorum.majority]);
        }
    }
}

/// Other processes may have reconnected to the first server right away, and are using its queue.
#[tokio::test(start_paused = true)]
async fn the_queue_moves_back_soon_if_the_first_member_is_the_last_to_return_from_an_outage() {
    const SECOND: Duration = Duration::from_secs(1);
    for fault in [InjectedFault::Fail, InjectedFault::Freeze] {
        let f = Fixture::new(3);
        for store in &f.stores {
            store.always(Some(fault));
        }
        for _ in 0..40 {
            tokio::time::sleep(SECOND).await;
            f.heartbeat(&f.claim("a")).await.unwrap_err();
        }
        f.stores[1..].iter().for_each(|store| store.clear());
        f.heartbeat(&f.claim("b")).await.unwrap();
        f.stores[0].clear();
        for value in ["c", "d", "e"] {
            tokio::time::sleep(SECOND).await;
            f.heartbeat(&f.claim(value)).await.unwrap();
        }
        assert_ne!(f.stores[0].calls("enqueue"), 0, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn p11_members_that_stay_silent_after_an_outage_do_not_keep_delaying_heartbeats() {
    const SECOND: Duration = Duration::from_secs(1);
    let f = Fixture::new(5);
    for store in &f.stores {
        store.always(Some(InjectedFault::Freeze));
    }
    for _ in 0..20 {
        f.heartbeat(&f.claim("a")).await.unwrap_err();
    }
    for member in 2..5 {
        f.stores[member].clear();
        // If the lock were free, the waiters would ask every member for its vote.
        f.taken_at(member, "other").await;
    }
    f.heartbeat(&f.claim("b")).await.unwrap();

    let sent_to_silent = || f.stores[0].acquires() + f.stores[1].acquires();
    let before = sent_to_silent();
    for value in ["c", "d", "e"] {
        tokio::time::sleep(SECOND).await;
        f.heartbeat(&f.claim(value)).await.unwrap();
    }
    assert_eq!(sent_to_silent(), before);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_that_time_out_together_measure_each_member_once_in_the_background() {
    for (fault, reads) in [
        (InjectedFault::RunThenHang, 1),
        (InjectedFault::LoseReply, 0),
    ] {
        let f = Fixture::new(3);
        for store in &f.stores {
            store.always(Some(fault));
        }
        let (one, other) = (f.claim("a"), f.claim("b"));
        let start = Instant::now();
        let (one, other) = tokio::join!(f.heartbeat(&one), f.heartbeat(&other));
        assert!(one.is_err() && other.is_err());
        assert!(start.elapsed() < TIMEOUT);
        settle().await;
        for store in &f.stores {
            assert_eq!(store.calls("holders"), reads, "{fault:?}");
        }
    }
}

/// Returns a waiter on the first member that has seen a rival queue on the second once, a while ago.
/// The third member is down.
async fn waiter_that_saw_a_deadlock_once(f: &Fixture) -> Arc<Claim> {
    f.stores[2].always(Some(InjectedFault::Fail));
    f.taken_at(0, "nominee").await;
    f.taken_at(1, "rival nominee").await;
    let (claim, rival) = (f.claim("a"), f.claim("rival"));
    let memory = &f.stores[1].memory;
    let queued = memory
        .enqueue(&rival, None, Fences::floor(1), TIMEOUT)
        .await;
    assert!(matches!(queued, Ok(HeartbeatReply::Waiting(_))));
    // The first heartbeat only joins the queue.
    for _ in 0..2 {
        assert!(stays_queued(f, &claim).await);
    }
    tokio::time::advance(TIMEOUT / 2).await;
    claim
}

async fn stays_queued(f: &Fixture, claim: &Arc<Claim>) -> bool {
    let heartbeat = f.heartbeat(claim).await;
    assert!(matches!(heartbeat, Ok(HeartbeatReply::Waiting(_))));
    !f.quorum.has_ended(claim)
}

#[tokio::test(start_paused = true)]
async fn p11_a_waiter_only_leaves_its_queue_if_a_deadlock_lasts() {
    let f = Fixture::new(3);
    let claim = waiter_that_saw_a_deadlock_once(&f).await;
    // The third member is back for a moment, and gives the nominee a majority.
    f.taken_at(2, "nominee").await;
    f.stores[2].always(None);
    assert!(stays_queued(&f, &claim).await);
    f.stores[2].always(Some(InjectedFault::Fail));
    assert!(stays_queued(&f, &claim).await, "this is a new deadlock");
    tokio::time::advance(TIMEOUT / 2).await;
    assert!(!stays_queued(&f, &claim).await);
}

#[tokio::test(start_paused = true)]
async fn p11_an_earlier_deadlock_does_not_shorten_a_nomination() {
    let f = Fixture::new(3);
    let claim = waiter_that_saw_a_deadlock_once(&f).await;
    f.remove_key_at(0);
    assert!(stays_queued(&f, &claim).await);
    assert_eq!(f.value_at(0).await.as_deref(), Some("a"));
}
