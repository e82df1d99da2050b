//! Users that want permits. With one permit, one of two users contends at a time. With two permits,
//! both do (K2).

use super::*;
use crate::types::kind::Kind;

fn permits_fixture(limit: u64) -> Fixture {
    Fixture::new().with_kind(Kind::Permits { count: 1, limit })
}

#[test]
fn p11_a_turn_for_permits_passes_on_even_if_the_next_waiter_leaves() {
    loom::model(|| {
        let f = permits_fixture(1);
        let (contender, leaver, stayer) = (f.first(), f.behind(), f.behind());
        let contending = thread::spawn(move || drop(contender));
        let leaving = thread::spawn(move || drop(leaver));
        take_turn(stayer).expect("K3: the remaining waiter must get its turn");
        contending.join().unwrap();
        leaving.join().unwrap();
        f.assert_nothing_left();
    });
}

#[test]
fn p11_a_grant_calls_the_next_waiter_and_a_newcomer_is_not_forgotten() {
    model_bounded(|| {
        let f = permits_fixture(1);
        let (contender, waiter) = (f.first(), f.behind());
        let granted = thread::spawn(move || drop(contender.win()));
        let waiting = thread::spawn(move || {
            take_turn(waiter).expect("K3: the remaining waiter must get its turn")
        });
        f.enter_and_leave();
        granted.join().unwrap();
        waiting.join().unwrap();
        f.assert_nothing_left();
    });
}

#[test]
fn p11_two_turns_ending_concurrently_call_two_waiters() {
    model_bounded(|| {
        let f = permits_fixture(2);
        let contenders = [f.first(), f.first()];
        let waiters = [f.behind(), f.behind()];
        let threads = contenders.map(|contender| thread::spawn(move || drop(contender)));
        for waiter in waiters {
            take_turn(waiter).expect("K3: the remaining waiter must get its turn");
        }
        for contending in threads {
            contending.join().unwrap();
        }
        f.assert_nothing_left();
    });
}
