//! The grace period of lockers that do not set `restart_grace`.
//!
//! A new server cannot be told from one that has lost its keys, and a whole TTL is too long to wait for
//! every new server. Instead of waiting for the old leases to expire, we wait for their holders to find
//! out. A restart closes their connections, and they then check their leases at least once a second
//! until the server answers. Unlike P15, this does not cover a holder that misses the restart.
//!
//! The period counts from when this process could first use the server, rather than from its start.
//! Until it has loaded its data, or a load balancer has admitted it, holders cannot ask it either.
//!
//! If a server hides its `run_id` or its uptime, any outage may have been a restart.

use std::collections::BTreeMap;
use std::sync::Arc;
// Use the system clock, because tests can pause tokio's.
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::backend::InGrace;
use crate::backend::redis::connection::facts::info::ServerInfo;
use crate::backend::redis::restarts::period::{remaining_grace, report_grace};
use crate::util::fork::PerProcess;

/// Twice the longest time that a holder leaves between two attempts to reconnect and check.
const GRACE: Duration = Duration::from_secs(2);
/// A cluster node refuses holders too for its first 2 s.
const CLUSTER_GRACE: Duration = Duration::from_secs(4);
/// A server that has been up for longer needs no grace, because leases with the default TTL have expired.
const YOUNG: Duration = Duration::from_secs(10);
/// Replaces [`YOUNG`] if we have seen another process at the address, so that this is no first start.
const YOUNG_AFTER_RESTART: Duration = Duration::from_secs(60);
/// Addresses come and go, as in Kubernetes. Forgetting one only makes its server look new to us.
const MAX_ADDRESSES: usize = 1024;

/// All lockers share one period for each start of a server, so that a process only waits once.
static STARTS: PerProcess<Mutex<Starts>> = PerProcess::new(Mutex::default);

/// Records that a connection to the server could not be opened.
pub(super) fn on_unavailable(server: &str) {
    let now = Instant::now();
    (STARTS.get().lock()).on_outage(server, now, now + YOUNG_AFTER_RESTART);
}

/// Records that a connection was lost at `time`. Proxies also close idle connections, so this only counts
/// until leases with the default TTL have expired.
pub(super) fn on_lost(server: &str, time: Instant) {
    STARTS.get().lock().on_outage(server, time, time + YOUNG);
}

/// Returns what is left of the server's grace period.
pub(super) fn grace(server: &Arc<str>, info: &ServerInfo) -> Option<InGrace> {
    let mut starts = STARTS.get().lock();
    // Read the clock under the lock, or another connection's empty period could end after `now`.
    let now = Instant::now();
    let (end, is_new) = starts.end_of_grace(server, info, now);
    drop(starts);
    let remaining = end
        .checked_duration_since(now)
        .filter(|left| !left.is_zero())?;
    if is_new {
        report_grace(Arc::clone(server), remaining);
    }
    Some(InGrace::until(
        tokio::time::Instant::now() + remaining,
        false,
    ))
}

/// What we know about the last start of the server at each address.
#[derive(Default)]
struct Starts(BTreeMap<Box<str>, Address>);

#[derive(Default)]
struct Address {
    last: Option<Start>,
    /// If there has been an outage since, until when a new connection assumes that it was a restart.
    suspect_until: Option<Instant>,
}

struct Start {
    run_id: Option<String>,
    seen: Instant,
    end_of_grace: Instant,
}

impl Starts {
    fn on_outage(&mut self, server: &str, time: Instant, suspect_until: Instant) {
        let address = self.address(server);
        if address.last.as_ref().is_none_or(|last| last.seen < time) {
            address.suspect_until = address.suspect_until.max(Some(suspect_until));
        }
    }

    /// Returns when the grace period ends, and whether we see this start for the first time.
    fn end_of_grace(&mut self, server: &str, info: &ServerInfo, now: Instant) -> (Instant, bool) {
        let address = self.address(server);
        let had_outage = address.suspect_until.take() > Some(now);
        let young = match &address.last {
            Some(last) if last.is_same(info, had_outage, now) => return (last.end_of_grace, false),
            Some(_) => YOUNG_AFTER_RESTART,
            None => YOUNG,
        };
        let grace = if info.is_cluster_node {
            CLUSTER_GRACE
        } else {
            GRACE
        };
        let end_of_grace = match info.uptime {
            Some(uptime) => now + grace.min(remaining_grace(young, uptime)),
            None if had_outage => now + grace,
            None => now,
        };
        address.last = Some(Start {
            run_id: info.run_id.clone(),
            seen: now,
            end_of_grace,
        });
        (end_of_grace, true)
    }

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

impl Start {
    /// Returns `true` if the server that has just reported `info` has not restarted since this start.
    fn is_same(&self, info: &ServerInfo, had_outage: bool, now: Instant) -> bool {
        match (&info.run_id, info.uptime) {
            (Some(_), Some(_)) => info.run_id == self.run_id,
            (_, uptime) => {
                let since_grace = (now - self.end_of_grace).as_secs();
                !had_outage && uptime.is_none_or(|uptime| uptime >= since_grace.cast_signed())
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
        starts.end_of_grace(server, &info, now).0 - now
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
    fn a_server_that_hides_its_uptime_has_one_grace_period_after_each_recent_outage() {
        let (mut starts, start) = (Starts::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut wait_after = |lost: Option<u64>, now: u64| {
            if let Some(lost) = lost {
                starts.on_outage("a", at(lost), at(lost) + YOUNG);
            }
            starts.end_of_grace("a", &ServerInfo::default(), at(now)).0 - at(now)
        };
        assert_eq!(wait_after(None, 0), Duration::ZERO);
        assert_eq!(wait_after(Some(5), 6), GRACE);
        assert_eq!(wait_after(Some(5), 7), GRACE / 2);
        assert_eq!(wait_after(Some(20), 31), Duration::ZERO);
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
            starts.end_of_grace("a", &info, now).0 - now
        };
        assert_eq!(wait(0, 0), GRACE);
        assert_eq!(wait(5, 4), Duration::ZERO);
        assert_eq!(wait(100, 30), GRACE);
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
