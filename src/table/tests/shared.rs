//! Readers, writers and permit holders, several of which can use a key at the same time.

use super::*;
use crate::backend::{Grant, PushListener};

const PERMIT: Kind = Kind::Permits { count: 1, limit: 2 };

fn has_turn(user: &User) -> bool {
    user.state.lock().has_exclusive_turn(&user.waiter)
}

fn is_released(step: ReleaseStep) -> RemovedLease {
    match step {
        ReleaseStep::Release(removed) => removed,
        other => panic!("it was not to be released: {other:?}"),
    }
}

#[test]
fn readers_contend_beside_each_other() {
    let f = Fixture::new().of(Kind::Reader);
    let users = [f.first(), f.first(), f.first()];
    assert!(!users.iter().any(has_turn));
    assert!(f.is_free(), "Redis is asked");
    f.assert_consistent();
    // They can leave in any order.
    let [first, second, third] = users;
    for user in [second, third, first] {
        f.assert_consistent();
        drop(user);
    }
    f.assert_nothing_left();
}

#[test]
fn one_that_wants_another_kind_contends_beside() {
    let mutexes = Fixture::new();
    let (turn, mut next) = (mutexes.first(), mutexes.behind());
    for kind in [Kind::Reader, Kind::Writer, PERMIT] {
        let f = mutexes.of(kind);
        // They contend immediately, so that Redis can refuse them.
        let users = [f.first(), f.first()];
        assert!(!users.iter().any(has_turn));
        assert!(f.is_free());
        drop(users);
        assert!(has_turn(&turn) && next.poll().is_pending(), "K2");
    }
    let writer = mutexes.of(Kind::Writer).first();
    drop(turn);
    assert!(next.is_called_to_contend());
    drop(next);
    mutexes.assert_consistent();
    assert!(mutexes.is_free(), "the turn is nobody's");
    drop(writer);
    mutexes.assert_nothing_left();
}

#[test]
fn a_writer_waits_behind_a_writer_and_not_behind_readers() {
    let f = Fixture::new();
    let (readers, writers) = (f.of(Kind::Reader), f.of(Kind::Writer));
    let holder = readers.first().win_with("r", 1);
    let contending = readers.first();
    let first = writers.first();
    assert!(has_turn(&first));
    let mut second = writers.behind();
    assert!(!writers.is_free(), "another of this process is before it");
    let late = readers.behind();
    // Readers that leave do not end a writer's turn.
    drop((holder, contending, late));
    assert!(second.poll().is_pending(), "K2");
    f.assert_consistent();
    drop(first);
    assert!(second.is_called_to_contend());
    drop(second);
    f.assert_nothing_left();
}

#[test]
fn k12_readers_wait_until_the_writer_before_them_has_a_place_in_redis() {
    let writers = Fixture::new().of(Kind::Writer);
    let readers = writers.of(Kind::Reader);
    let (first, mut second) = (writers.first(), writers.behind());
    let (mut reader, mut third) = (readers.behind(), writers.behind());
    drop(first);
    assert!(second.is_called_to_contend());
    assert!(reader.poll().is_pending());
    writers.keys.on_placed(&second.waiter, Some(SECOND));
    assert!(reader.is_called_to_contend());
    writers.assert_consistent();
    // Neither a handover nor the end of the turn lets the third writer overtake the reader.
    drop(second.win());
    assert!(third.poll().is_pending());
    writers.assert_consistent();
    let reader = reader.win_with("r", 1);
    assert!(third.is_called_to_contend());
    drop((reader, third));
    writers.assert_nothing_left();
}

#[test]
fn k12_a_writer_that_does_not_wait_is_turned_away_while_readers_have_a_turn() {
    let writers = Fixture::new().of(Kind::Writer);
    let (holder, gone) = (writers.hold(), writers.behind());
    let mut reader = writers.of(Kind::Reader).behind();
    drop(gone);
    assert!(reader.is_called_to_contend());
    let _releasing = is_released(holder.release());
    assert!(matches!(writers.enter(false), Arrival::Taken(None)));
    // Redis has to refuse another kind of lock.
    let permits = writers.of(PERMIT);
    drop([permits.first(), permits.first(), permits.first()]);
}

