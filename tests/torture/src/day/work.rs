//! The workload that runs all day on three lockers, and its record. A fourth locker only watches.

use std::error::Error as _;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use redlease::{Error, Lock, LockGuard, Locker};
use testkit::key_in;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::day::commits::{Commit, Outcome, set_for};
use crate::day::setup::{Setup, TTL};
use crate::history::now;

const LOCKERS: usize = 3;
/// The number of long leases. Each has a second locker waiting for it, so that a lost lock would
/// result in a second holder.
const LONG_LEASES: usize = 20;
/// The number of short jobs that each locker runs concurrently. Every job uses a new key.
const JOBS: usize = 2;
const JOB_TIME: Duration = Duration::from_millis(900);
const CONTENDED_TIME: Duration = Duration::from_millis(300);
/// How often a holder checks whether its lease is lost.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The keys are in the lowest slots of each of the cluster's three masters, because redis-cli moves
/// those slots first.
pub const FIRST_SLOTS: [u16; 3] = [0, 5462, 10_924];
pub const SLOTS_EACH: u16 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Held all day.
    Long,
    /// Passed around between the lockers.
    Contended,
    Job,
    /// A campaign, whose term lasts all day.
    Leader,
}

/// One wait for a lock, including retries after errors, and the resulting hold. Times come from
/// [`now`].
#[derive(Clone, Debug)]
pub struct Call {
    pub key: String,
    pub purpose: Purpose,
    pub locker: usize,
    pub called: u64,
    /// The period during which the lease was certainly held.
    pub hold: Option<(u64, u64)>,
    /// When the holder learned that the lease was lost.
    pub lost: Option<u64>,
}

#[derive(Clone, Default)]
pub struct Record {
    pub calls: Vec<Call>,
    pub commits: Vec<Commit>,
    /// Errors from `lock`, `elected` and `changed`, and refusals from `commit` and `unlock`, with
    /// their timestamps.
    pub failures: Vec<(u64, String)>,
    /// The owner label that the watch reported most recently.
    pub watched_leader: Option<String>,
    /// When each timer was due, and how late it fired.
    pub late_timers: Vec<(u64, u64)>,
}

pub struct Work {
    log: Log,
    _tasks: JoinSet<()>,
}

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Record>>);

/// A task that uses one of the lockers.
struct User {
    log: Log,
    setup: Setup,
    locker: usize,
    purpose: Purpose,
}

impl Work {
    /// Connects and starts all tasks. The first locks may have to wait for a restart grace period.
    pub async fn begin(setup: Setup, url: &str) -> Result<Self, Error> {
        let mut lockers = Vec::new();
        for number in 0..=LOCKERS {
            lockers.push(setup.builder().owner(label(number)).connect(url).await?);
        }
        let slots = (0..SLOTS_EACH).flat_map(|place| FIRST_SLOTS.map(|first| first + place));
        let tags: Vec<_> = slots.map(key_in).collect();
        let key = |name: &str, number: usize| format!("{{{}}}:{name}", tags[number % tags.len()]);
        let (log, mut tasks) = (Log::default(), JoinSet::new());
        let user = |locker, purpose| User {
            log: log.clone(),
            setup,
            locker,
            purpose,
        };
        let watched = lockers[LOCKERS].mutex(key("leader", 0));
        tasks.spawn(measure_timer_delays(log.clone()));
        tasks.spawn(watch_leader(log.clone(), watched));
        for (number, locker) in lockers[..LOCKERS].iter().enumerate() {
            tasks.spawn(user(number, Purpose::Leader).lead(locker.mutex(key("leader", 0))));
            // In a cluster, this puts one lock on each master.
            for place in 0..FIRST_SLOTS.len() {
                let lock = match place == 1 && setup != Setup::Quorum {
                    true => locker.writer(key("contended", place)),
                    false => locker.mutex(key("contended", place)),
                };
                tasks.spawn(user(number, Purpose::Contended).contend(lock));
            }
        }
        // Stagger the tasks, so that a renewal and a new job happen during every part of a step.
        for number in 0..LOCKERS * JOBS {
            let (locker, prefix) = (number % LOCKERS, key(&format!("job-{number}"), number));
            tasks.spawn(user(locker, Purpose::Job).run_jobs(lockers[locker].clone(), prefix));
            sleep(JOB_TIME.div_f64((LOCKERS * JOBS) as f64)).await;
        }
        for number in 0..LONG_LEASES {
            for locker in [number % LOCKERS, (number + 1) % LOCKERS] {
                let lock = lockers[locker].mutex(key(&format!("long-{number}"), number));
                tasks.spawn(user(locker, Purpose::Long).hold_forever(lock));
            }
            sleep((TTL / 3).div_f64(LONG_LEASES as f64)).await;
        }
        Ok(Self { log, _tasks: tasks })
    }

    /// Returns the keys that have a waiter but have not been held since `since`. Also includes the
    /// watch if it reports the wrong leader.
    pub fn stuck_since(&self, since: u64) -> Vec<String> {
        self.log.with(|record| {
            let is_held = |call: &&Call| call.hold.is_some_and(|(_, until)| until >= since);
            let held: Vec<_> = record.calls.iter().filter(is_held).collect();
            let waits = |call: &&Call| call.hold.is_none() && call.called <= since;
            let waiting = record.calls.iter().filter(waits);
            let stuck = waiting.filter(|call| held.iter().all(|other| other.key != call.key));
            let mut stuck: Vec<_> = stuck.map(|call| call.key.clone()).collect();
            let leads = |call: &&&Call| call.purpose == Purpose::Leader && call.lost.is_none();
            let leader = held.iter().find(leads).map(|call| label(call.locker));
            if leader != record.watched_leader {
                stuck.push(format!(
                    "the leader watch, which still reports {:?}",
                    record.watched_leader
                ));
            }
            stuck
        })
    }

