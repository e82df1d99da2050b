use super::*;

#[test]
fn turns_are_given_in_fifo_order() {
    let f = Fixture::new();
    let turn = f.first();
    let mut waiters: Vec<User> = (0..3).map(|_| f.behind()).collect();
    drop(turn);
    while !waiters.is_empty() {
        let mut next = waiters.remove(0);
        assert!(next.is_called_to_contend());
        assert!(waiters.iter_mut().all(|later| later.poll().is_pending()));
        f.assert_consistent();
    }
    f.assert_nothing_left();
}

#[test]
fn a_waiter_that_leaves_is_skipped() {
    let f = Fixture::new();
    let turn = f.first();
    let leaver = f.behind();
    let mut stayer = f.behind();
    drop(leaver);
    drop(turn);
    assert!(stayer.is_called_to_contend());
    drop(stayer);
    f.assert_nothing_left();
}

#[test]
fn p11_the_turn_passes_to_the_next_waiter_if_the_called_one_leaves() {
    let f = Fixture::new();
    let turn = f.first();
    let called_but_leaves = f.behind();
    let mut next = f.behind();
    drop(turn);
    assert!(next.poll().is_pending());
    drop(called_but_leaves);
    assert!(next.is_called_to_contend());
}

#[test]
fn ending_a_turn_again_does_not_end_the_next_users_turn() {
    let f = Fixture::new();
    let first = f.hold();
    let (state, holder) = (Arc::clone(&first.state), f.table.turn_holder(&first.state));
    // This keeps the state alive for the second user.
    f.table.mark_contended(&state);
    drop(first);
    let second = f.first();
    assert!(Arc::ptr_eq(&state, &second.state));
    f.table.end_turn(&holder);
    assert!(!f.is_free(), "K2: the second user must keep the turn");
    drop(second);
    assert!(f.is_free());
}

#[test]
fn p11_ending_a_turn_twice_calls_only_one_waiter() {
    let f = Fixture::new();
    let first = f.hold();
    let holder = f.table.turn_holder(&first.state);
    let mut waiters = [f.behind(), f.behind()];
    f.table.end_turn(&holder);
    f.table.end_turn(&holder);
    let [next, last] = &mut waiters;
    assert!(next.is_called_to_contend());
    assert!(
        last.poll().is_pending(),
        "K2: only the first waiter may be called"
    );
}

#[test]
fn a_try_lock_does_not_join_the_local_queue() {
    let f = Fixture::new();
    let turn = f.first();
    assert!(matches!(f.enter(false), Arrival::Taken(None)));
    let mut waiter = f.behind();
    assert!(matches!(f.enter(false), Arrival::Taken(None)));
    drop(turn);
    assert!(waiter.is_called_to_contend());
    drop(waiter);
    f.assert_nothing_left();
}

#[test]
fn a_try_lock_is_called_when_a_pending_release_finishes() {
    let f = Fixture::new();
    let holder = f.hold();
    assert!(matches!(f.enter(false), Arrival::Taken(None)));
    let ReleaseStep::Release(removed) = holder.release() else {
        panic!("K4: a lease with no local waiter must be released in Redis");
    };
    let Arrival::Behind(waiter) = f.enter(false) else {
        panic!("a try_lock should wait when only a release is pending");
    };
    let mut attempt = f.user(waiter);
    assert!(
        matches!(f.enter(false), Arrival::Taken(None)),
        "a second try_lock should find the lock taken by the first"
    );
    assert!(attempt.poll().is_pending());
    let holder = removed.holder.unwrap();
    f.table.end_turn(&holder);
    assert!(attempt.is_called_to_contend());
    assert!(matches!(f.enter(false), Arrival::Taken(None)));
    drop(attempt);
    f.assert_nothing_left();
}

#[test]
fn p11_a_reclaimed_turn_passes_on_and_its_waiter_queues_again() {
    let f = Fixture::new();
    let (turn, mut unpolled, mut next) = (f.first(), f.behind(), f.behind());
    drop(turn);
    f.reclaim(&next.state);
    assert!(
        next.is_called_to_contend(),
        "K6: the turn must pass from the unpolled waiter to the next"
    );
    assert!(
        unpolled.poll().is_pending(),
        "the unpolled waiter should have to wait again"
    );
    drop(next);
    assert!(
        unpolled.is_called_to_contend(),
        "the unpolled waiter should be called again after the other has left"
    );
    drop(unpolled);
    f.assert_nothing_left();
}

#[test]
fn a_contender_polled_since_the_probe_keeps_its_turn() {
    let f = Fixture::new();
    let (turn, mut next) = (f.first(), f.behind());
    assert_eq!(turn.waiter.probe(Instant::now()), Duration::ZERO);
    assert!(turn.on_poll());
    f.release_untaken(f.table.reclaim(&turn.waiter));
    assert!(
        next.poll().is_pending(),
        "K6: a contender that was polled must keep its turn"
    );
}

#[test]
fn a_contender_whose_turn_was_reclaimed_can_still_get_the_lock() {
    let f = Fixture::new();
    let (unpolled, mut next) = (f.first(), f.behind());
    f.reclaim(&next.state);
    assert!(
        next.is_called_to_contend(),
        "K6: the next waiter must be called while the contender is not polled"
    );
    let holder = unpolled.win_with("unpolled", 1_000);
    assert!(
        !f.is_free(),
        "K2: the next waiter must keep the turn that it was given"
    );
    f.clock.advance(f.options().ttl / 2);
    assert_eq!(
        f.due().len(),
        1,
        "K7: the lease must be renewed although its holder has no turn"
    );
    let ReleaseStep::Release(removed) = holder.release() else {
        panic!("K4: a lease with no local waiter must be released in Redis");
    };
    let released = removed.holder.unwrap();
    f.table.end_turn(&released);
    assert!(
        !f.is_free(),
        "K2: the next waiter must keep the turn that it was given"
    );
    f.assert_consistent();
    drop(next);
    f.assert_nothing_left();
}

#[test]
fn a_contender_whose_turn_was_reclaimed_keeps_the_key_until_it_leaves() {
    let f = Fixture::new();
    let (unpolled, mut next) = (f.first(), f.behind());
    f.reclaim(&next.state);
    assert!(next.is_called_to_contend());
    drop(next);
    assert_eq!(
        f.table.len(),
        1,
        "K1: the key must stay in the table while a user contends for it"
    );
    f.assert_consistent();
    drop(unpolled);
    f.assert_nothing_left();
}

#[test]
fn a_key_is_visited_only_while_it_has_waiters() {
    let f = Fixture::new();
    let _turn = f.first();
    let visit = || {
        f.clock.advance(crate::types::timing::VISIT_INTERVAL);
        f.table.due(f.clock.now(), SECOND).to_probe.len()
    };
    for _ in 0..2 {
        assert_eq!(f.table.plan_next_wake(), None);
        let waiters = (f.behind(), f.behind());
        assert_eq!((visit(), visit()), (1, 1));
        f.assert_consistent();
        drop(waiters);
        assert_eq!(visit(), 0);
    }
}
