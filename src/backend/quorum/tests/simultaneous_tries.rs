//! Lets several hosts try to acquire a free lock at once, over links of random lengths.

use fastrand::Rng;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::split_vote::ranked_values;
use super::*;

const SEEDS: u64 = 500;
const MAX_HOSTS: usize = 4;
const MAX_ONE_WAY_MS: u64 = 40;

/// Why a member cannot vote for any of the hosts.
#[derive(Clone, Copy, PartialEq)]
enum Trouble {
    Down,
    Frozen,
    LeftoverKey,
}

/// Returns the number of hosts that win. A minority of the members may be in trouble, and any of the
/// others may have recovered since it failed a host's last request.
async fn count_winners(seed: u64) -> usize {
    let mut random = Rng::with_seed(seed);
    let f = Fixture::new(if random.bool() { 3 } else { 5 });
    let kinds = [Trouble::Down, Trouble::Frozen, Trouble::LeftoverKey];
    let troubles: Vec<_> = (0..random.usize(..=f.quorum.minority()))
        .map(|_| kinds[random.usize(..kinds.len())])
        .collect();

    let mut hosts = Vec::new();
    for _ in 0..random.usize(2..=MAX_HOSTS) {
        let host = f.other_host();
        let link = |member| match troubles.get(member) {
            Some(Trouble::Down) => InjectedFault::Fail,
            Some(Trouble::Frozen) => InjectedFault::Hang,
            _ => InjectedFault::RoundTrip(Duration::from_millis(random.u64(1..=MAX_ONE_WAY_MS))),
        };
        let links: Vec<_> = (0..f.stores.len()).map(link).collect();
        // The first request measures the reply times, and the second one may fail.
        for may_fail in [false, true] {
            for (store, link) in host.stores.iter().zip(&links) {
                let fails = random.u8(..3) == 0 && may_fail;
                store.always(Some(if fails { InjectedFault::Fail } else { *link }));
            }
            let _ = host.quorum.holder(&f.key, TIMEOUT).await;
            sleep(2 * TIMEOUT).await;
        }
        for (store, link) in host.stores.iter().zip(&links) {
            store.always(Some(*link));
        }
        let delay = Duration::from_millis(random.u64(..MAX_ONE_WAY_MS));
        hosts.push((host, delay));
    }
    for (member, trouble) in troubles.iter().enumerate() {
        if *trouble == Trouble::LeftoverKey {
            f.taken_at(member, "a leftover key").await;
        }
    }

    // The ranks are not in the order in which the calls start, as if the hosts' clocks were wrong.
    let calls = hosts.iter().zip(ranked_values::<MAX_HOSTS>());
    let tries = calls.map(async |((host, delay), value)| {
        sleep(*delay).await;
        let claim = host.claim(&value);
        let attempt = host.quorum.try_acquire(&claim, Fences::floor(1), TIMEOUT);
        let has_won = matches!(attempt.await, Ok(Attempt::Granted { .. }));
        if !has_won {
            host.clean_up_claim(&claim).await;
        }
        has_won
    });
    let results = join_all(tries).await;
    results.into_iter().filter(|has_won| *has_won).count()
}

#[tokio::test(start_paused = true)]
async fn p13_exactly_one_host_wins_while_members_fail_and_recover() {
    for seed in 0..SEEDS {
        assert_eq!(count_winners(seed).await, 1, "seed {seed}");
    }
}
