//! The incidents and the healthy cases. The sleeps here are part of the simulated workloads.

use std::time::Duration;

use futures_util::future::{join, join_all};
use redlease::{Error, Lock, LockGuard, Locker, blocking, redis};
use testkit::DEADLINE;
use tokio::time::{Instant, sleep, timeout};

const LOCK_LOST: &str = "RedleaseLockLost";
const JOB_HANGS: &str = "RedleaseJobHangs";
const CANNOT_ACQUIRE: &str = "RedleaseCannotAcquire";
const LEASES_AT_RISK: &str = "RedleaseLeasesAtRisk";
const WAITS_TOO_LONG: &str = "RedleaseWaitsTooLong";

/// So long that no lease is renewed, so an alert cannot depend on renewals.
const TTL: Duration = Duration::from_secs(3600);
/// How long a continuous workload runs.
const RUN: Duration = Duration::from_secs(30);
/// Longer than the 10 s that count as a long wait.
const LONG_HOLD: Duration = Duration::from_secs(14);
/// The timeout of a web service's requests, which is shorter than the default `outage_limit`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Scenario {
    pub(crate) name: String,
    pub(crate) workload: Workload,
    pub(crate) target: Target,
    pub(crate) redis: Redis,
    /// Whether another process holds the lock for the whole test.
    pub(crate) is_held_elsewhere: bool,
    /// The alert that must fire, or `None` for a healthy case.
    pub(crate) alert: Option<&'static str>,
}

/// What happens to Redis just before the workload begins.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Redis {
    Healthy,
    Killed,
    Frozen,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Workload {
    /// Loses one lock, because its key is deleted.
    LoseOnce,
    /// Like `LoseOnce`, but the recorder is installed after the locker is created.
    LateRecorder,
    /// Makes one call that fails before Prometheus first scrapes the process.
    FailAtStart,
    FailOnce,
    ExceedMaxHold,
    Renew,
    /// Serves requests that each lock a key of their own, and are cancelled by a timeout.
    Requests,
    Wait(Caller),
    /// Like `Wait`, but the holder is in the same process.
    WaitForOwn(Caller),
    WaitBlocking,
    /// Gets the lock after one long wait.
    WaitAndAcquire,
    Idle,
    Follow,
    /// Follows for a long time, and then becomes the leader.
    TakeOver,
    Poll,
    Busy,
    ShutDown,
    /// Takes a short lock at an interval, from the start of the process.
    LockRegularly {
        every: Duration,
        stop_after: Duration,
    },
}

/// What a caller does about a lock that is never released.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Caller {
    Stays,
    TimesOut,
    Cancels,
}

/// A kind of lock, and the number of servers that it is on.
#[derive(Clone, Copy)]
pub(crate) struct Target {
    kind: &'static str,
    pub(crate) servers: usize,
}

pub(crate) const MUTEX: Target = Target::new("mutex", 1);
pub(crate) const QUORUM: Target = Target::new("mutex", 3);
/// A quorum has no shared locks.
const TARGETS: [Target; 7] = [
    MUTEX,
    Target::new("reader", 1),
    Target::new("writer", 1),
    Target::new("permits", 1),
    Target::new("all", 1),
    QUORUM,
    Target::new("all", 3),
];

