//! Remembers the last guard that was dropped on a key, so that the next user need not wait for its release.

use std::sync::Arc;

use crate::backend::Claim;
use crate::table::{LocalUser, LockTable};
use crate::types::key::Key;
use crate::types::kind::Kind;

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
        // Such a release does not make the lock free.
        if claim.min_hold_left(self.clock.now()).is_some() {
            return;
        }
        let mut record = holder.key_state.lock();
        // Another sender of the same release may have had its reply, and nobody would remove the record.
        if record.contenders().any(|user| Arc::ptr_eq(user, holder)) {
            record.dropped = Some(Dropped {
                holder: Arc::clone(holder),
                claim: Arc::clone(claim),
            });
        }
    }

    /// Takes the release that a new user of this kind would wait for, unless others wait in this process.
    /// The holder has no turn from now on, but counts as releasing until [`end_turn`](Self::end_turn).
    pub(crate) fn take_dropped(&self, key: &Key, kind: Kind) -> Option<Dropped> {
        let state = self.get(key.name())?;
        let mut record = state.lock();
        if record.has_waiters() {
            return None;
        }
        let is_in_the_way =
            |dropped: &mut Dropped| (dropped.claim.kind, kind) != (Kind::Reader, Kind::Reader);
        let dropped = record.dropped.take_if(is_in_the_way)?;
        let turn = record
            .turn
            .take_if(|turn| Arc::ptr_eq(turn, &dropped.holder));
        record.without_turn.extend(turn);
        Some(dropped)
    }
}
