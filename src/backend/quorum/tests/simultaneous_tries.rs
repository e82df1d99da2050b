//! Runs seeded [races](Race) in which each host makes one attempt. A seed always sends the same
//! requests, so a failure can be replayed.

use super::split_vote::ranked_values;
use super::*;
use crate::backend::tests::race::{MAX_HOSTS, Race};

const SEEDS: u64 = 500;

#[derive(Debug, PartialEq)]
enum Outcome {
    Won,
    Refused,
    /// The call would continue with a new claim. `acquire/tests/simultaneous_tries.rs` covers that.
    MustRetry,
}

async fn outcomes(race: &Race) -> Vec<Outcome> {
    let hosts = race.hosts.iter();
    let hosts: Vec<_> = hosts.map(|it| Fixture::with_stores(it.stores())).collect();
    for host in &hosts {
        host.quorum
            .connect(&Handle::current(), TIMEOUT)
            .await
            .unwrap();
    }
    // The ranks are not in the order in which the calls start, as if the hosts' clocks were wrong.
    let values = ranked_values::<MAX_HOSTS>();
    let attempt = async |index: usize| {
        let host = &hosts[index];
        let claim = host.claim(&values[index]);
        // This stands in for the wall clock, which would decide whether the tokens agree.
        let fences = Fences::one(race.hosts[index].delay.as_micros() as u64 + 1);
        let attempt = host.quorum.try_acquire(&claim, fences, TIMEOUT);
        let outcome = match attempt.await {
            Ok(Attempt::Granted { .. }) => return Outcome::Won,
            Ok(_)
                if !host
                    .quorum
                    .yielded(&claim)
                    .is_some_and(|it| it.is_undecided) =>
            {
                Outcome::Refused
            }
            _ => Outcome::MustRetry,
        };
        if host.quorum.release_in_doubt(&claim).is_some() {
            host.quorum.release_one(&claim, TIMEOUT).await.unwrap();
        }
        outcome
    };
    let quorums = hosts.iter().map(|host| &host.quorum as &dyn Backend);
    race.run(quorums, attempt).await
}

#[test]
fn p13_one_attempt_wins_a_race_for_a_free_lock() {
    for seed in 0..SEEDS {
        Race::with_seed(seed, async |race| {
            let outcomes = outcomes(race).await;
            let winners = outcomes.iter().filter(|it| **it == Outcome::Won).count();
            let is_open = race.loses_a_server() && outcomes.contains(&Outcome::MustRetry);
            assert!(
                winners == 1 || (winners == 0 && is_open),
                "seed {seed} must have one winner: {outcomes:?}"
            );
        });
    }
}
