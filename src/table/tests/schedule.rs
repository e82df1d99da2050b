//! When the watchdog wakes up.

use std::sync::Weak;

use super::held::{EVERY, fixture};
use super::*;
use crate::backend::PushListener;

#[test]
fn a_lease_due_after_the_planned_wake_does_not_wake_the_watchdog() {
    let f = fixture(true);
    let _first = f.hold();
    assert!(
        f.table.schedule.was_woken(),
        "the first lease should wake the idle watchdog"
    );
    f.table.plan_next_wake();
    f.clock.advance(EVERY / 2);
    let _second = f.with_key("other").hold();
    assert!(!f.table.schedule.was_woken());
}

#[test]
fn a_lease_due_before_the_planned_wake_wakes_the_watchdog() {
    let f = fixture(true);
    let _first = f.hold();
    f.table.plan_next_wake();
    assert!(f.table.schedule.was_woken());
    let other = Fixture {
        options: Options {
            max_hold: Some(EVERY / 2),
            ..f.options
        },
        ..f.with_key("other")
    };
    let _second = other.hold();
    assert!(f.table.schedule.was_woken());
    assert_eq!(f.table.plan_next_wake(), Some(f.clock.now() + EVERY / 2));
}

/// The watchdog is woken for the first lease, but not for later ones until it would have woken up
/// anyway.
#[test]
fn short_cycles_do_not_wake_the_watchdog_each_time() {
    let f = Fixture::new();
    let (mut woken, mut sleep) = (0, None);
    for _ in 0..1000 {
        drop(f.hold());
        f.clock.advance(Duration::from_millis(1));
        let was_woken = f.table.schedule.was_woken();
        woken += u32::from(was_woken);
        if was_woken || sleep.is_some_and(|deadline| deadline <= f.clock.now()) {
            assert!(f.due().is_empty());
            sleep = f.table.plan_next_wake();
        }
    }
    assert!(
        (1..=20).contains(&woken),
        "expected 1 to 20 wake-ups in 1000 cycles, got {woken}"
    );
    f.assert_nothing_left();
    f.clock.advance(SECOND);
    assert_eq!(
        f.table.plan_next_wake(),
        None,
        "an idle watchdog should plan no wake"
    );
}

#[test]
fn only_the_first_waiter_of_a_key_wakes_the_watchdog() {
    let f = Fixture::new();
    let turn = f.first();
    assert!(!f.table.schedule.was_woken());
    let first = f.behind();
    assert!(f.table.schedule.was_woken());
    f.table.plan_next_wake();
    drop((f.behind(), first, turn));
    assert!(!f.table.schedule.was_woken());
}

#[test]
fn p4_a_handover_to_a_waiter_with_a_max_hold_wakes_the_watchdog() {
    let f = Fixture::new();
    let holder = f.hold();
    let hasty = Fixture {
        options: Options {
            max_hold: Some(Duration::from_millis(10)),
            ..f.options
        },
        ..f.clone()
    };
    let mut successor = hasty.behind();
    f.table.plan_next_wake();
    assert!(f.table.schedule.was_woken());
    drop(holder);
    assert!(f.table.schedule.was_woken());
    let end = f.clock.now() + Duration::from_millis(10);
    assert_eq!(f.table.plan_next_wake(), Some(end));
    assert!(successor.poll().is_ready());
    f.clock.advance(Duration::from_millis(10));
    assert!(
        matches!(f.due()[..], [Due::Expire(_)]),
        "P4: the lease must expire when its max_hold elapses"
    );
}

/// A random walk over the users of a few keys.
struct RandomWalk {
    f: Fixture,
    random: fastrand::Rng,
    users: Vec<(User, bool)>,
    holders: Vec<Holder>,
    in_flight: Vec<DueRequest>,
    states: Vec<Weak<KeyState>>,
}

impl RandomWalk {
    fn new(seed: u64) -> Self {
        Self {
            f: Fixture::new(),
            random: fastrand::Rng::with_seed(seed),
            users: Vec::new(),
            holders: Vec::new(),
            in_flight: Vec::new(),
            states: Vec::new(),
        }
    }

