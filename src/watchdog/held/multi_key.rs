//! `HeldKeys`: the locks of several keys that one guard holds together, and their release.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;

use futures_util::StreamExt;

use crate::backend::retry::Retry;
use crate::backend::{Claim, Freed};
use crate::error::{Error, Fault, LostReason};
use crate::lease::Lease;
use crate::table::{Group, HeldLease, Waiter};
use crate::types::options::CheckedOptions;
use crate::watchdog::Watchdog;
use crate::watchdog::held::single_key::HeldLock;
use crate::watchdog::loss::ReleaseAttempt;
use crate::watchdog::release_queue::{Action, QueuedRelease};

/// The locks of one acquisition. Dropping this releases them in the background. They are never
/// handed to another waiter of this process.
#[derive(Debug)]
pub(crate) struct HeldKeys {
    pub(super) watchdog: Arc<Watchdog>,
    group: Arc<Group>,
    /// The lease on each key, in the order of their names. When all keys are acquired, they share one.
    pub(crate) leases: Vec<HeldLease>,
    /// Whether all keys are acquired.
    is_joined: bool,
}

impl Drop for HeldKeys {
    fn drop(&mut self) {
        if !self.leases.is_empty() && !self.watchdog.is_forked() {
            // `close` does not find leases that were removed, and has to wait until their releases
            // are queued.
            let _call = self.watchdog.calls.enter();
            self.begin_release().continue_in_background();
        }
    }
}

impl HeldKeys {
    pub(crate) fn new(watchdog: &Arc<Watchdog>, group: &Arc<Group>) -> Self {
        Self {
            watchdog: Arc::clone(watchdog),
            group: Arc::clone(group),
            leases: Vec::new(),
            is_joined: false,
        }
    }

    pub(crate) fn push(&mut self, lock: HeldLock) {
        let held = lock.into_held();
        self.watchdog.table.enter_group(&self.group, &held);
        self.leases.push(held);
    }

    pub(crate) fn claims(&self) -> Vec<Arc<Claim>> {
        let claims = self.leases.iter().map(|held| Arc::clone(&held.claim));
        claims.collect()
    }

    /// Replaces the leases by a common one, when all keys are acquired. If one of the keys is no
    /// longer held, releases all and returns `None`.
    pub(crate) fn join(mut self, fence: u64, options: &CheckedOptions) -> Option<Self> {
        let table = &self.watchdog.table;
        self.is_joined = table.join(&self.group, &mut self.leases, fence, options);
        self.is_joined.then_some(self)
    }

    /// Renews the lease on each key now. The future does not borrow, so that it can run on the
    /// watchdog's thread.
    pub(crate) fn renew(&self) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let watchdog = Arc::clone(&self.watchdog);
        let leases = self.leases.clone();
        async move { watchdog.renew_now(&leases).await }
    }

    /// Releases all keys and waits for the replies. [`Error::Lost`] if one was no longer ours.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the release continues in the background.
    pub(crate) async fn release(self) -> Result<(), Error> {
        // Dropped after the keys, whose release continues in the background if this is cancelled.
        let _call = self.watchdog.calls.enter();
        let mut keys = self;
        let lease = Arc::clone(&keys.leases[0].lease);
        keys.begin_release().run(&lease).await
    }

    /// Removes the leases from the lock table, and returns the release of their claims. The claims of
    /// a lost lease are released as well, because some of the keys may still be ours.
    fn begin_release(&mut self) -> KeysRelease {
        let mut claims = self.claims();
        let leases = mem::take(&mut self.leases);
        let common = if self.is_joined { leases.first() } else { None };
        let lost_reason = common.and_then(|held| held.lease.finish_loss());
        if lost_reason == Some(LostReason::Closed) {
            // Closing the locker has released them.
            claims.clear();
        }
        let mut holders = Vec::new();
        let mut is_lost = false;
        for held in &leases {
            let removed = self.watchdog.table.remove_lease(held);
            is_lost |= removed.is_lost;
            holders.extend(removed.holder);
        }
        let loss_to_report = match common {
            Some(held) if is_lost && self.group.mark_loss_reported() => Some(held.clone()),
            _ => None,
        };
        KeysRelease {
            watchdog: Arc::clone(&self.watchdog),
            claims,
            holders,
            attempt: ReleaseAttempt::First,
            not_ours: None,
            loss_to_report,
        }
    }
}

