//! `--crowd`: extra tasks that wait for a shared lock together, so that their locker sends
//! heartbeat groups, and the evidence that it did.

use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::task::Poll;
use std::thread::JoinHandle;
use std::time::Duration;

use crate::history::{MS, key, now};
use crate::primitive::{Keys, Part, Primitive};
use crate::server::connect;

/// The number of workers that get extra tasks. With `--beside`, this includes both versions. If all of
/// them did, a debug build would saturate two cores, and short leases would expire without a fault.
pub const WORKERS: usize = 3;
/// The number of extra tasks in each of them.
pub const TASKS: usize = 48;
/// Calling in waves keeps the heartbeats close together, and limits the load on the machine.
const WAVE_INTERVAL: u64 = 500 * MS;
const POLL_INTERVAL: u64 = 20 * MS;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// Two threads can read the same time by chance, so two equal stamps do not prove a group.
const MIN_MEMBERS: usize = 3;

/// Waits for the next wave, and returns the key that it goes to in every worker.
pub async fn next_wave(keys: &Keys) -> usize {
    let wave = next_tick(WAVE_INTERVAL).await;
    let shared = shared_keys(keys);
    shared[wave as usize % shared.len()]
}

/// Returns how much longer than usual a task in the crowd holds its lock. Only repeated heartbeats
/// are grouped, so the rest of the crowd has to wait for longer than a heartbeat interval.
pub fn extra_hold(part: Part, random: &mut fastrand::Rng) -> Duration {
    Duration::from_millis(match part {
        Part::Permits(_) => random.u64(..600),
        _ => random.u64(..100),
    })
}

/// Polls `future` only on a tick that the whole crowd shares. Otherwise, jitter spreads the
/// heartbeats out, and a healthy server on loopback replies before enough of them are in flight.
pub async fn in_lockstep<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        let poll = poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await;
        if let Poll::Ready(output) = poll {
            return output;
        }
        next_tick(POLL_INTERVAL).await;
    }
}

/// Sleeps until the next multiple of `interval`, and returns the number of that tick.
async fn next_tick(interval: u64) -> u64 {
    let time = now();
    let tick = time / interval + 1;
    tokio::time::sleep(Duration::from_nanos(tick * interval - time)).await;
    tick
}

fn shared_keys(keys: &Keys) -> Vec<usize> {
    let is_shared = |key: &usize| keys[*key].is_shared();
    (0..keys.len()).filter(is_shared).collect()
}

/// The index of a key, and the record that the members of a group have in common.
type Group = (usize, String);

/// Finds heartbeat groups by sampling the waiters' records in Redis.
///
/// A record contains the time at which its heartbeat was sent, in nanoseconds, and its connection's
/// channel. Only the members of a group therefore have identical records. The count is a lower
/// bound, because a group is missed if its members leave the queue before the next sample.
pub struct GroupCounter {
    keys: Keys,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<HashSet<Group>>>,
}

impl GroupCounter {
    /// Samples each port in its own thread, so that a frozen server does not block the others.
    pub fn start(ports: Vec<Arc<AtomicU16>>, keys: Keys) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let spawn = |port: Arc<AtomicU16>| {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || {
                let mut groups = HashSet::new();
                while !stop.load(Ordering::Relaxed) {
                    std::thread::sleep(SAMPLE_INTERVAL);
                    groups.extend(sample(port.load(Ordering::SeqCst), &keys));
                }
                groups
            })
        };
        let threads = ports.into_iter().map(spawn).collect();
        Self {
            keys,
            stop,
            threads,
        }
    }

    /// Returns the number of groups for each kind of shared lock in the run.
    pub fn finish(self) -> Vec<(Primitive, usize)> {
        self.stop.store(true, Ordering::Relaxed);
        let seen = self.threads.into_iter().flat_map(JoinHandle::join);
        let groups: HashSet<Group> = seen.flatten().collect();
        let count = |kind| {
            groups
                .iter()
                .filter(|(key, _)| self.keys[*key] == kind)
                .count()
        };
        [Primitive::ReadersWriters, Primitive::Permits]
            .into_iter()
            .filter(|kind| self.keys.contains(kind))
            .map(|kind| (kind, count(kind)))
            .collect()
    }
}

fn sample(port: u16, keys: &Keys) -> Vec<Group> {
    let mut groups = Vec::new();
    let Ok(mut connection) = connect(port) else {
        return groups;
    };
    for index in shared_keys(keys) {
        let waiters = format!("{{{}}}:lock-waiters", key(index));
        match redis::cmd("HVALS").arg(waiters).query(&mut connection) {
            Ok(records) => groups.extend(repeated(records).map(|record| (index, record))),
            Err(error) if error.is_cluster_error() => {}
            Err(_) => break,
        }
    }
    groups
}

/// Returns the records that at least [`MIN_MEMBERS`] waiters have in common.
fn repeated(records: Vec<String>) -> impl Iterator<Item = String> {
    let mut counts = HashMap::<String, usize>::new();
    for record in records {
        *counts.entry(record).or_default() += 1;
    }
    counts.retain(|_, count| *count >= MIN_MEMBERS);
    counts.into_keys()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_three_or_more_records_with_the_same_stamp() {
        let record = |stamp| format!("1700 500 300 1 {stamp} 1 32 channel");
        let records = [7, 8, 7, 9, 8, 7].map(record);
        assert_eq!(Vec::from_iter(repeated(records.into())), [record(7)]);
    }
}
