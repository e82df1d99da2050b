//! Notifications to contenders, and how the waiters behind them learn that the store is not
//! replying.

use super::*;
use crate::backend::cleanup_plan::Event;
use crate::backend::{Grant, PushListener};
use crate::error::{Cause, Fault};

pub(super) fn grant(f: &Fixture, value: &str) -> Grant {
    Grant {
        key: f.key.name().to_string(),
        value: value.to_owned(),
        fences: Fences { first: 1, count: 1 },
        stamp: f.clock.now(),
        life: SECOND,
        needs_confirmation: false,
    }
}

fn take_wakeup(user: &User, least: Option<WakeReason>) -> Option<Wakeup> {
    let wakeup = match least {
        Some(min) => user.waiter.poll_wakeup(min),
        None => user.waiter.poll_grant().map(Wakeup::Granted),
    };
    match wakeup {
        Poll::Ready(wakeup) => Some(wakeup),
        Poll::Pending => None,
    }
}

#[test]
fn a_change_notifies_only_the_contenders_queued_for_that_key() {
    let f = Fixture::new();
    let (contender, other) = (f.first(), f.with_key("another").first());
    f.table.changed("k");
    assert!(
        take_wakeup(&contender, Some(WakeReason::Changed)).is_none(),
        "a contender that has not queued must not be notified"
    );
    contender.queue("v");
    other.queue("w");
    f.table.changed("k");
    assert!(
        take_wakeup(&contender, Some(WakeReason::Missed)).is_none(),
        "a change must not wake a contender that only wants urgent hints"
    );
    let wakeup = take_wakeup(&contender, Some(WakeReason::Changed));
    assert!(matches!(wakeup, Some(Wakeup::Hint(WakeReason::Changed))));
    assert!(
        take_wakeup(&contender, Some(WakeReason::Changed)).is_none(),
        "a change must only be reported once"
    );
    assert!(take_wakeup(&other, Some(WakeReason::Changed)).is_none());
}

#[test]
fn p11_missed_pushes_notify_the_contenders_of_every_key() {
    let f = Fixture::new();
    let users = [f.first(), f.with_key("another").first()];
    for user in &users {
        user.queue("v");
    }
    // If a contender has not had a reply yet, its grant may be announced on any connection.
    for connection in [None, Some(1)] {
        f.table.pushes_missed(connection);
        for user in &users {
            let wakeup = take_wakeup(user, Some(WakeReason::Missed));
            assert!(matches!(wakeup, Some(Wakeup::Hint(WakeReason::Missed))));
        }
    }
}

#[test]
fn a_lost_connection_notifies_only_the_contenders_that_rely_on_it() {
    let f = Fixture::new();
    let users = [f.first(), f.with_key("another").first()];
    for (user, connection) in users.iter().zip([1, 2]) {
        user.queue("v");
        let claim = user.waiter.queued().unwrap();
        claim.pushes.replace_grant_connection(connection);
    }
    f.table.pushes_missed(Some(2));
    assert!(take_wakeup(&users[0], Some(WakeReason::Changed)).is_none());
    let wakeup = take_wakeup(&users[1], Some(WakeReason::Missed));
    assert!(matches!(wakeup, Some(Wakeup::Hint(WakeReason::Missed))));
}

#[test]
fn a_cleared_wake_reason_is_not_delivered() {
    let f = Fixture::new();
    let contender = f.first();
    contender.queue("v");
    f.table.pushes_missed(None);
    contender.waiter.clear_wake_reason();
    assert!(take_wakeup(&contender, Some(WakeReason::Changed)).is_none());
}

