//! `Layout`, which is how a deployment spreads its keys.

use std::sync::atomic::{AtomicU8, Ordering};

/// The variants are in the order in which they restrict a script's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Layout {
    /// One server has all keys, and a script can use any of them.
    Whole,
    /// One server has all keys, but a script's keys must be in the same slot.
    Slots,
    /// The slots are spread over several servers, as in a cluster.
    SpreadSlots,
    /// A proxy spreads the keys, and keeps those with the same hash tag on one server.
    ProxyByHashTag,
    /// A proxy ignores hash tags, so no two keys are guaranteed to be on the same server.
    ProxyByWholeKey,
    /// The user lacks the permissions needed to find out. The server refuses scripts without keys,
    /// which is typical of sharding proxies.
    UnknownProxy,
}

impl Layout {
    const ALL: [Self; 6] = [
        Self::Whole,
        Self::Slots,
        Self::SpreadSlots,
        Self::ProxyByHashTag,
        Self::ProxyByWholeKey,
        Self::UnknownProxy,
    ];

    /// Returns `true` if the keys of a script are restricted, either to one slot or to one lock.
    pub(crate) fn has_slots(self) -> bool {
        self >= Self::Slots
    }

    pub(crate) fn is_spread(self) -> bool {
        self >= Self::SpreadSlots
    }

    /// Returns `true` if a proxy shards the keys, so that a reply can come from any of its servers.
    pub(crate) fn is_proxied(self) -> bool {
        self >= Self::ProxyByHashTag
    }
}

/// The most restrictive layout that has been found so far. Every request reads it.
#[derive(Default)]
pub(crate) struct KnownLayout(AtomicU8);

impl KnownLayout {
    pub(crate) fn get(&self) -> Layout {
        Layout::ALL[usize::from(self.0.load(Ordering::Relaxed))]
    }

    pub(crate) fn raise_to(&self, layout: Layout) {
        self.0.fetch_max(layout as u8, Ordering::Relaxed);
    }
}
