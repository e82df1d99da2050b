//! Loom models that explore every interleaving of the watchdog, renewals, readers and losses on a
//! single lease.

use std::sync::Arc;
use std::time::Duration;

use loom::thread;

use crate::error::LostReason;
use crate::lease::Lease;
use crate::types::key::Key;
use crate::util::clock::Clock;

const TTL: Duration = Duration::from_millis(100);

fn lease() -> (Clock, Arc<Lease>) {
    let clock = Clock::manual();
    let key = Arc::new(Key::new("", "k".to_owned()));
    let lease = Lease::new(clock.clone(), key, 7, clock.now() + TTL, None);
    (clock, Arc::new(lease))
}

/// Returns a lease whose deadline has passed without any thread noticing yet.
fn overdue() -> (Clock, Arc<Lease>) {
    let (clock, lease) = lease();
    clock.advance(TTL);
    (clock, lease)
}

fn in_thread<T: 'static>(
    lease: &Arc<Lease>,
    f: impl FnOnce(&Lease) -> T + 'static,
) -> thread::JoinHandle<T> {
    let lease = Arc::clone(lease);
    thread::spawn(move || f(&lease))
}

fn name(reason: Option<LostReason>) -> &'static str {
    match reason {
        None => "held",
        Some(LostReason::Expired) => "expired",
        Some(LostReason::Removed) => "removed",
        Some(LostReason::Stolen) => "stolen",
        Some(_) => "another",
    }
}

/// Once a reader has seen the lease as lost, no extension can succeed. Conversely, an extended
/// lease does not expire at its old deadline (L2).
#[test]
fn p5_a_renewal_racing_the_deadline_never_revives_a_lost_lease() {
    loom::model(|| {
        let (clock, lease) = lease();
        let later = clock.now() + 3 * TTL;
        let renewal = in_thread(&lease, move |lease| lease.extend(later));
        let time = thread::spawn(move || clock.advance(TTL));
        let first = lease.is_lost();
        let second = lease.is_lost();
        time.join().unwrap();
        let extended = renewal.join().unwrap();
        assert!(
            second || !first,
            "P5: a lease that was reported lost must stay lost"
        );
        assert_eq!(
            lease.is_lost(),
            !extended,
            "L2: the lease must be lost exactly if the renewal failed"
        );
        assert!(
            !first || !extended,
            "L2: a lease must not be extended after it was reported lost"
        );
    });
}

#[test]
fn p5_concurrent_renewals_at_the_deadline_do_not_revive_the_lease() {
    loom::model(|| {
        let (clock, lease) = overdue();
        let late = [2, 3].map(|times| {
            let deadline = clock.now() + times * TTL;
            in_thread(&lease, move |lease| lease.extend(deadline))
        });
        let lost = lease.is_lost();
        for renewal in late {
            assert!(!renewal.join().unwrap());
        }
        assert!(lost && lease.is_lost());
    });
}

#[test]
fn p7_two_renewals_leave_the_later_deadline() {
    loom::model(|| {
        let (clock, lease) = lease();
        let [first, second] = [2, 3].map(|times| clock.now() + times * TTL);
        let renewal = in_thread(&lease, move |lease| lease.extend(first));
        assert!(lease.extend(second));
        assert!(renewal.join().unwrap());
        assert_eq!(lease.deadline(), second);
    });
}

/// A loss reported by Redis is final, even if a renewal is in flight (P4, P5).
#[test]
fn p5_a_loss_is_final_despite_a_concurrent_renewal() {
    loom::model(|| {
        let (clock, lease) = lease();
        let token = lease.token();
        let later = clock.now() + 3 * TTL;
        let renewal = in_thread(&lease, move |lease| lease.extend(later));
        let loss = in_thread(&lease, |lease| lease.lose(LostReason::Removed));
        let first = lease.is_lost();
        assert!(
            lease.is_lost() || !first,
            "P5: a lease that was reported lost must stay lost"
        );
        renewal.join().unwrap();
        loss.join().unwrap();
        assert!(lease.is_lost());
        assert!(token.is_cancelled(), "P4: the loss must cancel the token");
        assert_eq!(name(lease.lost_reason()), "removed");
    });
}

