//! Model checks for read-write locks and semaphores.

use super::fault::Fault;
use super::promises::{
    FENCE, LEASE_WITHIN_TTL, LIMIT, NO_MISSED_GRANT, ORDER, OWN_LEASE, SERVER_LIMIT, UNIQUE_TOKENS,
    WEIGHTS, WRITER_IS_EXCLUSIVE,
};
use super::setup::{Role, Setup};
use super::{assert_finds_violations, check, fault_tests, stuck};

/// Two readers, and a writer that may give up.
const READERS: Setup = Setup {
    roles: &[Role::READER, Role::READER, Role::CANCELLING_WRITER],
    ..Setup::SMALL
};

/// A semaphore with two permits. Two clients take one each, and a third wants both and may give up.
const PERMITS: Setup = Setup {
    roles: &[Role::PERMIT, Role::PERMIT, Role::CANCELLING_TWO],
    ..Setup::SMALL
};

/// A writer that may downgrade, a reader and another writer.
const DOWNGRADE: Setup = Setup {
    roles: &[Role::READER, Role::WRITER, Role::DOWNGRADER],
    failures: 0,
    ..Setup::SMALL
};

const fn pair(roles: &'static [Role]) -> Setup {
    Setup {
        roles,
        ..Setup::SMALL
    }
    .with_more_in_flight()
}

#[test]
fn p1_invariants_hold_for_two_readers_and_a_cancellable_writer() {
    check(READERS);
}

#[test]
fn p1_invariants_hold_for_cancellable_permits_of_different_weights() {
    check(PERMITS);
}

#[test]
fn p1_invariants_hold_for_a_downgrading_writer_a_reader_and_a_writer() {
    check(DOWNGRADE);
}

#[test]
fn p1_invariants_hold_for_a_reader_and_a_writer_with_more_in_flight() {
    check(pair(&[Role::CANCELLING_READER, Role::CANCELLING_WRITER]));
}

#[test]
fn p1_invariants_hold_for_weights_one_and_two_with_more_in_flight() {
    check(pair(&[Role::CANCELLING_PERMIT, Role::TWO_PERMITS]));
}

#[test]
fn p1_invariants_hold_for_a_reader_and_a_downgrading_writer_with_more_in_flight() {
    check(pair(&[Role::READER, Role::DOWNGRADER]));
}

#[test]
fn p1_invariants_hold_for_a_writer_that_keeps_its_lease_with_more_in_flight() {
    check(pair(&[Role::READER, Role::KEEPER]));
}

#[test]
fn p1_p8_invariants_hold_for_a_writer_that_asks_for_more_tokens_with_more_in_flight() {
    const ROLES: &[Role; 2] = &[Role::READER, Role::KEEPER.refilling()];
    check(pair(ROLES));
}

#[test]
fn p1_invariants_hold_if_a_successor_joins_ahead_of_the_first_waiter() {
    const WRITERS: &[Role] = &[
        Role::READER,
        Role::CANCELLING_WRITER,
        Role::WRITER.inheriting(),
    ];
    const SEMAPHORE: &[Role] = &[
        Role::TWO_PERMITS,
        Role::CANCELLING_PERMIT,
        Role::PERMIT.inheriting(),
    ];
    for roles in [WRITERS, SEMAPHORE] {
        check(Setup {
            roles,
            failures: 0,
            ..Setup::SMALL
        });
    }
}

#[test]
fn p9_invariants_hold_if_one_of_three_clients_crashes() {
    for roles in [READERS.roles, PERMITS.roles] {
        check(Setup {
            roles,
            failures: 0,
            crashes: 1,
            ..Setup::SMALL
        });
    }
}

#[test]
fn p11_no_waiter_is_stuck_forever() {
    for setup in [READERS, PERMITS, DOWNGRADE] {
        let stuck = stuck(setup);
        assert!(
            stuck.is_none(),
            "P11: no waiter may be stuck forever in {setup:?}: {stuck:?}"
        );
    }
}

