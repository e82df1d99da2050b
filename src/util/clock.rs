//! A monotonic clock that keeps running while the machine is suspended.
//!
//! Redis keeps counting down a key's TTL while the holder's machine is suspended. On Linux,
//! `Instant` does not advance during that time, so an expired lease would still look valid after a
//! resume. We therefore use `CLOCK_BOOTTIME` on Linux. On other platforms we use the system's
//! monotonic clock, which already includes suspended time on macOS and Windows.

use std::ops::Add;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

#[cfg(unix)]
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::util::sync::AtomicU64;

/// The initial reading for clocks that do not start at boot. It is nonzero because we use zero to
/// mean "earlier than any reading".
const FIRST_READING: u64 = 1_000_000_000;

#[cfg(any(target_os = "linux", target_os = "android"))]
const SYSTEM_CLOCK: ClockId = ClockId::Boottime;
#[cfg(all(unix, not(any(target_os = "linux", target_os = "android"))))]
const SYSTEM_CLOCK: ClockId = ClockId::Monotonic;

/// A reading of the [`Clock`], in nanoseconds.
///
/// There is deliberately no way to subtract a duration from a `Moment`. The clock starts at boot,
/// so "one TTL ago" may not be representable. Add the duration to the other side of the comparison
/// instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(u64);

impl Moment {
    /// A moment that is later than any reading.
    pub(crate) const NEVER: Self = Self(u64::MAX >> 1);

    pub(crate) const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    pub(crate) fn nanos(self) -> u64 {
        self.0
    }

    /// Returns the time elapsed from `earlier` to `self`, or zero if `earlier` is later.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Moment {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(nanos(duration)).min(Self::NEVER.0))
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// The clock used to measure leases.
#[derive(Clone, Debug, Default)]
pub(crate) enum Clock {
    #[default]
    System,
    /// Uses the paused clock of a test's tokio runtime.
    Runtime(Arc<RuntimeClock>),
    #[cfg(test)]
    Manual(Arc<AtomicU64>),
}

/// The clock of a tokio runtime.
#[derive(Debug)]
pub(crate) struct RuntimeClock {
    runtime: Handle,
    start: Instant,
    /// The most recent reading.
    last: AtomicU64,
}

impl Clock {
    /// Creates a clock that only moves when `advance` is called.
    #[cfg(test)]
    pub(crate) fn manual() -> Self {
        Self::Manual(Arc::new(AtomicU64::new(FIRST_READING)))
    }

    /// Returns the current tokio runtime's clock if it is paused, or the system clock otherwise.
    pub(crate) fn paused_or_system() -> Self {
        match Handle::try_current() {
            Ok(runtime) if is_paused() => Self::Runtime(Arc::new(RuntimeClock {
                runtime,
                start: Instant::now(),
                last: AtomicU64::new(0),
            })),
            _ => Self::System,
        }
    }

    /// Returns the runtime whose clock this is, if any.
    pub(crate) fn runtime(&self) -> Option<&Handle> {
        match self {
            Self::Runtime(clock) => Some(&clock.runtime),
            _ => None,
        }
    }

    #[cfg(test)]
    pub(crate) fn advance(&self, duration: Duration) {
        let Self::Manual(now) = self else {
            panic!("{self:?} is not a manual clock");
        };
        now.fetch_add(nanos(duration), Ordering::SeqCst);
    }

    pub(crate) fn now(&self) -> Moment {
        match self {
            Self::System => system_now(),
            Self::Runtime(clock) => clock.now(),
            #[cfg(test)]
            Self::Manual(now) => Moment(now.load(Ordering::SeqCst)),
        }
    }
}

impl RuntimeClock {
    fn now(&self) -> Moment {
        // A thread cannot enter a runtime once its thread-locals are destroyed, and dropping a
        // guard at that point must not panic (P12).
        if Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed()) {
            return Moment(self.last.load(Ordering::Relaxed));
        }
        // Enter the runtime, or threads outside of it would read the system clock.
        let _inside = self.runtime.enter();
        let now = FIRST_READING + nanos(self.start.elapsed());
        let latest = self.last.fetch_max(now, Ordering::Relaxed);
        Moment(latest.max(now))
    }
}

/// Returns `true` if the current runtime's clock is paused. tokio has no API for this, so we spin
/// until the system clock ticks and then check whether tokio's clock has moved.
fn is_paused() -> bool {
    let before = Instant::now();
    let start = std::time::Instant::now();
    while std::time::Instant::now() == start {}
    Instant::now() == before
}

#[cfg(unix)]
fn system_now() -> Moment {
    let now = clock_gettime(SYSTEM_CLOCK);
    Moment((now.tv_sec as u64) * 1_000_000_000 + now.tv_nsec as u64)
}

#[cfg(not(unix))]
fn system_now() -> Moment {
    use std::sync::LazyLock;
    use std::time::Instant;

    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    Moment(FIRST_READING + nanos(START.elapsed()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_clock_moves_forward() {
        let clock = Clock::System;
        let first = clock.now();
        std::thread::sleep(Duration::from_millis(2));
        assert!(clock.now().since(first) >= Duration::from_millis(2));
    }

    #[cfg(any(target_os = "linux", target_os = "android"))]
    #[test]
    fn p3_the_system_clock_counts_the_time_that_the_machine_is_suspended() {
        // The readings cannot tell the two clocks apart on a machine that was never suspended.
        assert_eq!(
            SYSTEM_CLOCK,
            ClockId::Boottime,
            "P3: a lease must keep running out while the machine is suspended"
        );
        let since_boot = || Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap();
        let readings = [
            since_boot(),
            Clock::System.now().since(Moment(0)),
            since_boot(),
        ];
        assert!(readings.is_sorted(), "{readings:?}");
    }

    #[tokio::test]
    async fn a_running_clock_is_not_detected_as_paused() {
        assert!((0..10_000).all(|_| !is_paused()));
        assert!(Clock::paused_or_system().runtime().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_paused_clock_reads_the_same_on_every_thread() {
        let clock = Clock::paused_or_system();
        let start = clock.now();
        let hour = Duration::from_secs(3600);
        tokio::time::advance(hour).await;
        let there = clock.clone();
        let seen = std::thread::spawn(move || there.now()).join().unwrap();
        assert_eq!([seen, clock.now()], [start + hour; 2]);
    }

    #[test]
    fn arithmetic_saturates() {
        assert_eq!(Moment(1) + Duration::MAX, Moment::NEVER);
        assert_eq!(Moment(1).since(Moment(2)), Duration::ZERO);
    }
}
