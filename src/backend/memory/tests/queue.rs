use super::*;

#[test]
fn one_release_grants_the_lock_to_consecutive_readers() {
    let f = Fixture::new();
    let writer = f.holder(Kind::Writer);
    let first = [f.waiter(Kind::Reader), f.waiter(Kind::Reader)];
    let (next, last) = (f.waiter(Kind::Writer), f.waiter(Kind::Reader));
    f.release(&writer);
    f.assert_granted(&[&first[0], &first[1]]);
    assert!(f.is_held_by(&[&first[0], &first[1]]));
    assert_eq!(f.holders(Kind::Reader).waiting, 2);
    f.release(&first[0]);
    f.release(&first[1]);
    f.assert_granted(&[&next]);
    f.release(&next);
    f.assert_granted(&[&last]);
}

#[test]
fn permits_are_weighted_and_checked_against_each_claims_own_limit() {
    let f = Fixture::new();
    let five = f.holder(permits(5, 8));
    assert!(
        !f.is_granted(&f.claim(permits(4, 8))),
        "P1: 4 permits must be refused while 5 of 8 are held"
    );
    let three = f.holder(permits(3, 8));
    assert!(
        !f.is_granted(&f.claim(permits(1, 8))),
        "P1: a permit must be refused while all 8 are held"
    );
    assert!(f.is_granted(&f.claim(permits(1, 9))));
    // A lower limit does not end the existing leases.
    assert!(!f.is_granted(&f.claim(permits(1, 2))));
    let weights =
        |holders: Holders| -> Vec<_> { holders.holders.iter().map(|h| h.holds).collect() };
    let holds = weights(f.holders(permits(1, 8)));
    assert_eq!(holds.len(), 3);
    for count in [5, 3, 1] {
        assert!(holds.contains(&Holds::Permits(count)));
    }
    f.release(&five);
    f.release(&three);
    assert!(f.is_granted(&f.claim(permits(7, 8))));
}

#[test]
fn a_first_waiter_that_does_not_fit_blocks_the_queue() {
    let f = Fixture::new();
    let held = [f.holder(permits(2, 3)), f.holder(permits(1, 3))];
    let (big, small) = (f.waiter(permits(3, 3)), f.waiter(permits(1, 3)));
    f.release(&held[1]);
    f.assert_granted(&[]);
    assert!(!f.is_granted(&f.claim(permits(1, 3))));
    f.release(&held[0]);
    f.assert_granted(&[&big]);
    f.release(&big);
    f.assert_granted(&[&small]);
}

#[test]
fn the_queue_is_unblocked_when_the_first_waiter_leaves() {
    let f = Fixture::new();
    let held = f.holder(permits(2, 3));
    let (big, small) = (f.waiter(permits(3, 3)), f.waiter(permits(1, 3)));
    assert_eq!(f.leave(&big), Freed::NotOurs);
    f.assert_granted(&[&small]);
    assert!(f.is_held_by(&[&held, &small]));
    assert_eq!(f.leave(&small), Freed::Freed);
    f.release(&held);
    f.assert_nothing_left();
}

#[test]
fn a_dead_waiter_is_skipped_and_not_counted() {
    let f = Fixture::new();
    let writer = f.holder(Kind::Writer);
    let dead = f.waiter(Kind::Writer);
    f.clock.advance(dead.waiter_ttl() / 2);
    let live = [f.waiter(Kind::Reader), f.waiter(Kind::Reader)];
    assert_eq!(f.holders(Kind::Writer).waiting, 3);
    f.clock.advance(dead.waiter_ttl() / 2);
    assert_eq!(f.holders(Kind::Writer).waiting, 2);
    f.release(&writer);
    f.assert_granted(&[&live[0], &live[1]]);
}

#[test]
fn a_dead_waiter_in_the_middle_of_the_queue_is_skipped() {
    let f = Fixture::new();
    let writer = f.holder(Kind::Writer);
    let (first, dead, last) = (
        f.waiter(Kind::Reader),
        f.waiter(Kind::Writer),
        f.waiter(Kind::Reader),
    );
    f.clock.advance(dead.waiter_ttl() * 2 / 3);
    f.heartbeat(&first);
    f.heartbeat(&last);
    f.clock.advance(dead.waiter_ttl() * 2 / 3);
    f.release(&writer);
    f.assert_granted(&[&first, &last]);
}

