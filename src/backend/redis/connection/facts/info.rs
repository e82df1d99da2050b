//! `ServerInfo`, which is what a server reports about itself in `INFO` and `TIME`.

use std::time::Duration;

use redis::InfoDict;

use crate::backend::redis::connection::facts::data_age::latest_start;
use crate::backend::redis::connection::facts::server_time::ClockError;
use crate::backend::redis::connection::facts::start_hint::StartHint;
use crate::error::Fault;

/// No grant relies on an older answer.
pub(crate) const MAX_INFO_AGE: Duration = Duration::from_secs(60);
const RUN_ID_LENGTH: usize = 40;
/// The role of a KeyDB server that replicates another server while it accepts writes itself.
const ACTIVE_REPLICA: &str = "active-replica";

/// The parts of `INFO` that matter for locks.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerInfo {
    /// The random ID that the server generated at startup.
    pub(crate) run_id: Option<String>,
    /// Stands in for that ID if `INFO` is refused.
    pub(crate) start_hint: Option<StartHint>,
    /// In seconds. It can be negative if the server's clock was set back.
    pub(crate) uptime: Option<i64>,
    pub(crate) is_loading: bool,
    pub(crate) is_cluster_node: bool,
    pub(crate) is_over_resp2: bool,
    /// If the server may have started from persisted data, [when](latest_start) it did.
    pub(crate) restored_by: Option<u64>,
    /// The `maxmemory-policy`, if the server may evict locks.
    pub(crate) eviction: Option<String>,
    pub(crate) role: Option<Role>,
    pub(crate) is_writable_replica: bool,
    /// Whether `INFO` tells us about the replicas. If not, they have to be probed.
    pub(crate) counts_replicas: bool,
    pub(crate) replicas: Replicas,
    /// Whether a replica is online but has no port, so that it cannot be promoted as far as we know.
    pub(crate) has_portless_replica: bool,
    /// Whether the server has sent its data to a replica or a backup, or has been a replica itself.
    pub(crate) has_replicated: bool,
    /// Whether the server has been a replica since it started.
    pub(crate) was_replica: bool,
    /// Whether an idle server leaves a replica's acknowledgement until its next tick, as Redis 8.6 and later
    /// do with `io-threads`.
    pub(crate) defers_acknowledgements: bool,
    /// Whether the time in `INFO` suggests that the clocks should be compared.
    pub(crate) has_other_time: bool,
    /// The error with which the server has refused `INFO`, if it has.
    pub(crate) refusal: Option<Fault>,
    /// This comes from `TIME`.
    pub(crate) clock_error: Option<ClockError>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Master,
    Replica,
    Sentinel,
}

impl Role {
    /// Parses a role in `INFO`, `HELLO` or `ROLE`.
    pub(super) fn parse(name: &str) -> Option<Self> {
        match name {
            "master" => Some(Self::Master),
            "slave" | "replica" | ACTIVE_REPLICA => Some(Self::Replica),
            "sentinel" => Some(Self::Sentinel),
            _ => None,
        }
    }
}

/// What a server reports about its replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Replicas {
    /// The server has no backlog, which it would start for its first replica.
    #[default]
    None,
    /// The server has a backlog, but no replica. It is abandoned if nothing else follows it either.
    Unlisted { is_abandoned: bool },
    /// A replica is connected, but it is loading its data or has gone silent.
    Lagging,
    /// A replica has loaded its data, and has reported to the master in the last two seconds.
    Online,
    /// A replica is connected to a server such as Kvrocks, which does not report on it as Redis does.
    WithoutBacklog,
    /// The server is a replica itself.
    Demoted,
    /// The server does not say, so a short `WAIT` has asked whether a replica is connected.
    Probed { has_answered: bool },
}

impl Replicas {
    pub(crate) fn is_listed(self) -> bool {
        self == Self::Lagging || self.may_confirm()
    }

    /// Returns `true` if `WAIT` is worth trying.
    pub(crate) fn may_confirm(self) -> bool {
        matches!(self, Self::Online | Self::Probed { has_answered: true })
    }

    fn parse(info: &InfoDict) -> Self {
        let number = |field: &str| info.get::<u64>(field);
        let listed: Vec<_> = replica_lines(info).filter(|line| has_port(line)).collect();
        let has_backlog = number("repl_backlog_active") == Some(1);
        match (has_backlog, !listed.is_empty()) {
            (false, false) => Self::None,
            (false, true) => Self::WithoutBacklog,
            (true, false) => Self::Unlisted {
                is_abandoned: number("connected_slaves") == Some(0),
            },
            (true, true) if listed.iter().any(|line| is_online(line, info)) => Self::Online,
            (true, true) => Self::Lagging,
        }
    }
}

