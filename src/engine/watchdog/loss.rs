//! Handles the loss of a lease, from detecting it to cancelling the token and reporting it.
//!
//! | cause | function |
//! |---|---|
//! | the deadline passes | [`LockerCore::expire`] |
//! | the reply to a renewal, a check or a commit says that the key is not ours | [`LockerCore::lose`] |
//! | this locker force-releases the key | [`LockerCore::force_release`] |
//! | the holder's release does not find its key | [`LockerCore::check_loss`] |
//! | the locker is closed | `close.rs` |
//!
//! While a guard has the lease, the steps always happen in the same order (D3). First the claim is
//! removed from the lock table. Then the lease ends and cancels its token, and the holder's turn
//! ends. The loss is reported last.

use std::slice;
use std::sync::Arc;

use crate::backend::{Claim, LeaseRequest, LeaseStatus, PushListener};
use crate::engine::LockerCore;
use crate::error::{Error, Fault, Lost, LostReason};
use crate::lease::Lease;
use crate::table::{ClaimRecord, LeaseRef, Requester};
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::util::panic::catch_panic;

/// Whether a release follows an earlier request that got no reply and may have freed the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReleaseAttempt {
    First,
    Repeated,
}

impl LockerCore {
    /// Ends a lease whose deadline has passed. The claim has already been removed from the lock
    /// table.
    pub(super) fn expire(&self, held: &ClaimRecord) {
        self.record_loss(&held.lease, &held.claim);
        catch_panic(|| held.lease.expire());
        self.after_loss(held);
    }

    /// Ends a lease after the store has replied that its key is not ours. Does nothing if the
    /// holder is releasing the lease, because the holder's own request may have removed the key.
    pub(crate) fn lose(&self, held: &LeaseRef, reason: LostReason, requester: Requester) {
        if let Some(held) = self.table.refused(held, requester) {
            catch_panic(|| held.lease.lose(reason));
            self.after_loss(&held);
        }
    }

    /// Ends the turns on all keys of a lost lease, and then reports the loss.
    fn after_loss(&self, held: &ClaimRecord) {
        catch_panic(|| held.notify_lost());
        for other in self.table.take_other_members(held) {
            self.table.end_turn(&other.holder);
        }
        self.table.end_turn(&held.holder);
        self.report_lost(held);
    }

    /// Takes a key away from all of its holders, or from those with the label `owner`, and returns
    /// whether there were any. When this returns `Ok`, this locker's guards among them are lost and
    /// their turns have ended.
    pub(crate) async fn force_release(
        &self,
        key: &Arc<Key>,
        kind: Kind,
        owner: Option<&str>,
    ) -> Result<bool, Fault> {
        // Read the leases first, because a lease that is granted after the request may belong to
        // the next holder.
        let mut leases = self.table.leases_on(key);
        leases.retain(|held| owner.is_none_or(|owner| held.claim.owner() == owner));
        let timeout = self.settings.command_timeout;
        let reply = self.backend.force_release(key, kind, owner, timeout).await;
        // The server does not notify us of our own changes, so do it here. This wakes the waiters,
        // and triggers a check of any lease that was granted in the meantime or removed by a
        // request that ran despite failing.
        self.table.changed(key.name());
        let was_held = reply?;
        for held in &leases {
            let reason = match held.claim.kind {
                // The reason is `Stolen` if the mutex went to a waiter, and only the store knows
                // whether it did.
                Kind::Mutex => self.fetch_lost_reason(&held.claim).await,
                _ => LostReason::Removed,
            };
            self.lose(held, reason, Requester::Holder);
            // The watchdog may have just removed the lease without having ended it yet.
            if !held.lease.was_released() {
                catch_panic(|| held.lease.lose(reason));
            }
        }
        Ok(was_held)
    }

    /// Returns the result of a release that did not find our key. This is [`Error::Lost`], unless
    /// an earlier attempt freed the key.
    pub(crate) async fn check_loss(
        &self,
        lease: &Lease,
        claim: &Arc<Claim>,
        attempt: ReleaseAttempt,
    ) -> Result<(), Error> {
        // The key is gone although the lease is still valid, so the earlier attempt that got no
        // reply must have freed it.
        if attempt == ReleaseAttempt::Repeated && !lease.was_lost() {
            return Ok(());
        }
        lease.ensure_held()?;
        let reason = self.fetch_lost_reason(claim).await;
        Err(Lost::new(Arc::clone(claim.key.name()), reason, None).into())
    }

    /// Asks the store whether a key that is no longer ours has another holder.
    async fn fetch_lost_reason(&self, claim: &Arc<Claim>) -> LostReason {
        let timeout = self.settings.command_timeout;
        match self
            .backend
            .renew_or_check(slice::from_ref(claim), LeaseRequest::Check, timeout)
            .only()
            .await
        {
            Ok(LeaseStatus::Lost(reason)) => reason,
            Ok(LeaseStatus::Ours { .. }) | Err(_) => LostReason::Removed,
        }
    }
}
