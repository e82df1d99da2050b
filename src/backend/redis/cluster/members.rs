//! Tells the servers of a cluster from strangers, by the IDs of their nodes.
//!
//! An address proves nothing: that of a master which is gone can be given to a server of another cluster,
//! which would grant each lock a second time.

use std::collections::HashSet;

use redis::Value;

/// The IDs of some nodes of one cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct Members(HashSet<String>);

impl Members {
    /// The masters and replicas in a reply to `CLUSTER SLOTS`.
    pub(super) fn with_slots(reply: &Value) -> Self {
        let ranges = reply.as_sequence().unwrap_or_default().iter();
        let nodes = ranges.filter_map(Value::as_sequence).flatten();
        let ids = nodes.filter_map(|node| node.as_sequence()?.get(2));
        let ids = ids.filter_map(|id| redis::from_redis_value_ref(id).ok());
        Self(ids.collect())
    }

    /// All nodes in a reply to `CLUSTER NODES`, including masters without slots.
    pub(super) fn all(reply: &Value) -> Self {
        let nodes: String = redis::from_redis_value_ref(reply).unwrap_or_default();
        let ids = nodes.lines().filter_map(|line| line.split(' ').next());
        Self(ids.map(str::to_owned).collect())
    }

    /// Whether no ID is known: there has been no slot map yet, or the servers name no IDs.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `others` may be nodes of the same cluster.
    pub(super) fn may_be_with(&self, others: &Self) -> bool {
        self.is_empty() || !self.0.is_disjoint(&others.0)
    }
}
