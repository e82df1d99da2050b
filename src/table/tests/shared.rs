//! Readers, writers and permit holders, several of which can use a key at the same time.

use super::*;
use crate::backend::{Grant, PushListener};

const PERMIT: Kind = Kind::Permits { count: 1, limit: 2 };

fn has_turn(user: &User) -> bool {
    user.state.lock().has_exclusive_turn(&user.waiter)
}

fn expect_release(step: ReleaseStep) -> RemovedLease {
    match step {
        ReleaseStep::Release(removed) => removed,
        other => panic!("the lease should be released in Redis, got {other:?}"),
    }
}

#[test]
fn readers_contend_concurrently() {
    let f = Fixture::new().with_kind(Kind::Reader);
    let users = [f.first(), f.first(), f.first()];
    assert!(!users.iter().any(has_turn));
    assert!(
        f.is_free(),
        "another reader's try_lock should be allowed to ask Redis"
    );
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
fn a_user_of_another_kind_contends_without_a_turn() {
    let mutexes = Fixture::new();
    let (turn, mut next) = (mutexes.first(), mutexes.behind());
    for kind in [Kind::Reader, Kind::Writer, PERMIT] {
        let f = mutexes.with_kind(kind);
        // They contend immediately, so that Redis can refuse them.
        let users = [f.first(), f.first()];
        assert!(!users.iter().any(has_turn));
        assert!(f.is_free());
        drop(users);
        assert!(
            has_turn(&turn) && next.poll().is_pending(),
            "K2: users of another kind must not affect the mutex's turn"
        );
    }
    let writer = mutexes.with_kind(Kind::Writer).first();
    drop(turn);
    assert!(next.is_called_to_contend());
    drop(next);
    mutexes.assert_consistent();
    assert!(
        mutexes.is_free(),
        "a user of another kind must not block a mutex's try_lock"
    );
    drop(writer);
    mutexes.assert_nothing_left();
}

#[test]
fn a_writer_waits_behind_a_writer_and_not_behind_readers() {
    let f = Fixture::new();
    let (readers, writers) = (f.with_kind(Kind::Reader), f.with_kind(Kind::Writer));
    let holder = readers.first().win_with("r", 1);
    let contending = readers.first();
    let first = writers.first();
    assert!(has_turn(&first));
    let mut second = writers.behind();
    assert!(
        !writers.is_free(),
        "a try_lock must not overtake another local writer"
    );
    let late = readers.behind();
    // Readers that leave do not end a writer's turn.
    drop((holder, contending, late));
    assert!(
        second.poll().is_pending(),
        "K2: readers that leave must not end the writer's turn"
    );
    f.assert_consistent();
    drop(first);
    assert!(second.is_called_to_contend());
    drop(second);
    f.assert_nothing_left();
}

#[test]
fn k12_readers_wait_until_the_writer_before_them_has_a_place_in_redis() {
    let writers = Fixture::new().with_kind(Kind::Writer);
    let readers = writers.with_kind(Kind::Reader);
    let (first, mut second) = (writers.first(), writers.behind());
    let (mut reader, mut third) = (readers.behind(), writers.behind());
    drop(first);
    assert!(second.is_called_to_contend());
    assert!(reader.poll().is_pending());
    writers.table.on_placed(&second.waiter, Some(SECOND));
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
fn k12_a_writer_that_does_not_wait_is_refused_while_readers_have_a_turn() {
    let writers = Fixture::new().with_kind(Kind::Writer);
    let (holder, gone) = (writers.hold(), writers.behind());
    let mut reader = writers.with_kind(Kind::Reader).behind();
    drop(gone);
    assert!(reader.is_called_to_contend());
    let _releasing = expect_release(holder.release());
    assert!(matches!(writers.enter(false), Arrival::Taken(None)));
    // Redis has to refuse another kind of lock.
    let permits = writers.with_kind(PERMIT);
    drop([permits.first(), permits.first(), permits.first()]);
}

#[test]
fn writers_hand_over_and_readers_do_not() {
    let f = Fixture::new();
    let writers = f.with_kind(Kind::Writer);
    let holder = writers.hold();
    let mut successor = writers.behind();
    drop(holder);
    let holder = successor.expect_handover();
    // A reader's lease is not handed to a writer that waits.
    let reader = f.with_kind(Kind::Reader).first().win_with("r", 1_000);
    let mut next = writers.behind();
    let removed = expect_release(reader.release());
    assert!(next.poll().is_pending());
    f.table.end_turn(&removed.holder.unwrap());
    drop(holder);
    drop(next.expect_handover());
    f.assert_nothing_left();
}

#[test]
fn concurrent_readers_are_released_independently() {
    let f = Fixture::new().with_kind(Kind::Reader);
    let [first, second, third] = ["a", "b", "c"].map(|value| f.first().win_with(value, 1));
    f.assert_consistent();
    let removed = expect_release(second.release());
    assert!(!removed.is_lost);
    f.table.end_turn(&removed.holder.unwrap());
    f.assert_consistent();
    assert!(!first.lease.is_lost() && !third.lease.is_lost());
    drop(first);
    f.assert_consistent();
    assert_eq!(f.table.len(), 1);
    drop(third);
    f.assert_nothing_left();
}

#[test]
fn waiting_for_releases_ends_when_they_finish_and_ignores_holders() {
    let f = Fixture::new();
    let (readers, writers) = (f.with_kind(Kind::Reader), f.with_kind(Kind::Writer));
    let [stays, goes] = ["a", "b"].map(|value| readers.first().win_with(value, 1));
    let writer = writers.hold();
    let state = Arc::clone(&stays.state);
    assert!(state.releases_in_progress().is_none());
    for holder in [goes, writer] {
        let removed = expect_release(holder.release());
        let holder = removed.holder.unwrap();
        let releases = state.releases_in_progress().unwrap();
        f.assert_consistent();
        let released = f.table.wait_for_releases(&releases);
        let mut released = pin!(released);
        let mut context = Context::from_waker(Waker::noop());
        assert!(released.as_mut().poll(&mut context).is_pending());
        f.table.end_turn(&holder);
        assert!(released.as_mut().poll(&mut context).is_ready());
        assert!(state.releases_in_progress().is_none());
    }
    drop(stays);
    f.assert_nothing_left();
}

#[test]
fn a_release_that_begins_later_is_not_waited_for() {
    let f = Fixture::new().with_kind(Kind::Reader);
    let [first, later] = ["a", "b"].map(|value| f.first().win_with(value, 1));
    let state = Arc::clone(&first.state);
    let first = expect_release(first.release()).holder.unwrap();
    let releases = state.releases_in_progress().unwrap();
    let later = expect_release(later.release()).holder.unwrap();
    let mut released = pin!(f.table.wait_for_releases(&releases));
    let mut context = Context::from_waker(Waker::noop());
    assert!(released.as_mut().poll(&mut context).is_pending());
    f.table.end_turn(&first);
    assert!(released.as_mut().poll(&mut context).is_ready());
    f.table.end_turn(&later);
    f.assert_nothing_left();
}

#[test]
fn waiting_for_a_writers_release_ends_if_its_lease_is_handed_over() {
    let f = Fixture::new().with_kind(Kind::Writer);
    let holder = f.first().win_with("v", 1);
    let mut successor = f.behind();
    let held = holder.held.clone();
    assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn(_)));
    let releases = held.state.releases_in_progress().unwrap();
    let mut released = pin!(f.table.wait_for_releases(&releases));
    let mut context = Context::from_waker(Waker::noop());
    assert!(released.as_mut().poll(&mut context).is_pending());
    let deadline = held.claim.deadline(f.clock.now());
    let kept = f.table.kept(&held, Fences::floor(2), deadline);
    assert!(matches!(kept, ReleaseStep::HandedOver));
    assert!(released.as_mut().poll(&mut context).is_ready());
    drop(successor.expect_handover());
}

