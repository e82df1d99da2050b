//! Reads the facts in an answer to `INFO`.

use std::time::Instant;

use redis::InfoDict;

use crate::backend::Fences;
use crate::backend::redis::vetting::facts::{Fact, Facts, Replicas, Role, Signs, Why};
use crate::backend::redis::vetting::identity::Identity;

const RUN_ID_LENGTH: usize = 40;
/// The role of a KeyDB server that replicates another server while it accepts writes itself.
const ACTIVE_REPLICA: &str = "active-replica";

impl Facts {
    /// Parses an answer that has just arrived.
    pub(crate) fn parse(info: &InfoDict) -> Self {
        let text = |field: &str| info.get::<String>(field);
        let is_zero = |field: &str| info.get(field) == Some(0);
        let is_positive = |field: &str| info.get::<i64>(field) > Some(0);
        // A placeholder would make different servers look the same.
        let is_real = |id: &String| id.len() == RUN_ID_LENGTH && id.bytes().any(|c| c != b'0');
        // A service may hide its limit.
        let may_evict = |policy: &String| !is_zero("maxmemory") && policy != "noeviction";
        let policy = text("maxmemory_policy").map(|policy| policy.to_lowercase());
        let evidence_of_data = ["rdb_last_load_keys_loaded", "aof_enabled", "loading"];
        let may_have_old_data = !evidence_of_data.into_iter().all(is_zero);
        let evidence_of_replica = ["sync_full", "sync_partial_ok", "second_repl_offset"];
        // Since Redis 7, the second offset can also come from a snapshot.
        let received = info.get("total_net_repl_input_bytes");
        let uptime = info.get("uptime_in_seconds");
        let role = text("role").and_then(|name| Role::parse(&name));
        let is_replica = role == Some(Role::Replica);
        let replicas = text("connected_slaves").map(|_| parse_replicas(info));
        Self {
            identity: Identity {
                run_id: fact(text("run_id").filter(is_real)),
                uptime: fact(uptime),
                hint: None,
                seen: Instant::now(),
            },
            role: fact(role),
            replicas: fact(is_replica.then_some(Replicas::Demoted).or(replicas)),
            eviction: fact(policy.map(|policy| Some(policy).filter(may_evict))),
            clock_error: Fact::Hidden(Why::NotAsked),
            signs: Signs {
                is_loading: is_positive("loading"),
                is_cluster_node: is_positive("cluster_enabled"),
                is_over_resp2: false,
                is_writable_replica: (is_replica && is_zero("slave_read_only"))
                    || text("role").as_deref() == Some(ACTIVE_REPLICA),
                has_portless_replica: replica_lines(info)
                    .any(|line| !has_port(&line) && is_online(&line, info)),
                has_replicated: evidence_of_replica.into_iter().any(is_positive),
                was_replica: received.or(info.get("second_repl_offset")) > Some(0_i64),
                defers_acknowledgements: is_positive("io_threads_active")
                    && text("redis_version").is_some_and(|version| threads_defer(&version)),
                restored_by: uptime.filter(|_| may_have_old_data).map(latest_start),
            },
        }
    }
}

impl Role {
    /// Parses a role in `INFO`, `HELLO` or `ROLE`.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        match name {
            "master" => Some(Self::Master),
            "slave" | "replica" | ACTIVE_REPLICA => Some(Self::Replica),
            "sentinel" => Some(Self::Sentinel),
            _ => None,
        }
    }
}

fn fact<T>(field: Option<T>) -> Fact<T> {
    field.map_or(Fact::Hidden(Why::Omitted), Fact::Known)
}

/// Returns the latest time at which a server can have started, if it has just reported `uptime`.
fn latest_start(uptime: i64) -> u64 {
    // The reported uptime can be up to one second too high.
    let uptime = u64::try_from(uptime).unwrap_or(0).saturating_sub(1);
    wall_clock().saturating_sub(uptime.saturating_mul(1_000_000))
}

/// Returns the current time in microseconds, on the same scale as fencing tokens.
pub(crate) fn wall_clock() -> u64 {
    Fences::floor(1).first
}

fn parse_replicas(info: &InfoDict) -> Replicas {
    let number = |field: &str| info.get::<u64>(field);
    let listed: Vec<_> = replica_lines(info).filter(|line| has_port(line)).collect();
    let is_abandoned = number("connected_slaves") == Some(0);
    match (number("repl_backlog_active") == Some(1), !listed.is_empty()) {
        (false, false) => Replicas::NoBacklog,
        (false, true) => Replicas::WithoutBacklog,
        (true, false) => Replicas::Unlisted { is_abandoned },
        (true, true) if listed.iter().any(|line| is_online(line, info)) => Replicas::Online,
        (true, true) => Replicas::Lagging,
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
pub(crate) fn threads_defer(version: &str) -> bool {
    let numbers = version.split('.').map_while(|it| it.parse::<u32>().ok());
    numbers.ge([8, 6])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(fields: &str) -> Facts {
        Facts::parse(&InfoDict::new(&fields.replace(' ', "\r\n")))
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
            assert_eq!(
                parse(fields).eviction_policy().map(String::as_str),
                policy,
                "{fields}"
            );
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
            let master =
                "role:master connected_slaves:1 repl_backlog_active:1 master_repl_offset:9";
            let found = parse(&format!("{master} slave0:{replica}")).replicas;
            assert_eq!(found.known(), Some(&expected), "{replica}");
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
            assert_eq!(
                parse(fields).signs.defers_acknowledgements,
                defers,
                "{fields}"
            );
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
            assert_eq!(
                parse(fields).signs.is_writable_replica,
                is_writable,
                "{fields}"
            );
        }
    }
}
