//! What the table remembers about keys that are no longer in use (K1).

use super::notifications::{fault, grant};
use super::*;
use crate::backend::PushListener;

#[test]
fn an_unused_key_is_removed_from_the_table() {
    let f = Fixture::new();
    for number in 0..100 {
        drop(f.with_key(&number.to_string()).hold());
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
            f.table.on_outage(&contender.waiter, since, &fault());
            drop((contender, waiter));
        }),
        ("lost", |f| {
            let (holder, waiter) = (f.hold(), f.behind());
            let lost = f.table.refused(&holder, Requester::Watchdog);
            f.table.end_turn(
                &lost
                    .expect("a refused request should lose the held lease")
                    .holder,
            );
            drop((waiter, holder));
        }),
        ("permits", |f| {
            let f = f.with_kind(Kind::Permits { count: 1, limit: 1 });
            drop((f.first().win(), f.first(), f.behind()));
        }),
        ("closed", |f| {
            let users = (f.hold(), f.behind(), f.with_kind(Kind::Reader).first());
            f.table.close();
            drop(users);
        }),
    ];
    for (how, end) in endings {
        let mut f = Fixture::new();
        f.options.outage_limit = Duration::ZERO;
        let state = Arc::downgrade(&f.table.get_or_insert(&f.key));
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
    f.table.mark_contended(&contender.state);
    drop(contender);
    assert_eq!(f.table.len(), 1);
    f.assert_consistent();
    assert_eq!(f.table.plan_next_wake(), Some(f.clock.now() + 3 * SECOND));
    f.clock.advance(3 * SECOND - Duration::from_millis(1));
    let next = f.first();
    assert!(f.table.was_contended(&next.state));
    drop(next);
    assert!(f.due().is_empty());
    assert_eq!(f.table.len(), 1);
    f.clock.advance(Duration::from_millis(1));
    assert!(f.due().is_empty());
    f.assert_nothing_left();
    let next = f.first();
    assert!(
        !f.table.was_contended(&next.state),
        "the contention should be forgotten after 3 s"
    );
}

#[test]
fn the_contention_hint_ends_when_it_is_cleared_or_expires() {
    let f = Fixture::new();
    let contender = f.first();
    f.table.mark_contended(&contender.state);
    assert!(f.table.was_contended(&contender.state));
    f.table.mark_uncontended(&contender.state);
    assert!(!f.table.was_contended(&contender.state));
    f.table.mark_contended(&contender.state);
    f.clock.advance(3 * SECOND);
    assert!(
        !f.table.was_contended(&contender.state),
        "the contention should be forgotten after 3 s"
    );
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
    f.table.granted(grant(&f, "v"));
    assert_eq!(f.table.take_orphaned_grants().len(), 1);
    f.clock.advance(Duration::from_millis(1));
    assert!(f.due().is_empty());
    f.assert_nothing_left();
    f.table.granted(grant(&f, "v"));
    assert!(f.table.take_orphaned_grants().is_empty());
}

#[test]
fn a_key_that_is_used_is_not_forgotten() {
    let f = Fixture::new();
    let contender = f.first();
    contender.queue("v");
    let holder = contender.win();
    f.clock.advance(3 * SECOND);
    let _ = f.due();
    assert_eq!(f.table.len(), 1);
    f.assert_consistent();
    drop(holder);
    f.assert_nothing_left();
}

/// A user may look up its key's state just before the last user leaves. If it entered that retired
/// state, a later user would get a new state and could hold the lock at the same time.
#[test]
fn a_new_user_does_not_enter_a_retired_key_state() {
    let f = Fixture::new();
    let state = f.table.get_or_insert(&f.key);
    let record = state.lock();
    std::thread::scope(|scope| {
        let newcomer = scope.spawn(|| Arc::ptr_eq(&f.first().state, &state));
        // The table and this test hold one reference each. The newcomer holds the third while it
        // waits for the lock.
        while Arc::strong_count(&state) < 3 {
            std::thread::yield_now();
        }
        f.table.reschedule(&state, record);
        assert!(!newcomer.join().unwrap());
    });
    f.assert_nothing_left();
}