    fn step(&mut self) {
        match self.random.u8(0..12) {
            0..3 => {
                let key = ["a", "b", "c"][self.random.usize(0..3)];
                let options = Options {
                    handover_for: Duration::from_millis(self.random.u64(0..2) * 10),
                    max_hold: self.random.bool().then_some(SECOND),
                    ..Options::default()
                };
                let f = Fixture {
                    options,
                    ..self.f.with_key(key)
                };
                let (user, contends) = match f.enter(true) {
                    Arrival::Turn(waiter) => (f.user(waiter), true),
                    Arrival::Behind(waiter) => (f.user(waiter), false),
                    other => panic!("{other:?}"),
                };
                self.states.push(Arc::downgrade(&user.state));
                self.users.push((user, contends));
            }
            3 => drop(self.any_user()),
            4..6 => self.advance_user(),
            6 => drop(self.any_holder()),
            7 => {
                let step = self.random.u64(1..200);
                self.f.clock.advance(Duration::from_millis(step));
                for due in self.f.due() {
                    match due {
                        Due::Request(request) => self.in_flight.push(request),
                        Due::Expire(held) => {
                            held.lease.expire();
                            self.f.table.end_turn(&held.holder);
                        }
                    }
                }
            }
            8 => self.reply(),
            9 => self.f.table.changed("a"),
            10 => {
                if let Some((user, _)) = self.users.iter().find(|(_, contends)| *contends) {
                    if self.random.bool() {
                        self.f.table.mark_contended(&user.state);
                    } else {
                        self.f.table.mark_uncontended(&user.state);
                    }
                    user.queue(&self.random.u64(..).to_string());
                }
            }
            _ => {
                if let Some((user, _)) = self.users.first() {
                    self.f.reclaim(&user.state);
                }
            }
        }
    }

    fn any_user(&mut self) -> Option<(User, bool)> {
        let count = self.users.len();
        (count > 0).then(|| self.users.swap_remove(self.random.usize(..count)))
    }

    fn any_holder(&mut self) -> Option<Holder> {
        let count = self.holders.len();
        (count > 0).then(|| self.holders.swap_remove(self.random.usize(..count)))
    }

    /// Polls a user that waits, or grants the lock to one that contends.
    fn advance_user(&mut self) {
        let Some((mut user, contends)) = self.any_user() else {
            return;
        };
        if contends {
            // Redis never grants a lock while it is held.
            let key = Arc::clone(&user.state);
            let is_free = !self.holders.iter().any(|h| Arc::ptr_eq(&h.state, &key));
            return match is_free && key.lock().held.is_empty() {
                true => self.holders.push(user.win()),
                false => self.users.push((user, true)),
            };
        }
        match user.poll() {
            Poll::Pending => self.users.push((user, false)),
            Poll::Ready(Some(NextStep::Contend { .. })) => self.users.push((user, true)),
            Poll::Ready(Some(call @ NextStep::Hold(..))) => self.holders.push(user.take(call)),
            Poll::Ready(_) => {
                panic!("a waiter must not fail while the table is open and there is no outage")
            }
        }
    }

    fn reply(&mut self) {
        if self.in_flight.is_empty() {
            return;
        }
        let place = self.random.usize(..self.in_flight.len());
        let request = self.in_flight.swap_remove(place);
        let table = &self.f.table;
        let held = &request.held;
        match self.random.u8(0..4) {
            0 => table.checked(held, None),
            1 => {
                if let Some(lost) = table.refused(held, Requester::Watchdog) {
                    lost.lease.lose(LostReason::Removed);
                    table.end_turn(&lost.holder);
                }
            }
            _ => table.renewed(
                held,
                held.claim.deadline(self.f.clock.now()),
                Requester::Watchdog,
            ),
        }
    }
}

#[test]
fn the_schedule_has_one_entry_per_key_under_random_operations() {
    for seed in 0..200 {
        let mut walk = RandomWalk::new(seed);
        for _ in 0..200 {
            walk.step();
            walk.f.assert_consistent();
        }
        walk.users.clear();
        walk.holders.clear();
        walk.f.clock.advance(CONTENTION_RETENTION);
        let _ = walk.f.due();
        walk.f.assert_nothing_left();
        walk.in_flight.clear();
        let mut states = walk.states.iter();
        assert!(
            states.all(|state| state.strong_count() == 0),
            "K1: the state of every unused key must be freed"
        );
    }
}