pub(crate) fn scenarios() -> Vec<Scenario> {
    use Redis::{Frozen, Healthy, Killed};
    use Workload::*;

    let mut all = Vec::new();
    let mut add = |workload, targets: &[Target], redis, alert| {
        for &target in targets {
            let Target { kind, servers } = target;
            all.push(Scenario {
                name: format!("{redis:?}/{workload:?}/{kind}/{servers}"),
                workload,
                target,
                redis,
                is_held_elsewhere: redis == Healthy
                    && matches!(workload, Wait(_) | WaitBlocking | Follow | Poll),
                alert,
            });
        }
    };
    add(LoseOnce, &[MUTEX], Healthy, Some(LOCK_LOST));
    add(LateRecorder, &[MUTEX], Healthy, Some(LOCK_LOST));
    add(ExceedMaxHold, &[MUTEX], Healthy, Some(JOB_HANGS));
    add(Renew, &[MUTEX], Killed, Some(LEASES_AT_RISK));
    add(FailAtStart, &[MUTEX], Healthy, Some(CANNOT_ACQUIRE));
    add(FailOnce, &[MUTEX], Killed, Some(CANNOT_ACQUIRE));
    add(Requests, &TARGETS, Killed, Some(CANNOT_ACQUIRE));
    add(Requests, &[MUTEX, QUORUM], Frozen, Some(CANNOT_ACQUIRE));
    add(Follow, &[MUTEX], Killed, Some(CANNOT_ACQUIRE));
    for caller in [Caller::Stays, Caller::TimesOut, Caller::Cancels] {
        add(Wait(caller), &TARGETS, Healthy, Some(WAITS_TOO_LONG));
        add(WaitForOwn(caller), &[MUTEX], Healthy, Some(WAITS_TOO_LONG));
    }
    add(WaitBlocking, &[MUTEX], Healthy, Some(WAITS_TOO_LONG));
    add(WaitAndAcquire, &[MUTEX], Healthy, Some(WAITS_TOO_LONG));

    add(Idle, &[MUTEX], Healthy, None);
    add(Busy, &TARGETS, Healthy, None);
    for workload in [Follow, TakeOver, Poll, ShutDown] {
        add(workload, &[MUTEX, QUORUM], Healthy, None);
    }
    all
}

impl Scenario {
    /// Runs the part of the workload that comes before the first scrape.
    pub(crate) async fn prepare(&self, locker: &Locker) -> Option<LockGuard> {
        let lock = self.target.lock(locker, &self.name);
        match self.workload {
            Workload::Renew => {
                let lock = lock.renew_every(Duration::from_millis(500));
                Some(lock.lock().await.unwrap())
            }
            Workload::WaitForOwn(_) => Some(lock.lock().await.unwrap()),
            Workload::FailAtStart => {
                let nowhere = tempfile::tempdir().unwrap();
                let url = format!("redis+unix://{}/redis.sock", nowhere.path().display());
                let locker = Locker::builder().connect_lazily(url).unwrap();
                fail_once(locker.mutex(&self.name)).await;
                None
            }
            Workload::LockRegularly { every, stop_after } => {
                tokio::spawn(timeout(stop_after, async move {
                    loop {
                        drop(lock.lock().await.unwrap());
                        sleep(every).await;
                    }
                }));
                None
            }
            _ => None,
        }
    }

    pub(crate) async fn run(&self, locker: &Locker, url: &str) {
        let lock = self.target.lock(locker, &self.name);
        match self.workload {
            Workload::LoseOnce | Workload::LateRecorder => {
                let guard = lock.lock().await.unwrap();
                let mut client = redis::Client::open(url).unwrap();
                redis::cmd("DEL").arg(lock.key()).exec(&mut client).unwrap();
                guard.lost().cancelled().await;
            }
            Workload::ExceedMaxHold => {
                let guard = lock.max_hold(Duration::from_secs(1)).lock().await.unwrap();
                guard.lost().cancelled().await;
            }
            Workload::FailOnce => fail_once(lock).await,
            Workload::Renew
            | Workload::Idle
            | Workload::FailAtStart
            | Workload::LockRegularly { .. } => sleep(RUN).await,
            Workload::Requests => self.serve_requests(locker).await,
            Workload::Wait(caller) | Workload::WaitForOwn(caller) => {
                // Other locks keep working, so the process as a whole makes progress.
                let other = self.target.lock(locker, &format!("{}:other", self.name));
                let work = async {
                    loop {
                        drop(other.lock().await.unwrap());
                        sleep(Duration::from_secs(3)).await;
                    }
                };
                let _ = timeout(RUN, join(caller.keep_calling(&lock), work)).await;
            }
            Workload::WaitBlocking => {
                let lock = blocking::Locker::from(locker.clone()).mutex(lock.key());
                std::thread::spawn(move || lock.lock());
                sleep(RUN).await;
            }
            Workload::WaitAndAcquire => {
                let guard = lock.lock().await.unwrap();
                let ((), next) = join(hold(guard, LONG_HOLD), lock.lock()).await;
                drop(next.unwrap());
            }
            Workload::Follow => {
                let campaign = lock.campaign();
                timeout(RUN, campaign.elected()).await.unwrap_err();
            }
            Workload::TakeOver => {
                let leader = lock.lock().await.unwrap();
                let campaign = lock.campaign();
                let ((), term) = join(hold(leader, LONG_HOLD), campaign.elected()).await;
                term.unwrap();
            }
            Workload::Poll => {
                let end = Instant::now() + RUN;
                while Instant::now() < end {
                    assert!(lock.try_lock().await.unwrap().is_none());
                    sleep(Duration::from_secs(1)).await;
                }
            }
            Workload::Busy => keep_busy(&lock, &self.target.rival(locker, &self.name)).await,
            Workload::ShutDown => shut_down(locker, &lock).await,
        }
    }

