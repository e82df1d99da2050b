//! Rules that hold for every script, checked for every kind of lock in many states.

mod calls;
mod coverage;
mod harness;
mod rules;
mod states;

use calls::{Call, Effect, Reply};
use harness::{Conditions, Harness, Run};
use states::*;

/// Redis stops its clock during a script, but Kvrocks does not.
#[test]
fn p1_a_key_that_expires_during_a_script_is_never_granted_or_renewed() {
    let together: [&[&str]; 2] = [&[LOCK, WEIGHTS], &[QUEUE, WAITERS]];
    let alone = [LOCK, WEIGHTS, COUNTER, QUEUE, WAITERS].chunks(1);
    let expiring: Vec<_> = alone.chain(together).collect();
    let mut states = State::all(&[AGED], &[BEHIND_CLOCK]);
    // These take the slow paths, remove the weights of expired holders, and shorten the keys' TTLs.
    let more = State::all(&[EXTENDED, EXPIRED], &[AHEAD_OF_CLOCK]).into_iter();
    states.extend(more.filter(|it| it.kind == Kind::Permits(2) && it.waiters.is_empty()));
    let mut harness = Harness::start();
    for state in &states {
        for call in &Call::all(state) {
            let mut conditions = Conditions {
                hides_version: true,
                ..Conditions::default()
            };
            let undisturbed = harness.run(call, state, conditions);
            check_stalls(&mut harness, &undisturbed);
            for (command, key) in (1..).zip(&undisturbed.at_risk) {
                // Expiring before a command on another key is the same as expiring after it.
                for keys in expiring.iter().filter(|keys| keys.contains(&key.as_str())) {
                    conditions.expiry = Some((keys, command));
                    let run = harness.run(call, state, conditions);
                    run.check();
                    // The scripts then write their new leases again.
                    if run.expired == [WEIGHTS] && !run.messages.is_empty() {
                        check_stalls(&mut harness, &run);
                    }
                }
            }
        }
    }
}

/// Repeats a run with stalls that outlast the TTL that the script has just set. Its leases have then
/// expired for their holders too, so what matters is that it leaves nothing behind.
fn check_stalls(harness: &mut Harness, run: &Run<'_>) {
    for &stall in &run.after_extension {
        let conditions = Conditions {
            stall,
            ..run.conditions
        };
        let run = harness.run(run.call, run.before, conditions);
        run.expect(
            run.call.effect != Effect::Renews || !run.leases.contains_key(&run.ours()),
            "P7: a renewal must not recreate a lease",
        );
    }
}

#[test]
fn p6_only_the_owner_succeeds_and_redis_outlasts_every_lease() {
    let mut harness = Harness::start();
    for state in &State::all(&[AGED, EXTENDED, EXPIRED], &[BEHIND_CLOCK, AHEAD_OF_CLOCK]) {
        for call in &Call::all(state) {
            // The scripts for shared locks do not depend on the version.
            for hides_version in [false]
                .into_iter()
                .chain((state.kind == Kind::Mutex).then_some(true))
            {
                let conditions = Conditions {
                    hides_version,
                    ..Conditions::default()
                };
                harness.run(call, state, conditions).check();
            }
        }
    }
}

#[test]
fn p8_nothing_is_granted_if_the_counter_is_exhausted() {
    let states = State::all(&[AGED], &[EXHAUSTED]);
    let mut harness = Harness::start();
    for state in states.iter().filter(|state| state.theirs.is_none()) {
        for call in Call::all(state)
            .iter()
            .filter(|it| it.effect == Effect::Grants)
        {
            let run = harness.run(call, state, Conditions::default());
            run.expect(
                matches!(run.reply, Reply::Failure | Reply::Unknown),
                "P8: the caller must neither get a token nor keep waiting",
            );
            run.expect(
                run.leases.is_empty() || state.is_ours(),
                "P10: a failed call must not create a lease",
            );
        }
    }
}

/// The data on a replica may be stale, so no answer from it can be trusted.
#[test]
fn p13_a_server_that_refuses_writes_reports_neither_success_nor_failure() {
    let mut states = State::all(&[AGED], &[BEHIND_CLOCK, EXHAUSTED]);
    states.push(State {
        is_revoked: true,
        ..states[0].clone()
    });
    let mut harness = Harness::start();
    for state in &states {
        let calls = Call::all(state);
        for call in calls.iter().filter(|it| it.effect != Effect::Inspects) {
            let lost_weights = (state.kind.weight() > 1).then_some((&[WEIGHTS][..], 1));
            for expiry in [None].into_iter().chain(lost_weights.map(Some)) {
                let conditions = Conditions {
                    refused: "DEL HDEL HSET PEXPIRE SET ZADD ZPOPMIN ZREM",
                    expiry,
                    ..Conditions::default()
                };
                let run = harness.run(call, state, conditions);
                run.expect(run.reply == Reply::Unknown, "P13: the script must fail");
            }
        }
    }
}

#[test]
fn p13_a_failed_read_is_not_reported_as_a_loss() {
    let states = State::all(&[AGED], &[BEHIND_CLOCK]);
    let mut harness = Harness::start();
    for state in states.iter().filter(|state| state.is_ours()) {
        for call in Call::all(state).iter().filter(|it| it.effect.needs_lease()) {
            let conditions = Conditions {
                refused: "GET ZSCORE",
                ..Conditions::default()
            };
            let run = harness.run(call, state, conditions);
            run.expect(run.reply != Reply::Failure, "P13: the lease still exists");
        }
    }
}
