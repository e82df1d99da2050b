//! Replies and pushes from Redis that race with changes to the state.

use std::task::{Context, Waker};

use super::*;
use crate::table::tests::WakeCounter;

/// Either the reply extends the next holder's lease, or the watchdog sends another request for it
/// (K9).
#[test]
fn p9_a_reply_racing_with_a_handover_applies_to_the_new_lease() {
    loom::model(|| {
        let f = Fixture::new();
        let (holder, successor) = (f.hold(), f.behind());
        f.clock.advance(Duration::from_millis(50));
        let Some(Due::Request(request)) = f.due().pop() else {
            panic!("the lease's first check should be due");
        };
        let watchdog = spawn(&f, move |f| {
            f.table.checked(&request.held, None);
        });
        drop(holder);
        let successor = take_lease(successor);
        watchdog.join().unwrap();
        // The check found that the key expires too early.
        assert!(
            matches!(f.due()[..], [Due::Request(_)]),
            "K9: the check's reply must make a request due for the new lease"
        );
        drop(successor);
        f.assert_nothing_left();
    });
}

/// The grant reaches either the waiter or the watchdog (P11).
#[test]
fn p10_a_grant_that_arrives_as_its_waiter_leaves_is_passed_on() {
    loom::model(|| {
        let f = Fixture::new();
        let user = f.first();
        user.queue("v");
        let woken = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&woken));
        assert!(user.waiter.on_poll(&mut Context::from_waker(&waker)));
        let pusher = spawn(&f, |f| f.grant("v"));
        drop(user);
        pusher.join().unwrap();
        let is_orphaned = !f.table.take_orphaned_grants().is_empty();
        // If the waiter got the grant, its own `leave` passes the lock on in Redis.
        assert!(
            is_orphaned != (woken.count() > 0),
            "P10: exactly one of the waiter and the watchdog must get the grant"
        );
    });
}

/// A waiter that is notified while it is being polled gets polled again (P11).
#[test]
fn p11_a_grant_that_arrives_during_a_poll_wakes_the_waiter() {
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
