//! A series of Sentinel failovers under load.
//!
//! Tests start in alphabetical order, and this is the longest one. Keep the module's name near the
//! start of the alphabet, so that the other tests run while this one waits.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use redlease::{Error, Locker, LostReason};
use testkit::{DEADLINE, Sentinels, eventually, unique_key};
use tokio::time::{sleep, timeout};

use crate::sentinel::faults::{PROMPTLY, lock, lock_for, locker_of, until_lost, uses_master};

/// If a failover loses a release, the lock stays taken for this long.
const SHORT_TTL: Duration = Duration::from_secs(10);

/// A resource protected by a lock. It rejects writes whose fencing token is older than the last one
/// it saw.
#[derive(Default)]
struct Resource {
    last: Mutex<u64>,
    rejected: AtomicUsize,
    /// The start time, end time and fencing token of each acquisition.
    history: Mutex<Vec<(Instant, Instant, u64)>>,
}

impl Resource {
    fn accepts(&self, token: u64) -> bool {
        let mut last = self.last.lock().unwrap();
        let is_in_order = token >= *last;
        *last = token.max(*last);
        is_in_order
    }

    /// Checks P8: tokens are unique, and an acquisition that starts after another has finished gets
    /// a larger token.
    fn check(&self) -> usize {
        let mut history = self.history.lock().unwrap();
        history.sort_by_key(|(_, _, token)| *token);
        assert!(history.windows(2).all(|pair| pair[0].2 != pair[1].2));
        // In token order, no acquisition may finish before one with a smaller token starts.
        let mut latest_begin = None;
        for (began, ended, token) in history.iter() {
            let late = latest_begin.is_some_and(|latest| *ended < latest);
            assert!(
                !late,
                "P8: token {token} was issued before a smaller one was requested"
            );
            latest_begin = latest_begin.max(Some(*began));
        }
        history.len()
    }
}

/// Repeatedly locks, writes and unlocks until `stop` is set.
async fn work(locker: Locker, key: String, resource: Arc<Resource>, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        let guard = lock_for(&locker, &key, SHORT_TTL).await;
        let token = guard.fencing_token();
        let history = (began, Instant::now(), token);
        resource.history.lock().unwrap().push(history);
        sleep(Duration::from_millis(token % 5)).await;
        if !resource.accepts(token) {
            // There were two masters for a while, and both granted the lock. This guard is not
            // necessarily the lost one, because the larger token may have come from the old master.
            resource.rejected.fetch_add(1, Ordering::Relaxed);
        }
        match guard.unlock().await {
            Ok(()) | Err(Error::Lost(_) | Error::Unavailable { .. }) => {}
            Err(other) => panic!("{other:?}"),
        }
    }
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

/// Runs `count` failovers in a row, cycling through the kinds, while 8 workers keep running.
async fn failovers(count: usize) {
    let mut set = Sentinels::start();
    let lockers = [locker_of(&set).await, locker_of(&set).await];
    let keys = [unique_key(), unique_key()];
    let resources: [Arc<Resource>; 2] = Default::default();
    let stop = Arc::new(AtomicBool::new(false));
    let workers: Vec<_> = (0..8)
        .map(|number| {
            let (key, locker) = (number % 2, lockers[number / 2 % 2].clone());
            let resource = Arc::clone(&resources[key]);
            let work = work(locker, keys[key].clone(), resource, Arc::clone(&stop));
            tokio::spawn(work)
        })
        .collect();
    let kept = lock(&lockers[0], &unique_key()).await;
    let (mut told_after, mut acquired_after) = (Vec::new(), Vec::new());
    for round in 0..count {
        let old = set.master();
        let lost = lock(&lockers[1], &unique_key()).await;
        if round % 4 != 1 {
            set.lose_on_replicas(lost.key()).await;
        }
        match round % 4 {
            0 => set.servers[old].kill(),
            1 => {}
            2 => set.servers[old].freeze(),
            _ => set.cut_off(old),
        }
        let acquired = async {
            loop {
                let guard = lock(&lockers[0], &unique_key()).await;
                let at = Instant::now();
                // Until the switch, the old master may still grant locks.
                let mut others = set.servers.iter().enumerate().filter(|(n, _)| *n != old);
                let is_on = |server| uses_master(&lockers[0], server) && server.exists(guard.key());
                if others.any(|(_, server)| is_on(server)) {
                    return at;
                }
            }
        };
        let switched = async {
            match round % 4 {
                1 => set.failover_without(lost.key(), old).await,
                _ => set.switched(old).await,
            }
        };
        let (switch, told, acquired) = tokio::join!(switched, until_lost(&lost), acquired);
        assert_eq!(lost.lost_reason(), Some(LostReason::Removed));
        told_after.push(told.saturating_duration_since(switch.at));
        acquired_after.push(acquired.saturating_duration_since(switch.at));
        assert!(!kept.is_lost(), "{:?}", kept.lost_reason());
        match round % 4 {
            0 => set.servers[old].restart(),
            1 => {}
            2 => set.servers[old].thaw(),
            _ => set.reconnect(old),
        }
        set.settled().await;
    }
    stop.store(true, Ordering::Relaxed);
    for worker in workers {
        let ended = timeout(SHORT_TTL + DEADLINE, worker).await;
        ended
            .expect("every worker should finish after the failovers")
            .unwrap();
    }
    kept.unlock().await.unwrap();
    let master = &set.servers[set.master()];
    for (key, resource) in keys.iter().zip(&resources) {
        let acquisitions = resource.check();
        // P9 allows a release to be lost in a failover.
        eventually("the key is deleted or expires", || !master.exists(key)).await;
        println!(
            "{acquisitions} acquisitions, {} writes rejected",
            resource.rejected.load(Ordering::Relaxed)
        );
        assert!(acquisitions > count);
    }
    // Each locker has one connection for the test's runtime and one for its background thread.
    let clients: String = master.command(&["CLIENT", "LIST", "TYPE", "PUBSUB"]);
    let ours = clients.lines().filter(|line| line.contains("user=default"));
    assert_eq!(ours.count(), 4, "{clients}");
    println!(
        "{count} failovers; after the new master was named: told {:?} (median; most {:?}), first \
         acquire {:?} (median; most {:?})",
        median(told_after.clone()),
        told_after.iter().max().unwrap(),
        median(acquired_after.clone()),
        acquired_after.iter().max().unwrap()
    );
    assert!(median(told_after) < PROMPTLY);
    assert!(median(acquired_after) < PROMPTLY);
}

/// Runs four failovers, one of each kind. Set `REDLEASE_FAILOVERS` to change the number.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: soak test"]
async fn p8_nothing_hangs_or_leaks_over_failovers_and_each_loss_is_reported() {
    let count = std::env::var("REDLEASE_FAILOVERS");
    failovers(count.map_or(4, |count| {
        count
            .parse()
            .expect("REDLEASE_FAILOVERS should be a number")
    }))
    .await;
}
