//! The steps that a contender only takes on a quorum, where an attempt can overtake a nominated waiter,
//! or be refused although the lock is free.

use std::slice;
use std::time::Duration;

use tokio::time::Instant;

use crate::acquire::Contender;
use crate::backend::Voting;
use crate::backend::retry::RetryBudget;
use crate::engine::OwnedLock;
use crate::error::Error;

/// The timeout for a final attempt, which is made when the caller's own time limit has already
/// expired.
const FINAL_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

impl Contender<'_> {
    /// Returns whether a quorum has reported during this call's attempt that our last release nominated
    /// a waiter, and the call can wait for its turn (P11). A release ends when a majority has replied,
    /// so even a nearby queue server's reply often comes just too late to prevent the attempt.
    pub(super) fn has_overtaken_nominee(&self) -> bool {
        self.core.backend.voting().is_some()
            && !self.is_last_attempt()
            && self.core.table.was_contended(self.state())
    }

    /// Repeats an attempt that a quorum [left undecided](crate::backend::Yielded::is_undecided), even
    /// if the caller's time is up. A majority has just replied, so if this fails, that refusal stands.
    pub(super) async fn attempt_once_more(
        &mut self,
        voting: &dyn Voting,
    ) -> Result<Option<OwnedLock>, Error> {
        voting.take_over_undecided(&self.claim);
        if self.wait.end().is_some() {
            self.retry_budget = RetryBudget::for_acquire(FINAL_ATTEMPT_TIMEOUT, Instant::now());
        }
        if let Ok(Some(granted)) = self.attempt().await {
            return self.hold(granted).await.map(Some);
        }
        self.on_refusal().await;
        Ok(None)
    }

    /// Returns whether a quorum has granted the claim, but too late for a guard.
    pub(super) fn has_late_votes(&self) -> bool {
        self.claim.had_late_reply() && self.core.backend.voting().is_some()
    }

    /// Continues with a new claim, because the servers do not vote twice (S4). This waits for the
    /// release, or they could refuse the new claim because of the old one (P13).
    pub(super) async fn release_late_votes(&mut self, timeout: Duration) {
        let late = slice::from_ref(&self.claim);
        // If this fails, the watchdog retries it once the claim is replaced.
        let _ = self.core.backend.release(late, timeout).only().await;
        self.replace_claim();
    }

    /// Finishes a call whose wait has timed out. After a split vote, the lock may be free while the
    /// other contenders are giving up too, so each makes a final attempt. If their limits were
    /// short, they have ranks, and one of them wins (P13).
    pub(super) async fn give_up(&mut self) -> Result<Option<OwnedLock>, Error> {
        if !self.had_split_vote() {
            return Ok(None);
        }
        if self.is_queued {
            self.replace_claim();
        }
        self.retry_budget = RetryBudget::for_acquire(FINAL_ATTEMPT_TIMEOUT, Instant::now());
        Box::pin(self.attempt_with_retries()).await
    }

    /// Returns whether a quorum refused one of this call's claims while the lock may have been
    /// free.
    pub(super) fn had_split_vote(&self) -> bool {
        let Some(voting) = self.core.backend.voting() else {
            return false;
        };
        self.had_earlier_split_vote || voting.had_split_vote(&self.claim)
    }
}
