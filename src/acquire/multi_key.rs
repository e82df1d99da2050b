//! Acquires several keys as one lock.
//!
//! They are acquired one after the other in the order of their names, each through its own queue. Those
//! that are held are renewed while the acquisition waits for the next one. As every acquisition has the
//! same order, no two can wait for each other.
//!
//! Successive keys that fit into one request, and that nobody else in this process uses, are requested
//! together. Redis grants those up to the first that is not free. An acquisition that does not wait gets
//! all keys or none.
//!
//! When the caller's time limit is over, the acquisition waits for no key any more, and needs no order. So
//! it sends the remaining requests at the same time.
//!
//! The caller holds none of the keys until all are there: then they are held by one lease
//! ([`LockTable::join`](crate::table::LockTable::join)). If one was lost by then, the acquisition starts again.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, join_all, select};
use tokio::time::{Instant, sleep_until};

use crate::acquire::admission::wait_for_admission;
use crate::acquire::wait::Wait;
use crate::acquire::wait_in_process::{LocalWaiter, TurnOutcome, wait_for_turn};
use crate::acquire::{Contender, TOO_LATE, is_closed, release_after_close, with_polls_recorded};
use crate::backend::reply::Taken;
use crate::backend::{Claim, Fences, IfTaken, MAX_KEYS_PER_REQUEST, Replies};
use crate::error::{Error, Fault};
use crate::table::{Arrival, Entry, GrantedClaim, Group};
use crate::types::key::Key;
use crate::types::options::CheckedOptions;
use crate::types::timing::{GROUP_KEEP_ALIVE_EVERY, MAX_GROUP_UNPOLLED_TIME};
use crate::watchdog::{HeldKeys, LockerCore, ReleaseAhead};

/// How many requests are sent at the same time when the time limit is over. Each has little time, so
/// it must not wait behind thousands of others.
const MAX_PARALLEL_REQUESTS: usize = 64;
/// How long the store may take to reply to a request that is sent with others after the time limit.
/// A single last request gets less.
const PARALLEL_TIMEOUT: Duration = Duration::from_millis(500);

/// Acquires several distinct keys, which are in order; `None` if one of them was held by others for
/// the whole wait.
pub(crate) async fn acquire_all(
    core: &Arc<LockerCore>,
    keys: &[Arc<Key>],
    options: &CheckedOptions,
    wait: Wait,
) -> Result<Option<HeldKeys>, Error> {
    let mut silent_since = wait_for_admission(core, &keys[0], options, wait).await?;
    let mut ahead = ReleaseAhead::take(core, keys, options);
    let key_options = single_key_options(options);
    let mut budget = wait.retry_budget(options.outage_limit, Instant::now());
    loop {
        let began = Instant::now();
        let group = Arc::<Group>::default();
        let acquisition = GroupAcquisition {
            core,
            keys,
            options,
            key_options: &key_options,
            wait,
            silent_since: silent_since.take(),
            group: &group,
            held: HeldKeys::new(core, &group),
            may_have_short_leases: false,
        };
        let outcome = ahead.precede(pin!(acquisition.run_until_lost())).await;
        match outcome {
            Ok(held) => return Ok(Some(held)),
            Err(Setback::Taken) if ahead.finish().await => {}
            Err(Setback::Taken) => return Ok(None),
            Err(Setback::Failed(error)) => return Err(error),
            Err(Setback::Lost { has_reply }) => {
                // Keys that are held are renewed. So if the attempt took longer than a TTL, the server
                // replied in the meantime.
                if has_reply || began.elapsed() > options.ttl {
                    budget.reset();
                }
                let fault = Fault::no_reply(
                    &core.backend.server(),
                    "one of the keys was lost before all of them were acquired",
                );
                sleep_until(wait.next_try(&mut budget, fault, keys[0].name())?).await;
            }
        }
    }
}

/// Returns the options for each single key: it is renewed while the acquisition waits for the next one,
/// and never handed over. The other options apply to the lease of all keys.
fn single_key_options(options: &CheckedOptions) -> CheckedOptions {
    CheckedOptions {
        renew_every: options.renew_every.or(Some(options.ttl / 3)),
        handover_for: Duration::ZERO,
        max_hold: None,
        hold_at_least: None,
        ..options.clone()
    }
}