    async fn serve_requests(&self, locker: &Locker) {
        let request = async |number: u32| {
            sleep(Duration::from_secs(1) * number).await;
            let lock = self.target.lock(locker, &format!("{}:{number}", self.name));
            timeout(REQUEST_TIMEOUT, lock.lock()).await.unwrap_err();
        };
        join_all((0..20).map(request)).await;
    }
}

impl Caller {
    async fn keep_calling(self, lock: &Lock) {
        loop {
            match self {
                Self::Stays => panic!("the call must keep waiting: {:?}", lock.lock().await),
                Self::TimesOut => {
                    // On an overloaded machine, the last request can time out with an error.
                    let outcome = lock.try_lock_for(Duration::from_secs(3)).await;
                    assert!(!matches!(outcome, Ok(Some(_))));
                }
                Self::Cancels => drop(timeout(REQUEST_TIMEOUT, lock.lock()).await.unwrap_err()),
            }
            sleep(Duration::from_millis(500)).await;
        }
    }
}

impl Target {
    const fn new(kind: &'static str, servers: usize) -> Self {
        Self { kind, servers }
    }

    fn lock(self, locker: &Locker, name: &str) -> Lock {
        let lock = match self.kind {
            "mutex" => locker.mutex(name),
            "reader" => locker.reader(name),
            "writer" => locker.writer(name),
            "permits" => locker.permits(name, 2, 3),
            _ => locker.all([format!("{name}:1"), format!("{name}:2")]),
        };
        lock.ttl(TTL)
    }

    /// Returns a lock that cannot be held at the same time as [`lock`](Self::lock).
    pub(crate) fn rival(self, locker: &Locker, name: &str) -> Lock {
        let lock = match self.kind {
            "reader" => locker.writer(name),
            "writer" => locker.reader(name),
            "all" => locker.mutex(format!("{name}:2")),
            _ => self.lock(locker, name),
        };
        lock.ttl(TTL)
    }
}

async fn fail_once(lock: Lock) {
    let outcome = lock.outage_limit(Duration::ZERO).lock().await;
    assert!(matches!(outcome, Err(Error::Unavailable { .. })));
}

async fn hold(guard: LockGuard, time: Duration) {
    sleep(time).await;
    drop(guard);
}

/// Keeps a queue of waiters on the lock, alongside callers that give up after a short wait.
async fn keep_busy(lock: &Lock, rival: &Lock) {
    let worker = async |lock: &Lock| {
        loop {
            hold(lock.lock().await.unwrap(), Duration::from_millis(300)).await;
        }
    };
    let impatient = async {
        loop {
            drop(lock.try_lock().await.unwrap());
            drop(timeout(Duration::from_millis(200), lock.lock()).await);
            sleep(Duration::from_secs(1)).await;
        }
    };
    let workers = join_all([lock, rival, lock].map(worker));
    let _ = timeout(RUN, join(workers, impatient)).await;
}

/// Closes the locker while it has a holder, a waiter and a campaign, and then makes more calls.
async fn shut_down(locker: &Locker, lock: &Lock) {
    let guard = lock.lock().await.unwrap();
    let _campaign = lock.campaign();
    let close = async {
        sleep(Duration::from_secs(3)).await;
        locker.close(DEADLINE).await.unwrap();
    };
    let (waiter, ()) = join(lock.lock(), close).await;
    assert!(matches!(waiter, Err(Error::Closed { .. })));
    assert!(guard.is_lost());
    for _ in 0..5 {
        sleep(Duration::from_secs(1)).await;
        assert!(matches!(lock.lock().await, Err(Error::Closed { .. })));
    }
}
