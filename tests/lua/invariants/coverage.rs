//! Compares the calls in `calls.rs` with the library's list of scripts.

#[path = "../../../src/backend/redis/script/names.rs"]
mod names;

use super::calls::{Call, Effect};
use super::states::*;
use names::{NAMES, SCRIPTS, Script};

/// The scripts that `calls.rs` leaves out, and why.
const LEFT_OUT: [(Script, &str); 3] = [
    (Script::Identity, "it uses no key"),
    (
        Script::Kind,
        "it only reads a key's type for an error message",
    ),
    (Script::Probe, "it only uses a key that does not exist"),
];

/// Returns each script with the effects of its calls.
fn effects() -> Vec<(Script, Vec<Effect>)> {
    let states = State::all(&[AGED], &[BEHIND_CLOCK]);
    let calls: Vec<_> = states.iter().flat_map(Call::all).collect();
    let of_script = |(&script, &name): (&Script, &&str)| {
        let calls = calls.iter().filter(|call| call.script == name);
        (script, calls.map(|call| call.effect).collect())
    };
    SCRIPTS.iter().zip(NAMES).map(of_script).collect()
}

#[test]
fn every_script_is_called_or_left_out_for_a_reason() {
    for (script, effects) in effects() {
        match LEFT_OUT.iter().find(|(left_out, _)| *left_out == script) {
            None => assert!(
                !effects.is_empty(),
                "{script:?} needs a call in calls.rs, or a reason in LEFT_OUT"
            ),
            Some((_, reason)) => assert!(
                effects.is_empty(),
                "{script:?} has a call, but is listed as left out because {reason}"
            ),
        }
    }
}

/// The other tests check each call's effect on a real server, so a script that grants the lock cannot
/// pass them with another effect.
#[test]
fn p15_can_grant_names_exactly_the_scripts_that_make_a_new_holder() {
    for (script, effects) in effects() {
        let grants = effects.contains(&Effect::Grants) || effects.contains(&Effect::Transfers);
        // `p15_no_acquire_joins_a_batch_of_releases` shows that a batch is checked in another way.
        assert_eq!(
            script.can_grant(),
            grants && script != Script::Batch,
            "P15: restart_grace must block {script:?} if and only if it can grant a lock"
        );
    }
}
