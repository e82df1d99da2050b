//! Sets of the users of one key. A key may have tens of thousands of users, so updates avoid
//! scanning the set.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::table::LocalUser;
use crate::types::kind::Kind;

/// A set of users in insertion order. A user is in at most one set at a time, and stores its own
/// number in that set.
#[derive(Debug, Default)]
pub(super) struct UserSet {
    users: BTreeMap<u64, Arc<LocalUser>>,
    next_number: u64,
}

impl UserSet {
    pub(super) fn is_empty(&self) -> bool {
        self.users.is_empty()
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<LocalUser>> {
        self.users.values()
    }

    pub(super) fn contains(&self, user: &Arc<LocalUser>) -> bool {
        let found = self.users.get(&number_of(user));
        found.is_some_and(|found| Arc::ptr_eq(found, user))
    }

    pub(super) fn insert(&mut self, user: Arc<LocalUser>) {
        user.number_in_set
            .store(self.next_number, Ordering::Relaxed);
        self.users.insert(self.next_number, user);
        self.next_number += 1;
    }

    /// Returns whether the user was in the set.
    pub(super) fn remove(&mut self, user: &Arc<LocalUser>) -> bool {
        self.contains(user) && self.users.remove(&number_of(user)).is_some()
    }

    /// Returns the number of the most recently added user that is still in the set.
    pub(super) fn last_number(&self) -> Option<u64> {
        self.users.keys().next_back().copied()
    }

    /// Whether the user with this number, or an earlier one, is still in the set.
    pub(super) fn has_any_up_to(&self, number: u64) -> bool {
        self.users.range(..=number).next().is_some()
    }
}

/// The number of a user in the set that it was last added to.
pub(super) fn number_of(user: &LocalUser) -> u64 {
    user.number_in_set.load(Ordering::Relaxed)
}

/// Turns that several users can have at the same time. Only as many users get a turn as could hold
/// the lock together. The rest wait until one of them is granted the lock or leaves (K2, K12).
///
/// This includes readers that waited behind a local writer. A reader counts as wanting one permit,
/// and a writer as wanting all of them.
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

    /// Returns the users that got their turns before `waiter`, oldest first.
    pub(super) fn before(
        &self,
        waiter: &LocalUser,
    ) -> impl DoubleEndedIterator<Item = &Arc<LocalUser>> {
        let earlier = self.contenders.users.range(..number_of(waiter));
        earlier.map(|(_, user)| user)
    }

    pub(super) fn contains(&self, waiter: &Arc<LocalUser>) -> bool {
        self.contenders.contains(waiter)
    }

    /// Returns `true` if a user of this kind could hold the lock together with all users that have
    /// a turn.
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