impl ServerInfo {
    /// Parses an answer that has just arrived.
    pub(super) fn parse(info: &InfoDict) -> Self {
        let text = |field: &str| info.get::<String>(field);
        let is_zero = |field: &str| info.get(field) == Some(0);
        let is_positive = |field: &str| info.get::<i64>(field) > Some(0);
        // A placeholder would make different servers look the same.
        let is_real = |id: &String| id.len() == RUN_ID_LENGTH && id.bytes().any(|c| c != b'0');
        // A service may hide its limit.
        let has_memory_limit = !is_zero("maxmemory");
        let evidence_of_data = ["rdb_last_load_keys_loaded", "aof_enabled", "loading"];
        let may_have_old_data = !evidence_of_data.into_iter().all(is_zero);
        let evidence_of_replica = ["sync_full", "sync_partial_ok", "second_repl_offset"];
        let uptime = info.get("uptime_in_seconds");
        let role = text("role").and_then(|name| Role::parse(&name));
        let is_replica = role == Some(Role::Replica);
        Self {
            run_id: text("run_id").filter(is_real),
            start_hint: None,
            uptime,
            is_loading: is_positive("loading"),
            is_cluster_node: is_positive("cluster_enabled"),
            is_over_resp2: false,
            restored_by: uptime.filter(|_| may_have_old_data).map(latest_start),
            eviction: text("maxmemory_policy")
                .map(|policy| policy.to_lowercase())
                .filter(|policy| has_memory_limit && policy != "noeviction"),
            role,
            is_writable_replica: (is_replica && is_zero("slave_read_only"))
                || text("role").as_deref() == Some(ACTIVE_REPLICA),
            counts_replicas: is_replica || text("connected_slaves").is_some(),
            replicas: match is_replica {
                true => Replicas::Demoted,
                false => Replicas::parse(info),
            },
            has_portless_replica: replica_lines(info)
                .any(|line| !has_port(&line) && is_online(&line, info)),
            has_replicated: evidence_of_replica.into_iter().any(is_positive),
            // Since Redis 7, the second offset can also come from a snapshot.
            was_replica: info
                .get("total_net_repl_input_bytes")
                .or(info.get("second_repl_offset"))
                > Some(0_i64),
            defers_acknowledgements: is_positive("io_threads_active")
                && text("redis_version").is_some_and(|version| threads_defer(&version)),
            has_other_time: info
                .get("server_time_usec")
                .is_some_and(ClockError::is_likely),
            refusal: None,
            clock_error: None,
        }
    }

    /// Returns what still holds after the server has refused to answer again. That must not make an
    /// unsuitable server acceptable.
    pub(super) fn after_refusal(&self, refusal: Fault) -> Self {
        Self {
            refusal: Some(refusal),
            has_other_time: false,
            is_loading: false,
            role: None,
            counts_replicas: false,
            replicas: Replicas::None,
            ..self.clone()
        }
    }
}

fn replica_lines(info: &InfoDict) -> impl Iterator<Item = String> {
    (0..).map_while(|index: u32| info.get(&format!("slave{index}")))
}

/// Returns `false` for `redis-cli --replica`, a backup, and the placeholder of Redis Software.
fn has_port(replica: &str) -> bool {
    !replica.contains(",port=0,")
}

fn is_online(replica: &str, info: &InfoDict) -> bool {
    let has = |field: &str| replica.split(',').any(|other| other == field);
    // A replica reports once a second, and has no offset while it is loading.
    let is_loaded = !has("offset=0") || info.get("master_repl_offset") == Some(0);
    has("state=online") && is_loaded && (has("lag=0") || has("lag=1"))
}

/// Returns `true` if this version of Redis serves its replicas from its I/O threads. Valkey reports 7.2.
pub(super) fn threads_defer(version: &str) -> bool {
    let numbers = version.split('.').map_while(|it| it.parse::<u32>().ok());
    numbers.ge([8, 6])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(fields: &str) -> ServerInfo {
        ServerInfo::parse(&InfoDict::new(&fields.replace(' ', "\r\n")))
    }

    #[test]
    fn eviction_needs_a_memory_limit_and_an_eviction_policy() {
        for (fields, policy) in [
            ("maxmemory:0 maxmemory_policy:allkeys-lru", None),
            ("maxmemory:100 maxmemory_policy:noeviction", None),
            (
                "maxmemory:100 maxmemory_policy:volatile-ttl",
                Some("volatile-ttl"),
            ),
            (
                "maxmemory:100 maxmemory_policy:allkeys-lfu",
                Some("allkeys-lfu"),
            ),
            ("maxmemory_policy:volatile-lru", Some("volatile-lru")),
            ("", None),
        ] {
            assert_eq!(parse(fields).eviction.as_deref(), policy, "{fields}");
        }
    }

    #[test]
    fn only_a_loaded_replica_that_has_just_reported_is_online() {
        use Replicas::{Lagging, Online};
        let unlisted = Replicas::Unlisted {
            is_abandoned: false,
        };
        for (replica, expected) in [
            ("ip=a,port=1,state=online,offset=9,lag=1", Online),
            ("ip=a,port=1,state=online,offset=9,lag=2", Lagging),
            ("ip=a,port=1,state=online,offset=9,lag=10", Lagging),
            ("ip=a,port=1,state=online,offset=0,lag=0", Lagging),
            ("ip=a,port=1,state=wait_bgsave,offset=0,lag=0", Lagging),
            ("ip=a,port=0,state=online,offset=9,lag=0", unlisted),
        ] {
            let master = "role:master repl_backlog_active:1 master_repl_offset:9";
            let found = parse(&format!("{master} slave0:{replica}")).replicas;
            assert_eq!(found, expected, "{replica}");
        }
    }

    #[test]
    fn only_redis_8_6_or_later_with_io_threads_defers_acknowledgements() {
        for (fields, defers) in [
            ("redis_version:8.6.0 io_threads_active:1", true),
            ("redis_version:8.12.1 io_threads_active:1", true),
            ("redis_version:8.8.0 io_threads_active:0", false),
            ("redis_version:8.4.2 io_threads_active:1", false),
            ("redis_version:7.2.4 io_threads_active:1", false),
        ] {
            assert_eq!(parse(fields).defers_acknowledgements, defers, "{fields}");
        }
    }

    #[test]
    fn only_a_replica_that_is_not_read_only_is_writable() {
        for (fields, is_writable) in [
            ("role:slave slave_read_only:0", true),
            ("role:slave slave_read_only:1", false),
            ("role:master", false),
            ("", false),
        ] {
            assert_eq!(parse(fields).is_writable_replica, is_writable, "{fields}");
        }
    }
}
