//! Keeps this process's place in the queue in Redis when a contender gives up (K13).
//!
//! Only a process's oldest waiters queue in Redis, and they have the least time left. If each of
//! their successors joined at the back, a process with a backlog would never reach the front.

use std::sync::Arc;

use tokio::time::Instant;

use crate::backend::{Claim, InheritedPlace};
use crate::table::LocalUser;
use crate::table::key_record::{KeyRecord, Place};
use crate::types::kind::Kind;

/// How many earlier local contenders a successor names in order to stay behind them. The newest
/// would be enough, except that it may have just left, or its first heartbeat may still be on its way.
const MAX_NAMED_CONTENDERS: usize = 4;

impl KeyRecord {
    /// Records that `waiter` is about to join the queue. Returns the place that it inherits, or
    /// `None` if it joins at the back.
    pub(super) fn take_place(&mut self, waiter: &LocalUser) -> Option<InheritedPlace> {
        let remembered = self.remembered.get_or_insert_default();
        let place = remembered.place.get_or_insert_with(|| Place {
            since: Instant::now(),
            vacated_by: None,
        });
        let predecessor = place.vacated_by.clone().filter(|_| may_inherit(waiter))?;
        Some(InheritedPlace {
            since: place.since.max(waiter.arrived),
            predecessor,
            behind: self.queued_ahead_of(waiter),
        })
    }

    /// Records that the contender that was queued with `claim` has given up.
    pub(super) fn vacate_place(&mut self, claim: &Claim) {
        if let Some(remembered) = &mut self.remembered
            && let Some(place) = &mut remembered.place
        {
            place.vacated_by = Some(Arc::clone(&claim.value));
        }
    }

    /// Makes the next contender join at the back.
    pub(super) fn use_up_place(&mut self) {
        if let Some(remembered) = &mut self.remembered {
            remembered.place = None;
        }
    }

    /// Returns the values of the newest queued contenders that `waiter` must not overtake.
    fn queued_ahead_of(&self, waiter: &LocalUser) -> Vec<Arc<str>> {
        match waiter.options.kind {
            Kind::Permits { .. } => newest_queued(self.shared_turns.before(waiter)),
            // Readers that arrived before any local writer have no turn.
            Kind::Writer => newest_queued(self.without_turn.iter()),
            Kind::Mutex | Kind::Reader => Vec::new(),
        }
    }
}

/// Returns whether `waiter` was called from the local queue, and wants a kind of lock for which a
/// place is kept.
fn may_inherit(waiter: &LocalUser) -> bool {
    let keeps_place = match waiter.options.kind {
        Kind::Mutex | Kind::Writer => true,
        // A reader could overtake a local writer (K12).
        Kind::Reader => false,
        // A series of large requests that give up would keep blocking smaller ones.
        Kind::Permits { count, .. } => count == 1,
    };
    keeps_place && waiter.lacks_place()
}

fn newest_queued<'a>(users: impl DoubleEndedIterator<Item = &'a Arc<LocalUser>>) -> Vec<Arc<str>> {
    let claims = users.rev().filter_map(|user| user.queued());
    let values = claims.map(|claim| Arc::clone(&claim.value));
    values.take(MAX_NAMED_CONTENDERS).collect()
}
