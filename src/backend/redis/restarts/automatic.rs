//! The short grace period for a server that this process has not seen at its address before.
//!
//! A new server cannot be told from one that has lost its keys, and a whole TTL is too long to wait for
//! every new server. Instead of waiting for the old leases to expire, we wait for their holders to find
//! out. A restart closes their connections, and they then check their leases at least once a second
//! until the server answers. Unlike P15, this does not cover a holder that misses the restart.
//!
//! The period counts from when this process could first use the server, rather than from its start.
//! Until it has loaded its data, or a load balancer has admitted it, holders cannot ask it either.
//!
//! A replica that was promoted while the old master still granted locks lacks their keys too. We know of
//! such locks if it has just taken an unconfirmed write from us. Their holders find out at their next renewal.
//!
//! A closed connection is no sign of a restart, because proxies close idle ones. Each new connection asks
//! the server instead. If it hides both its `run_id` and its uptime, we can only suspect a restart: when an
//! attempt to connect has failed, when it is loading, or when its [`StartHint`] has changed.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
// Use the system clock, because tests can pause tokio's.
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use uuid::Uuid;

use crate::backend::redis::connection::facts::info::ServerInfo;
use crate::backend::redis::connection::facts::start_hint::StartHint;
use crate::backend::redis::restarts::period::{remaining_grace, report_grace};
use crate::backend::{GraceCause, InGrace};
use crate::util::fork::PerProcess;

/// Twice the longest time that a holder leaves between two attempts to reconnect and check.
const GRACE: Duration = Duration::from_secs(2);
/// A cluster node refuses holders too for its first 2 s.
const CLUSTER_GRACE: Duration = Duration::from_secs(4);
/// With the default TTL, a holder has tried to renew its lease by then. Only that tells it of a new master
/// or, over RESP2, of a closed connection.
const RENEWAL_GRACE: Duration = Duration::from_secs(4);
/// A server that has been up for longer needs no grace, because leases with the default TTL have expired.
const YOUNG: Duration = Duration::from_secs(10);
/// Replaces [`YOUNG`] if we have seen another process at the address, so that this is no first start.
const YOUNG_AFTER_RESTART: Duration = Duration::from_secs(60);
/// A server that hides its `run_id` or its uptime can look new on every connection, and a proxy can close
/// each of them during its grace period. After this many periods in a row, we let requests through.
const MAX_PERIODS_IN_A_ROW: u32 = 3;
/// Addresses come and go, as in Kubernetes. Forgetting one only makes its server look new to us.
const MAX_ADDRESSES: usize = 1024;

/// All lockers share one period for each start of a server, so that a process only waits once. Even those
/// that do not wait add what they see.
static STARTS: PerProcess<Mutex<Starts>> = PerProcess::new(Mutex::default);

/// Returns the number of the last [mark](StartHint::Mark) at the address.
pub(crate) fn last_mark(server: &str) -> Arc<AtomicU64> {
    // Unlike `fastrand`, this differs between the children of a fork.
    let random = || Arc::new(AtomicU64::new(Uuid::new_v4().as_u64_pair().0 / 2));
    let mut starts = STARTS.get().lock();
    Arc::clone(starts.address(server).last_mark.get_or_insert_with(random))
}

/// Records that a connection to the server could not be opened.
pub(crate) fn on_unavailable(server: &str) {
    STARTS.get().lock().address(server).last_outage = Some(Instant::now());
}

/// Records whether the server has taken its latest write without its replica.
pub(crate) fn on_write(server: &str, is_unreplicated: bool) {
    if let Some(address) = STARTS.get().lock().0.get_mut(server) {
        address.last_unreplicated = is_unreplicated.then(Instant::now);
    }
}

/// Records what a server has reported, and returns what is left of its grace period if that `applies`.
/// The first such caller reports the period, even if the server is still loading.
pub(super) fn grace(
    server: &Arc<str>,
    info: &ServerInfo,
    applies: impl FnOnce(&InGrace) -> bool,
) -> Option<InGrace> {
    let mut starts = STARTS.get().lock();
    // Read the clock under the lock, or another connection's empty period could end after `now`.
    let now = Instant::now();
    let start = starts.address(server).meet(info, now);
    let remaining = start.remaining(now);
    let grace = InGrace::until(tokio::time::Instant::now() + remaining, false, start.cause);
    if remaining.is_zero() || !applies(&grace) {
        return None;
    }
    let was_reported = mem::replace(&mut start.is_reported, true);
    drop(starts);
    if !was_reported {
        report_grace(Arc::clone(server), remaining, grace.cause);
    }
    Some(grace)
}

/// What we know about the last start of the server at each address.
#[derive(Default)]
struct Starts(BTreeMap<Box<str>, Address>);

