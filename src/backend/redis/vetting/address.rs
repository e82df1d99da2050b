//! What this process remembers about each address, and the default grace period that follows from it.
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
//! A closed connection is no sign of a restart, because proxies close idle ones. Each new connection
//! [compares](Identity::compare) its server with the last one instead. If it hides both its `run_id` and its
//! uptime, we can only suspect a restart: when an attempt to connect has failed, when it is loading, or when
//! its hint has changed.

use std::collections::HashMap;
use std::sync::Arc;
// Use the system clock, because tests can pause tokio's.
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use uuid::Uuid;

use crate::backend::redis::vetting::facts::{Facts, Role};
use crate::backend::redis::vetting::identity::{Identity, Sameness};
use crate::backend::{GraceCause, InGrace};
use crate::types::options::margin;
use crate::util::fork::PerProcess;

/// Twice the longest time that a holder leaves between two attempts to reconnect and check.
const RESTART_GRACE: Duration = Duration::from_secs(2);
/// A cluster node refuses holders too for its first 2 s.
const CLUSTER_GRACE: Duration = Duration::from_secs(4);
/// With the default TTL, a holder has tried to renew its lease by then. Only that tells it of a new master
/// or, over RESP2, of a closed connection.
const RENEWAL_GRACE: Duration = Duration::from_secs(4);
/// A server that has been up for longer needs no grace, because leases with the default TTL have expired.
const YOUNG: Duration = Duration::from_secs(10);
/// Replaces [`YOUNG`] if we have seen another process at the address, so that this is no first start.
const YOUNG_AFTER_RESTART: Duration = Duration::from_secs(60);
/// A lease with the default TTL that no replica has confirmed has expired by then.
const UNREPLICATED_FOR: Duration = Duration::from_secs(10);
/// An older failure to connect no longer suggests a restart.
const OUTAGE_COUNTS_FOR: Duration = Duration::from_secs(60);
/// Nothing tells an idle connection when its server has loaded its data, so we assume that it has by then.
const MAX_LOADING: Duration = Duration::from_secs(60);
/// A server that hides its `run_id` or its uptime can look new on every connection, and a proxy can close
/// each of them during its grace period. After this many periods in a row, we let requests through.
const MAX_PERIODS_IN_A_ROW: u32 = 3;
/// Periods that are further apart are not in a row.
const MAX_GAP_IN_A_ROW: Duration = Duration::from_secs(2);
/// Addresses come and go, as in Kubernetes. Forgetting one only makes its server look new to us.
const MAX_ADDRESSES: usize = 1024;

/// All lockers share one record for each address, so that a process only waits once for each start of a
/// server. Even those that do not wait add what they see.
#[derive(Default)]
pub(crate) struct Address {
    last: Option<Start>,
    /// The last server that has said that it is a master and has a `run_id`.
    last_master: Option<Identity>,
    /// The number of the last [mark](super::identity::Hint::Mark).
    pub(crate) last_mark: u64,
    /// When an attempt to connect last failed, unless one has succeeded since.
    pub(crate) last_outage: Option<Instant>,
    /// When a write last went without a replica, unless one has confirmed a write since.
    pub(crate) last_unreplicated: Option<Instant>,
    /// Whether the grace period of the last start has been logged.
    pub(crate) is_reported: bool,
}

/// What a new connection has met.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Meeting {
    First,
    Same,
    /// Another process, which may have lost the last one's keys.
    Restarted,
    /// A master that was running alongside the last one, which had this `run_id`.
    Replaced(String),
}

/// One start of a server, and its grace period.
struct Start {
    identity: Identity,
    cause: GraceCause,
    grace: Duration,
    /// When the grace period began. This is not set while the server is loading its data.
    usable_since: Option<Instant>,
    periods_in_a_row: u32,
}

type Records = HashMap<Arc<str>, Arc<Mutex<Address>>>;

impl Address {
    /// Returns the record of the address with this name.
    pub(crate) fn of(server: &Arc<str>) -> Arc<Mutex<Self>> {
        static RECORDS: PerProcess<Mutex<Records>> = PerProcess::new(Mutex::default);
        Self::find_or_add(&mut RECORDS.get().lock(), server)
    }