    pub fn end(self) -> Record {
        self.log.with(|record| record.clone())
    }
}

impl User {
    async fn hold_forever(self, lock: Lock) {
        loop {
            let (call, guard) = self.acquire(&lock).await;
            self.hold(call, Duration::MAX, || guard.is_lost()).await;
        }
    }

    async fn contend(self, lock: Lock) {
        for round in 0..u64::MAX {
            self.use_once(&lock, CONTENDED_TIME, round).await;
        }
    }

    async fn run_jobs(self, locker: Locker, prefix: String) {
        for round in 0..u64::MAX {
            let lock = locker.mutex(format!("{prefix}:{round}"));
            self.use_once(&lock, JOB_TIME, round).await;
        }
    }

    async fn lead(self, lock: Lock) {
        let campaign = lock.campaign();
        loop {
            let (call, term) = self.wait(&lock, || campaign.elected()).await;
            self.hold(call, Duration::MAX, || term.has_ended()).await;
        }
    }

    /// Holds a lock for `time` and commits. Rounds alternate between calling `unlock` and dropping
    /// the guard.
    async fn use_once(&self, lock: &Lock, time: Duration, round: u64) {
        let (call, guard) = self.acquire(lock).await;
        self.hold(call, time, || guard.is_lost()).await;
        if self.setup.has_commits() {
            self.commit(call, &guard).await;
        }
        if round.is_multiple_of(2) {
            return;
        }
        match guard.unlock().await {
            // The watchdog retries a release that got no reply.
            Ok(()) | Err(Error::Unavailable { .. }) => {}
            Err(Error::Lost(_)) => self.log.lose(call),
            Err(error) => self.log.fail(&error),
        }
    }

    async fn commit(&self, call: usize, guard: &LockGuard) {
        let (set, mut write) = (set_for(guard.key()), redis::pipe());
        let outcome = match guard.commit(write.sadd(&set, call).ignore()).await {
            Ok(()) => Outcome::Written,
            Err(Error::Unavailable { .. }) => Outcome::InDoubt,
            Err(Error::Lost(_)) => {
                self.log.lose(call);
                Outcome::NotWritten
            }
            Err(error) => return self.log.fail(&error),
        };
        let commit = Commit {
            set,
            call,
            at: now(),
            outcome,
            is_there: false,
        };
        self.log.with(|record| record.commits.push(commit));
    }

    async fn acquire(&self, lock: &Lock) -> (usize, LockGuard) {
        self.wait(lock, || lock.lock()).await
    }

    /// Records a call and retries it until it succeeds. Returns the call's number and its result.
    async fn wait<T, F>(&self, lock: &Lock, attempt: impl Fn() -> F) -> (usize, T)
    where
        F: Future<Output = Result<T, Error>>,
    {
        let call = self.log.with(|record| {
            record.calls.push(Call {
                key: lock.key().to_owned(),
                purpose: self.purpose,
                locker: self.locker,
                called: now(),
                hold: None,
                lost: None,
            });
            record.calls.len() - 1
        });
        loop {
            match attempt().await {
                Ok(got) => return (call, got),
                Err(error) => self.log.fail(&error),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns after `time`, or when the lease is lost.
    async fn hold(&self, call: usize, time: Duration, is_lost: impl Fn() -> bool) {
        let got = now();
        let note = |until| self.log.with(|r| r.calls[call].hold = Some((got, until)));
        note(got);
        while Duration::from_nanos(now() - got) < time {
            sleep(POLL_INTERVAL).await;
            let asked = now();
            if is_lost() {
                return self.log.lose(call);
            }
            note(asked);
        }
    }
}

async fn watch_leader(log: Log, lock: Lock) {
    let mut watch = lock.watch();
    loop {
        match watch.changed().await {
            Ok(seen) => {
                let leader = seen.holders.first().and_then(|one| one.owner.clone());
                log.with(|record| record.watched_leader = leader);
            }
            Err(error) => {
                log.fail(&error);
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

/// Measures timer delays as a control. A stall that coincides with an equally late timer says
/// nothing about the locks.
async fn measure_timer_delays(log: Log) {
    loop {
        let due = now() + POLL_INTERVAL.as_nanos() as u64;
        sleep(POLL_INTERVAL).await;
        log.with(|record| record.late_timers.push((due, now().saturating_sub(due))));
    }
}

fn label(locker: usize) -> String {
    format!("locker-{locker}")
}

impl Log {
    fn with<T>(&self, f: impl FnOnce(&mut Record) -> T) -> T {
        f(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn lose(&self, call: usize) {
        self.with(|record| _ = record.calls[call].lost.get_or_insert_with(now));
    }

    fn fail(&self, error: &Error) {
        let text = match error.source() {
            Some(cause) => format!("{error}: {cause}"),
            None => error.to_string(),
        };
        self.with(|record| record.failures.push((now(), text)));
    }
}