#[test]
fn writers_hand_on_and_readers_do_not() {
    let f = Fixture::new();
    let writers = f.of(Kind::Writer);
    let holder = writers.hold();
    let mut heir = writers.behind();
    drop(holder);
    let holder = heir.taken();
    // A reader's lease is not handed to a writer that waits.
    let reader = f.of(Kind::Reader).first().win_with("r", 1_000);
    let mut next = writers.behind();
    let removed = is_released(reader.release());
    assert!(next.poll().is_pending());
    f.keys.end_turn(&removed.holder.unwrap());
    drop(holder);
    drop(next.taken());
    f.assert_nothing_left();
}

#[test]
fn several_are_held_at_a_time_and_each_is_let_go() {
    let f = Fixture::new().of(Kind::Reader);
    let [first, second, third] = ["a", "b", "c"].map(|value| f.first().win_with(value, 1));
    f.assert_consistent();
    let removed = is_released(second.release());
    assert!(!removed.is_lost);
    f.keys.end_turn(&removed.holder.unwrap());
    f.assert_consistent();
    assert!(!first.lease.is_lost() && !third.lease.is_lost());
    drop(first);
    f.assert_consistent();
    assert_eq!(f.keys.len(), 1);
    drop(third);
    f.assert_nothing_left();
}

#[test]
fn a_release_counts_until_it_has_ended_and_a_holder_never() {
    let f = Fixture::new();
    let (readers, writers) = (f.of(Kind::Reader), f.of(Kind::Writer));
    let [stays, goes] = ["a", "b"].map(|value| readers.first().win_with(value, 1));
    let writer = writers.hold();
    let state = Arc::clone(&stays.state);
    assert!(state.releases_under_way().is_none());
    for holder in [goes, writer] {
        let removed = is_released(holder.release());
        let holder = removed.holder.unwrap();
        let releases = state.releases_under_way().unwrap();
        f.assert_consistent();
        let released = f.keys.wait_for_releases(&releases);
        let mut released = pin!(released);
        let mut context = Context::from_waker(Waker::noop());
        assert!(released.as_mut().poll(&mut context).is_pending());
        f.keys.end_turn(&holder);
        assert!(released.as_mut().poll(&mut context).is_ready());
        assert!(state.releases_under_way().is_none());
    }
    drop(stays);
    f.assert_nothing_left();
}

#[test]
fn a_release_that_begins_later_is_not_waited_for() {
    let f = Fixture::new().of(Kind::Reader);
    let [first, later] = ["a", "b"].map(|value| f.first().win_with(value, 1));
    let state = Arc::clone(&first.state);
    let first = is_released(first.release()).holder.unwrap();
    let releases = state.releases_under_way().unwrap();
    let later = is_released(later.release()).holder.unwrap();
    let mut released = pin!(f.keys.wait_for_releases(&releases));
    let mut context = Context::from_waker(Waker::noop());
    assert!(released.as_mut().poll(&mut context).is_pending());
    f.keys.end_turn(&first);
    assert!(released.as_mut().poll(&mut context).is_ready());
    f.keys.end_turn(&later);
    f.assert_nothing_left();
}

#[test]
fn a_writer_whose_lease_is_handed_over_after_all_is_not_waited_for() {
    let f = Fixture::new().of(Kind::Writer);
    let holder = f.first().win_with("v", 1);
    let mut heir = f.behind();
    let held = holder.held.clone();
    assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn { .. }));
    let releases = held.state.releases_under_way().unwrap();
    let mut released = pin!(f.keys.wait_for_releases(&releases));
    let mut context = Context::from_waker(Waker::noop());
    assert!(released.as_mut().poll(&mut context).is_pending());
    let deadline = held.claim.deadline(f.clock.now());
    let kept = f.keys.kept(&held, Fences::floor(2), deadline);
    assert!(matches!(kept, ReleaseStep::HandedOver));
    assert!(released.as_mut().poll(&mut context).is_ready());
    drop(heir.taken());
}

