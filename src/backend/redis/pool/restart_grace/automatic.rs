//! The grace period of lockers that do not set `restart_grace`.
//!
//! A new server cannot be told from one that has lost its keys, and a whole TTL is too long to wait for
//! every new server. Instead of waiting for the old leases to expire, we wait for their holders to find
//! out. A restart closes their connections, and they then check their leases at least once a second
//! until the server answers. Unlike P15, this does not cover a holder that misses the restart.
//!
//! The period counts from when this process could first use the server, rather than from its start.
//! Until it has loaded its data, or a load balancer has admitted it, holders cannot ask it either.

use std::collections::BTreeMap;
use std::sync::Arc;
// Use the system clock, because tests can pause tokio's.
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::backend::InGrace;
use crate::backend::redis::connection::info::ServerInfo;
use crate::backend::redis::pool::restart_grace::{remaining_grace, report_grace};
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

/// Returns what is left of the server's grace period. There is none if it does not report its start.
pub(super) fn grace(server: &Arc<str>, info: &ServerInfo) -> Option<InGrace> {
    // All lockers share one period for each start of a server, so that a process only waits once.
    static STARTS: PerProcess<Mutex<Starts>> = PerProcess::new(Mutex::default);
    let now = Instant::now();
    let (end, is_new) = STARTS.get().lock().end_of_grace(server, info, now)?;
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

/// For each address, the last `run_id` that we have seen there, and when its grace period ends.
#[derive(Default)]
struct Starts(BTreeMap<Arc<str>, (String, Instant)>);

impl Starts {
    /// Returns when the grace period ends, and whether we see this start for the first time.
    fn end_of_grace(
        &mut self,
        server: &Arc<str>,
        info: &ServerInfo,
        now: Instant,
    ) -> Option<(Instant, bool)> {
        let (run_id, uptime) = (info.run_id.as_ref()?, info.uptime?);
        let young = match self.0.get(server) {
            Some((known, end)) if known == run_id => return Some((*end, false)),
            Some(_) => YOUNG_AFTER_RESTART,
            None => YOUNG,
        };
        let grace = if info.is_cluster_node {
            CLUSTER_GRACE
        } else {
            GRACE
        };
        let end = now + grace.min(remaining_grace(young, uptime));
        self.0.insert(Arc::clone(server), (run_id.clone(), end));
        if self.0.len() > MAX_ADDRESSES {
            let (oldest, _) = self.0.iter().min_by_key(|(_, (_, end))| *end)?;
            self.0.remove(&Arc::clone(oldest));
        }
        Some((end, true))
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
        starts.end_of_grace(&server.into(), &info, now).unwrap().0 - now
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