    fn find_or_add(records: &mut Records, server: &Arc<str>) -> Arc<Mutex<Self>> {
        if records.len() >= MAX_ADDRESSES && !records.contains_key(server) {
            // Keep those that have a connection.
            records.retain(|_, record| Arc::strong_count(record) > 1);
        }
        Arc::clone(records.entry(Arc::clone(server)).or_insert_with(|| {
            let record = Arc::<Mutex<Self>>::default();
            // Unlike `fastrand`, this differs between the children of a fork.
            record.lock().last_mark = Uuid::new_v4().as_u64_pair().0 / 2;
            record
        }))
    }

    /// Records the server that a new connection has met, and begins a grace period if it needs one.
    pub(crate) fn meet(&mut self, facts: &Facts, now: Instant) -> Meeting {
        let had_outage = (self.last_outage.take()).is_some_and(|it| now < it + OUTAGE_COUNTS_FOR);
        let is_suspect = had_outage || facts.signs.is_loading;
        let meeting = match &self.last {
            Some(last) if last.is_same(&facts.identity, is_suspect, now) => Meeting::Same,
            Some(_) => Meeting::Restarted,
            None => Meeting::First,
        };
        let start = match &mut self.last {
            Some(last) if meeting == Meeting::Same => last,
            _ => self.begin(facts, is_suspect, now),
        };
        start.identity.hint = facts.identity.hint.clone().or(start.identity.hint.take());
        if !facts.signs.is_loading {
            let latest = start.identity.seen + MAX_LOADING;
            start.usable_since.get_or_insert(now.min(latest));
        }
        self.old_master(facts).map_or(meeting, Meeting::Replaced)
    }

    /// Returns what is left of the default grace period for the server that was met last.
    pub(crate) fn grace(&self, now: Instant) -> Option<InGrace> {
        let start = self.last.as_ref()?;
        let remaining = Some(start.end(now) - now).filter(|it| !it.is_zero())?;
        let end = tokio::time::Instant::now() + remaining;
        Some(InGrace::until(end, false, start.cause))
    }

    /// Records a start that we have not met before.
    fn begin(&mut self, facts: &Facts, is_suspect: bool, now: Instant) -> &mut Start {
        let last = self.last.as_ref();
        let young = last.map_or(YOUNG, |_| YOUNG_AFTER_RESTART);
        let grace = match facts.signs {
            signs if signs.is_cluster_node => CLUSTER_GRACE,
            signs if signs.is_over_resp2 => RENEWAL_GRACE,
            _ => RESTART_GRACE,
        };
        let expiry = self.last_unreplicated.map(|time| time + UNREPLICATED_FOR);
        let (cause, grace) = match facts.identity.uptime.known() {
            _ if Some(now) < expiry => (GraceCause::Switchover, RENEWAL_GRACE),
            Some(&uptime) => (GraceCause::Start, grace.min(until_expired(young, uptime))),
            None if is_suspect || last.is_some() => (GraceCause::Suspicion, grace),
            None => (GraceCause::Start, Duration::ZERO),
        };
        self.is_reported = false;
        self.last.insert(Start {
            identity: facts.identity.clone(),
            cause,
            grace,
            usable_since: None,
            periods_in_a_row: last.map_or(0, |last| last.recent_periods(now)) + 1,
        })
    }

    /// Records a master. Returns the `run_id` of the last one if it has been replaced, rather than restarted.
    fn old_master(&mut self, facts: &Facts) -> Option<String> {
        let (new, is_master) = (&facts.identity, facts.role.known() == Some(&Role::Master));
        new.run_id.known().filter(|_| is_master)?;
        let old = self.last_master.replace(new.clone())?;
        // After a restart, the two have not been running at the same time. Allow for rounding.
        let elapsed = (new.seen - old.seen).as_secs().cast_signed();
        let was_running = facts.signs.was_replica || new.uptime.known() > Some(&(elapsed + 2));
        let is_replaced = was_running && new.compare(&old) == Sameness::Proven(false);
        old.run_id.known().filter(|_| is_replaced).cloned()
    }
}