#[test]
fn a_grant_reaches_only_the_contender_with_its_value() {
    let f = Fixture::new();
    let (unpolled, mut contender) = (f.first(), f.behind());
    unpolled.queue("u");
    f.reclaim(&unpolled.state);
    assert!(contender.is_called_to_contend());
    contender.queue("v");
    f.table.granted(grant(&f, "u"));
    assert!(take_wakeup(&contender, None).is_none());
    assert!(unpolled.waiter.has_grant());
    let wakeup = take_wakeup(&unpolled, None);
    assert!(matches!(wakeup, Some(Wakeup::Granted(grant)) if grant.value == "u"));
    f.table.granted(grant(&f, "v"));
    assert!(
        matches!(take_wakeup(&contender, None), Some(Wakeup::Granted(grant)) if grant.value == "v")
    );
    assert!(f.table.take_orphaned_grants().is_empty());
}

#[test]
fn a_zero_length_grant_prompts_a_heartbeat_without_interrupting_one() {
    let f = Fixture::new();
    let contender = f.first();
    contender.queue("v");
    f.table.granted(Grant {
        life: Duration::ZERO,
        ..grant(&f, "v")
    });
    assert!(take_wakeup(&contender, None).is_none());
    let wakeup = take_wakeup(&contender, Some(WakeReason::Changed));
    assert!(matches!(wakeup, Some(Wakeup::Hint(WakeReason::Prompted))));
}

#[test]
fn p11_every_notification_wakes_the_contender() {
    let f = Fixture::new();
    let contender = f.first();
    contender.queue("v");
    let woken = Arc::new(WakeCounter::default());
    let waker = Waker::from(Arc::clone(&woken));
    contender.waiter.on_poll(&mut Context::from_waker(&waker));
    f.table.changed("k");
    assert_eq!(woken.count(), 1);
    f.table.pushes_missed(None);
    assert_eq!(
        woken.count(),
        2,
        "a second notification must wake the contender again"
    );
    f.table.granted(grant(&f, "v"));
    assert_eq!(woken.count(), 3);
}

/// The contender left while its last heartbeat was in flight, and that heartbeat was granted the
/// lock.
#[test]
fn p10_a_grant_for_a_waiter_that_has_left_goes_to_the_watchdog() {
    let f = Fixture::new();
    let contender = f.first();
    let claim = contender.queue("v");
    drop(contender);
    f.table.plan_next_wake();
    let _ = f.table.schedule.was_woken();
    f.table.granted(grant(&f, "v"));
    assert!(f.table.schedule.was_woken());
    let orphaned_grants = f.table.take_orphaned_grants();
    assert!(matches!(&orphaned_grants[..], [one] if Arc::ptr_eq(one, &claim)));
    assert!(
        f.table.take_orphaned_grants().is_empty(),
        "an orphaned grant must only be returned once"
    );
}

#[test]
fn p10_a_grant_for_a_replaced_claim_goes_to_the_watchdog() {
    let f = Fixture::new();
    let contender = f.first();
    contender.queue("former");
    contender.queue("present");
    f.table.granted(grant(&f, "former"));
    assert!(!contender.waiter.has_grant());
    let orphaned_grants = f.table.take_orphaned_grants();
    assert!(matches!(&orphaned_grants[..], [one] if &*one.value == "former"));
}

#[test]
fn p6_a_grant_for_a_foreign_value_is_ignored() {
    let f = Fixture::new();
    let contender = f.first();
    contender.queue("v");
    for key in ["k", "another"] {
        f.table.granted(Grant {
            key: key.to_owned(),
            ..grant(&f, "somebody else's")
        });
    }
    drop(contender);
    f.table.granted(grant(&f, "somebody else's"));
    f.table.granted(Grant {
        key: "another".to_owned(),
        ..grant(&f, "v")
    });
    assert!(f.table.take_orphaned_grants().is_empty());
}