/// Every reader sees the same reason for the loss (L3).
#[test]
fn p5_a_loss_reason_never_changes_once_observed() {
    loom::model(|| {
        let (_clock, lease) = lease();
        let losses = [
            in_thread(&lease, |lease| lease.lose(LostReason::Stolen)),
            in_thread(&lease, |lease| lease.lose(LostReason::Removed)),
        ];
        let observed = name(lease.lost_reason());
        for loss in losses {
            loss.join().unwrap();
        }
        let finally = name(lease.lost_reason());
        assert!(["stolen", "removed"].contains(&finally));
        assert!(
            observed == "held" || observed == finally,
            "the loss reason must not change from {observed} to {finally}"
        );
    });
}

#[test]
fn p5_a_theft_racing_the_expiry_yields_a_single_reason() {
    loom::model(|| {
        let (_clock, lease) = overdue();
        let loss = in_thread(&lease, |lease| lease.lose(LostReason::Stolen));
        let watchdog = in_thread(&lease, Lease::expire);
        let observed = name(lease.lost_reason());
        loss.join().unwrap();
        watchdog.join().unwrap();
        assert_eq!(observed, name(lease.lost_reason()));
    });
}

/// A token is cancelled whether it was created before or after the loss (L4).
#[test]
fn p4_a_token_created_concurrently_with_a_loss_is_cancelled() {
    loom::model(|| {
        let (_clock, lease) = lease();
        let other_token = in_thread(&lease, Lease::token);
        let loss = in_thread(&lease, |lease| lease.lose(LostReason::Removed));
        let token = lease.token();
        loss.join().unwrap();
        assert!(token.is_cancelled());
        assert!(other_token.join().unwrap().is_cancelled());
        assert!(lease.token().is_cancelled());
    });
}

/// An end token is also cancelled, whether it was created before or after the loss (L4).
#[test]
fn an_end_token_created_concurrently_with_a_loss_is_cancelled() {
    loom::model(|| {
        let (_clock, lease) = lease();
        let loss = in_thread(&lease, |lease| lease.lose(LostReason::Removed));
        let token = lease.end_token();
        loss.join().unwrap();
        assert!(token.is_cancelled());
    });
}

#[test]
fn the_end_token_is_cancelled_before_a_release_that_races_a_loss() {
    loom::model(|| {
        let (_clock, lease) = overdue();
        let token = lease.end_token();
        let watchdog = in_thread(&lease, Lease::expire);
        lease.fire_end();
        assert!(token.is_cancelled());
        watchdog.join().unwrap();
    });
}

#[test]
fn p4_the_token_is_cancelled_even_if_is_lost_detects_the_expiry_first() {
    loom::model(|| {
        let (_clock, lease) = overdue();
        let other_token = in_thread(&lease, Lease::token);
        let watchdog = in_thread(&lease, Lease::expire);
        assert!(lease.is_lost());
        watchdog.join().unwrap();
        assert!(other_token.join().unwrap().is_cancelled());
        assert_eq!(name(lease.lost_reason()), "expired");
    });
}

/// Once the token is cancelled, every reader sees the lease as lost (P4).
#[test]
fn p5_a_cancelled_token_implies_a_lost_lease() {
    loom::model(|| {
        let (clock, lease) = lease();
        let token = lease.token();
        let later = clock.now() + 3 * TTL;
        let renewal = in_thread(&lease, move |lease| lease.extend(later));
        let loss = in_thread(&lease, |lease| lease.lose(LostReason::Stolen));
        if token.is_cancelled() {
            assert!(lease.is_lost());
            assert_eq!(name(lease.lost_reason()), "stolen");
        }
        renewal.join().unwrap();
        loss.join().unwrap();
    });
}
