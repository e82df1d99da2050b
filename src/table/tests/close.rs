//! Closing a locker (K11).

use super::*;

#[test]
fn closing_turns_waiters_away() {
    let f = Fixture::new();
    let (turn, mut waiter) = (f.first(), f.behind());
    f.keys.close();
    assert!(matches!(waiter.poll(), Poll::Ready(None)));
    assert!(!turn.on_poll(), "it contends in vain");
    assert!(matches!(f.enter(true), Arrival::Closed));
    assert!(matches!(f.enter(false), Arrival::Closed));
    drop((turn, waiter));
    f.assert_nothing_left();
}

#[test]
fn closing_wakes_waiters_and_contenders() {
    let f = Fixture::new();
    let users = [f.first(), f.behind(), f.beside("another").first()];
    let woken = Arc::new(Woken::default());
    let waker = Waker::from(Arc::clone(&woken));
    let mut context = Context::from_waker(&waker);
    let [contender, waiter, other] = &users;
    assert!(contender.waiter.on_poll(&mut context));
    assert!(other.waiter.on_poll(&mut context));
    assert!(waiter.waiter.poll_called(&mut context).is_pending());
    f.keys.close();
    assert_eq!(woken.times(), 3);
}

#[test]
fn closing_turns_away_one_whose_turn_was_taken() {
    let f = Fixture::new();
    let (unpolled, mut next) = (f.first(), f.behind());
    unpolled.queue("u");
    f.reclaim(&unpolled.state);
    assert!(next.is_called_to_contend());
    next.queue("v");
    let closing = f.keys.close();
    assert!(!unpolled.on_poll() && !next.on_poll());
    let queued: Vec<&str> = closing.queued.iter().map(|claim| &*claim.value).collect();
    assert_eq!(
        queued,
        ["v", "u"],
        "they may not be polled in time to leave"
    );
}

#[test]
fn closing_takes_off_what_is_held() {
    let f = Fixture::new();
    let (holder, other) = (f.hold(), f.beside("another").hold());
    let closing = f.keys.close();
    assert_eq!(closing.held.len(), 2);
    f.assert_nothing_left();
    assert!(f.due().is_empty());
    let ReleaseStep::Nothing(removed) = holder.release() else {
        panic!("it is released with the locker");
    };
    assert!(removed.holder.is_none());
    drop(other);
    f.assert_nothing_left();
}

/// The lease is removed even if its holder is asking Redis whether to keep it.
#[test]
fn closing_takes_off_what_is_let_go() {
    let f = Fixture::new();
    let (holder, mut waiter) = (f.first().win_with("v", 1), f.behind());
    let held = holder.held.clone();
    assert!(matches!(holder.release(), ReleaseStep::KeepOrPassOn { .. }));
    let closing = f.keys.close();
    assert_eq!(closing.held.len(), 1);
    let deadline = held.claim.deadline(f.clock.now());
    let kept = f.keys.kept(&held, Fences::floor(2), deadline);
    assert!(matches!(kept, ReleaseStep::Release(_)), "nobody gets it");
    assert!(matches!(waiter.poll(), Poll::Ready(None)));
    f.assert_nothing_left();
}

#[test]
fn closing_takes_off_what_was_not_taken_up() {
    let f = Fixture::new();
    let (holder, mut heir) = (f.hold(), f.behind());
    drop(holder);
    f.keys.close();
    let heir = heir.taken();
    assert!(matches!(heir.lease.lost_reason(), Some(LostReason::Closed)));
    drop(heir);
    f.assert_nothing_left();
}

#[test]
fn a_key_that_was_waited_for_in_redis_is_forgotten_after_the_close() {
    let f = Fixture::new();
    let contender = f.first();
    contender.queue("v");
    f.keys.mark_contended(&contender.state);
    f.keys.close();
    drop(contender);
    f.assert_consistent();
    f.clock.advance(REMEMBER_FOR);
    assert!(f.due().is_empty());
    f.assert_nothing_left();
}

/// The key's state is created before the close, and the user enters after it.
#[test]
fn one_that_enters_as_the_locker_is_closed_is_turned_away() {
    let f = Fixture::new();
    f.keys.get_or_insert(&f.key);
    f.keys.close();
    assert!(matches!(f.enter(true), Arrival::Closed));
    f.assert_nothing_left();
}

/// A user that was called but has not been polled since is neither waiting nor contending.
#[test]
fn closing_turns_away_one_that_was_called_to_contend() {
    let f = Fixture::new();
    let (turn, mut called) = (f.first(), f.behind());
    drop(turn);
    f.keys.close();
    let call = called.poll();
    assert!(matches!(call, Poll::Ready(None)) || !called.on_poll());
    drop(called);
    f.assert_nothing_left();
}

#[test]
fn p10_a_grant_that_comes_after_the_close_is_lost_at_once() {
    let f = Fixture::new();
    let (contender, mut waiter) = (f.first(), f.behind());
    f.keys.close();
    let holder = contender.win();
    assert!(matches!(
        holder.lease.lost_reason(),
        Some(LostReason::Closed)
    ));
    assert!(matches!(waiter.poll(), Poll::Ready(None)));
    assert!(f.due().is_empty(), "P5");
    drop(holder);
    f.assert_nothing_left();
}