#[test]
fn a_duplicate_grant_is_not_passed_on_while_the_lock_is_held_or_being_released() {
    let f = Fixture::new();
    let contender = f.first();
    let claim = contender.queue("v");
    let holder = contender.win();
    f.table.granted(grant(&f, "v"));
    assert!(f.table.take_orphaned_grants().is_empty());
    drop(holder);
    f.table.granted(grant(&f, "v"));
    assert!(
        f.table.take_orphaned_grants().is_empty(),
        "a grant must not be passed on ahead of the holder's own release or transfer"
    );
    _ = claim.cleanup.lock().on(Event::ReleaseReplied {
        remaining_min_hold: None,
    });
    f.table.granted(grant(&f, "v"));
    assert_eq!(
        f.table.take_orphaned_grants().len(),
        1,
        "a grant that arrives after the release must be passed on"
    );
}

#[test]
fn former_waiters_are_remembered_up_to_the_limit() {
    let f = Fixture::new();
    let contender = f.first();
    for number in 0..300 {
        contender.queue(&number.to_string());
    }
    drop(contender);
    for number in 0..300 {
        f.table.granted(grant(&f, &number.to_string()));
    }
    let orphaned_grants = f.table.take_orphaned_grants();
    assert_eq!(orphaned_grants.len(), 256);
    assert_eq!(
        &*orphaned_grants[0].value, "44",
        "only the latest 256 waiters should be remembered"
    );
}

pub(super) fn fault() -> Fault {
    Fault {
        permanent: false,
        server: "server".into(),
        cause: Cause::new(std::io::Error::other("on purpose")),
    }
}

#[tokio::test(start_paused = true)]
async fn p13_each_waiter_fails_when_its_own_outage_limit_elapses() {
    let mut f = Fixture::new();
    f.options.outage_limit = 2 * SECOND;
    let contender = f.first();
    let mut early = f.behind();
    tokio::time::advance(SECOND).await;
    let mut late = f.behind();
    let note = |since| f.table.on_outage(&contender.waiter, since, &fault());
    note(contender.waiter.arrived);
    assert!(early.poll().is_pending() && late.poll().is_pending());
    assert!(
        matches!(f.enter(false), Arrival::Taken(Some(_))),
        "K5: a try_lock must be told about the outage"
    );
    assert!(f.table.outage(&contender.state).is_some());
    tokio::time::advance(SECOND).await;
    note(contender.waiter.arrived);
    assert!(matches!(
        early.poll(),
        Poll::Ready(Some(NextStep::GiveUp(_)))
    ));
    assert!(late.poll().is_pending());
    drop(early);
    f.table.on_reply(&contender.waiter);
    assert!(f.table.outage(&contender.state).is_none());
    assert!(matches!(f.enter(false), Arrival::Taken(None)));
}

#[tokio::test(start_paused = true)]
async fn p13_the_next_contender_inherits_an_ongoing_outage() {
    let f = Fixture::new();
    let contender = f.first();
    tokio::time::advance(SECOND).await;
    let (mut early, mut late) = (f.behind(), f.behind());
    let since = contender.waiter.arrived;
    f.table.on_outage(&contender.waiter, since, &fault());
    tokio::time::advance(SECOND).await;
    drop(contender);
    let Poll::Ready(Some(NextStep::Contend { silent_since })) = early.poll() else {
        panic!("the first waiter should be called to contend");
    };
    assert_eq!(
        silent_since,
        Some(early.waiter.arrived),
        "the outage should count from the new contender's own arrival"
    );
    assert!(
        f.table.outage(&early.state).is_some(),
        "the outage must continue until the store replies"
    );
    drop(early.win());
    assert!(
        f.table.outage(&late.state).is_none(),
        "a grant must end the outage"
    );
    assert!(late.poll().is_ready());
}

#[test]
fn p13_an_outage_reported_by_a_contender_without_a_turn_is_ignored() {
    let f = Fixture::new();
    let (unpolled, mut contender) = (f.first(), f.behind());
    f.reclaim(&unpolled.state);
    assert!(contender.is_called_to_contend());
    let since = unpolled.waiter.arrived;
    f.table.on_outage(&unpolled.waiter, since, &fault());
    assert!(f.table.outage(&contender.state).is_none());
}
