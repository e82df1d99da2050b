//! A node's view of its cluster, parsed from `CLUSTER NODES`, which all versions support.

use std::ops::RangeInclusive;

use crate::server::Server;

/// One line of `CLUSTER NODES`, which describes one node.
#[derive(Debug)]
pub(super) struct NodeLine {
    pub(super) id: String,
    /// The address, in the form `ip:port@bus_port`.
    pub(super) address: String,
    pub(super) flags: String,
    /// The ID of the node's master, or `-`.
    pub(super) master: String,
    pub(super) epoch: u64,
    link: String,
    pub(super) slots: Vec<RangeInclusive<u16>>,
}

/// What the nodes must agree on: a node's ID, its master's ID and its slots.
pub(super) type NodeSummary = (String, String, Vec<RangeInclusive<u16>>);

/// Returns a node's view of all nodes, which is empty if the node is not running.
pub(super) fn view(node: &Server) -> Vec<NodeLine> {
    if !node.is_running() {
        return Vec::new();
    }
    let answer: String = node.query(&["CLUSTER", "NODES"]).unwrap_or_default();
    answer.lines().map(NodeLine::parse).collect()
}

/// Reduces a view to what the nodes must agree on, in a canonical order.
pub(super) fn summarize(view: Vec<NodeLine>) -> Vec<NodeSummary> {
    let up = view.into_iter().filter(|line| !line.has_flag("fail"));
    let mut agreed: Vec<_> = up.map(|line| (line.id, line.master, line.slots)).collect();
    agreed.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    agreed
}

impl NodeLine {
    /// Parses `id address flags master ping pong epoch link slot slot …`.
    fn parse(line: &str) -> Self {
        let words: Vec<&str> = line.split_whitespace().collect();
        // `[slot->-id]` and `[slot-<-id]` are slots that are being migrated.
        let slots = words[8..].iter().filter(|word| !word.starts_with('['));
        Self {
            id: words[0].to_owned(),
            address: words[1].to_owned(),
            flags: words[2].to_owned(),
            master: words[3].to_owned(),
            epoch: words[6]
                .parse()
                .expect("the epoch in CLUSTER NODES should be a number"),
            link: words[7].to_owned(),
            slots: slots.map(|word| range(word)).collect(),
        }
    }

    pub(super) fn has_flag(&self, flag: &str) -> bool {
        self.flags.split(',').any(|has| has == flag)
    }

    pub(super) fn is_master(&self) -> bool {
        self.has_flag("master")
    }

    /// Returns whether the handshake with the node is complete and its link is up.
    pub(super) fn is_connected(&self) -> bool {
        !self.has_flag("handshake") && self.link == "connected"
    }

    pub(super) fn has(&self, slot: u16) -> bool {
        self.slots.iter().any(|slots| slots.contains(&slot))
    }
}

/// Parses a slot range such as `5` or `0-5460`.
fn range(word: &str) -> RangeInclusive<u16> {
    let (first, last) = word.split_once('-').unwrap_or((word, word));
    let slot = |slot: &str| {
        slot.parse()
            .expect("a slot in CLUSTER NODES should be a number")
    };
    slot(first)..=slot(last)
}