#[derive(Default)]
struct Address {
    last: Option<Start>,
    last_mark: Option<Arc<AtomicU64>>,
    /// When an attempt to connect last failed, unless one has succeeded since.
    last_outage: Option<Instant>,
    /// When a write last went without a replica, unless one has confirmed a write since.
    last_unreplicated: Option<Instant>,
}

struct Start {
    /// What the server reported when we first met it.
    run_id: Option<String>,
    uptime: Option<i64>,
    hint: Option<StartHint>,
    seen: Instant,
    cause: GraceCause,
    grace: Duration,
    /// When the grace period began. This is not set while the server is loading its data.
    usable_since: Option<Instant>,
    periods_in_a_row: u32,
    is_reported: bool,
}

impl Starts {
    fn address(&mut self, server: &str) -> &mut Address {
        if self.0.len() >= MAX_ADDRESSES && !self.0.contains_key(server) {
            let seen = |address: &Address| address.last.as_ref().map(|last| last.seen);
            let oldest = self.0.iter().min_by_key(|(_, address)| seen(address));
            let oldest = oldest.map(|(name, _)| name.clone());
            self.0.retain(|name, _| Some(name) != oldest.as_ref());
        }
        self.0.entry(server.into()).or_default()
    }
}

impl Address {
    /// Returns the start of the server that has just reported `info`.
    fn meet(&mut self, info: &ServerInfo, now: Instant) -> &mut Start {
        let had_outage = (self.last_outage.take()).is_some_and(|it| now < it + YOUNG_AFTER_RESTART);
        let start = match self.last.take() {
            Some(last) if last.is_same(info, had_outage, now) => last,
            last => self.new_start(last.as_ref(), info, had_outage, now),
        };
        let start = self.last.insert(start);
        start.hint = info.start_hint.clone().or(start.hint.take());
        if !info.is_loading {
            // Nothing tells an idle connection when loading ends.
            let latest = start.seen + YOUNG_AFTER_RESTART;
            start.usable_since.get_or_insert(now.min(latest));
        }
        start
    }

    fn new_start(
        &self,
        last: Option<&Start>,
        info: &ServerInfo,
        had_outage: bool,
        now: Instant,
    ) -> Start {
        let young = last.map_or(YOUNG, |_| YOUNG_AFTER_RESTART);
        let grace = if info.is_cluster_node {
            CLUSTER_GRACE
        } else if info.is_over_resp2 {
            RENEWAL_GRACE
        } else {
            GRACE
        };
        let has_unreplicated_leases = self.last_unreplicated.is_some_and(|it| now < it + YOUNG);
        let (cause, grace) = match info.uptime {
            _ if has_unreplicated_leases => (GraceCause::Switchover, RENEWAL_GRACE),
            Some(uptime) => (GraceCause::Start, grace.min(remaining_grace(young, uptime))),
            None if had_outage || info.is_loading || last.is_some() => {
                (GraceCause::Suspicion, grace)
            }
            None => (GraceCause::Start, Duration::ZERO),
        };
        Start {
            run_id: info.run_id.clone(),
            uptime: info.uptime,
            hint: None,
            seen: now,
            cause,
            grace,
            usable_since: None,
            periods_in_a_row: last.map_or(0, |last| last.recent_periods(now)) + 1,
            is_reported: false,
        }
    }
}

impl Start {
    fn remaining(&self, now: Instant) -> Duration {
        self.usable_since.unwrap_or(now) + self.grace - now
    }

    /// Returns how many periods in a row a new one would follow.
    fn recent_periods(&self, now: Instant) -> u32 {
        let end = self.usable_since.unwrap_or(now) + self.grace;
        let is_recent = !self.grace.is_zero() && now < end + GRACE;
        if is_recent { self.periods_in_a_row } else { 0 }
    }

