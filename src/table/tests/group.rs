//! Keys that are acquired one at a time and then held together.

use super::held::{TTL, fixture};
use super::*;

#[test]
fn p10_no_minimum_hold_starts_if_a_member_is_lost_before_the_group_is_joined() {
    let f = fixture(true);
    let group = Arc::<Group>::default();
    let (first, second) = (f.hold(), f.with_key("l").hold());
    for holder in [&first, &second] {
        f.table.enter_group(&group, holder);
    }
    let lost = f.table.refused(&second, Requester::Watchdog);
    assert!(lost.is_some());
    let options = CheckedOptions {
        hold_at_least: Some(SECOND),
        ..f.options()
    };
    let mut leases = [&first, &second].map(|holder| holder.held.clone());
    assert!(!f.table.join(&group, &mut leases, 1, &options));
    assert_eq!(first.claim.min_hold_left(f.clock.now()), None);
}

#[test]
fn p9_a_group_member_is_only_renewed_while_the_acquisition_is_polled() {
    let f = fixture(true);
    let group = Arc::<Group>::default();
    let holder = f.hold();
    f.table.enter_group(&group, &holder);
    // Another client shortened the key's TTL, which would normally trigger an immediate renewal.
    holder.checked(Some(f.clock.now()));
    assert!(f.due().is_empty());
    let wake = f
        .table
        .plan_next_wake()
        .expect("the watchdog should plan to visit the key");
    assert!(
        wake > f.clock.now(),
        "the next wake must be in the future, or the watchdog would spin"
    );
    f.clock.advance(wake.since(f.clock.now()));
    group.renew_until(f.clock.now() + TTL);
    assert!(
        matches!(&f.due()[..], [Due::Request(request)] if request.request == LeaseRequest::Renew)
    );
}

#[test]
fn joining_copies_the_deadline_of_a_grant_to_every_member() {
    let f = fixture(true);
    let group = Arc::<Group>::default();
    let (free, granted) = (f.hold(), f.with_key("l").hold());
    let deadline = granted.lease.deadline();
    granted.claim.set_granted_until(deadline);
    for holder in [&free, &granted] {
        f.table.enter_group(&group, holder);
    }
    let mut leases = [&free, &granted].map(|holder| holder.held.clone());
    assert!(f.table.join(&group, &mut leases, 1, &f.options()));
    assert_eq!(free.claim.granted_until(), deadline);
}

#[test]
fn p5_a_group_is_not_joined_if_a_members_lease_has_expired() {
    for has_late_renewal in [false, true] {
        for expired in 0..2 {
            let f = fixture(true);
            let group = Arc::<Group>::default();
            let holders = [f.hold(), f.with_key("l").hold()];
            for holder in &holders {
                f.table.enter_group(&group, holder);
            }
            let renewed_until = f.clock.now() + 2 * TTL;
            holders[1 - expired].renewed(renewed_until, Requester::Watchdog);
            f.clock.advance(TTL);
            if has_late_renewal {
                holders[expired].renewed(renewed_until, Requester::Watchdog);
            }
            let mut leases = holders.each_ref().map(|holder| holder.held.clone());
            assert!(!f.table.join(&group, &mut leases, 1, &f.options()));
        }
    }
}