#[test]
fn an_expired_holder_no_longer_holds_the_lock() {
    let f = Fixture::new();
    let dead = f.holder(Kind::Reader);
    f.clock.advance(TTL / 2);
    let live = f.holder(Kind::Reader);
    f.clock.advance(TTL / 4);
    assert!(matches!(f.renew(&live), LeaseStatus::Ours { .. }));
    f.clock.advance(TTL / 4);
    // Renewing one holder's lease does not extend another's.
    assert!(f.is_held_by(&[&live]));
    let renewal = f.renew(&dead);
    assert!(
        matches!(renewal, LeaseStatus::Lost(LostReason::Removed)),
        "P7: a renewal must not revive an expired lease"
    );
    assert_eq!(f.release(&dead), Freed::NotOurs);
    let writer = f.waiter(Kind::Writer);
    f.release(&live);
    f.assert_granted(&[&writer]);
}

#[test]
fn a_heartbeat_reports_the_ttl_of_the_first_lease_to_expire() {
    let f = Fixture::new();
    let _first = f.holder(Kind::Reader);
    f.clock.advance(TTL / 2);
    let _second = f.holder(Kind::Reader);
    let writer = f.claim(Kind::Writer);
    let HeartbeatReply::Waiting(position) = f.heartbeat(&writer) else {
        panic!("P1: the writer must wait while a reader holds the lock");
    };
    assert!(position.first);
    assert_eq!(position.ttl, Some(TTL / 2));
    f.clock.advance(TTL / 2);
    let HeartbeatReply::Waiting(position) = f.heartbeat(&writer) else {
        panic!("P1: the writer must wait while a reader holds the lock");
    };
    assert_eq!(position.ttl, Some(TTL / 2));
    f.clock.advance(TTL / 2);
    assert!(matches!(
        f.heartbeat(&writer),
        HeartbeatReply::Granted {
            by_release: false,
            ..
        }
    ));
}

#[test]
fn a_grant_expires_one_waiter_ttl_after_the_last_heartbeat() {
    let f = Fixture::new();
    let holder = f.holder(Kind::Writer);
    let waiter = f.waiter(Kind::Writer);
    f.clock.advance(Duration::from_secs(1));
    f.heartbeat(&waiter);
    let heartbeat = f.clock.now();
    f.clock.advance(Duration::from_secs(1));
    f.release(&holder);
    let grant = f.grants.0.lock().pop().unwrap();
    assert_eq!(grant.key, "k");
    assert_eq!(grant.stamp, heartbeat);
    assert_eq!(grant.life, waiter.waiter_ttl());
    let end = heartbeat + waiter.waiter_ttl();
    let deadline = |check| match check {
        LeaseStatus::Ours {
            deadline: Some(deadline),
        } => deadline,
        other => panic!("{other:?}"),
    };
    let check = || {
        deadline(
            now(f
                .memory
                .renew_or_check(slice::from_ref(&waiter), LeaseRequest::Check, NOW)
                .only())
            .unwrap(),
        )
    };
    assert_eq!(check(), end);
    // The waiter's lease must end before the key expires (G2).
    assert!(waiter.deadline_of_grant(&grant, f.clock.now()).unwrap() < end);
    // The waiter received the grant, and renews it for the full TTL.
    assert!(matches!(f.renew(&waiter), LeaseStatus::Ours { .. }));
    assert_eq!(check(), f.clock.now() + TTL);
}

#[test]
fn a_grant_lasts_no_longer_than_the_ttl() {
    let f = Fixture::new();
    let holder = f.holder(permits(1, 1));
    let waiter = f.claim_for(permits(1, 1), Duration::from_millis(100));
    assert!(matches!(f.heartbeat(&waiter), HeartbeatReply::Waiting(_)));
    f.release(&holder);
    f.assert_granted(&[&waiter]);
    f.clock.advance(Duration::from_millis(100));
    assert!(f.values(permits(1, 1)).is_empty());
}

#[test]
fn a_heartbeat_keeps_the_queue_position_and_finds_a_missed_grant() {
    let f = Fixture::new();
    let holder = f.holder(Kind::Mutex);
    let (first, second) = (f.waiter(Kind::Mutex), f.waiter(Kind::Mutex));
    f.heartbeat(&second);
    f.heartbeat(&first);
    f.release(&holder);
    f.assert_granted(&[&first]);
    assert!(matches!(
        f.heartbeat(&first),
        HeartbeatReply::Granted {
            by_release: true,
            ..
        }
    ));
    assert!(matches!(f.heartbeat(&second), HeartbeatReply::Waiting(_)));
}
