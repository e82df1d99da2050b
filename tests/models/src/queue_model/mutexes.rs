//! Model checks for mutexes.

use super::fault::Fault;
use super::promises::{BOUNDED_WASTED_TIME, LEASE_WITHIN_TTL, LIMIT, NO_MISSED_GRANT, ORDER};
use super::setup::{Network, Role, Setup};
use super::{assert_finds_violations, check, depth, fault_tests, stuck};

const TWO: &[Role] = &[Role::MUTEX; 2];
const THREE: &[Role] = &[Role::MUTEX; 3];
/// A client that waits until it has the lock, and then releases it.
const PATIENT: Role = Role {
    keeps: false,
    cancels: false,
    ..Role::MUTEX
};
const WITH_SUCCESSOR: &[Role] = &[PATIENT, PATIENT.cancelling(), PATIENT.inheriting()];

const UNRELIABLE: Setup = Setup {
    roles: TWO,
    has_foreign_client: true,
    ..Setup::SMALL
}
.with_more_in_flight();

const TIMELY: Setup = Setup {
    network: Network::Timely {
        instant_messages: false,
    },
    ttl: 3,
    life: 3,
    failures: 0,
    ..UNRELIABLE
};

#[test]
fn p1_two_clients_exclude_each_other_on_an_unreliable_network() {
    check(Setup {
        failures: 2,
        ..UNRELIABLE
    });
}

#[test]
fn p1_p8_invariants_hold_for_a_holder_that_asks_for_more_tokens() {
    const ROLES: &[Role] = &[Role::MUTEX.refilling(); 2];
    check(Setup {
        roles: ROLES,
        ..UNRELIABLE
    });
}

#[test]
fn invariants_hold_if_a_queue_entry_lasts_longer_than_the_ttl() {
    check(Setup {
        life: 3,
        requests: 2,
        ..UNRELIABLE
    });
}

#[test]
fn invariants_hold_if_a_queue_entry_expires_sooner_than_the_ttl() {
    check(Setup {
        ttl: 3,
        requests: 2,
        ..UNRELIABLE
    });
}

#[test]
fn p1_three_clients_keep_exclusion_and_fifo_order_on_an_unreliable_network() {
    let room = if depth() > 0 { 2 } else { 1 };
    check(Setup {
        roles: THREE,
        requests_each: room,
        requests: room + 1,
        messages: room,
        ..UNRELIABLE
    });
}

#[test]
fn p11_two_waiters_get_a_free_lock_although_every_message_is_lost() {
    check(TIMELY);
}

#[test]
fn p11_three_waiters_get_a_free_lock_although_every_message_is_lost() {
    check(Setup {
        roles: THREE,
        ..TIMELY
    });
}

#[test]
fn p11_no_waiter_is_stuck_forever() {
    let stuck = stuck(Setup {
        roles: THREE,
        ..UNRELIABLE
    });
    assert!(
        stuck.is_none(),
        "P11: no waiter may be stuck forever: {stuck:?}"
    );
}

#[test]
fn p9_a_crash_a_pause_and_a_deletion_cause_a_bounded_delay() {
    check(Setup {
        failures: 1,
        crashes: 1,
        stops: 1,
        ..TIMELY
    });
}

#[test]
fn p9_a_crash_of_one_of_three_waiters_causes_a_bounded_delay() {
    check(Setup {
        roles: THREE,
        crashes: 1,
        ..TIMELY
    });
}

#[test]
fn delays_stay_bounded_if_grant_messages_arrive_immediately() {
    check(Setup {
        network: Network::Timely {
            instant_messages: true,
        },
        ..TIMELY
    });
}

#[test]
fn p1_invariants_hold_if_a_successor_joins_ahead_of_the_first_waiter() {
    check(Setup {
        roles: WITH_SUCCESSOR,
        has_foreign_client: true,
        ..Setup::SMALL
    });
}

#[test]
fn p11_an_expiry_or_a_deletion_is_noticed_if_a_successor_joins_ahead_of_the_first_waiter() {
    check(Setup {
        roles: WITH_SUCCESSOR,
        failures: 1,
        ..TIMELY
    });
}

fault_tests! {
    detects_a_lease_counted_from_the_arrival_of_the_grant:
        LeaseFromArrival in UNRELIABLE, [LIMIT, LEASE_WITHIN_TTL];
    detects_a_lease_counted_from_the_last_sent_heartbeat:
        LeaseFromLastSent in UNRELIABLE, [LIMIT, LEASE_WITHIN_TTL];
    detects_a_lease_counted_from_the_last_acknowledged_heartbeat:
        LeaseFromLastAcked in UNRELIABLE, [LIMIT, LEASE_WITHIN_TTL];
    detects_a_leaving_waiter_that_keeps_its_grant:
        LeaveKeepsItsGrant in Setup {
            network: Network::Timely { instant_messages: true },
            ..TIMELY
        }, [BOUNDED_WASTED_TIME];
    detects_a_leaving_waiter_that_does_not_pass_its_grant_on:
        LeaveDiscardsItsGrant in UNRELIABLE, [NO_MISSED_GRANT];
    detects_a_heartbeat_that_loses_the_queue_position:
        HeartbeatLosesItsPlace in UNRELIABLE, [ORDER];
    detects_a_holder_that_returns_its_own_grant:
        HolderReturnsItsGrant in UNRELIABLE, [LIMIT];
}
