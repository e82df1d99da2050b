//! Uses node IDs to check whether a server belongs to our cluster.
//!
//! The address alone is not enough. After a master is removed, its address may be reused by a
//! server in a different cluster, which would grant locks that are already held in ours.

use std::collections::HashSet;

use redis::Value;

/// The IDs of some of the nodes in a cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct Members(HashSet<String>);

impl Members {
    /// Collects the IDs of the masters and replicas in a `CLUSTER SLOTS` reply.
    pub(super) fn from_slots_reply(reply: &Value) -> Self {
        let ranges = reply.as_sequence().unwrap_or_default().iter();
        let nodes = ranges.filter_map(Value::as_sequence).flatten();
        let ids = nodes.filter_map(|node| node.as_sequence()?.get(2));
        let ids = ids.filter_map(|id| redis::from_redis_value_ref(id).ok());
        Self(ids.collect())
    }

    /// Collects the IDs of all nodes in a `CLUSTER NODES` reply, including masters without slots.
    pub(super) fn all(reply: &Value) -> Self {
        let nodes: String = redis::from_redis_value_ref(reply).unwrap_or_default();
        let ids = nodes.lines().filter_map(|line| line.split(' ').next());
        Self(ids.map(str::to_owned).collect())
    }

    /// Returns `true` if no IDs are known, either because we have no slot map yet or because the
    /// servers do not report IDs.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `true` if `others` could belong to the same cluster as these nodes.
    pub(super) fn may_be_same_cluster(&self, others: &Self) -> bool {
        self.is_empty() || !self.0.is_disjoint(&others.0)
    }
}
