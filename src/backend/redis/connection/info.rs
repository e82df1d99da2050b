//! `ServerInfo`, which is what a server reports about itself in `INFO`.
//!
//! A connection for locks reads it once, in the same round trip that enables pushes. Over RESP2 it is
//! not read, because that may be a proxy which closes the connection on an unknown command. Whatever
//! a server does not reveal is assumed to be harmless.

use redis::InfoDict;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::error_class::is_rejection;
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
    /// Whether the server may have started from persisted data.
    pub(crate) may_have_old_data: bool,
    /// The `maxmemory-policy`, if the server may evict locks.
    pub(crate) eviction: Option<String>,
    pub(crate) is_writable_replica: bool,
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
            may_have_old_data: !evidence_of_data.into_iter().all(is_zero),
            eviction: text("maxmemory_policy")
                .filter(|policy| has_memory_limit && policy != "noeviction"),
            is_writable_replica: match text("role").as_deref() {
                Some("slave") => is_zero("slave_read_only"),
                role => role == Some(ACTIVE_REPLICA),
            },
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
