//! `UserSet`: users of one key, in the order in which they were added. There may be tens of thousands, so no
//! step goes through all of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::table::LocalUser;

/// A user is in at most one set at a time, and knows its number there.
#[derive(Debug, Default)]
pub(super) struct UserSet {
    users: BTreeMap<u64, Arc<LocalUser>>,
    next_number: u64,
}

impl UserSet {
    pub(super) fn is_empty(&self) -> bool {
        self.users.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<LocalUser>> {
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

    /// The number of the user that was added last, of those that are in the set now.
    pub(super) fn last_number(&self) -> Option<u64> {
        self.users.keys().next_back().copied()
    }

    /// Whether the user with this number, or an earlier one, is still in the set.
    pub(super) fn has_any_up_to(&self, number: u64) -> bool {
        self.users.range(..=number).next().is_some()
    }
}

fn number_of(user: &LocalUser) -> u64 {
    user.number_in_set.load(Ordering::Relaxed)
}
