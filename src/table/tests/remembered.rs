//! What the table remembers about keys that are no longer in use (K1).

use super::notifications::{fault, grant};
use super::*;
use crate::backend::PushListener;

#[test]
fn a_key_leaves_nothing_behind() {
    let f = Fixture::new();
    for number in 0..100 {
        drop(f.beside(&number.to_string()).hold());
    }
    f.assert_nothing_left();
    drop(f.first());
    f.assert_nothing_left();
    let (holder, waiters) = (f.hold(), [f.behind(), f.behind()]);
    drop((holder, waiters));
    f.assert_nothing_left();
}

/// A way for the users of a key to finish.
type Ending = fn(&Fixture);

/// A user and the state of its key refer to each other until the user has left.
#[test]
fn the_state_of_a_key_is_freed_however_its_users_end() {
    let endings: [(&str, Ending); 8] = [
        ("called", |f| drop((f.first(), f.behind()))),
        ("handed a lease", |f| drop((f.hold(), f.behind()))),
        ("left in line", |f| {
            let (turn, stayer, leaver) = (f.first(), f.behind(), f.behind());
            drop(leaver);
            drop((turn, stayer));
        }),
        ("not polled", |f| {
            let (unpolled, next) = (f.first(), f.behind());
            f.reclaim(&unpolled.state);
            drop((next, unpolled));
        }),
        ("without a reply", |f| {
            let (contender, waiter) = (f.first(), f.behind());
            let since = Instant::now();
            f.keys.on_outage(&contender.waiter, since, &fault());
            drop((contender, waiter));
        }),
        ("lost", |f| {
            let (holder, waiter) = (f.hold(), f.behind());
            let lost = f.keys.refused(&holder, Requester::Watchdog);
            f.keys.end_turn(&lost.expect("it is held").holder);
            drop((waiter, holder));
        }),
        ("permits", |f| {
            let f = f.of(Kind::Permits { count: 1, limit: 1 });
            drop((f.first().win(), f.first(), f.behind()));
        }),
        ("closed", |f| {
            let users = (f.hold(), f.behind(), f.of(Kind::Reader).first());
            f.keys.close();
            drop(users);
        }),
    ];
    for (how, end) in endings {
        let mut f = Fixture::new();
        f.options.outage_limit = Duration::ZERO;
        let state = Arc::downgrade(&f.keys.get_or_insert(&f.key));
        end(&f);
        f.assert_nothing_left();
        // No user still refers to the key's state.
        assert_eq!(state.strong_count(), 0, "{how}");
    }
}

#[test]
fn a_key_that_was_contended_is_remembered_for_3_s() {
    let f = Fixture::new();
    let contender = f.first();
    f.keys.mark_contended(&contender.state);
    drop(contender);
    assert_eq!(f.keys.len(), 1);
    f.assert_consistent();
    assert_eq!(f.keys.fall_asleep(), Some(f.clock.now() + 3 * SECOND));
    f.clock.advance(3 * SECOND - Duration::from_millis(1));
    let next = f.first();
    assert!(f.keys.was_contended(&next.state));
    drop(next);
    assert!(f.due().is_empty());
    assert_eq!(f.keys.len(), 1);
    f.clock.advance(Duration::from_millis(1));
    assert!(f.due().is_empty());
    f.assert_nothing_left();
    let next = f.first();
    assert!(!f.keys.was_contended(&next.state), "forgotten");
}

#[test]
fn the_hint_ends_with_the_contention() {
    let f = Fixture::new();
    let contender = f.first();
    f.keys.mark_contended(&contender.state);
    assert!(f.keys.was_contended(&contender.state));
    f.keys.mark_uncontended(&contender.state);
    assert!(!f.keys.was_contended(&contender.state));
    f.keys.mark_contended(&contender.state);
    f.clock.advance(3 * SECOND);
    assert!(!f.keys.was_contended(&contender.state), "too long ago");
}

#[test]
fn p10_a_waiter_that_left_is_remembered_for_3_s() {
    let f = Fixture::new();
    let contender = f.first();
    contender.queue("v");
    f.clock.advance(SECOND);
    drop(contender);
    f.clock.advance(3 * SECOND - Duration::from_millis(1));
    assert!(f.due().is_empty());
    f.keys.granted(grant(&f, "v"));
    assert_eq!(f.keys.take_unwanted().len(), 1);
    f.clock.advance(Duration::from_millis(1));
    assert!(f.due().is_empty());
    f.assert_nothing_left();
    f.keys.granted(grant(&f, "v"));
    assert!(f.keys.take_unwanted().is_empty());
}

#[test]
fn a_key_that_is_used_is_not_forgotten() {
    let f = Fixture::new();
    let contender = f.first();
    contender.queue("v");
    let holder = contender.win();
    f.clock.advance(3 * SECOND);
    let _ = f.due();
    assert_eq!(f.keys.len(), 1);
    f.assert_consistent();
    drop(holder);
    f.assert_nothing_left();
}

/// A user may look up its key's state just before the last user leaves. If it entered that retired
/// state, a later user would get a new state and could hold the lock at the same time.
#[test]
fn a_newcomer_does_not_enter_a_state_that_is_given_up() {
    let f = Fixture::new();
    let state = f.keys.get_or_insert(&f.key);
    let record = state.lock();
    std::thread::scope(|scope| {
        let newcomer = scope.spawn(|| Arc::ptr_eq(&f.first().state, &state));
        // The table and this test hold one reference each. The newcomer holds the third while it
        // waits for the lock.
        while Arc::strong_count(&state) < 3 {
            std::thread::yield_now();
        }
        f.keys.reschedule(&state, record);
        assert!(!newcomer.join().unwrap());
    });
    f.assert_nothing_left();
}
