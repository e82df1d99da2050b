//! Redis outlasts the guard (P3), for every kind of lock and every way to get or prolong a lease.

use std::slice;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlease::{Builder, Lock, LockGuard, Locker};
use testkit::*;
use tokio::time::sleep;

use crate::common::waiters::{poll_pending, until_renewed, within};

const TTL: Duration = Duration::from_secs(30);
const EXTENSION: Duration = Duration::from_secs(86_400);
/// Longer than the safety margin, which would otherwise hide a missing extension or a deadline that
/// is measured from the wrong moment.
const AGE: Duration = Duration::from_millis(450);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Mutex,
    All,
    Reader,
    Writer,
    Permits,
}

#[derive(Clone, Copy, Debug)]
enum Way {
    Renew,
    Extend,
    Watchdog,
    Downgrade,
    Adopt,
    /// From a task in the same process, with this handover window.
    Handover(Duration),
    /// From another process.
    Queue {
        auto_renew: bool,
    },
}

const WAYS: [Way; 9] = [
    Way::Renew,
    Way::Extend,
    Way::Watchdog,
    Way::Downgrade,
    Way::Adopt,
    Way::Handover(TTL),
    Way::Handover(Duration::from_millis(1)),
    Way::Queue { auto_renew: true },
    Way::Queue { auto_renew: false },
];

struct Case<'a> {
    servers: &'a [Server],
    ours: &'a Locker,
    theirs: &'a Locker,
    kind: Kind,
    way: Way,
    key: String,
}

impl Case<'_> {
    async fn run(self) {
        let lock = self.lock();
        let guard = match self.way {
            Way::Renew => {
                let guard = self.aged(lock.lock()).await;
                guard.renew().await.unwrap();
                guard
            }
            Way::Extend => {
                let guard = self.aged(lock.lock()).await;
                guard.extend(EXTENSION).await.unwrap();
                self.check(&guard);
                guard.renew().await.unwrap();
                guard
            }
            Way::Watchdog => {
                let guard = self.aged(lock.renew_every(AGE).lock()).await;
                until_renewed([&guard], TTL - AGE).await;
                guard
            }
            Way::Downgrade if self.kind == Kind::Writer => {
                let guard = self.aged(lock.lock()).await;
                guard.downgrade().await.unwrap();
                return Self {
                    kind: Kind::Reader,
                    ..self
                }
                .check(&guard);
            }
            Way::Adopt if self.kind != Kind::All && self.servers.len() == 1 => {
                let lease = lock.lock().await.unwrap().into_lease().await.unwrap();
                sleep(AGE).await;
                self.ours.adopt(lease).await.unwrap()
            }
            Way::Downgrade | Way::Adopt => return,
            Way::Handover(window) => return self.hand_over(&lock.handover_for(window)).await,
            Way::Queue { auto_renew } => self.granted(&lock.auto_renew(auto_renew), || ()).await,
        };
        self.check(&guard);
    }

    fn lock(&self) -> Lock {
        let (locker, key) = (self.ours, &self.key);
        match self.kind {
            Kind::Mutex => locker.mutex(key),
            // The other key is acquired first, and ages while the call waits.
            Kind::All => locker.all([&format!("a:{key}"), key]),
            Kind::Reader => locker.reader(key),
            Kind::Writer => locker.writer(key),
            Kind::Permits => locker.permits(key, 2, 3),
        }
    }

    async fn aged(
        &self,
        acquire: impl Future<Output = Result<LockGuard, redlease::Error>>,
    ) -> LockGuard {
        let guard = within(DEADLINE, "the lock is acquired", acquire)
            .await
            .unwrap();
        self.check(&guard);
        sleep(AGE).await;
        guard
    }

    /// The first holder has no spare fencing tokens, so only the second can hand over without Redis.
    async fn hand_over(&self, lock: &Lock) {
        let first = self.aged(lock.lock()).await;
        let [mut second, mut third] = [lock.lock(), lock.lock()].map(Box::pin);
        // Readers do not wait for each other.
        if self.kind != Kind::Reader {
            poll_pending(&mut second);
            poll_pending(&mut third);
        }
        drop(first);
        // On a busy machine, the waiters may get the lock in either order.
        join_all([second, third].map(async |waiter| drop(self.aged(waiter).await))).await;
    }

    async fn granted(&self, lock: &Lock, before_release: impl FnOnce()) -> LockGuard {
        let rival = match self.kind {
            Kind::Mutex | Kind::All => self.theirs.mutex(&self.key),
            Kind::Reader | Kind::Writer => self.theirs.writer(&self.key),
            Kind::Permits => self.theirs.permits(&self.key, 3, 3),
        };
        let holder = rival.lock().await.unwrap();
        let release = async {
            let queue = format!("{{{}}}:lock-queue", self.key);
            let is_queued = || self.servers.iter().any(|server| server.exists(&queue));
            eventually("the waiter is in the queue", is_queued).await;
            sleep(AGE).await;
            before_release();
            drop(holder);
        };
        tokio::join!(lock.lock(), release).0.unwrap()
    }

    fn check(&self, guard: &LockGuard) {
        let longest = match self.way {
            Way::Extend => EXTENSION,
            _ => TTL,
        };
        assert!(
            guard.remaining() <= longest - longest / 100,
            "P3: the deadline must leave a safety margin ({:?}, {:?})",
            self.kind,
            self.way
        );
        let deadline = Instant::now() + guard.remaining();
        for key in guard.keys() {
            let ends = self
                .servers
                .iter()
                .map(|server| self.stored_until(server, key, guard));
            let shortfalls: Vec<_> = ends.map(|end| deadline - end).collect();
            assert!(
                shortfalls.iter().filter(|it| it.is_zero()).count() > self.servers.len() / 2,
                "P3: {key} must outlast its guard, but expires {shortfalls:?} earlier ({:?}, {:?})",
                self.kind,
                self.way
            );
        }
    }

    /// Returns when the first thing that the lease depends on expires. This is never too early.
    fn stored_until(&self, server: &Server, key: &str, guard: &LockGuard) -> Instant {
        let mut millis: i64 = server.command(&["PTTL", key]);
        if matches!(self.kind, Kind::Writer | Kind::Permits) {
            millis = millis.min(server.command(&["PTTL", &format!("{{{key}}}:lock-weights")]));
        }
        if !matches!(self.kind, Kind::Mutex | Kind::All) {
            let (seconds, micros): (i64, i64) = server.command(&["TIME"]);
            let score: Option<f64> = server.command(&["ZSCORE", key, guard.value()]);
            millis = millis.min(score.unwrap_or(0.0) as i64 - seconds * 1000 - micros / 1000);
        }
        Instant::now() + Duration::from_millis(millis.try_into().unwrap_or(0))
    }
}