#[test]
fn each_of_several_is_renewed_and_none_is_checked_while_it_is_young() {
    let f = Fixture::new().of(Kind::Reader);
    let first = f.first().win_with("a", 1);
    f.clock.advance(SECOND);
    let second = f.first().win_with("b", 1);
    assert!(f.due().is_empty(), "Redis tells of no changes");
    let every = f.options().renew_every.unwrap();
    let asked = |f: &Fixture| -> Vec<_> {
        let requests = f.due().into_iter().map(|due| match due {
            Due::Ask(request) if request.request == LeaseRequest::Renew => {
                request.held.claim.value.to_string()
            }
            other => panic!("{other:?}"),
        });
        requests.collect()
    };
    f.clock.advance(every - SECOND);
    assert_eq!(asked(&f), ["a"]);
    first.renewed(first.claim.deadline(f.clock.now()), Requester::Watchdog);
    f.clock.advance(SECOND);
    assert_eq!(asked(&f), ["b"]);
    f.assert_consistent();
    second.renewed(second.claim.deadline(f.clock.now()), Requester::Watchdog);
    drop((first, second));
    f.assert_nothing_left();
}

#[test]
fn p5_one_of_several_that_is_lost_takes_no_other_with_it() {
    let f = Fixture::new().of(PERMIT);
    let [kept, removed, expired] = ["a", "b", "c"].map(|value| f.first().win_with(value, 1));
    let keys = &f.keys;
    let lost = keys.refused(&removed, Requester::Watchdog);
    let held = lost.expect("it is lost");
    assert!(Arc::ptr_eq(&held.claim, &removed.claim));
    keys.end_turn(&held.holder);
    f.clock.advance(SECOND);
    kept.renewed(kept.claim.deadline(f.clock.now()), Requester::Holder);
    f.clock
        .advance(expired.lease.deadline().since(f.clock.now()));
    let due = f.due();
    let over: Vec<_> = due
        .iter()
        .filter_map(|due| match due {
            Due::Expire(held) => Some(&held.lease),
            Due::Ask(_) => None,
        })
        .collect();
    assert_eq!(over.len(), 1);
    assert!(Arc::ptr_eq(over[0], &expired.lease));
    assert!(!kept.lease.is_lost());
    f.assert_consistent();
    drop((removed, expired, kept));
    f.assert_nothing_left();
}

#[test]
fn a_writer_that_became_a_reader_is_not_handed_over_and_its_turn_ends() {
    let f = Fixture::new();
    let writers = f.of(Kind::Writer);
    let holder = writers.hold();
    let (mut second, mut third) = (writers.behind(), writers.behind());
    // Simulate retrying a failed downgrade.
    for _ in 0..2 {
        f.keys.begin_downgrade(&holder);
    }
    assert!(second.is_called_to_contend());
    assert!(third.poll().is_pending(), "K2: one turn ended");
    assert!(has_turn(&second));
    f.assert_consistent();
    let lease = Arc::clone(&holder.lease);
    let removed = is_released(holder.release());
    assert!(!lease.is_lost());
    f.keys.end_turn(&removed.holder.unwrap());
    assert!(has_turn(&second), "its end ends nobody else's turn");
    assert!(third.poll().is_pending());
    let second = second.win();
    drop(second);
    drop(third.taken());
    f.assert_nothing_left();
}

