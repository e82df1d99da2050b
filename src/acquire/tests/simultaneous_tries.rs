//! Runs seeded [races](Race) between whole `try_lock` calls, which can replace their claims and ask
//! again. Their ranks come from the system, so a seed does not always send the same requests.

use super::*;
use crate::backend::tests::race::Race;

const SEEDS: u64 = 200;
/// A rare race that, for most orders of the ranks, only has a winner because of `attempt_once_more`.
const UNDECIDED_SEED: u64 = 1846;

async fn count_winners(race: &Race) -> usize {
    let mut cores = Vec::new();
    for host in &race.hosts {
        cores.push(quorum_process(&host.stores()).await);
    }
    let options = Options::default().check(None, Kind::Mutex).unwrap();
    let try_lock = async |index: usize| {
        let outcome = acquire(&cores[index], &race.key, &options, Wait::TryOnce).await;
        outcome.expect("P2: a call must not fail while a majority is up")
    };
    let quorums = cores.iter().map(|core| &*core.backend);
    race.run(quorums, try_lock).await.iter().flatten().count()
}

#[test]
fn p13_one_try_lock_wins_a_race_for_a_free_lock() {
    for seed in (0..SEEDS).chain([UNDECIDED_SEED; 10]) {
        Race::with_seed(seed, async |race| {
            assert_eq!(count_winners(race).await, 1, "seed {seed}");
        });
    }
}
