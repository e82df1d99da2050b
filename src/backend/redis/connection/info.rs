//! `ServerInfo`, which is what a server reports about itself in `INFO` and `TIME`.
//!
//! A connection for locks reads it once, in the same round trip that enables pushes. Over RESP2 it is
//! not read, because that may be a proxy which closes the connection on an unknown command. Whatever
//! a server does not reveal is assumed to be harmless.

use redis::InfoDict;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::error_class::is_rejection;
use crate::backend::redis::connection::server_time::ClockError;
use crate::error::Fault;

const RUN_ID_LENGTH: usize = 40;
/// The role of a KeyDB server that replicates another server while it accepts writes itself.
pub(crate) const ACTIVE_REPLICA: &str = "active-replica";

/// The parts of `INFO` that matter for locks.
#[derive(Debug, Default)]
pub(crate) struct ServerInfo {
    /// The random ID that the server generated at startup.
    pub(crate) run_id: Option<String>,
    /// In seconds. It can be negative if the server's clock was set back.
    pub(crate) uptime: Option<i64>,
    pub(crate) is_loading: bool,
    pub(crate) is_cluster_node: bool,
    /// Whether the server may have started from persisted data.
    pub(crate) may_have_old_data: bool,
    /// The `maxmemory-policy`, if the server may evict locks.
    pub(crate) eviction: Option<String>,
    pub(crate) is_writable_replica: bool,
    pub(crate) replication: Replication,
    /// Only set by [`Connection::inspect`].
    pub(crate) clock_error: Option<ClockError>,
}

/// What a master reports about its replicas.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Replication {
    /// Whether the server keeps a backlog, which it starts when its first replica connects.
    pub(crate) has_backlog: bool,
    /// Whether a replica is connected, in any state.
    pub(crate) is_listed: bool,
    /// Whether a replica has loaded its data, and has reported to the master in the last two seconds.
    pub(crate) is_online: bool,
    /// Whether the server is a master with a backlog, which nothing follows any more.
    pub(crate) is_abandoned: bool,
}

impl Replication {
    pub(crate) const ONLINE: Self = Self {
        has_backlog: true,
        is_listed: true,
        is_online: true,
        is_abandoned: false,
    };

    fn parse(info: &InfoDict) -> Self {
        let number = |field: &str| info.get::<u64>(field);
        let has = |line: &str, field: &str| line.split(',').any(|other| other == field);
        let lines = (0..).map_while(|index: u32| info.get::<String>(&format!("slave{index}")));
        // `redis-cli --replica` and the placeholder of Redis Software have no port.
        let listed: Vec<_> = lines.filter(|line| !has(line, "port=0")).collect();
        let is_online = |line: &String| {
            // A replica reports once a second, and has no offset while it is loading.
            let is_loaded = !has(line, "offset=0") || number("master_repl_offset") == Some(0);
            has(line, "state=online") && is_loaded && (has(line, "lag=0") || has(line, "lag=1"))
        };
        let has_backlog = number("repl_backlog_active") == Some(1);
        let is_master = info
            .get::<String>("role")
            .is_some_and(|role| role == "master");
        Self {
            has_backlog,
            is_listed: !listed.is_empty(),
            is_online: listed.iter().any(is_online),
            is_abandoned: is_master && has_backlog && number("connected_slaves") == Some(0),
        }
    }
}

impl ServerInfo {
    fn parse(info: &InfoDict) -> Self {
        let text = |field: &str| info.get::<String>(field);
        let is_zero = |field: &str| info.get(field) == Some(0);
        // A placeholder would make different servers look the same.
        let is_real = |id: &String| id.len() == RUN_ID_LENGTH && id.bytes().any(|c| c != b'0');
        let has_memory_limit = text("maxmemory").is_some_and(|limit| limit != "0");
        let evidence_of_data = ["rdb_last_load_keys_loaded", "aof_enabled", "loading"];
        Self {
            run_id: text("run_id").filter(is_real),
            uptime: info.get("uptime_in_seconds"),
            is_loading: info.get("loading") == Some(1),
            is_cluster_node: info.get("cluster_enabled") == Some(1),
            may_have_old_data: !evidence_of_data.into_iter().all(is_zero),
            eviction: text("maxmemory_policy")
                .filter(|policy| has_memory_limit && policy != "noeviction"),
            is_writable_replica: match text("role").as_deref() {
                Some("slave") => is_zero("slave_read_only"),
                role => role == Some(ACTIVE_REPLICA),
            },
            replication: Replication::parse(info),
            clock_error: None,
        }
    }
}

impl Connection {
    /// Asks the server about itself. Fails if it refuses.
    pub(crate) async fn require_info(&self, deadline: Instant) -> Result<ServerInfo, Fault> {
        let reply = self.request(&redis::cmd("INFO"), deadline).await?;
        let info = redis::from_redis_value(reply);
        Ok(info
            .map(|info| ServerInfo::parse(&info))
            .unwrap_or_default())
    }

    /// Like [`require_info`](Self::require_info), but a refusal just reveals nothing.
    pub(crate) async fn fetch_info(&self, deadline: Instant) -> Result<ServerInfo, Fault> {
        match self.require_info(deadline).await {
            Err(fault) if is_rejection(&fault) => Ok(ServerInfo::default()),
            outcome => outcome,
        }
    }

    /// Like [`fetch_info`](Self::fetch_info), but also reads the server's clock.
    pub(crate) async fn inspect(&self, deadline: Instant) -> Result<ServerInfo, Fault> {
        let (info, clock) = (self.fetch_info(deadline), self.compare_clocks(deadline));
        let (info, clock_error) = tokio::join!(biased; info, clock);
        Ok(ServerInfo {
            clock_error,
            ..info?
        })
    }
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
            ("", None),
        ] {
            assert_eq!(parse(fields).eviction.as_deref(), policy, "{fields}");
        }
    }

    #[test]
    fn only_a_loaded_replica_that_has_just_reported_is_online() {
        for (replica, is_listed, is_online) in [
            ("ip=a,port=1,state=online,offset=9,lag=1", true, true),
            ("ip=a,port=1,state=online,offset=9,lag=2", true, false),
            ("ip=a,port=1,state=online,offset=9,lag=10", true, false),
            ("ip=a,port=1,state=online,offset=0,lag=0", true, false),
            ("ip=a,port=1,state=wait_bgsave,offset=0,lag=0", true, false),
            ("ip=a,port=0,state=online,offset=9,lag=0", false, false),
        ] {
            let found = parse(&format!("master_repl_offset:9 slave0:{replica}")).replication;
            assert_eq!(
                (found.is_listed, found.is_online),
                (is_listed, is_online),
                "{replica}"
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
            assert_eq!(parse(fields).is_writable_replica, is_writable, "{fields}");
        }
    }
}
