//! Users that want permits. As many of them contend as could hold their permits together.

use super::*;
use crate::error::Cause;

const LIMIT: u64 = 3;

/// Returns a fixture whose users each want `count` out of three permits.
fn permits_fixture(f: &Fixture, count: u64) -> Fixture {
    f.with_kind(Kind::Permits {
        count,
        limit: LIMIT,
    })
}

#[test]
fn contenders_are_limited_by_the_permits_and_waiters_are_called_in_order() {
    let f = permits_fixture(&Fixture::new(), 1);
    let mut contenders = vec![f.first(), f.first(), f.first()];
    let mut waiting = [f.behind(), f.behind(), f.behind()];
    f.assert_consistent();
    // A holder is no longer contending, so the next user may ask Redis for the first permit that
    // becomes free.
    let holder = contenders.remove(0).win();
    assert!(waiting[0].is_called_to_contend());
    assert!(waiting[1].poll().is_pending());
    f.assert_consistent();
    // A contender that gives up also makes room for the next user, but a release does not.
    drop(holder);
    assert!(waiting[1].poll().is_pending());
    drop(contenders.remove(0));
    assert!(waiting[1].is_called_to_contend());
    assert!(waiting[2].poll().is_pending());
    f.assert_consistent();
    drop((contenders, waiting));
    f.assert_nothing_left();
}

#[test]
fn a_large_request_is_not_overtaken_by_small_ones() {
    let f = Fixture::new();
    let (one, all) = (permits_fixture(&f, 1), permits_fixture(&f, LIMIT));
    let (first, second) = (one.first(), one.first());
    let (mut large, mut small) = (all.behind(), one.behind());
    assert!(
        !one.is_free(),
        "a small try_lock must not overtake the large request either"
    );
    drop(first);
    assert!(large.poll().is_pending() && small.poll().is_pending());
    drop(second);
    assert!(large.is_called_to_contend());
    assert!(small.poll().is_pending());
    f.assert_consistent();
    drop(large);
    assert!(small.is_called_to_contend());
    drop(small);
    f.assert_nothing_left();
}

#[test]
fn several_waiters_are_called_together_if_there_is_room() {
    let f = Fixture::new();
    let one = permits_fixture(&f, 1);
    let large = permits_fixture(&f, LIMIT).first();
    let mut waiting = [one.behind(), one.behind(), one.behind()];
    let leaver = one.behind();
    let mut last = one.behind();
    drop(leaver);
    drop(large);
    assert!(waiting.iter_mut().all(User::is_called_to_contend));
    assert!(last.poll().is_pending());
    drop(waiting);
    assert!(last.is_called_to_contend());
    drop(last);
    f.assert_nothing_left();
}

#[test]
fn a_waiter_that_leaves_unblocks_smaller_requests_behind_it() {
    let f = Fixture::new();
    let (one, two) = (permits_fixture(&f, 1), permits_fixture(&f, 2));
    let contender = two.first();
    let large = two.behind();
    let mut small = one.behind();
    assert!(small.poll().is_pending());
    drop(large);
    f.assert_consistent();
    assert!(small.is_called_to_contend());
    drop((contender, small));
    f.assert_nothing_left();
}

#[test]
fn each_handle_has_its_own_limit() {
    let f = Fixture::new();
    let few = f.with_kind(Kind::Permits { count: 1, limit: 1 });
    let many = permits_fixture(&f, 1);
    let contender = many.first();
    let mut next = few.behind();
    assert!(next.poll().is_pending());
    drop(contender);
    assert!(next.is_called_to_contend());
    drop(many.first());
    f.assert_consistent();
}

#[test]
fn users_of_permits_and_of_a_mutex_do_not_wait_for_each_other() {
    let f = Fixture::new();
    let (one, mutex) = (permits_fixture(&f, 1), f.with_kind(Kind::Mutex));
    let contenders = [one.first(), one.first(), one.first()];
    let mut next = one.behind();
    // Redis refuses users of another kind of lock.
    drop((mutex.first(), mutex.first()));
    assert!(next.poll().is_pending());
    drop(contenders);
    assert!(next.is_called_to_contend());
    drop(next);
    let turn = mutex.first();
    let mut behind = mutex.behind();
    drop([one.first(), one.first(), one.first(), one.first()]);
    assert!(behind.poll().is_pending());
    drop(turn);
    assert!(behind.is_called_to_contend());
    drop(behind);
    f.assert_nothing_left();
}

#[test]
fn k6_unpolled_contenders_do_not_block_waiters() {
    let f = permits_fixture(&Fixture::new(), 1);
    let unpolled = [f.first(), f.first(), f.first()];
    let mut waiting = [f.behind(), f.behind(), f.behind(), f.behind()];
    f.reclaim(&unpolled[0].state);
    for next in &mut waiting[..3] {
        assert!(next.is_called_to_contend());
    }
    // Users that lost their turn may keep contending, and don't end any other user's turn.
    assert!(unpolled.iter().all(User::on_poll));
    drop(unpolled);
    assert!(waiting[3].poll().is_pending());
    f.assert_consistent();
    drop(waiting);
    f.assert_nothing_left();
}

#[test]
fn p13_each_waiter_for_permits_fails_when_its_own_outage_limit_elapses() {
    let mut f = permits_fixture(&Fixture::new(), LIMIT);
    let contender = f.first();
    f.options.outage_limit = Duration::ZERO;
    let mut impatient = f.behind();
    f.options.outage_limit = SECOND;
    let mut patient = f.behind();
    let fault = Fault {
        permanent: false,
        server: "k".into(),
        cause: Cause::new(std::io::Error::other("on purpose")),
    };
    let waiter = &contender.waiter;
    f.table.on_outage(waiter, Instant::now(), &fault);
    assert!(matches!(
        impatient.poll(),
        Poll::Ready(Some(NextStep::GiveUp(_)))
    ));
    assert!(patient.poll().is_pending());
    assert!(matches!(f.enter(false), Arrival::Taken(Some(_))));
    f.table.on_reply(waiter);
    assert!(matches!(f.enter(false), Arrival::Taken(None)));
    drop(contender);
    assert!(patient.is_called_to_contend());
}

#[test]
fn k11_closing_rejects_contenders_and_waiters_for_permits() {
    let f = permits_fixture(&Fixture::new(), LIMIT);
    let (contender, mut behind) = (f.first(), f.behind());
    contender.queue("a");
    let closing = f.table.close();
    assert_eq!(closing.queued.len(), 1);
    assert!(!contender.on_poll());
    assert!(matches!(behind.poll(), Poll::Ready(None)));
    drop((contender, behind));
    f.clock.advance(CONTENTION_RETENTION);
    assert!(f.due().is_empty());
    f.assert_nothing_left();
}