#[test]
fn readers_are_renewed_individually_and_get_no_first_check() {
    let f = Fixture::new().with_kind(Kind::Reader);
    let first = f.first().win_with("a", 1);
    f.clock.advance(SECOND);
    let second = f.first().win_with("b", 1);
    assert!(f.due().is_empty(), "a reader must not get a first check");
    let every = f.options().renew_every.unwrap();
    let due_renewals = |f: &Fixture| -> Vec<_> {
        let requests = f.due().into_iter().map(|due| match due {
            Due::Request(request) if request.request == LeaseRequest::Renew => {
                request.held.claim.value.to_string()
            }
            other => panic!("{other:?}"),
        });
        requests.collect()
    };
    f.clock.advance(every - SECOND);
    assert_eq!(due_renewals(&f), ["a"]);
    first.renewed(first.claim.deadline(f.clock.now()), Requester::Watchdog);
    f.clock.advance(SECOND);
    assert_eq!(due_renewals(&f), ["b"]);
    f.assert_consistent();
    second.renewed(second.claim.deadline(f.clock.now()), Requester::Watchdog);
    drop((first, second));
    f.assert_nothing_left();
}

#[test]
fn p5_losing_one_permit_does_not_affect_the_others() {
    let f = Fixture::new().with_kind(PERMIT);
    let [kept, removed, expired] = ["a", "b", "c"].map(|value| f.first().win_with(value, 1));
    let table = &f.table;
    let lost = table.refused(&removed, Requester::Watchdog);
    let held = lost.expect("a refused request should lose the held lease");
    assert!(Arc::ptr_eq(&held.claim, &removed.claim));
    table.end_turn(&held.holder);
    f.clock.advance(SECOND);
    kept.renewed(kept.claim.deadline(f.clock.now()), Requester::Holder);
    f.clock
        .advance(expired.lease.deadline().since(f.clock.now()));
    let due = f.due();
    let ended: Vec<_> = due
        .iter()
        .filter_map(|due| match due {
            Due::Expire(held) => Some(&held.lease),
            Due::Request(_) => None,
        })
        .collect();
    assert_eq!(ended.len(), 1);
    assert!(Arc::ptr_eq(ended[0], &expired.lease));
    assert!(!kept.lease.is_lost());
    f.assert_consistent();
    drop((removed, expired, kept));
    f.assert_nothing_left();
}

