//! `SharedTurns`: the users of a key that have a turn to contend for its permits.
//!
//! Readers that have waited behind a writer of their process count as such users (K12): a reader
//! wants one permit, and a writer all of them.

use std::sync::Arc;

use crate::table::LocalUser;
use crate::table::user_set::UserSet;
use crate::types::kind::Kind;

/// The turns that several users can have at once: only as many users as could hold the lock
/// together. The others wait until one of these is granted the lock, or leaves (K2, K12).
#[derive(Debug, Default)]
pub(super) struct SharedTurns {
    contenders: UserSet,
    /// How many permits `contenders` want in total.
    wanted: u64,
}

impl SharedTurns {
    pub(super) fn is_empty(&self) -> bool {
        self.contenders.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<LocalUser>> {
        self.contenders.iter()
    }

    pub(super) fn contains(&self, waiter: &Arc<LocalUser>) -> bool {
        self.contenders.contains(waiter)
    }

    /// Whether a user of this kind could hold the lock together with all that have a turn.
    pub(super) fn has_room(&self, kind: Kind) -> bool {
        let demand = kind.demand().unwrap_or_default();
        self.wanted + demand.weight <= demand.limit
    }

    pub(super) fn push(&mut self, contender: &Arc<LocalUser>) {
        self.wanted += weight(contender);
        self.contenders.insert(Arc::clone(contender));
    }

    /// Ends the turn of `waiter`. Returns whether it had one.
    pub(super) fn remove(&mut self, waiter: &Arc<LocalUser>) -> bool {
        let had_turn = self.contenders.remove(waiter);
        if had_turn {
            self.wanted -= weight(waiter);
        }
        had_turn
    }
}

fn weight(waiter: &LocalUser) -> u64 {
    waiter.options.kind.demand().unwrap_or_default().weight
}
