//! A lock stays held with any TTL, regardless of how it was acquired. These tests use the in-memory
//! store and a paused clock.

use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};
use redlease::{InMemory, Lock, LockGuard, Locker};
use tokio::time::{Instant, advance, sleep};

const KEY: &str = "report";
const MILLISECOND: Duration = Duration::from_millis(1);
const MIN_TTL: Duration = Duration::from_millis(100);
const MAX_TTL: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// By this time, a lock that was acquired after waiting has had its first renewal, which the guide
/// says happens at 50 ms.
const FIRST_RENEWAL: Duration = Duration::from_millis(55);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Mutex,
    Reader,
    Writer,
    Permits,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Acquired {
    AtOnce,
    /// After waiting for a holder in another process.
    AfterWait,
    /// By handover from a holder in the same process, which itself had to wait.
    ByHandOver,
    ByAdoption,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    kind: Kind,
    acquired: Acquired,
    ttl: Duration,
    renew_every: Option<Duration>,
    /// How long the call waits, if it has to.
    wait: Duration,
    /// The time from the first renewal to the outage.
    outage_after: Duration,
    /// How much the lease is extended by after the outage.
    extension: Duration,
}

#[test]
fn p13_a_lock_is_kept_for_three_ttls_and_survives_the_promised_outage() {
    let config = ProptestConfig {
        cases: 400,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    let seeded = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let outcome = TestRunner::new_with_rng(config, seeded).run(&case(), |case| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().start_paused(true).build().unwrap();
        runtime.block_on(case.run())
    });
    outcome.unwrap();
}

fn case() -> impl Strategy<Value = Case> {
    use Acquired::*;
    use Kind::*;

    let kind = select(&[Mutex, Reader, Writer, Permits, All][..]);
    let acquired = select(&[AtOnce, AfterWait, ByHandOver, ByAdoption][..]);
    let renew_share = prop::option::of(0.0..1.0);
    let outage_share = prop_oneof![Just(0.0), 0.0..1.0];
    let parts = (
        kind,
        acquired,
        ttl(),
        renew_share,
        1..2_500_u32,
        outage_share,
        0.0..4.0,
    );
    let cases = parts.prop_map(|parts| {
        let (kind, acquired, ttl, renew_share, wait, outage_share, extension_in_ttls) = parts;
        // Leave some slack for the timers, which have a resolution of one millisecond.
        let longest = lease_time(ttl) - 5 * MILLISECOND;
        let renew_every = renew_share.map(|share| longest.mul_f64(share).max(MILLISECOND));
        Case {
            kind,
            acquired,
            ttl,
            // An adopted lease is always renewed every third of its TTL.
            renew_every: renew_every.filter(|_| acquired != ByAdoption),
            wait: wait * MILLISECOND,
            outage_after: ttl.mul_f64(outage_share),
            extension: ttl.mul_f64(extension_in_ttls),
        }
    });
    cases.prop_filter("several keys are neither handed over nor adopted", |case| {
        case.kind != All || matches!(case.acquired, AtOnce | AfterWait)
    })
}

/// Generates TTLs so that every order of magnitude is equally likely.
fn ttl() -> impl Strategy<Value = Duration> {
    let logarithm = |ttl: Duration| (ttl.as_millis() as f64).ln();
    let between = logarithm(MIN_TTL)..logarithm(MAX_TTL);
    let between = between.prop_map(|logarithm| Duration::from_millis(logarithm.exp() as u64));
    prop_oneof![1 => Just(MIN_TTL), 18 => between, 1 => Just(MAX_TTL)]
}

/// Returns the TTL minus the safety margin from P3.
fn lease_time(ttl: Duration) -> Duration {
    ttl - ttl / 100 - 2 * MILLISECOND
}

