//! Every process gets its turns on a quorum, whatever its distance to each server.
//! `tests/conformance/in_memory/progress.rs` tests the same on one server, and
//! `tests/deployments/quorum/zones.rs` runs the main cases on real servers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::load::{Behaviour, Calls, Counts, Limit, Load};
use super::network::{Distances, KEY, Network};
use super::seeds;
use crate::backend::{Backend, Claim, Fences};
use crate::lock::Lock;
use crate::types::key::Key;
use crate::types::kind::Kind;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// A generated case is measured for at least this many rotations.
const ROTATIONS: u32 = 8;

const NEAR: Distances = [0; 3];
const FAR_FROM_QUEUE: Distances = [40, 0, 0];

fn cancelling_service(rate: u32, limit: Duration, work: Duration) -> Behaviour {
    Behaviour {
        calls: Calls::PerSecond(rate),
        limit: Limit::Timeout(limit),
        work,
    }
}

/// Asserts that no process had to wait for more than one turn of each other process.
#[track_caller]
fn assert_strict_turns(all: &[Counts]) {
    let is_fair =
        |counts: &Counts| counts.turns > 0 && (counts.most_turns_missed as usize) < all.len();
    assert!(
        all.iter().all(is_fair),
        "P11: the processes must take turns: {all:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn p11_a_looping_process_does_not_overtake_the_waiter_that_it_has_nominated() {
    for distances in [NEAR, FAR_FROM_QUEUE] {
        for hold in [100, 500, 4000, 20_000].map(Duration::from_millis) {
            let (mut network, mut load) = (Network::new(), Load::default());
            load.start(network.lock_at(distances), Behaviour::worker(hold));
            load.start(network.lock_at([10; 3]), Behaviour::worker(hold));
            // From far away, the first nominee is overtaken, because nothing has shown it yet. While
            // that process is out of the queue, it can overtake the other one in turn.
            sleep(30 * SECOND + 2 * hold).await;
            assert_strict_turns(&load.measure_for(20 * hold).await);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn p11_an_attempt_gives_its_votes_back_if_the_queue_server_replied_just_too_late() {
    let (mut network, mut load) = (Network::new(), Load::default());
    load.start(network.lock_at([6, 4, 4]), Behaviour::worker(SECOND));
    sleep(SECOND / 2).await;
    let guard = network.lock_at([40; 3]).try_lock_for(SECOND).await.unwrap();
    assert!(guard.is_some(), "P11: the waiter must get the next turn");
}

#[tokio::test(start_paused = true)]
async fn p11_the_first_waiter_does_not_take_the_votes_of_a_nominee() {
    for (has_pushes, distances) in [(true, [10; 3]), (true, [20, 0, 20]), (false, [10; 3])] {
        let (mut network, mut load) = (Network::new(), Load::default());
        network.has_pushes = has_pushes;
        load.start(
            network.lock_at(NEAR),
            cancelling_service(50, 2 * SECOND, 400 * MILLISECOND),
        );
        for _ in 0..3 {
            load.start(
                network.lock_at(distances),
                Behaviour::worker(200 * MILLISECOND),
            );
        }
        sleep(10 * SECOND).await;
        let all = load.measure_for(60 * SECOND).await;
        assert!(
            all[1..]
                .iter()
                .all(|it| it.turns > 0 && it.most_turns_missed <= 3),
            "P11: each worker must get a turn in each rotation: {all:?}"
        );
    }
}

/// A process makes these holds, and then nominates a rival that is slow to ask for its votes. Returns
/// how many of its next seven calls that inherit a place overtake the rival. Each holds for 20 ms.
/// `min_hold` only applies to the first hold.
async fn calls_that_overtake_a_nominee(
    holds_in_millis: &[u32],
    mut min_hold: Option<Duration>,
) -> u32 {
    let mut network = Network::new();
    let (lock, rival) = (network.lock_at(NEAR), network.lock_at(NEAR));
    let mut rival_guard = rival.lock().await.unwrap();
    for &hold in holds_in_millis {
        let lock = min_hold
            .take()
            .map_or(lock.clone(), |it| lock.clone().hold_at_least(it));
        let (held, ()) = tokio::join!(lock.lock(), async {
            sleep(5 * MILLISECOND).await;
            drop(rival_guard);
        });
        sleep(hold * MILLISECOND).await;
        held.unwrap().unlock().await.unwrap();
        rival_guard = rival.lock().await.unwrap();
    }
    rival_guard.unlock().await.unwrap();
    let held = lock.lock().await.unwrap();
    let mut nominee = Box::pin(rival.lock());
    assert!(timeout(5 * MILLISECOND, &mut nominee).await.is_err());
    held.unlock().await.unwrap();

    let mut overtook = 0;
    for _ in 0..7 {
        let cancelled = timeout(5 * MILLISECOND, lock.lock());
        let successor = timeout(10 * MILLISECOND, lock.lock());
        let (cancelled, successor) = tokio::join!(biased; cancelled, successor);
        assert!(
            cancelled.is_err(),
            "P11: a call without an inherited place must wait"
        );
        overtook += u32::from(successor.is_ok());
        sleep(20 * MILLISECOND).await;
        if let Ok(guard) = successor {
            guard.unwrap().unlock().await.unwrap();
        }
    }
    tokio::select! {
        biased;
        _ = lock.lock() => panic!("P11: the nominee must keep its turn"),
        guard = nominee => drop(guard.unwrap()),
    }
    overtook
}

#[tokio::test(start_paused = true)]
async fn p11_cancelled_calls_with_short_holds_only_use_the_start_of_a_nomination() {
    let overtook = calls_that_overtake_a_nominee(&[20, 20], None).await;
    assert!(overtook > 0, "the lock should not stay idle");
    assert!(
        overtook < 7,
        "P11: the nominee must get time to collect its votes"
    );
}

#[tokio::test(start_paused = true)]
async fn p11_cancelled_calls_do_not_overtake_a_nominee_soon_after_a_long_hold() {
    let mut holds = vec![20, 400, 20, 20, 20];
    assert_eq!(calls_that_overtake_a_nominee(&holds, None).await, 0);
    holds.extend([20; 50]);
    assert!(calls_that_overtake_a_nominee(&holds, None).await > 0);
}

#[tokio::test(start_paused = true)]
async fn p11_a_minimum_hold_counts_for_as_long_as_it_keeps_the_lock_taken() {
    let (short, long) = (Some(5 * MILLISECOND), Some(2 * SECOND));
    assert!(calls_that_overtake_a_nominee(&[20], short).await > 0);
    assert_eq!(calls_that_overtake_a_nominee(&[20; 30], long).await, 0);
}

#[tokio::test(start_paused = true)]
async fn p11_the_queue_leaves_a_frozen_server_although_every_heartbeat_is_cancelled() {
    let (mut network, mut load) = (Network::new(), Load::default());
    for _ in 0..2 {
        load.start(
            network.lock_at([2; 3]),
            cancelling_service(40, SECOND / 2, 20 * MILLISECOND),
        );
    }
    sleep(3 * SECOND).await;
    network.freeze(0);
    let all = load.measure_for(10 * SECOND).await;
    assert!(
        all.iter().all(|it| it.served > 50),
        "P11: both replicas must keep serving: {all:?}"
    );
}

/// No single call is in the queue for as long as a nomination can last.
#[tokio::test(start_paused = true)]
async fn p11_cancelled_calls_notice_a_stale_key_whatever_its_ttl() {
    for ttl in [3 * SECOND, DAY] {
        let (mut network, mut load) = (Network::new(), Load::default());
        let key = Arc::new(Key::new("", KEY.to_owned()));
        let value = uuid::Uuid::new_v4().to_string().into();
        let stale = Arc::new(Claim::new(key, value, Kind::Mutex, ttl));
        network.servers[0]
            .acquire(&stale, Fences::floor(1), SECOND)
            .await
            .unwrap();
        let held = network.lock_at(NEAR).lock().await.unwrap();
        load.start(
            network.lock_at([2; 3]).ttl(ttl),
            cancelling_service(50, SECOND / 5, 20 * MILLISECOND),
        );
        sleep(SECOND / 5).await;
        drop(held);
        let all = load.measure_for(SECOND).await;
        assert!(
            all[0].turns > 1,
            "P11: the calls must get the lock: {all:?}"
        );
    }
}

/// These calls inherit no place, and are cancelled before their second regular heartbeat.
#[tokio::test(start_paused = true)]
async fn p11_consecutive_calls_with_a_timeout_get_past_a_nominee_that_has_died() {
    let mut network = Network::new();
    let (lock, rival) = (network.lock_at([2; 3]), network.lock_at(NEAR));
    let held = lock.lock().await.unwrap();
    let mut dead = Box::pin(rival.lock());
    assert!(timeout(SECOND / 10, &mut dead).await.is_err());
    drop(held);
    for limit in [SECOND / 3, SECOND / 20, SECOND / 20] {
        let call = timeout(limit, lock.lock()).await;
        drop(call.expect("P11: the lock is free").unwrap());
    }
}

/// The limit allows for an attempt, but not for joining the queue first.
#[tokio::test(start_paused = true)]
async fn calls_with_a_short_timeout_get_a_free_lock_after_a_release_to_a_waiter() {
    for has_waited_long_ago in [false, true] {
        let mut network = Network::new();
        let (lock, rival) = (network.lock_at([40; 3]), network.lock_at(NEAR));
        if has_waited_long_ago {
            let guard = rival.lock().await.unwrap();
            guard.unlock_after(SECOND).await.unwrap();
        }
        tokio::join!(time_to_unlock(&lock, 5 * SECOND), async {
            sleep(3 * SECOND).await;
            time_to_unlock(&rival, MILLISECOND).await
        });
        for _ in 0..20 {
            sleep(SECOND / 2).await;
            let call = timeout(70 * MILLISECOND, lock.lock()).await;
            drop(call.expect("the lock is free").unwrap());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn calls_with_a_short_timeout_get_the_lock_again_after_one_has_found_the_nominee_holding_it()
{
    let mut network = Network::new();
    let (lock, rival) = (network.lock_at([40; 3]), network.lock_at(NEAR));
    let held = lock.lock().await.unwrap();
    let calls = async {
        sleep(SECOND).await;
        held.unlock().await.unwrap();
        let mut served = Vec::new();
        for _ in 0..20 {
            served.push(timeout(70 * MILLISECOND, lock.lock()).await.is_ok());
            sleep(SECOND / 2).await;
        }
        served
    };
    let (served, _) = tokio::join!(calls, time_to_unlock(&rival, SECOND / 5));
    assert_eq!(served[7..], [true; 13]);
}

#[tokio::test(start_paused = true)]
async fn overlapping_calls_with_a_short_timeout_get_a_free_lock_after_a_release_to_a_waiter() {
    let mut network = Network::new();
    let (lock, rival) = (network.lock_at([40; 3]), network.lock_at(NEAR));
    tokio::join!(time_to_unlock(&lock, SECOND), async {
        sleep(SECOND / 2).await;
        time_to_unlock(&rival, MILLISECOND).await
    });
    let calls = (1..100).map(async |number| {
        sleep(number * 60 * MILLISECOND).await;
        timeout(70 * MILLISECOND, lock.lock()).await.is_ok()
    });
    assert!(join_all(calls).await[50..].contains(&true));
}

#[tokio::test(start_paused = true)]
async fn p11_a_backlog_stays_in_the_queue_although_every_call_is_cancelled_before_its_reply() {
    let mut network = Network::new();
    let [lock, rival] = [40, 0].map(|distance| network.one_server_locker(distance).mutex(KEY));
    let _held = rival.lock().await.unwrap();
    let calls = join_all((0..300).map(async |number| {
        sleep(number * 30 * MILLISECOND).await;
        timeout(SECOND / 2, lock.lock()).await.unwrap_err();
    }));
    let (_, holders) = tokio::join!(calls, async {
        sleep(8 * SECOND).await;
        rival.holders().await.unwrap()
    });
    assert_eq!(holders.waiting, 1);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_without_pushes_only_overtakes_a_sleeping_nominee_if_its_holds_are_short() {
    for (hold, overtakes) in [(2 * MILLISECOND, true), (100 * MILLISECOND, false)] {
        let mut network = Network::new();
        network.has_pushes = false;
        let (lock, rival) = (network.lock_at(NEAR), network.lock_at(NEAR));
        let earlier = rival.lock().await.unwrap();
        earlier.unlock_after(SECOND / 10).await.unwrap();
        time_to_unlock(&lock, hold).await;
        let held = lock.lock().await.unwrap();
        let mut nominee = Box::pin(rival.lock());
        assert!(timeout(5 * MILLISECOND, &mut nominee).await.is_err());
        held.unlock().await.unwrap();
        let call = timeout(50 * MILLISECOND, lock.lock()).await;
        assert_eq!(call.is_ok(), overtakes, "{hold:?}");
    }
}

async fn time_to_unlock(lock: &Lock, hold: Duration) -> Duration {
    let guard = lock.lock().await.unwrap();
    sleep(hold).await;
    let start = Instant::now();
    guard.unlock().await.unwrap();
    start.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_release_only_waits_for_the_queue_server_after_a_long_hold_of_a_contended_lock() {
    let mut network = Network::new();
    let (lock, rival) = (network.lock_at(FAR_FROM_QUEUE), network.lock_at(NEAR));
    assert_eq!(time_to_unlock(&lock, SECOND).await, Duration::ZERO);

    tokio::join!(time_to_unlock(&lock, SECOND), async {
        sleep(SECOND / 2).await;
        time_to_unlock(&rival, SECOND).await
    });
    assert_eq!(time_to_unlock(&lock, SECOND).await, 40 * MILLISECOND);
    assert_eq!(time_to_unlock(&lock, SECOND / 10).await, Duration::ZERO);

    network.freeze(0);
    assert!(time_to_unlock(&lock, SECOND / 5).await <= SECOND / 20);
    time_to_unlock(&lock, 5 * SECOND).await;
    assert_eq!(time_to_unlock(&lock, SECOND).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_stops_waiting_for_the_queue_server_once_its_rival_has_left() {
    let mut network = Network::new();
    let (lock, rival) = (network.lock_at(FAR_FROM_QUEUE), network.lock_at(NEAR));
    let backlog = join_all((0..20).map(|_| time_to_unlock(&lock, SECOND)));
    let (times, _) = tokio::join!(backlog, async {
        sleep(SECOND / 2).await;
        time_to_unlock(&rival, MILLISECOND).await
    });
    assert_eq!(times[15..], [Duration::ZERO; 5]);
}

/// A load on a quorum, generated from a seed.
#[derive(Debug)]
struct Case {
    processes: Vec<(Distances, Behaviour)>,
    ttl: Duration,
    has_pushes: bool,
    /// The longest time in which each process has one turn.
    rotation: Duration,
}

impl Case {
    fn new(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let holds = (0..random.usize(2..5))
            .map(|_| random.choice([10, 30, 100, 200, 500, 4000]).unwrap() * MILLISECOND);
        let holds = Vec::from_iter(holds);
        let rotation: Duration = holds.iter().map(|hold| *hold + SECOND / 5).sum();
        let process = |work| {
            let limits = [Limit::Wait, Limit::TryLockFor, Limit::Timeout];
            let limit = random.choice(limits).unwrap()(2 * rotation);
            let (calls, limit) = match random.u32(..4) {
                0 => (Calls::PerSecond(random.u32(5..30)), limit),
                1 => (Calls::Loops(random.u32(1..4)), limit),
                _ => (Calls::Loops(random.u32(1..3)), Limit::None),
            };
            let distances = NEAR.map(|_| random.choice([0, 2, 10, 20, 40]).unwrap());
            (distances, Behaviour { calls, limit, work })
        };
        Self {
            processes: holds.into_iter().map(process).collect(),
            ttl: random
                .choice([SECOND, 2 * SECOND, 10 * SECOND, DAY])
                .unwrap(),
            has_pushes: random.u32(..4) > 0,
            rotation,
        }
    }

    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn measure(&self, frozen: Option<usize>) -> Vec<Counts> {
        let (mut network, mut load) = (Network::new(), Load::default());
        network.has_pushes = self.has_pushes;
        for &(distances, behaviour) in &self.processes {
            load.start(network.lock_at(distances).ttl(self.ttl), behaviour);
        }
        sleep(2 * self.rotation).await;
        if let Some(server) = frozen {
            network.freeze(server);
        }
        sleep(5 * SECOND + self.rotation).await;
        load.measure_for(10 * SECOND + ROTATIONS * self.rotation)
            .await
    }
}

fn assert_half_of_each_rivals_turns(case: &Case, frozen: Option<usize>) {
    let all = case.measure(frozen);
    for counts in &all {
        let most = *counts.turns_waited_for.iter().max().unwrap();
        assert!(
            counts.turns >= ROTATIONS / 2 && 2 * counts.turns >= most,
            "P11: each process must get half as many turns as each rival: {case:?}, {all:?}"
        );
    }
}

#[test]
fn p11_no_waiting_process_gets_less_than_half_of_a_rivals_turns() {
    for seed in seeds(10) {
        assert_half_of_each_rivals_turns(&Case::new(seed), None);
    }
}

#[test]
fn p11_turns_stay_fair_while_a_server_without_the_queue_is_frozen() {
    for seed in seeds(3) {
        for server in [1, 2] {
            assert_half_of_each_rivals_turns(&Case::new(seed), Some(server));
        }
    }
}

/// The turns can be uneven, because rivals carry on while a waiter tries the frozen queue again.
#[test]
fn p11_every_process_gets_turns_while_the_queue_server_is_frozen() {
    for case in seeds(6).map(Case::new) {
        let all = case.measure(Some(0));
        assert!(
            all.iter().all(|counts| counts.turns >= ROTATIONS / 2),
            "P11: each process must get turns: {case:?}, {all:?}"
        );
    }
}