/// Lets the watchdog renew the keys of a group for as long as this future is polled (P9). Ends when one
/// of them is lost.
async fn keep_alive_until_lost(core: &LockerCore, group: &Group) -> Setback {
    loop {
        group.renew_until(core.clock.now() + MAX_GROUP_UNPOLLED_TIME);
        if let Ok(has_reply) = tokio::time::timeout(GROUP_KEEP_ALIVE_EVERY, group.lost()).await {
            return Setback::Lost { has_reply };
        }
    }
}

/// Why an attempt did not get all keys.
enum Setback {
    /// Others held one of the keys for the whole wait.
    Taken,
    /// A key was lost before the last one was acquired.
    Lost {
        /// A reply of the store reported the loss.
        has_reply: bool,
    },
    Failed(Error),
}

impl From<Error> for Setback {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// One attempt at all keys. If it is dropped before it has all of them, it releases those that it has.
struct GroupAcquisition<'a> {
    core: &'a Arc<LockerCore>,
    keys: &'a [Arc<Key>],
    options: &'a CheckedOptions,
    key_options: &'a CheckedOptions,
    wait: Wait,
    /// Since when the caller has waited for the store before this attempt, without a reply.
    silent_since: Option<Instant>,
    group: &'a Arc<Group>,
    held: HeldKeys,
    /// The keys took more than one request, or a wait, so less than the TTL may be left of a lease.
    may_have_short_leases: bool,
}

impl<'a> GroupAcquisition<'a> {
    /// Makes the attempt, and gives it up if one of the keys is lost meanwhile.
    async fn run_until_lost(self) -> Result<HeldKeys, Setback> {
        let lost = pin!(keep_alive_until_lost(self.core, self.group));
        // Not `tokio::select!`, which polls nothing if the task has used up its budget: the first poll
        // takes the caller's place in the queue (P11).
        match select(lost, pin!(self.run())).await {
            Either::Left((lost, _)) => Err(lost),
            Either::Right((outcome, _)) => outcome,
        }
    }

    async fn run(mut self) -> Result<HeldKeys, Setback> {
        // The first key is always requested before the others: of two last attempts at the same keys,
        // one then gets all of them.
        self.acquire_next().await?;
        while !self.missing().is_empty() {
            self.may_have_short_leases = true;
            if self.is_past_limit() {
                self.acquire_missing_in_parallel().await?;
            } else {
                self.acquire_next().await?;
            }
        }
        self.join().await
    }

    /// Whether the caller has set a time limit, and that is over.
    fn is_past_limit(&self) -> bool {
        self.wait.end().is_some() && self.wait.is_over()
    }

