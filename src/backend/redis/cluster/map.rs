//! The slot map, which records the master that owns each hash slot of a cluster.

use std::mem;
use std::ops::RangeInclusive;

use redis::Value;

use crate::types::key::SLOTS;

/// The address at which clients reach a cluster node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Address {
    pub(super) host: String,
    pub(super) port: u16,
}

/// Consecutive slots that have the same master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SlotRange {
    pub(super) slots: RangeInclusive<usize>,
    pub(super) master: Address,
    /// The master's node ID, if the server reports IDs.
    pub(super) id: Option<String>,
}

impl SlotRange {
    /// Parses a `CLUSTER SLOTS` reply from the server at `queried_host`. Returns `None` if the
    /// reply is malformed.
    ///
    /// If a master's host is unknown (reported as `?`), its ranges are left out. We do not
    /// fall back to the replicas listed after it, because replicas do not serve slots.
    pub(super) fn parse_all(reply: &Value, queried_host: &str) -> Option<Vec<Self>> {
        let Value::Array(ranges) = reply else {
            return None;
        };
        let mut parsed = Vec::new();
        for range in ranges {
            let Value::Array(range) = range else {
                return None;
            };
            let [
                Value::Int(first),
                Value::Int(last),
                Value::Array(master),
                ..,
            ] = &range[..]
            else {
                return None;
            };
            let slots = usize::try_from(*first).ok()?..=usize::try_from(*last).ok()?;
            if slots.is_empty() || *slots.end() >= SLOTS {
                return None;
            }
            let id = master
                .get(2)
                .and_then(|id| redis::from_redis_value_ref(id).ok());
            if let Some(master) = parse_address(master, queried_host)? {
                parsed.push(Self { slots, master, id });
            }
        }
        // Servers may list the same ranges in different orders. Sort them so that the maps compare
        // equal.
        parsed.sort_by_key(|range| *range.slots.start());
        Some(parsed)
    }
}

/// The masters of a cluster and their slots, as reported by one server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct SlotMap {
    pub(super) masters: Vec<Address>,
    /// For each slot, the index of its master in `masters`.
    owners: Vec<u16>,
}

/// The value in `owners` for a slot that has no master.
const NO_OWNER: u16 = u16::MAX;

impl SlotMap {
    pub(super) fn empty() -> Self {
        Self {
            masters: Vec::new(),
            owners: vec![NO_OWNER; SLOTS],
        }
    }

    /// Creates a map from sorted ranges. Returns `None` if they have too many masters.
    pub(super) fn from_ranges(ranges: &[SlotRange]) -> Option<Self> {
        let mut map = Self::empty();
        for range in ranges {
            let index = map.index_of(range.master.clone())?;
            map.owners[range.slots.clone()].fill(index);
        }
        Some(map)
    }

    /// Returns the number of slots that have a master.
    pub(super) fn covered(&self) -> usize {
        self.owners
            .iter()
            .filter(|owner| **owner != NO_OWNER)
            .count()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.covered() == SLOTS
    }

    /// Returns the index of the master that owns `slot`.
    pub(super) fn owner(&self, slot: usize) -> Option<usize> {
        let owner = self.owners[slot];
        (owner != NO_OWNER).then_some(usize::from(owner))
    }

    /// Returns the index of `master`.
    pub(super) fn position(&self, master: &Address) -> Option<usize> {
        self.masters.iter().position(|known| known == master)
    }

    /// Returns the slot to use for a master's grant channel, which is the last slot it owns. We
    /// have to drop a connection when its channel's slot moves, and resharding tools move the
    /// lowest slots first.
    pub(super) fn slot_of(&self, master: &Address) -> Option<usize> {
        let index = self.position(master)?;
        self.owners
            .iter()
            .rposition(|owner| usize::from(*owner) == index)
    }

    /// Assigns `slot` to `master`. Returns `false` if that master already owned it.
    pub(super) fn assign(&mut self, slot: usize, master: Address) -> bool {
        let index = self.index_of(master);
        index.is_none_or(|index| mem::replace(&mut self.owners[slot], index) != index)
    }

    /// Adds `master` without any slots, unless it is already in the map.
    pub(super) fn include(&mut self, master: Address) {
        self.index_of(master);
    }

    /// Returns the index of `master`, adding it to the map if it is new.
    fn index_of(&mut self, master: Address) -> Option<u16> {
        let index = self.position(&master).unwrap_or_else(|| {
            self.masters.push(master);
            self.masters.len() - 1
        });
        u16::try_from(index).ok().filter(|index| *index != NO_OWNER)
    }
}