/// The release of several keys. If this is dropped before all claims are released, the watchdog
/// continues with the others.
struct KeysRelease {
    watchdog: Arc<Watchdog>,
    /// The claims without a reply so far.
    claims: Vec<Arc<Claim>>,
    /// The holders whose turns have not ended yet.
    holders: Vec<Arc<Waiter>>,
    attempt: ReleaseAttempt,
    /// The first claim whose key was not ours, and the attempt that found that out.
    not_ours: Option<(Arc<Claim>, ReleaseAttempt)>,
    /// A lease whose loss is reported last, after everything that depends on it (D3).
    loss_to_report: Option<HeldLease>,
}

impl KeysRelease {
    /// Hands the whole release to the watchdog, by way of `Drop`.
    fn continue_in_background(self) {
        drop(self);
    }

    /// Retries until all claims are released, for as long as their holder waits. [`Error::Lost`] if
    /// one was no longer ours.
    async fn run(mut self, lease: &Lease) -> Result<(), Error> {
        let Some(first) = self.claims.first() else {
            return Ok(lease.ensure_held()?);
        };
        let retry = Retry::for_caller(first.ttl.min(self.watchdog.settings.command_timeout));
        if let Err(fault) = self.send().await {
            self.attempt = ReleaseAttempt::Repeated;
            let retries = retry.repeat(fault, &mut self, |release| Box::pin(release.send()));
            if let Err(fault) = retries.await {
                return Err(fault.into_error(Some(self.claims[0].key.name())));
            }
        }
        match self.not_ours.take() {
            Some((claim, attempt)) => self.watchdog.check_loss(lease, &claim, attempt).await,
            None => Ok(()),
        }
    }

    /// Makes one attempt at the claims without a reply.
    async fn send(&mut self) -> Result<(), Fault> {
        let watchdog = &self.watchdog;
        let timeout = watchdog.settings.command_timeout;
        let replies = watchdog.backend.release(&self.claims, timeout);
        let mut replies: Vec<_> = replies.collect().await;
        replies.sort_by_key(|(index, _)| *index);
        let claims = mem::take(&mut self.claims);
        let mut outcome = Ok(());
        for (claim, (_, reply)) in claims.into_iter().zip(replies) {
            match reply {
                Ok(freed) => {
                    // P10: an earlier request of this value may still be in flight on another
                    // connection.
                    watchdog.send_behind(&claim);
                    watchdog.follow_up_holder_release(&claim);
                    if freed == Freed::NotOurs {
                        self.not_ours.get_or_insert((claim, self.attempt));
                    }
                }
                Err(fault) => {
                    self.claims.push(claim);
                    outcome = Err(fault);
                }
            }
        }
        self.end_turns();
        outcome
    }

    /// Ends the turns of the claims that are released: the next user of such a key does not wait
    /// for the others (P9).
    fn end_turns(&mut self) {
        let is_released = |holder: &mut Arc<Waiter>| {
            let name = holder.key_state.key.name();
            self.claims.iter().all(|claim| claim.key.name() != name)
        };
        for holder in self.holders.extract_if(.., is_released) {
            self.watchdog.table.end_turn(&holder);
        }
    }

    /// Queues the release of each claim that is left, with its holder.
    fn queue_remaining(&mut self) {
        let by_name = |holder: Arc<Waiter>| (Arc::clone(holder.key_state.key.name()), holder);
        let mut holders: HashMap<_, _> = self.holders.drain(..).map(by_name).collect();
        let mut releases = Vec::with_capacity(self.claims.len());
        for claim in self.claims.drain(..) {
            let holder = holders.remove(claim.key.name());
            releases.push(QueuedRelease::new(claim, Action::Release).ending_turn_of(holder));
        }
        self.watchdog.enqueue(releases);
        self.holders.extend(holders.into_values());
    }
}

impl Drop for KeysRelease {
    fn drop(&mut self) {
        if self.watchdog.is_forked() {
            return;
        }
        if !self.claims.is_empty() {
            self.queue_remaining();
        }
        self.end_turns();
        if let Some(held) = self.loss_to_report.take() {
            self.watchdog.report_lease_lost(&held);
        }
    }
}