    /// The keys that are not held yet.
    fn missing(&self) -> &'a [Arc<Key>] {
        &self.keys[self.held.leases.len()..]
    }

    /// Acquires the first missing key, and the keys that can be requested with it.
    async fn acquire_next(&mut self) -> Result<(), Setback> {
        let first = self.wait_for_turn(&self.missing()[0]).await?;
        let users = self.with_following(first).await?;
        let Some(mut contender) = self.request_together(users).await? else {
            return Ok(());
        };
        self.may_have_short_leases = true;
        let waiter = [Arc::clone(contender.waiter())];
        let lock = with_polls_recorded(&waiter, pin!(contender.contend())).await?;
        self.held.push(lock.ok_or(Setback::Taken)?);
        Ok(())
    }

    /// Makes a last attempt at the next missing keys, with many requests at the same time.
    async fn acquire_missing_in_parallel(&mut self) -> Result<(), Setback> {
        let backend = &self.core.backend;
        let runs = self
            .missing()
            .chunk_by(|one, other| backend.can_acquire_together(one, other));
        let parts: Vec<_> = runs
            .flat_map(|keys| keys.chunks(MAX_KEYS_PER_REQUEST))
            .take(MAX_PARALLEL_REQUESTS)
            .map(|keys| self.acquire_part(keys))
            .collect();
        for part in join_all(parts).await {
            self.held.leases.append(&mut part?.leases);
        }
        Ok(())
    }

    /// Acquires some of the missing keys for the same group, without waiting for a holder.
    async fn acquire_part(&self, keys: &'a [Arc<Key>]) -> Result<HeldKeys, Setback> {
        let key_options = CheckedOptions {
            outage_limit: self.options.outage_limit.min(PARALLEL_TIMEOUT),
            ..self.key_options.clone()
        };
        let mut part = GroupAcquisition {
            keys,
            key_options: &key_options,
            wait: Wait::TryOnceChecked,
            silent_since: None,
            held: HeldKeys::new(self.core, self.group),
            ..*self
        };
        while !part.missing().is_empty() {
            part.acquire_next().await?;
        }
        Ok(part.held)
    }

    async fn wait_for_turn(&self, key: &Arc<Key>) -> Result<Contender<'a>, Setback> {
        let silent_since = self.silent_since.filter(|_| self.held.leases.is_empty());
        match wait_for_turn(self.core, key, self.key_options, self.wait, silent_since).await? {
            TurnOutcome::Contend(local, since) => Ok(Contender::new(local, since, self.wait)),
            TurnOutcome::Taken => Err(Setback::Taken),
            TurnOutcome::Hold(_) => unreachable!("K4: no lease is handed to a key of a group"),
        }
    }

    /// Gets a turn for each of the following keys that fit into one request with the first, up to one
    /// that somebody else in this process uses.
    async fn with_following(&self, first: Contender<'a>) -> Result<Vec<Contender<'a>>, Setback> {
        let may_wait = !self.wait.is_over();
        if may_wait && self.core.table.was_contended(first.state()) {
            // A request for several would probably be refused.
            return Ok(vec![first]);
        }
        let backend = &self.core.backend;
        let following = self.missing()[1..].iter();
        let following =
            following.take_while(|key| backend.can_acquire_together(&self.missing()[0], key));
        let mut users = vec![first];
        for key in following.take(MAX_KEYS_PER_REQUEST - 1) {
            if !may_wait {
                users.push(self.wait_for_turn(key).await?);
                continue;
            }
            match self.core.table.enter(key, self.key_options, Entry::Try) {
                Arrival::Turn(waiter) => {
                    let local = LocalWaiter::new(self.core, waiter);
                    users.push(Contender::new(local, Instant::now(), self.wait));
                }
                Arrival::Behind(waiter) => {
                    // The key is being released. This user leaves, and enters again when the key is
                    // the first that is missing.
                    drop(LocalWaiter::new(self.core, waiter));
                    break;
                }
                Arrival::Taken(_) => break,
                Arrival::Closed => return Err(Error::closed(key.name()).into()),
            }
        }
        Ok(users)
    }

    /// Requests several keys at once. Returns the user that has to contend for its key alone: the
    /// first whose key was not granted, or the only one.
    async fn request_together(
        &mut self,
        mut users: Vec<Contender<'a>>,
    ) -> Result<Option<Contender<'a>>, Setback> {
        if users.len() == 1 {
            return Ok(users.pop());
        }
        let _attempt = self.core.attempts.enter();
        let if_taken = if self.wait.is_over() {
            IfTaken::TakeNone
        } else {
            IfTaken::TakeEarlier
        };
        let waiters: Vec<_> = users.iter().map(|user| Arc::clone(user.waiter())).collect();
        let taken =
            with_polls_recorded(&waiters, pin!(request_with_retries(&mut users, if_taken))).await;
        let taken = match taken {
            // The refusal has shown that no single request can take all of them.
            Err(_) if !self.fit_one_request(&users) => {
                let mut first = users.swap_remove(0);
                first.retry_budget.reset();
                return Ok(Some(first));
            }
            taken => taken?,
        };
        let fences = Fences::one(taken.fence);
        let mut is_open = true;
        let refused = users.split_off(taken.count);
        for mut user in users {
            let lock = user.local.hold(GrantedClaim {
                claim: Arc::clone(&user.claim),
                fences,
                deadline: taken.deadline,
            });
            is_open &= !is_closed(&lock);
            self.held.push(lock);
        }
        if !is_open {
            let claims = self.held.claims();
            return Err(release_after_close(self.core, &claims).await.into());
        }
        let Some(first) = refused.into_iter().next() else {
            return Ok(None);
        };
        if if_taken == IfTaken::TakeNone {
            return Err(Setback::Taken);
        }
        self.core.table.mark_contended(first.state());
        Ok(Some(first))
    }

    /// Whether one request can take all of these keys, as far as is known by now.
    fn fit_one_request(&self, users: &[Contender<'_>]) -> bool {
        let backend = &self.core.backend;
        let first = &users[0].state().key;
        users
            .iter()
            .all(|user| backend.can_acquire_together(first, &user.state().key))
    }

    /// Replaces the leases of all keys, once they are acquired, by one lease with one fencing
    /// token.
    async fn join(self) -> Result<HeldKeys, Setback> {
        let core = self.core;
        let leases = self.held.leases.iter();
        let fence = leases.clone().map(|held| held.lease.fence()).max();
        let fence = fence.unwrap_or_default();
        let lagging = leases.filter(|held| held.lease.fence() < fence);
        let lagging: Vec<_> = lagging.map(|held| Arc::clone(&held.claim)).collect();
        if !lagging.is_empty() && !self.raise(&lagging, fence).await? {
            return Err(Setback::Lost { has_reply: true });
        }
        if self.may_have_short_leases && self.options.renew_every.is_none() {
            // Without the watchdog, nothing else would extend the lease to its full TTL. Retries could
            // outlast the caller's wait.
            let timeout = core.holder_timeout(&self.held.leases[0]);
            let _ = core.renew_once(&self.held.leases, timeout).await;
        }
        match self.held.join(fence, self.options) {
            Some(held) => Ok(held),
            None if core.table.is_closed() => Err(Error::closed(self.keys[0].name()).into()),
            None => Err(Setback::Lost { has_reply: false }),
        }
    }

    /// Raises the counters of these keys to the common fencing token (P8). Returns whether all of
    /// the keys are still ours.
    async fn raise(&self, lagging: &[Arc<Claim>], fence: u64) -> Result<bool, Error> {
        let core = self.core;
        let key = lagging[0].key.name();
        let now = Instant::now();
        let wait = if self.is_past_limit() {
            Wait::Until(now + PARALLEL_TIMEOUT)
        } else {
            self.wait
        };
        let mut budget = wait.retry_budget(self.options.outage_limit, now);
        loop {
            let timeout = budget.begin_request(core.settings.command_timeout);
            match are_all_raised(core.backend.raise_all(lagging, fence, timeout)).await {
                Ok(raised) => return Ok(raised),
                Err(fault) => sleep_until(wait.next_try(&mut budget, fault, key)?).await,
            }
        }
    }
}