/// Parses the address of a master. An empty host means that the master is on `queried_host`.
///
/// Returns `Some(None)` if the host is unknown, and `None` if the entry is malformed.
fn parse_address(entry: &[Value], queried_host: &str) -> Option<Option<Address>> {
    let [host, Value::Int(port), ..] = entry else {
        return None;
    };
    let host = match host {
        Value::Nil => "",
        Value::BulkString(host) => std::str::from_utf8(host).ok()?,
        Value::SimpleString(host) => host,
        _ => return None,
    };
    let port = u16::try_from(*port).ok()?;
    let host = match host {
        "?" => return Some(None),
        "" => queried_host,
        host => host,
    };
    Some(Some(Address {
        host: host.to_owned(),
        port,
    }))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(reply: &Value, queried_host: &str) -> Option<SlotMap> {
        SlotMap::from_ranges(&SlotRange::parse_all(reply, queried_host)?)
    }

    fn text(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    fn range(first: i64, last: i64, servers: &[(Value, i64)]) -> Value {
        let mut range = vec![Value::Int(first), Value::Int(last)];
        range.extend(
            servers.iter().map(|(host, port)| {
                Value::Array(vec![host.clone(), Value::Int(*port), text("id")])
            }),
        );
        Value::Array(range)
    }

    fn at(port: u16) -> Address {
        let host = "h".to_owned();
        Address { host, port }
    }

    fn master_of(map: &SlotMap, slot: usize) -> Option<&Address> {
        map.owner(slot).map(|index| &map.masters[index])
    }

    #[test]
    fn the_first_server_of_a_range_is_its_master() {
        let reply = Value::Array(vec![
            range(0, 99, &[(text("h"), 1), (text("h"), 4)]),
            range(100, 16_383, &[(text("h"), 2)]),
        ]);
        let map = parse(&reply, "asked").unwrap();
        assert!(map.is_complete());
        assert_eq!(master_of(&map, 0), Some(&at(1)));
        assert_eq!(master_of(&map, 99), Some(&at(1)));
        assert_eq!(master_of(&map, 100), Some(&at(2)));
        assert_eq!(map.slot_of(&at(1)), Some(99));
        assert_eq!(map.slot_of(&at(4)), None);
    }

    #[test]
    fn a_master_without_a_host_uses_the_host_of_the_queried_server() {
        for host in [Value::Nil, text("")] {
            let reply = Value::Array(vec![range(0, 16_383, &[(host, 1)])]);
            let map = parse(&reply, "h").unwrap();
            assert_eq!(master_of(&map, 5), Some(&at(1)));
        }
    }

    #[test]
    fn slots_stay_unassigned_if_their_master_has_an_unknown_host() {
        let reply = Value::Array(vec![range(0, 9, &[(text("?"), 1), (text("h"), 4)])]);
        let map = parse(&reply, "asked").unwrap();
        assert_eq!(map.covered(), 0);
        assert_eq!(master_of(&map, 5), None);
    }

    #[test]
    fn malformed_slot_replies_are_rejected() {
        for reply in [
            Value::Okay,
            Value::Array(vec![Value::Nil]),
            Value::Array(vec![range(0, 16_384, &[(text("h"), 1)])]),
            Value::Array(vec![range(-1, 5, &[(text("h"), 1)])]),
            Value::Array(vec![range(9, 5, &[(text("h"), 1)])]),
            Value::Array(vec![range(0, 5, &[])]),
            Value::Array(vec![range(0, 5, &[(text("h"), 70_000)])]),
            Value::Array(vec![range(0, 5, &[(Value::Int(1), 1)])]),
        ] {
            assert_eq!(parse(&reply, "asked"), None, "{reply:?}");
        }
    }

    proptest! {
        #[test]
        fn each_slot_maps_to_the_master_of_its_range_unless_reassigned(
            ends in proptest::collection::btree_set(1..SLOTS, 0..20),
            moved in 0..SLOTS,
        ) {
            let mut first = 0;
            let ends = ends.into_iter().chain([SLOTS]);
            let mut expected = Vec::new();
            let ranges = ends.zip(1_u16..).map(|(end, port)| {
                expected.extend((first..end).map(|_| at(port)));
                let range = range(first as i64, end as i64 - 1, &[(text("h"), port.into())]);
                first = end;
                range
            });
            let mut map = parse(&Value::Array(ranges.collect()), "asked").unwrap();
            map.assign(moved, at(9999));
            expected[moved] = at(9999);
            for (slot, master) in expected.iter().enumerate() {
                prop_assert_eq!(master_of(&map, slot), Some(master));
            }
        }
    }
}