fn builder() -> Builder {
    Locker::builder().ttl(TTL).command_timeout(DEADLINE)
}

async fn check_each_way(servers: &[Server], ours: &Locker, theirs: &Locker) {
    use Kind::*;

    let kinds: &[_] = match servers.len() {
        1 => &[Mutex, All, Reader, Writer, Permits],
        _ => &[Mutex, All],
    };
    let cases = kinds.iter().flat_map(|&kind| {
        WAYS.map(|way| Case {
            servers,
            ours,
            theirs,
            kind,
            way,
            key: unique_key(),
        })
    });
    join_all(cases.map(Case::run)).await;
}

#[tokio::test]
async fn p3_the_keys_outlast_every_guard_with_and_without_pushes() {
    let server = Server::start();
    let resp3 = builder().connect(server.url()).await.unwrap();
    let resp2 = builder()
        .connect(bare(server.url()) + "?protocol=resp2")
        .await
        .unwrap();
    let servers = slice::from_ref(&server);
    check_each_way(servers, &resp3, &resp2).await;
    check_each_way(servers, &resp2, &resp3).await;
}

#[tokio::test]
async fn p3_the_keys_outlast_every_guard_if_replies_are_slow() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let ours = builder().connect(proxy.url()).await.unwrap();
    let theirs = builder().connect(server.url()).await.unwrap();
    proxy.set(Mode::Pass, Mode::Delay(AGE));
    check_each_way(slice::from_ref(&server), &ours, &theirs).await;
    proxy.pass();
}

/// On a link that was slow from the start, a waiter ignores the grant and sends another heartbeat.
#[tokio::test]
async fn p3_the_keys_outlast_a_granted_guard_if_replies_slow_down_during_the_wait() {
    use Kind::*;

    let server = Server::start();
    let theirs = builder().connect(server.url()).await.unwrap();
    let check = async |kind, auto_renew| {
        let proxy = Proxy::in_front_of(server.port);
        let ours = builder().connect(proxy.url()).await.unwrap();
        let case = Case {
            servers: slice::from_ref(&server),
            ours: &ours,
            theirs: &theirs,
            kind,
            way: Way::Queue { auto_renew },
            key: unique_key(),
        };
        let lock = case.lock().auto_renew(auto_renew);
        let slow_down = || proxy.set(Mode::Pass, Mode::Delay(AGE));
        let guard = case.granted(&lock, slow_down).await;
        case.check(&guard);
        proxy.pass();
    };
    let kinds = [Mutex, All, Reader, Writer, Permits];
    let cases = kinds.map(|kind| [check(kind, true), check(kind, false)]);
    join_all(cases.into_iter().flatten()).await;
}

#[tokio::test]
async fn p3_the_keys_on_a_bare_majority_outlast_every_guard() {
    let mut servers = Servers::start(3);
    let ours = builder().quorum(servers.urls()).await.unwrap();
    let theirs = builder().quorum(servers.urls()).await.unwrap();
    // A third server could make up for one whose key expires too early.
    drop(servers.0.pop());
    check_each_way(&servers.0, &ours, &theirs).await;
}