impl Start {
    fn end(&self, now: Instant) -> Instant {
        self.usable_since.unwrap_or(now) + self.grace
    }

    /// Returns how many periods in a row a new one would follow.
    fn recent_periods(&self, now: Instant) -> u32 {
        let is_recent = !self.grace.is_zero() && now < self.end(now) + MAX_GAP_IN_A_ROW;
        if is_recent { self.periods_in_a_row } else { 0 }
    }

    /// Returns `true` if the server that has just reported `new` needs no other grace period than this one.
    fn is_same(&self, new: &Identity, is_suspect: bool, now: Instant) -> bool {
        let sameness = new.compare(&self.identity);
        let is_same = matches!(sameness, Sameness::Proven(true) | Sameness::Likely(true));
        match (new.run_id.known(), new.uptime.known()) {
            (Some(_), Some(_)) => is_same,
            // A period that has not begun covers another restart too.
            _ if self.usable_since.is_none() => true,
            _ if self.recent_periods(now) >= MAX_PERIODS_IN_A_ROW => true,
            (None, None) => !is_suspect && (is_same || sameness == Sameness::Unknown),
            _ => is_same,
        }
    }
}

/// Returns how long leases with this TTL can still run, if they began before a server that has been up for
/// `uptime` seconds.
pub(crate) fn until_expired(ttl: Duration, uptime: i64) -> Duration {
    // Redis computes its uptime from two timestamps in whole seconds, so it can be a second too high.
    let shortest_uptime = u64::try_from(uptime).unwrap_or(0).saturating_sub(1);
    (ttl + margin(ttl)).saturating_sub(Duration::from_secs(shortest_uptime))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::redis::vetting::facts::{Fact, Why};

    const NO_WAIT: Duration = Duration::ZERO;

    fn facts(run_id: Option<&str>, uptime: Option<i64>, now: Instant) -> Facts {
        let mut facts = Facts::hidden(&Why::Omitted);
        if let Some(run_id) = run_id {
            facts.identity.run_id = Fact::Known(run_id.to_owned());
        }
        if let Some(uptime) = uptime {
            facts.identity.uptime = Fact::Known(uptime);
        }
        facts.identity.seen = now;
        facts
    }

    impl Address {
        fn wait(&mut self, run_id: Option<&str>, uptime: Option<i64>, now: Instant) -> Duration {
            self.meet(&facts(run_id, uptime, now), now);
            self.last.as_ref().unwrap().end(now) - now
        }
    }

    #[test]
    fn p15_the_first_second_of_the_uptime_does_not_count() {
        let remaining = |uptime| until_expired(Duration::from_secs(10), uptime).as_millis();
        let uptimes = [i64::MIN, -1, 0, 1, 2, 11, 12, i64::MAX];
        let expected = [10_102, 10_102, 10_102, 10_102, 9_102, 102, 0, 0];
        assert_eq!(uptimes.map(remaining), expected);
    }

    #[test]
    fn only_a_young_server_has_a_grace_period_and_only_once() {
        let (mut new, mut old, now) = (Address::default(), Address::default(), Instant::now());
        assert_eq!(new.wait(Some("a"), Some(9), now), RESTART_GRACE);
        assert_eq!(new.wait(Some("a"), Some(0), now + RESTART_GRACE), NO_WAIT);
        assert_eq!(old.wait(Some("b"), Some(15), now), NO_WAIT);
        assert_eq!(old.wait(Some("c"), Some(59), now), RESTART_GRACE);
        assert_eq!(old.wait(Some("d"), Some(62), now), NO_WAIT);
    }

    #[test]
    fn a_server_that_hides_its_start_has_one_grace_period_after_each_recent_outage() {
        let (mut address, start) = (Address::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut wait_after = |outage: Option<u64>, now: u64| {
            address.last_outage = outage.map(at);
            address.wait(None, None, at(now))
        };
        assert_eq!(wait_after(None, 0), NO_WAIT);
        assert_eq!(wait_after(Some(5), 6), RESTART_GRACE);
        assert_eq!(wait_after(None, 7), RESTART_GRACE / 2);
        assert_eq!(wait_after(Some(20), 81), NO_WAIT);
    }

    /// Redis subtracts whole seconds, so the phase of each start matters.
    #[test]
    fn the_uptime_reveals_any_restart_after_the_first_grace_period() {
        for (born, met, elapsed) in (0..1000).map(|n| (n % 10, n / 10 % 10, 21 + n / 100)) {
            let wait_if_started_at = |started: u64| {
                let (mut address, zero) = (Address::default(), Instant::now());
                let mut meet = |started: u64, tenths: u64| {
                    let uptime = (tenths / 10 - started / 10).cast_signed();
                    address.wait(
                        None,
                        Some(uptime),
                        zero + Duration::from_millis(100 * tenths),
                    )
                };
                meet(born, born + met);
                meet(started, born + met + elapsed)
            };
            let waits = [born, born + 20].map(wait_if_started_at);
            assert_eq!(waits, [NO_WAIT, RESTART_GRACE], "{born} {met} {elapsed}");
        }
    }

    #[test]
    fn a_server_that_always_looks_new_gets_three_periods_in_a_row() {
        for (has_id, uptime) in [(false, None), (false, Some(0)), (true, None)] {
            let (mut address, start) = (Address::default(), Instant::now());
            let is_paused = [0, 2, 4, 6, 7, 8].map(|second| {
                let now = start + Duration::from_secs(second);
                let run_id = has_id.then(|| second.to_string());
                address.last_outage = Some(now);
                address.wait(run_id.as_deref(), uptime, now) != NO_WAIT
            });
            assert_eq!(is_paused, [true, true, true, false, false, true]);
        }
    }

    #[test]
    fn the_uptime_tells_the_starts_of_a_server_without_a_run_id_apart() {
        let (mut address, start) = (Address::default(), Instant::now());
        let mut wait = |seconds, uptime| {
            address.wait(None, Some(uptime), start + Duration::from_secs(seconds))
        };
        assert_eq!(wait(0, 0), RESTART_GRACE);
        assert_eq!(wait(5, 5), NO_WAIT);
        assert_eq!(wait(100, 30), RESTART_GRACE);
    }

    #[test]
    fn a_new_master_has_a_grace_period_for_10_seconds_after_an_unreplicated_write() {
        for (age, expected) in [(9, RENEWAL_GRACE), (10, NO_WAIT)] {
            let (mut address, start) = (Address::default(), Instant::now());
            let now = start + Duration::from_secs(age);
            address.wait(Some("old"), Some(1000), start);
            address.last_unreplicated = Some(start);
            assert_eq!(address.wait(Some("old"), Some(1000), now), NO_WAIT);
            assert_eq!(address.wait(Some("new"), Some(1000), now), expected);
        }
    }

    #[test]
    fn only_a_master_that_was_running_alongside_the_last_one_has_replaced_it() {
        let (mut address, start) = (Address::default(), Instant::now());
        let mut meet = |run_id, role, uptime, second| {
            let now = start + Duration::from_secs(second);
            let mut facts = facts(Some(run_id), Some(uptime), now);
            facts.role = Fact::Known(role);
            address.meet(&facts, now)
        };
        assert_eq!(meet("a", Role::Master, 100, 0), Meeting::First);
        assert_eq!(meet("a", Role::Master, 110, 10), Meeting::Same);
        assert_eq!(meet("b", Role::Master, 9, 20), Meeting::Restarted);
        // The address moves before the replica is promoted.
        assert_eq!(meet("c", Role::Replica, 100, 30), Meeting::Restarted);
        assert_eq!(
            meet("c", Role::Master, 101, 31),
            Meeting::Replaced("b".into())
        );
    }

    #[test]
    fn only_addresses_without_a_connection_are_forgotten() {
        let mut records = Records::new();
        let _in_use = Address::find_or_add(&mut records, &"in use".into());
        for number in 0..3 * MAX_ADDRESSES {
            Address::find_or_add(&mut records, &number.to_string().into());
            assert!(records.len() <= MAX_ADDRESSES && records.contains_key("in use"));
        }
    }
}