#[test]
fn a_grant_reaches_the_one_it_is_for() {
    let f = Fixture::new().of(Kind::Reader);
    let users = [f.first(), f.first()];
    let claims = [users[0].queue("a"), users[1].queue("b")];
    let grant = |claim: &Claim| Grant {
        key: f.key.name().to_string(),
        value: claim.value.to_string(),
        fences: Fences { first: 1, count: 1 },
        stamp: f.clock.now(),
        life: SECOND,
    };
    f.keys.granted(grant(&claims[1]));
    assert!(!users[0].waiter.has_grant() && users[1].waiter.has_grant());
    let [first, second] = users;
    // A grant is passed on if its waiter has left, but not if the waiter holds the lock.
    drop(first);
    f.keys.granted(grant(&claims[0]));
    let held = second.win_with("b", 1);
    f.keys.granted(grant(&claims[1]));
    let unwanted = f.keys.take_unwanted();
    assert_eq!(unwanted.len(), 1);
    assert!(Arc::ptr_eq(&unwanted[0], &claims[0]));
    drop(held);
}

#[test]
fn p11_missed_pushes_are_told_to_all_who_wait_in_redis() {
    let f = Fixture::new().of(Kind::Reader);
    let users = [f.first(), f.first()];
    users[0].queue("a");
    users[1].queue("b");
    let silent = f.first();
    f.keys.pushes_missed(Some(1));
    for user in &users {
        let wakeup = user.waiter.poll_wakeup(WakeReason::Missed);
        assert!(matches!(
            wakeup,
            Poll::Ready(Wakeup::Hint(WakeReason::Missed))
        ));
    }
    assert!(silent.waiter.poll_wakeup(WakeReason::Changed).is_pending());
}

#[test]
fn k11_closing_turns_away_and_takes_off_all_of_several() {
    let f = Fixture::new();
    let readers = f.of(Kind::Reader);
    let held = ["a", "b"].map(|value| readers.first().win_with(value, 1));
    let waiting = [readers.first(), readers.first()];
    waiting[0].queue("c");
    waiting[1].queue("d");
    let (writer, mut behind) = (f.of(Kind::Writer).first(), f.of(Kind::Writer).behind());
    let closing = f.keys.close();
    assert_eq!(closing.held.len(), 2);
    assert_eq!(closing.queued.len(), 2);
    assert!(!waiting.iter().any(User::on_poll) && !writer.on_poll());
    assert!(matches!(behind.poll(), Poll::Ready(None)));
    // A lease that is granted after the close is lost.
    let [late, other] = waiting;
    let late = late.win_with("c", 1);
    assert_eq!(late.lease.lost_reason(), Some(LostReason::Closed));
    drop((held, other, late, writer, behind));
    // The claims that waited in Redis are remembered for a while.
    f.clock.advance(REMEMBER_FOR);
    assert!(f.due().is_empty());
    f.assert_nothing_left();
}

#[test]
fn k6_a_reader_that_is_not_polled_holds_up_nobody() {
    let f = Fixture::new();
    let unpolled = f.of(Kind::Reader).first();
    unpolled.queue("r");
    assert!(unpolled.state.to_be_polled().is_empty());
    let mut others = [f.of(Kind::Writer).first(), f.of(Kind::Writer).behind()];
    // A writer that loses its turn keeps contending, just like the reader.
    let [first, second] = &mut others;
    f.reclaim(&first.state);
    assert!(second.is_called_to_contend());
    assert!(first.on_poll() && unpolled.on_poll());
    f.assert_consistent();
    drop((others, unpolled));
    f.clock.advance(REMEMBER_FOR);
    assert!(f.due().is_empty());
    f.assert_nothing_left();
}

#[test]
fn what_is_kept_for_a_while_counts_from_the_grant_unless_the_locker_was_closed() {
    for is_closed in [false, true] {
        let mut f = Fixture::new();
        f.options.hold_at_least = Some(SECOND);
        let user = f.first();
        if is_closed {
            f.keys.close();
        }
        let holder = user.win();
        let kept = holder.claim.min_hold_left(f.clock.now());
        assert_eq!(kept, (!is_closed).then_some(SECOND), "P10");
    }
}