impl Case {
    async fn run(self) -> Result<(), TestCaseError> {
        let store = InMemory::new();
        let (here, there) = (store.locker(), store.locker());
        let guard = self.acquire(&here, &there).await;
        sleep(FIRST_RENEWAL).await;
        self.hold(&guard, self.outage_after).await;
        prop_assert!(
            !guard.is_lost(),
            "the lease must not be lost before the outage"
        );

        store.set_available(false);
        pass(self.outage_within(self.reserve())).await;
        store.set_available(true);
        prop_assert!(
            !guard.is_lost(),
            "the lease must survive an outage shorter than its remaining time"
        );

        self.hold(&guard, 3 * self.ttl).await;
        prop_assert!(
            !guard.is_lost(),
            "the lease must not be lost after the outage"
        );

        prop_assert!(guard.extend(self.extension).await.is_ok());
        store.set_available(false);
        pass(self.outage_within(lease_time(self.extension.max(self.ttl)))).await;
        store.set_available(true);
        prop_assert!(
            !guard.is_lost(),
            "the extended lease must survive the second outage"
        );
        self.hold(&guard, self.ttl).await;
        prop_assert!(
            !guard.is_lost(),
            "the lease must not be lost after the second outage"
        );

        let rival = self.rival(&there).try_lock().await.unwrap();
        prop_assert!(
            rival.is_none(),
            "P1: another locker must not get the held lock"
        );
        prop_assert!(
            guard.unlock().await.is_ok(),
            "the store should still have the lock at the release"
        );
        Ok(())
    }

    async fn acquire(self, here: &Locker, there: &Locker) -> LockGuard {
        match self.acquired {
            Acquired::AtOnce => self.lock(here).lock().await.unwrap(),
            Acquired::AfterWait => {
                let holder = self.rival(there).lock().await.unwrap();
                self.acquire_after(holder, self.wait, self.lock(here)).await
            }
            Acquired::ByHandOver => {
                let holder = self.rival(there).lock().await.unwrap();
                let lock = self.lock(here);
                let pass_on = async {
                    drop(self.acquire_after(holder, self.wait, lock.clone()).await);
                };
                let (_, guard) = tokio::join!(biased; pass_on, lock.lock());
                guard.unwrap()
            }
            Acquired::ByAdoption => {
                let holder = self.lock(there).lock().await.unwrap();
                let lease = holder.into_lease().await.unwrap();
                sleep(self.wait.min(self.ttl / 2)).await;
                here.adopt(lease).await.unwrap()
            }
        }
    }

    /// Waits for `lock`, which `holder` releases after `wait`.
    async fn acquire_after(self, holder: LockGuard, wait: Duration, lock: Lock) -> LockGuard {
        let release = async {
            sleep(wait).await;
            holder.unlock().await.unwrap();
        };
        let (guard, ()) = tokio::join!(biased; lock.lock(), release);
        guard.unwrap()
    }

    fn lock(self, locker: &Locker) -> Lock {
        let lock = match self.kind {
            Kind::Mutex => locker.mutex(KEY),
            Kind::Reader => locker.reader(KEY),
            Kind::Writer => locker.writer(KEY),
            Kind::Permits => locker.permits(KEY, 2, 3),
            Kind::All => locker.all(["archive", KEY]),
        };
        match self.renew_every {
            Some(every) => lock.ttl(self.ttl).renew_every(every),
            None => lock.ttl(self.ttl),
        }
    }

    /// Returns a lock that conflicts with this case's lock.
    fn rival(self, locker: &Locker) -> Lock {
        match self.kind {
            Kind::Mutex | Kind::All => locker.mutex(KEY),
            Kind::Reader | Kind::Writer => locker.writer(KEY),
            Kind::Permits => locker.permits(KEY, 2, 3),
        }
    }

    /// Returns how much of the lease is left when a renewal is due.
    fn reserve(self) -> Duration {
        lease_time(self.ttl) - self.renew_every.unwrap_or(self.ttl / 3)
    }

    /// Returns the longest outage that a lease survives with `left` remaining. For the reserve of a
    /// 1, 10 or 60 s TTL, this is at least the figure in `docs/choosing.md`.
    fn outage_within(self, left: Duration) -> Duration {
        let last_retry = self.ttl / 200 + 5 * MILLISECOND;
        left.saturating_sub(last_retry)
    }

    /// Advances the clock by `time`, or until the guard is lost. The clock jumps from one renewal
    /// to the next, because the watchdog wakes up at least once a second, which is too often to
    /// simulate years.
    async fn hold(self, guard: &LockGuard, time: Duration) {
        let end = Instant::now() + time;
        // A renewal is late by at most one jump.
        let shortest_jump = (self.ttl / 400).min(self.reserve() / 4);
        while Instant::now() < end && !guard.is_lost() {
            let until_renewal = guard.remaining().saturating_sub(self.reserve());
            let jump = until_renewal.max(shortest_jump);
            pass(jump.min(end - Instant::now())).await;
        }
    }
}

/// Advances the clock by at least a millisecond. The watchdog runs whatever is due during the last
/// millisecond.
async fn pass(time: Duration) {
    advance(time.saturating_sub(MILLISECOND)).await;
    sleep(MILLISECOND).await;
}