fn is_stuck(fault: Fault, setup: Setup) -> bool {
    stuck(Setup { fault, ..setup }).is_some()
}

#[test]
fn p11_detects_waiters_that_rely_on_grant_messages() {
    let setup = pair(&[Role::READER, Role::WRITER]);
    assert!(is_stuck(Fault::HeartbeatSkipsGrants, setup));
}

#[test]
fn p11_detects_a_dead_waiter_that_blocks_the_queue() {
    assert!(is_stuck(Fault::DeadWaiterBlocksTheQueue, READERS));
}

fault_tests! {
    detects_a_renewal_that_extends_another_readers_lease:
        RenewalExtendsAllHolders in pair(&[Role::READER, Role::READER]), [OWN_LEASE];
    detects_a_late_reader_that_overtakes_a_waiting_writer:
        AcquireBypassesTheQueue in READERS, [ORDER];
    detects_a_retry_that_counts_its_weight_twice:
        RetryCountsTwice in pair(&[Role::PERMIT, Role::TWO_PERMITS]), [WEIGHTS];
    detects_a_release_that_subtracts_its_weight_twice:
        ReleaseCountsTwice in Setup {
            roles: &[Role::PERMIT, Role::TWO_PERMITS, Role::TWO_PERMITS],
            ..Setup::SMALL
        }, [WEIGHTS, SERVER_LIMIT, LIMIT];
    detects_a_renewal_that_loses_the_weight:
        RenewalForgetsTheWeight in pair(&[Role::READER, Role::WRITER]), [WEIGHTS, LIMIT, WRITER_IS_EXCLUSIVE];
    detects_a_grant_that_loses_the_weight:
        GrantForgetsTheWeight in pair(&[Role::READER, Role::WRITER]), [WEIGHTS, LIMIT, WRITER_IS_EXCLUSIVE];
    detects_a_grant_that_skips_the_head_of_the_queue:
        GrantSkipsTheFirst in READERS, [ORDER];
    detects_granting_that_stops_after_the_first_waiter:
        GrantsOneAtATime in READERS, [NO_MISSED_GRANT];
    detects_a_lease_counted_from_the_arrival_of_the_message:
        LeaseFromArrival in pair(&[Role::READER, Role::WRITER]), [LIMIT, WRITER_IS_EXCLUSIVE, LEASE_WITHIN_TTL];
    detects_a_missing_grant_after_the_first_waiter_leaves:
        LeaveSkipsGrants in READERS, [NO_MISSED_GRANT];
    detects_a_renewal_that_revives_an_expired_holder:
        RenewalRevivesExpiredHolder in pair(&[Role::READER, Role::WRITER]), [SERVER_LIMIT];
    detects_an_expired_holder_that_counts_against_the_limit:
        ExpiredHoldersCount in READERS, [NO_MISSED_GRANT];
    detects_a_missing_grant_after_a_downgrade:
        DowngradeSkipsGrants in pair(&[Role::READER, Role::DOWNGRADER]), [NO_MISSED_GRANT];
    detects_a_heartbeat_that_undoes_a_downgrade:
        HeartbeatRestoresTheWeight in pair(&[Role::READER, Role::DOWNGRADER]), [WEIGHTS, NO_MISSED_GRANT];
    detects_a_heartbeat_that_loses_the_queue_position:
        HeartbeatLosesItsPlace in READERS, [ORDER];
    detects_a_downgraded_writer_that_takes_a_new_token:
        LateWriterTakesToken in pair(&[Role::READER, Role::DOWNGRADER]), [FENCE];
    detects_a_reader_that_takes_a_new_token:
        ReadersTakeTokens in pair(&[Role::READER, Role::READER]), [FENCE];
    detects_a_grant_that_reuses_a_token:
        GrantRepeatsTheToken in pair(&[Role::PERMIT, Role::PERMIT]), [FENCE, UNIQUE_TOKENS];
    detects_a_holder_that_returns_its_own_grant:
        HolderReturnsItsGrant in pair(&[Role::READER, Role::WRITER]), [LEASE_WITHIN_TTL];
}
