//! Leases that are given to or adopted from another process.

use super::*;

/// Whichever happens first, a renewal that finds another value in the key does not cancel the token
/// (K7).
#[test]
fn l4_a_refused_check_racing_with_a_transfer_is_not_a_loss() {
    loom::model(|| {
        let f = Fixture::new();
        let (mut holder, waiter) = (f.hold(), f.behind());
        f.clock.advance(Duration::from_millis(50));
        let Some(Due::Request(request)) = f.due().pop() else {
            panic!("the lease's first check should be due");
        };
        let removed = holder.remove_lease();
        let watchdog = spawn(&f, move |f| {
            // Redis has given the lock to the other value by now.
            let lost = f.table.refused(&request.held, Requester::Watchdog);
            assert!(
                lost.is_none(),
                "K7: a check refused during a transfer must not count as a loss"
            );
        });
        let lease = Arc::clone(&holder.lease);
        holder.finish_transfer(removed);
        take_turn(waiter).expect("K3: the remaining waiter must get its turn");
        watchdog.join().unwrap();
        assert_eq!(lease.lost_reason(), None);
        f.assert_nothing_left();
    });
}

/// The adopter does not end another user's turn, and every waiter is called (K2).
#[test]
fn p11_an_adopter_racing_with_the_end_of_a_turn_blocks_no_waiter() {
    model_bounded(|| {
        let f = Fixture::new();
        let (turn, waiter) = (f.first(), f.behind());
        let contender = thread::spawn(move || drop(turn));
        let adopter = spawn(&f, |f| {
            drop(f.adopter().expect("an open table should admit the adopter"))
        });
        take_turn(waiter).expect("K3: the remaining waiter must get its turn");
        contender.join().unwrap();
        adopter.join().unwrap();
        f.assert_nothing_left();
    });
}

/// Either the adopter is rejected or its lease is lost (K11).
#[test]
fn p5_a_lease_that_is_adopted_as_the_locker_is_closed_is_lost() {
    loom::model(|| {
        let f = Fixture::new();
        let closer = spawn(&f, Fixture::close);
        let holder = f.adopter().map(User::win);
        closer.join().unwrap();
        assert!(holder.as_ref().is_none_or(|holder| holder.lease.is_lost()));
        drop(holder);
        f.assert_nothing_left();
    });
}