    /// Returns `true` if the server that has just reported `info` has not restarted since this start.
    fn is_same(&self, info: &ServerInfo, had_outage: bool, now: Instant) -> bool {
        match (&info.run_id, info.uptime) {
            (Some(_), Some(_)) => info.run_id == self.run_id,
            // A period that has not begun covers another restart too.
            _ if self.usable_since.is_none() => true,
            _ if self.recent_periods(now) >= MAX_PERIODS_IN_A_ROW => true,
            (Some(_), None) => info.run_id == self.run_id,
            // Rounding never takes the growth below the elapsed whole seconds. A restart after the first
            // grace period always does, so any more tolerance there could hide one.
            (None, Some(uptime)) => {
                let growth = uptime.saturating_sub(self.uptime.unwrap_or(0));
                let elapsed = (now - self.seen).as_secs().cast_signed();
                (elapsed..=elapsed + 2).contains(&growth)
            }
            (None, None) => {
                let both = info.start_hint.as_ref().zip(self.hint.as_ref());
                !had_outage && !info.is_loading && both.is_none_or(|(new, old)| new == old)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(
        starts: &mut Starts,
        server: &str,
        run_id: &str,
        uptime: i64,
        now: Instant,
    ) -> Duration {
        let info = ServerInfo {
            run_id: Some(run_id.to_owned()),
            uptime: Some(uptime),
            ..ServerInfo::default()
        };
        starts.address(server).meet(&info, now).remaining(now)
    }

    #[test]
    fn only_a_young_server_has_a_grace_period_and_only_once() {
        let (mut starts, now) = (Starts::default(), Instant::now());
        assert_eq!(wait(&mut starts, "new", "a", 9, now), GRACE);
        assert_eq!(
            wait(&mut starts, "new", "a", 0, now + GRACE),
            Duration::ZERO
        );
        assert_eq!(wait(&mut starts, "old", "b", 15, now), Duration::ZERO);
        assert_eq!(wait(&mut starts, "old", "c", 59, now), GRACE);
        assert_eq!(wait(&mut starts, "old", "d", 62, now), Duration::ZERO);
    }

    #[test]
    fn a_server_that_hides_its_start_has_one_grace_period_after_each_recent_outage() {
        let (mut address, start) = (Address::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut wait_after = |outage: Option<u64>, now: u64| {
            address.last_outage = outage.map(at);
            (address.meet(&ServerInfo::default(), at(now))).remaining(at(now))
        };
        assert_eq!(wait_after(None, 0), Duration::ZERO);
        assert_eq!(wait_after(Some(5), 6), GRACE);
        assert_eq!(wait_after(None, 7), GRACE / 2);
        assert_eq!(wait_after(Some(20), 81), Duration::ZERO);
    }

    /// Redis subtracts whole seconds, so the phase of each start matters.
    #[test]
    fn the_uptime_reveals_any_restart_after_the_first_grace_period() {
        for (born, met, elapsed) in (0..1000).map(|n| (n % 10, n / 10 % 10, 21 + n / 100)) {
            let wait_if_started_at = |started: u64| {
                let (mut address, zero) = (Address::default(), Instant::now());
                let mut meet = |started: u64, tenths: u64| {
                    let info = ServerInfo {
                        uptime: Some((tenths / 10 - started / 10).cast_signed()),
                        ..ServerInfo::default()
                    };
                    let now = zero + Duration::from_millis(100 * tenths);
                    address.meet(&info, now).remaining(now)
                };
                meet(born, born + met);
                meet(started, born + met + elapsed)
            };
            let waits = [born, born + 20].map(wait_if_started_at);
            assert_eq!(waits, [Duration::ZERO, GRACE], "{born} {met} {elapsed}");
        }
    }

    #[test]
    fn a_server_that_always_looks_new_gets_three_periods_in_a_row() {
        for (has_id, uptime) in [(false, None), (false, Some(0)), (true, None)] {
            let (mut address, start) = (Address::default(), Instant::now());
            let is_paused = [0, 2, 4, 6, 7, 8].map(|second| {
                let now = start + Duration::from_secs(second);
                let info = ServerInfo {
                    run_id: has_id.then(|| second.to_string()),
                    uptime,
                    ..ServerInfo::default()
                };
                address.last_outage = Some(now);
                !address.meet(&info, now).remaining(now).is_zero()
            });
            assert_eq!(is_paused, [true, true, true, false, false, true]);
        }
    }

    #[test]
    fn the_uptime_tells_the_starts_of_a_server_without_a_run_id_apart() {
        let (mut starts, start) = (Starts::default(), Instant::now());
        let mut wait = |seconds, uptime| {
            let now = start + Duration::from_secs(seconds);
            let info = ServerInfo {
                uptime: Some(uptime),
                ..ServerInfo::default()
            };
            starts.address("a").meet(&info, now).remaining(now)
        };
        assert_eq!(wait(0, 0), GRACE);
        assert_eq!(wait(5, 5), Duration::ZERO);
        assert_eq!(wait(100, 30), GRACE);
    }

    #[test]
    fn a_new_master_has_a_grace_period_for_10_seconds_after_an_unreplicated_write() {
        for (age, expected) in [(9, RENEWAL_GRACE), (10, Duration::ZERO)] {
            let (mut starts, start) = (Starts::default(), Instant::now());
            let now = start + Duration::from_secs(age);
            wait(&mut starts, "address", "old", 1000, start);
            starts.address("address").last_unreplicated = Some(start);
            assert_eq!(
                wait(&mut starts, "address", "old", 1000, now),
                Duration::ZERO
            );
            assert_eq!(wait(&mut starts, "address", "new", 1000, now), expected);
        }
    }

    #[test]
    fn the_oldest_addresses_are_forgotten() {
        let (mut starts, mut now) = (Starts::default(), Instant::now());
        for number in 0..=MAX_ADDRESSES {
            now += GRACE;
            wait(&mut starts, &number.to_string(), "a", 0, now);
        }
        assert_eq!(starts.0.len(), MAX_ADDRESSES);
        assert!(!starts.0.contains_key("0"));
    }
}
