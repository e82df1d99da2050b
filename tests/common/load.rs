//! Keeps a lock busy from several simulated processes, and counts the turns that each of them gets.
//!
//! A *turn* is one grant from the store, with its local handovers.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlease::{Error, Lock, LockGuard};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// How a call limits its wait.
#[derive(Clone, Copy, Debug)]
pub enum Limit {
    None,
    Wait(Duration),
    TryLockFor(Duration),
    /// Tokio's `timeout`, which cancels the call.
    Timeout(Duration),
}

impl Limit {
    async fn acquire(self, lock: Lock) -> Option<LockGuard> {
        let outcome = match self {
            Self::None => lock.lock().await,
            Self::Wait(limit) => lock.wait_limit(limit).lock().await,
            Self::TryLockFor(limit) => lock.try_lock_for(limit).await.transpose()?,
            Self::Timeout(limit) => timeout(limit, lock.lock()).await.ok()?,
        };
        match outcome {
            Err(Error::Taken { .. } | Error::Unavailable { .. }) => None,
            other => Some(other.unwrap()),
        }
    }
}

/// When a process makes its calls.
#[derive(Clone, Copy, Debug)]
pub enum Calls {
    /// This many times per second at random, whether or not earlier calls have been served.
    PerSecond(u32),
    /// This many tasks each make their next call as soon as the last one has ended.
    Loops(u32),
}

#[derive(Clone, Copy, Debug)]
pub struct Behaviour {
    pub calls: Calls,
    pub limit: Limit,
    /// How long each call holds the lock.
    pub work: Duration,
}

impl Behaviour {
    /// A process with a single task, which loops on `lock()`.
    pub fn worker(work: Duration) -> Self {
        Self {
            calls: Calls::Loops(1),
            limit: Limit::None,
            work,
        }
    }
}

/// What a process got during a measurement.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    pub turns: u32,
    pub served: u32,
    pub gave_up: u32,
    /// The turns of each process while this one had waiters.
    pub turns_waited_for: Vec<u32>,
    /// The most turns in a row that went to other processes while this one had waiters.
    pub most_turns_missed: u32,
}

/// The processes, which run until this is dropped. They are numbered in the order of their start.
#[derive(Default)]
pub struct Load {
    processes: Vec<Process>,
    records: Arc<Mutex<Vec<Record>>>,
    tasks: JoinSet<()>,
}

impl Load {
    /// Starts a process. `lock` must have a locker of its own.
    pub fn start(&mut self, lock: Lock, behaviour: Behaviour) {
        let process = Process {
            number: self.processes.len(),
            lock,
            behaviour,
            records: Arc::clone(&self.records),
        };
        self.records.lock().push(Record::default());
        self.tasks.spawn(process.clone().run());
        self.processes.push(process);
    }

    /// Makes `count` extra calls in a process at the same time.
    pub fn burst(&mut self, number: usize, count: u32) {
        for _ in 0..count {
            self.tasks.spawn(self.processes[number].clone().call());
        }
    }

    /// Measures until one of the processes has had this many turns.
    pub async fn measure(&mut self, turns: u32) -> Vec<Counts> {
        self.reset_counts();
        let deadline = Instant::now() + Duration::from_secs(120);
        loop {
            sleep(Duration::from_millis(100)).await;
            let counts = self.counts();
            if counts.iter().any(|it| it.turns >= turns) {
                return counts;
            }
            assert!(
                Instant::now() < deadline,
                "a process should get {turns} turns: {counts:?}"
            );
        }
    }

    pub async fn measure_for(&mut self, time: Duration) -> Vec<Counts> {
        self.reset_counts();
        sleep(time).await;
        self.counts()
    }

    fn reset_counts(&self) {
        for record in &mut *self.records.lock() {
            record.turns_missed = 0;
            record.counts = Counts {
                turns_waited_for: vec![0; self.processes.len()],
                ..Counts::default()
            };
        }
    }

    fn counts(&mut self) -> Vec<Counts> {
        propagate_panics(&mut self.tasks);
        Vec::from_iter(self.records.lock().iter().map(|it| it.counts.clone()))
    }
}

#[derive(Default)]
struct Record {
    waiters: u32,
    turns_missed: u32,
    /// The value of the last guard. A handover keeps it.
    value: String,
    counts: Counts,
}

#[derive(Clone)]
struct Process {
    number: usize,
    lock: Lock,
    behaviour: Behaviour,
    records: Arc<Mutex<Vec<Record>>>,
}

impl Process {
    async fn run(self) {
        let mut random = fastrand::Rng::with_seed(self.number as u64);
        let mut tasks = JoinSet::new();
        let mut next = Instant::now();
        match self.behaviour.calls {
            Calls::PerSecond(rate) => loop {
                next += Duration::from_secs_f64(-(1.0 - random.f64()).ln() / f64::from(rate));
                sleep_until(next).await;
                tasks.spawn(self.clone().call());
                propagate_panics(&mut tasks);
            },
            Calls::Loops(count) => {
                for _ in 0..count {
                    let process = self.clone();
                    tasks.spawn(async move {
                        loop {
                            process.clone().call().await;
                        }
                    });
                    sleep(Duration::from_millis(random.u64(..100))).await;
                }
                tasks.join_all().await;
            }
        }
    }

    async fn call(self) {
        self.records.lock()[self.number].waiters += 1;
        let guard = self.behaviour.limit.acquire(self.lock.clone()).await;
        self.record(guard.as_ref());
        if guard.is_some() && !self.behaviour.work.is_zero() {
            sleep(self.behaviour.work).await;
        }
    }

    fn record(&self, guard: Option<&LockGuard>) {
        let mut records = self.records.lock();
        let own = &mut records[self.number];
        own.waiters -= 1;
        let Some(guard) = guard else {
            own.counts.gave_up += 1;
            return;
        };
        own.counts.served += 1;
        if own.value == guard.value() {
            return;
        }
        own.value = guard.value().to_owned();
        own.counts.turns += 1;
        own.turns_missed = 0;
        let numbered = records.iter_mut().enumerate();
        for (number, record) in numbered.filter(|(_, it)| it.waiters > 0) {
            record.turns_missed += u32::from(number != self.number);
            let most = &mut record.counts.most_turns_missed;
            *most = record.turns_missed.max(*most);
            if let Some(turns) = record.counts.turns_waited_for.get_mut(self.number) {
                *turns += 1;
            }
        }
    }
}

fn propagate_panics(tasks: &mut JoinSet<()>) {
    while let Some(ended) = tasks.try_join_next() {
        ended.unwrap();
    }
}