/// Waits for all replies, and returns the first that is not a success.
async fn are_all_raised(mut replies: Replies<'_, bool>) -> Result<bool, Fault> {
    let mut outcome = Ok(true);
    while let Some((_, reply)) = replies.next().await {
        if matches!(outcome, Ok(true)) {
            outcome = reply;
        }
    }
    outcome
}

/// Requests the keys of several users at once, and retries until there is a reply.
async fn request_with_retries(
    users: &mut [Contender<'_>],
    if_taken: IfTaken,
) -> Result<Taken, Error> {
    let core = users[0].core;
    loop {
        let fault = match request_once(users, if_taken).await {
            Ok(taken) if taken.count == 0 || core.clock.now() < taken.deadline => {
                users.iter_mut().for_each(Contender::on_reply);
                return Ok(taken);
            }
            Ok(_) => {
                users.iter_mut().for_each(Contender::discard_grant);
                Fault::no_reply(&core.backend.server(), TOO_LATE)
            }
            Err(fault) => fault,
        };
        // Only the first user has timed the request, and knows whether the task was paused meanwhile.
        let budget = users[0].retry_budget.clone();
        for user in &mut users[1..] {
            user.retry_budget = budget.clone();
        }
        // Before giving up, because others of the process can wait behind each user (K5).
        for user in &mut *users {
            user.release_if_unconfirmed(&fault);
            user.on_fault(&fault);
        }
        let first = &mut users[0];
        let next = first
            .wait
            .next_try(&mut first.retry_budget, fault, first.claim.key.name())?;
        sleep_until(next).await;
    }
}

/// Sends one request for the keys of several users.
async fn request_once(users: &mut [Contender<'_>], if_taken: IfTaken) -> Result<Taken, Fault> {
    let timeout = users[0].connect().await?;
    let backend = &users[0].core.backend;
    let claims: Vec<_> = users.iter().map(|user| Arc::clone(&user.claim)).collect();
    let floor = Fences::floor(1).first;
    let taken = backend.acquire_all(&claims, floor, if_taken, timeout).await;
    if taken.is_err() {
        // The request may have taken keys that a later request does not.
        users.iter_mut().for_each(|user| user.may_have_key = true);
    }
    taken
}