#[test]
fn a_downgrade_ends_the_writers_turn_and_prevents_a_handover() {
    let f = Fixture::new();
    let writers = f.with_kind(Kind::Writer);
    let holder = writers.hold();
    let (mut second, mut third) = (writers.behind(), writers.behind());
    // Simulate retrying a failed downgrade.
    for _ in 0..2 {
        f.table.begin_downgrade(&holder);
    }
    assert!(second.is_called_to_contend());
    assert!(
        third.poll().is_pending(),
        "K2: repeating a downgrade must not end a second turn"
    );
    assert!(has_turn(&second));
    f.assert_consistent();
    let lease = Arc::clone(&holder.lease);
    let removed = expect_release(holder.release());
    assert!(!lease.is_lost());
    f.table.end_turn(&removed.holder.unwrap());
    assert!(
        has_turn(&second),
        "releasing the downgraded lease must not end the next writer's turn"
    );
    assert!(third.poll().is_pending());
    let second = second.win();
    drop(second);
    drop(third.expect_handover());
    f.assert_nothing_left();
}

#[test]
fn a_grant_reaches_only_the_reader_with_its_value() {
    let f = Fixture::new().with_kind(Kind::Reader);
    let users = [f.first(), f.first()];
    let claims = [users[0].queue("a"), users[1].queue("b")];
    let grant = |claim: &Claim| Grant {
        key: f.key.name().to_string(),
        value: claim.value.to_string(),
        fences: Fences { first: 1, count: 1 },
        stamp: f.clock.now(),
        life: SECOND,
        needs_confirmation: false,
    };
    f.table.granted(grant(&claims[1]));
    assert!(!users[0].waiter.has_grant() && users[1].waiter.has_grant());
    let [first, second] = users;
    // A grant is passed on if its waiter has left, but not if the waiter holds the lock.
    drop(first);
    f.table.granted(grant(&claims[0]));
    let held = second.win_with("b", 1);
    f.table.granted(grant(&claims[1]));
    let orphaned_grants = f.table.take_orphaned_grants();
    assert_eq!(orphaned_grants.len(), 1);
    assert!(Arc::ptr_eq(&orphaned_grants[0], &claims[0]));
    drop(held);
}

#[test]
fn p11_missed_pushes_notify_every_reader_queued_in_redis() {
    let f = Fixture::new().with_kind(Kind::Reader);
    let users = [f.first(), f.first()];
    users[0].queue("a");
    users[1].queue("b");
    let silent = f.first();
    f.table.pushes_missed(Some(1));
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
fn k11_closing_rejects_all_waiters_and_removes_all_leases_of_a_shared_lock() {
    let f = Fixture::new();
    let readers = f.with_kind(Kind::Reader);
    let held = ["a", "b"].map(|value| readers.first().win_with(value, 1));
    let waiting = [readers.first(), readers.first()];
    waiting[0].queue("c");
    waiting[1].queue("d");
    let (writer, mut behind) = (
        f.with_kind(Kind::Writer).first(),
        f.with_kind(Kind::Writer).behind(),
    );
    let closing = f.table.close();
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
    f.clock.advance(CONTENTION_RETENTION);
    assert!(f.due().is_empty());
    f.assert_nothing_left();
}

#[test]
fn k6_an_unpolled_reader_does_not_block_writers() {
    let f = Fixture::new();
    let unpolled = f.with_kind(Kind::Reader).first();
    unpolled.queue("r");
    assert!(unpolled.state.users_to_probe().is_empty());
    let mut others = [
        f.with_kind(Kind::Writer).first(),
        f.with_kind(Kind::Writer).behind(),
    ];
    // A writer that loses its turn keeps contending, just like the reader.
    let [first, second] = &mut others;
    f.reclaim(&first.state);
    assert!(second.is_called_to_contend());
    assert!(first.on_poll() && unpolled.on_poll());
    f.assert_consistent();
    drop((others, unpolled));
    f.clock.advance(CONTENTION_RETENTION);
    assert!(f.due().is_empty());
    f.assert_nothing_left();
}

#[test]
fn the_minimum_hold_starts_at_the_grant_unless_the_locker_was_closed() {
    for is_closed in [false, true] {
        let mut f = Fixture::new();
        f.options.hold_at_least = Some(SECOND);
        let user = f.first();
        if is_closed {
            f.table.close();
        }
        let holder = user.win();
        let kept = holder.claim.min_hold_left(f.clock.now());
        assert_eq!(
            kept,
            (!is_closed).then_some(SECOND),
            "P10: the minimum hold must apply only if the locker is open"
        );
    }
}
