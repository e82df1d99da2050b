//! Replies and pushes from Redis that race with changes to the state.

use std::task::{Context, Waker};

use super::*;
use crate::table::tests::Woken;

/// Either the reply extends the next holder's lease, or the watchdog sends another request for it
/// (K9).
#[test]
fn p9_a_reply_that_comes_as_the_lease_is_handed_over_is_the_heirs() {
    loom::model(|| {
        let f = Fixture::new();
        let (holder, heir) = (f.hold(), f.behind());
        f.clock.advance(Duration::from_millis(50));
        let Some(Due::Ask(request)) = f.due().pop() else {
            panic!("a check is due");
        };
        let watchdog = spawn(&f, move |f| {
            f.keys.checked(&request.held, None);
        });
        drop(holder);
        let heir = take_lease(heir);
        watchdog.join().unwrap();
        // The check found that the key expires too early.
        assert!(matches!(f.due()[..], [Due::Ask(_)]), "K9");
        drop(heir);
        f.assert_nothing_left();
    });
}

/// The grant reaches either the waiter or the watchdog (P11).
#[test]
fn p10_a_grant_that_comes_as_its_waiter_leaves_is_passed_on() {
    loom::model(|| {
        let f = Fixture::new();
        let user = f.first();
        user.queue("v");
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(Arc::clone(&woken));
        assert!(user.waiter.on_poll(&mut Context::from_waker(&waker)));
        let pusher = spawn(&f, |f| f.grant("v"));
        drop(user);
        pusher.join().unwrap();
        let is_unwanted = !f.keys.take_unwanted().is_empty();
        // If the waiter got the grant, its own `leave` passes the lock on in Redis.
        assert!(is_unwanted != (woken.times() > 0), "P10");
    });
}

/// A waiter that is notified while it is being polled gets polled again (P11).
#[test]
fn p11_a_grant_that_comes_as_its_waiter_is_polled_wakes_it() {
    loom::model(|| {
        let f = Fixture::new();
        let user = f.first();
        user.queue("v");
        let pusher = spawn(&f, |f| f.grant("v"));
        // If the grant is missed, loom reports a deadlock.
        let granted = block_on(std::future::poll_fn(|context| {
            assert!(user.waiter.on_poll(context));
            user.waiter.poll_grant()
        }));
        assert_eq!(granted.value, "v");
        pusher.join().unwrap();
    });
}
