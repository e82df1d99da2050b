//! Remembers the last guard that was dropped on a key, so that the next user need not wait for its release.

use std::sync::Arc;

use crate::backend::Claim;
use crate::table::{LocalUser, LockTable};
use crate::types::key::Key;

/// A claim that is being released in the background, and the user that held it.
#[derive(Debug)]
pub(crate) struct Dropped {
    pub(crate) holder: Arc<LocalUser>,
    pub(crate) claim: Arc<Claim>,
}

impl LockTable {
    /// Records that nobody waits for the reply to the release of a claim, so the next user may send that
    /// release, too. The record ends with the holder's turn.
    pub(crate) fn set_dropped(&self, holder: &Arc<LocalUser>, claim: &Arc<Claim>) {
        // Readers and holders of permits have no turn to wait for, and a release within the minimum hold does
        // not make the lock free.
        if !claim.kind.is_exclusive() || claim.min_hold_left(self.clock.now()).is_some() {
            return;
        }
        let mut record = holder.key_state.lock();
        // Another sender of the same release may have had its reply, and nobody would remove the record.
        if record.has_exclusive_turn(holder) || record.releasing.contains(holder) {
            record.dropped = Some(Dropped {
                holder: Arc::clone(holder),
                claim: Arc::clone(claim),
            });
        }
    }

    /// Takes the release that a new user would wait for, unless others wait in this process.
    /// The holder has no turn from now on, but counts as releasing until [`end_turn`](Self::end_turn).
    pub(crate) fn take_dropped(&self, key: &Key) -> Option<Dropped> {
        let state = self.get(key.name())?;
        let mut record = state.lock();
        if record.has_waiters() {
            return None;
        }
        let dropped = record.dropped.take()?;
        let is_holders = |turn: &mut Arc<LocalUser>| Arc::ptr_eq(turn, &dropped.holder);
        if let Some(holder) = record.turn.take_if(is_holders) {
            record.releasing.insert(holder);
        }
        Some(dropped)
    }
}
