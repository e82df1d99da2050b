//! Corrects the address that a master reports for itself.
//!
//! Without `cluster-announce-ip`, a node that restarts with a new IP address keeps reporting the old
//! one, although the other nodes learn the new one. Once all masters have moved, no two slot maps
//! agree, and each is wrong about the server that it came from.
//!
//! We only change the address of a node ID, and never which node owns a slot. A master that has been
//! demoted or has given away its slots is right to omit itself, even if the others still list it.

use std::collections::{HashMap, HashSet};

use crate::backend::redis::cluster::map::{Address, SlotRange};

/// The masters as one server sees them.
pub(super) struct View<'a> {
    /// The announced address at which we reached the server. This is `None` for a seed.
    source: Option<&'a Address>,
    ranges: &'a [SlotRange],
    /// The address of each master, by node ID.
    addresses: HashMap<&'a str, &'a Address>,
}

impl<'a> View<'a> {
    pub(super) fn new(source: Option<&'a Address>, ranges: &'a [SlotRange]) -> Self {
        let addresses = ranges
            .iter()
            .filter_map(|range| Some((range.id.as_deref()?, &range.master)));
        Self {
            source,
            ranges,
            addresses: addresses.collect(),
        }
    }

    /// Returns the server's ranges with its own address corrected, or `None` if `views` do not show
    /// that it is wrong. `views` may include this one.
    pub(super) fn corrected(&self, views: &[Self]) -> Option<Vec<SlotRange>> {
        let source = self.source?;
        if self.ranges.iter().any(|range| range.master == *source) {
            return None;
        }
        let others = || views.iter().filter(|view| view.source != self.source);
        let is_at_source = |id: &str| {
            let mut addresses = others().filter_map(|view| view.addresses.get(id).copied());
            addresses.next() == Some(source) && addresses.all(|address| address == source)
        };
        // `CLUSTER SLOTS` does not say which node is replying. Two IDs match if the only other view
        // is from the previous owner of `source`, so prefer the ID that is not at that view's address.
        let own = self
            .ranges
            .iter()
            .filter(|range| range.id.as_deref().is_some_and(is_at_source))
            .min_by_key(|range| others().any(|view| view.source == Some(&range.master)))?;
        let mut ranges = self.ranges.to_vec();
        for range in ranges.iter_mut().filter(|range| range.id == own.id) {
            range.master = source.clone();
        }
        Some(ranges)
    }

    /// Returns `true` if two masters have the same address, as when another master has inherited the
    /// server's old one.
    pub(super) fn has_shared_address(&self) -> bool {
        let distinct: HashSet<_> = self.addresses.values().collect();
        distinct.len() < self.addresses.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: &str) -> Address {
        let host = host.to_owned();
        Address { host, port: 1 }
    }

    /// Parses a map that has one `ID@host` for each slot.
    fn ranges(map: &str) -> Vec<SlotRange> {
        let range = |(slot, master): (usize, &str)| {
            let (id, host) = master.split_once('@').unwrap();
            SlotRange {
                slots: slot..=slot,
                master: at(host),
                id: (!id.is_empty()).then(|| id.to_owned()),
            }
        };
        map.split(' ').enumerate().map(range).collect()
    }

    /// Each reply consists of the host at which we reached a server, and that server's map.
    #[track_caller]
    fn assert_corrected<const N: usize>(replies: [(&str, &str); N], expected: [&str; N]) {
        let replies = replies.map(|(host, map)| (at(host), ranges(map)));
        let views = replies
            .each_ref()
            .map(|(source, ranges)| View::new(Some(source), ranges));
        let corrected = views
            .each_ref()
            .map(|view| view.corrected(&views).unwrap_or(view.ranges.to_vec()));
        assert_eq!(corrected, expected.map(ranges));
    }

    #[track_caller]
    fn assert_unchanged<const N: usize>(replies: [(&str, &str); N]) {
        assert_corrected(replies, replies.map(|(_, map)| map));
    }

    #[test]
    fn every_range_of_a_moved_master_gets_its_new_address() {
        let replies = [("a", "A@x B@b A@x"), ("b", "A@a B@y A@a")];
        assert_corrected(replies, ["A@a B@b A@a"; 2]);
    }

    #[test]
    fn masters_that_inherited_addresses_are_told_apart() {
        let [a, b, c] = [
            ("a", "A@b B@b C@c"),
            ("b", "A@a B@c C@c"),
            ("c", "A@a B@b C@a"),
        ];
        assert_corrected([a, b, c], ["A@a B@b C@c"; 3]);
        for replies in [[a, b], [b, c], [a, c]] {
            assert_corrected(replies, ["A@a B@b C@c"; 2]);
        }
    }

    /// The replies would be the same if A were at `b` and B at `a`, so a redirection has to decide.
    #[test]
    fn two_masters_that_swapped_addresses_yield_both_possible_maps() {
        let replies = [("a", "A@b B@b"), ("b", "A@a B@a")];
        assert_corrected(replies, ["A@a B@b", "A@b B@a"]);
    }

    #[test]
    fn a_stale_map_does_not_undo_a_failover() {
        assert_unchanged([("a", "R@r B@b"), ("b", "A@a B@b")]);
    }

    #[test]
    fn a_stale_map_does_not_prevent_correcting_a_promoted_replica() {
        let replies = [("r", "R@x B@b"), ("a", "R@r B@b"), ("b", "A@a B@b")];
        assert_corrected(replies, ["R@r B@b", "R@r B@b", "A@a B@b"]);
    }

    #[test]
    fn a_stale_map_does_not_undo_a_resharding() {
        assert_unchanged([("a", "B@b B@b"), ("b", "A@a B@b")]);
        let replies = [("a", "A@x B@b B@b"), ("b", "A@a A@a B@y")];
        assert_corrected(replies, ["A@a B@b B@b", "A@a A@a B@b"]);
    }

    #[test]
    fn a_majority_that_switched_to_host_names_stays_a_majority() {
        let names = "A@a.test B@b.test C@c.test";
        assert_unchanged([("c", "A@a B@b C@c"), ("a", names), ("b", names)]);
    }

    #[test]
    fn nothing_is_corrected_without_ids_or_another_map() {
        assert_unchanged([("a", "@x @b"), ("b", "@a @y")]);
        assert_unchanged([("a", "A@x B@b")]);
    }
}
