//! Keys that are acquired one at a time and then held together.

use super::held::{TTL, fixture};
use super::*;

#[test]
fn p10_a_claim_is_not_kept_taken_if_another_is_lost_before_they_are_one_lease() {
    let f = fixture(true);
    let group = Arc::<Group>::default();
    let (first, second) = (f.hold(), f.beside("l").hold());
    for holder in [&first, &second] {
        f.keys.enter_group(&group, holder);
    }
    let lost = f.keys.refused(&second, Requester::Watchdog);
    assert!(lost.is_some());
    let options = CheckedOptions {
        hold_at_least: Some(SECOND),
        ..f.options()
    };
    let mut leases = [&first, &second].map(|holder| holder.held.clone());
    assert!(!f.keys.join(&group, &mut leases, 1, &options));
    assert_eq!(first.claim.min_hold_left(f.clock.now()), None);
}

#[test]
fn p9_a_claim_of_an_acquisition_that_is_not_polled_is_renewed_when_it_is_polled_again() {
    let f = fixture(true);
    let group = Arc::<Group>::default();
    let holder = f.hold();
    f.keys.enter_group(&group, &holder);
    // Another client shortened the key's TTL, which would normally trigger an immediate renewal.
    holder.checked(Some(f.clock.now()));
    assert!(f.due().is_empty());
    let wake = f.keys.fall_asleep().expect("it is attended to");
    assert!(wake > f.clock.now(), "the watchdog would never sleep");
    f.clock.advance(wake.since(f.clock.now()));
    group.renew_until(f.clock.now() + TTL);
    assert!(matches!(&f.due()[..], [Due::Ask(request)] if request.request == LeaseRequest::Renew));
}
