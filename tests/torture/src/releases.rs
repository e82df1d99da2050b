//! P9, P13: checks that a release is retried until it reaches Redis.
//!
//! The workers' keys cannot show this, because they expire before a retry is overdue. This check
//! uses keys whose TTL outlasts the run, so only a release can remove them. They are all acquired
//! before the first fault, because P10 allows a failed acquire to leave its key for one TTL.
//!
//! The lockers share the workers' links, but run in the driver, which no fault kills.

use std::error::Error;
use std::time::{Duration, Instant};

use redlease::{LockGuard, Locker};
use tokio::time::{interval, sleep};

use crate::history::now;
use crate::plan::Plan;
use crate::primitive::{Part, Primitive};
use crate::target::Target;
use crate::worker;

const PREFIX: &str = "long-lived:";
const LOCKS: usize = 200;
/// How many workers' links to use. Each needs its own locker, which adds to the machine's load.
const LANES: usize = 2;
/// How much longer than the run the TTL is.
const TTL_SURPLUS: Duration = Duration::from_secs(3600);
/// How long the last retries may take after the run. This is many times their longest backoff.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Locks that are released one at a time while faults are injected.
#[derive(Default)]
pub struct Releases {
    guards: Vec<LockGuard>,
    /// Kept until the keys have been checked, because a locker that shuts down stops retrying.
    lockers: Vec<Locker>,
}

impl Releases {
    /// Acquires the locks through `ports`, which is indexed by lane. Acquires none if the plan
    /// loses data, because Redis may then undo a release that it has confirmed.
    pub async fn prepare(plan: &Plan, ports: &[Vec<u16>]) -> Result<Self, Box<dyn Error>> {
        let mut releases = Self::default();
        if plan.loses_keys() {
            return Ok(releases);
        }
        for (lane, ports) in ports.iter().enumerate().take(LANES) {
            let client = worker::client_name(lane);
            let locker = worker::connect(plan.engine, ports, &client, "", Locker::builder).await;
            releases.lockers.push(locker);
        }
        let ttl = Duration::from_secs(plan.seconds) + TTL_SURPLUS;
        let mut random = fastrand::Rng::with_seed(plan.seed);
        for number in 0..LOCKS {
            let part = match plan.primitives[random.usize(..plan.primitives.len())] {
                Primitive::Mutex => Part::Mutex,
                Primitive::ReadersWriters if random.bool() => Part::Reader,
                Primitive::ReadersWriters => Part::Writer,
                Primitive::Permits => Part::Permits(1),
                Primitive::All => Part::OneOfSeveral,
            };
            let keys = ["a", "b"].map(|suffix| format!("{PREFIX}{number}{suffix}"));
            let lock = part.of(&releases.lockers[random.usize(..LANES)], keys.into());
            releases.guards.push(lock.ttl(ttl).lock().await?);
        }
        Ok(releases)
    }

    /// Releases the locks at even intervals until `until`, alternating between drop and `unlock`.
    pub async fn spread_until(&mut self, until: u64) {
        let period = until.saturating_sub(now()) / LOCKS as u64;
        let mut ticks = interval(Duration::from_nanos(period.max(1)));
        for (number, guard) in self.guards.drain(..).enumerate() {
            ticks.tick().await;
            if number % 2 == 0 {
                drop(guard);
            } else {
                // The result does not matter, because a failed `unlock` must be retried too.
                tokio::spawn(guard.unlock());
            }
        }
    }

    /// Returns a violation if any of the keys remains on any master.
    pub async fn check(self, target: &Target) -> redis::RedisResult<Option<String>> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let find = |server: &testkit::Server| server.query(&["KEYS", &format!("{PREFIX}*")]);
        loop {
            let left = target.keys_on_masters(find).await?;
            let Some(example) = left.first() else {
                return Ok(None);
            };
            if Instant::now() > deadline {
                return Ok(Some(format!(
                    "lost release: {} keys of released locks, such as {example}, were still in \
                     Redis {} s after the run (P9, P13)",
                    left.len(),
                    RETRY_TIMEOUT.as_secs()
                )));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
}
