//! Leader election. A `Campaign` is a task on the watchdog's thread that acquires a lock in a loop,
//! and each time it holds the lock is a `Term`.

use std::error::Error as _;
use std::fmt;
use std::future::pending;
use std::mem;
use std::mem::DropGuard;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use redis::{FromRedisValue, Pipeline};
use tokio::sync::watch;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::acquire::wait::Wait;
use crate::engine::{ExitWaitGuard, is_exiting};
use crate::error::{Error, Lost};
use crate::guard::{LockGuard, convert_replies};
use crate::lease::Lease;
use crate::lock::{Acquisition, Lock};
use crate::telemetry::events::{Span, event};
use crate::telemetry::throttle::Throttle;
use crate::types::options::MAX_DURATION;
use crate::util::backoff::jittered;
use crate::util::owned_future::OwnedFuture;
use crate::util::panic::catch_panic;

/// The minimum time between the starts of two attempts, no matter how quickly terms end. This is
/// also the delay after stepping down, which keeps a program that is about to exit from being
/// re-elected.
const MIN_ATTEMPT_INTERVAL: Duration = Duration::from_millis(100);
/// The average delay before retrying after Redis returns a permanent error.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(1);
/// How often a campaign logs that Redis is refusing its requests.
const REPORT_REFUSAL_EVERY: Duration = Duration::from_secs(60);

/// A candidate in a leader election.
///
/// This type is created by [`Lock::campaign`]. The leader is the candidate that holds the lock. A
/// campaign waits for the lock, holds it for as long as it can, and rejoins the queue if it loses
/// it. It survives Redis outages of any length, as well as [permanent errors](Self::elected). It
/// only ends when you call [`resign`](Self::resign), drop it, or [close](crate::Locker::close) the
/// locker.
///
/// Candidates from different lockers are elected in FIFO order, with the exceptions listed under
/// [promise P11](crate::guide::promises). If you campaign for a semaphore
/// [permit](crate::Locker::permit), there can be as many leaders as there are permits.
///
/// To let followers find the leader, set the lock's [`owner`](Lock::owner) label to the candidate's
/// address. Followers can then read it with a [`Watch`](crate::Watch).
///
/// A campaign runs on the locker's background thread. It does not need a runtime, and it keeps
/// running even if no task is waiting on it. Like a [`Lock`], it keeps that thread alive.
///
/// # Examples
///
/// ```
/// use redlease::{Error, Locker};
///
/// # use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
/// # static TERMS: AtomicU32 = AtomicU32::new(0);
/// # async fn lead(_: u64) { TERMS.fetch_add(1, Relaxed); std::future::pending().await }
/// async fn serve(locker: Locker) -> Result<(), Error> {
///     let campaign = locker.mutex("lock:leader").owner("10.0.0.7:8080").campaign();
///     loop {
///         let term = match campaign.elected().await {
///             Err(Error::Refused { .. }) => continue, // the next call retries after a delay
///             term => term?,
///         };
///         // If the term ends first, the work is dropped and we wait for the next term.
///         if term.run_until_ended(lead(term.fencing_token())).await.is_some() {
///             return campaign.resign().await;
///         }
///     }
/// }
/// # // The work resumes after an outage that outlasts the `outage_limit`.
/// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() {
/// # let store = redlease::InMemory::new();
/// # tokio::spawn(serve(store.locker()));
/// # for is_available in [true, false, true] {
/// #     store.set_available(is_available);
/// #     tokio::time::sleep(std::time::Duration::from_secs(60)).await;
/// # }
/// # assert_eq!(TERMS.load(Relaxed), 2);
/// # }
/// ```
///
/// # Options
///
/// The lock's options have the following effects on a campaign:
///
/// | option | effect |
/// |---|---|
/// | [`ttl`](Lock::ttl) | How long there is no leader after the leader crashes. It also determines [how long an outage a term can survive](crate::guide::choosing#choosing-a-ttl). |
/// | [`max_hold`](Lock::max_hold) | The maximum length of a term. When it is reached, the lock is released immediately and the candidate rejoins the queue. |
/// | [`auto_renew(false)`](Lock::auto_renew) | A term ends one TTL after it started, or one TTL after the last call to [`Term::renew`]. |
/// | [`hold_at_least`](Lock::hold_at_least) | The minimum time between two elections. If a term ends sooner, there is no leader for the rest of that time, although a watch still shows the previous one. |
/// | [`wait_limit`](Lock::wait_limit), [`outage_limit`](Lock::outage_limit) | No effect. |
///
/// # Dropping
///
/// If the candidate is the leader, dropping the campaign ends its term and then releases the lock,
/// in the same way as [dropping a guard](LockGuard#dropping). Stop the leader's work first, because
/// the next leader will not wait for it. If the candidate is a follower, it leaves the queue.
///
/// # Limits
///
/// A campaign has the same [limits as a guard](LockGuard#limits). A paused leader may resume after
/// another one has been elected, and Redis can lose the lock in a failover. If that could cause
/// damage, have your database check the [`fencing_token`](Term::fencing_token).
///
/// A locker can run thousands of campaigns without delaying its renewals. Each follower sends one
/// heartbeat per second. If the locker cannot keep up with that, followers lose their place in the
/// queue and take longer to be elected.
#[doc(alias = "election", alias = "leader")]
#[must_use = "dropping the campaign ends it: bind it to a name"]
pub struct Campaign {
    status: SharedStatus,
    /// `None` if the campaign has been stopped or failed to start.
    candidacy: Option<OwnedFuture>,
    // Must be dropped last, so that if this is the locker's last handle, it waits for the release.
    pub(crate) lock: Lock,
}

/// A period during which a [`Campaign`] is the leader.
///
/// This type is returned by [`Campaign::elected`]. Dropping it does not end the term, but dropping
/// the campaign does, so keep the campaign in a variable.
#[derive(Clone)]
pub struct Term {
    pub(crate) lease: Arc<Lease>,
    /// Provides access to the guard during the term. A `Term` does not keep the lock or the locker
    /// alive.
    status: watch::Receiver<Status>,
}

enum Status {
    Following,
    Leading(Leadership),
    /// Redis refused the last attempt. No caller has seen the error yet, so the campaign will
    /// retry.
    Refused(Error),
    /// `elected` has returned the error, so its caller may have given up. An idle leader would
    /// block every other candidate, so we don't retry until `elected` is called again.
    Paused(Error),
    /// The campaign has ended. This state is permanent.
    Ended(Error),
}

struct Leadership {
    guard: LockGuard,
    /// The guard's `ended` token. Once it is cancelled, the candidacy drops the guard.
    ended: CancellationToken,
    /// After a step down, these make process exit wait until the guard is dropped and released.
    exit_wait: Vec<ExitWaitGuard>,
}

#[derive(Clone)]
struct SharedStatus(watch::Sender<Status>);

impl Lock {
    /// Starts a campaign to become the leader. It runs until the returned [`Campaign`] is dropped.
    ///
    /// **Bind the campaign to a variable.** `lock.campaign().elected().await?` drops it at the end of
    /// the statement, so the term has already ended when you use it.
    ///
    /// This method returns immediately. Any errors, such as an invalid option, are logged with
    /// `tracing` and returned by [`Campaign::elected`].
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let campaign = redlease::Locker::in_memory().mutex("lock:leader").campaign();
    /// let term = campaign.elected().await?;
    /// assert!(campaign.is_leader());
    ///
    /// campaign.resign().await?;
    /// assert!(term.has_ended());
    /// # Ok(()) }
    /// ```
    pub fn campaign(&self) -> Campaign {
        let status = SharedStatus(watch::Sender::new(Status::Following));
        let candidacy = match self.checked_options() {
            Ok(_) => Some(self.spawn_candidacy(&status)),
            Err(error) => {
                self.end_campaign(&status, error);
                None
            }
        };
        Campaign {
            status,
            candidacy,
            lock: self.clone(),
        }
    }

    /// Spawns the task that runs the campaign.
    ///
    /// The future holds a handle to the locker. It must never be the last handle, because dropping
    /// that on the watchdog's thread could not wait for the release. To ensure this, the `Campaign`
    /// owns the future.
    fn spawn_candidacy(&self, status: &SharedStatus) -> OwnedFuture {
        let lock = self.clone().outage_limit(MAX_DURATION);
        let (candidacy, task) = OwnedFuture::new(lock.run_candidacy(status.clone()));
        // The task is dropped when the watchdog stops. Mark the campaign as over then, so that
        // callers of `elected` don't wait forever (D2).
        let closed = Status::Ended(Error::closed(self.key.name()));
        let on_end = DropGuard::new(status.clone(), |status| drop(status.replace(closed)));
        self.handle.spawn_boxed(async move {
            task.await;
            drop(on_end);
        });
        candidacy
    }

    /// Acquires the lock, and reacquires it after each term, until a fatal error occurs.
    async fn run_candidacy(self, status: SharedStatus) {
        let refusal_warning = Throttle::every(REPORT_REFUSAL_EVERY);
        let error = loop {
            let mut next_attempt = Instant::now() + MIN_ATTEMPT_INTERVAL;
            let acquisition = Acquisition::begin(self.kind);
            let outcome = self.acquire(Wait::Campaign).await;
            // Don't use a span, because it would call the subscriber on the watchdog's thread (D3).
            acquisition.end(&self, &Span::none(), &outcome);
            match outcome {
                Ok(Some(guard)) => {
                    if self.lead(guard, &status).await {
                        next_attempt = Instant::now() + MIN_ATTEMPT_INTERVAL;
                    }
                }
                Ok(None) => unreachable!("an unbounded wait does not end"),
                Err(Error::Unavailable { .. }) => {}
                // Keep going, because an operator can fix this. Redis users and Sentinel masters
                // are often configured after the application has started.
                Err(error @ Error::Refused { .. }) => {
                    let now = Instant::now();
                    if refusal_warning.allows_at((), now.into_std()) {
                        self.report_refusal(&error);
                    }
                    status.replace(Status::Refused(error));
                    next_attempt = now + jittered(PAUSE_AFTER_REFUSAL);
                }
                Err(error) => break error,
            }
            sleep_until(next_attempt).await;
            status.follow_unless_paused().await;
            if is_exiting() {
                return pending().await;
            }
        };
        self.end_campaign(&status, error);
    }

    /// Holds the guard until the term ends. Returns `true` if the leader stepped down.
    async fn lead(&self, guard: LockGuard, status: &SharedStatus) -> bool {
        // Calling `ended` makes the guard cancel its lease's end tokens on drop, which `Term`
        // relies on.
        let ended = guard.ended();
        status.replace(Status::Leading(Leadership {
            guard,
            ended: ended.clone(),
            exit_wait: Vec::new(),
        }));
        ended.cancelled().await;
        let previous = status.replace(Status::Following);
        let Some(previous) = previous.filter(|previous| !previous.guard.is_lost()) else {
            return false;
        };
        // Run for the next term in the queue. On a quorum, trying to acquire directly could win the
        // votes ahead of the nominated candidate.
        for held in &previous.guard.lock.leases {
            self.handle.table.mark_contended(&held.state);
        }
        true
    }

    fn end_campaign(&self, status: &SharedStatus, error: Error) {
        // Log the error, because a program that only calls `is_leader` would never see it.
        if !matches!(error, Error::Closed { .. }) {
            let (name, owner) = self.names();
            let cause = cause_of(&error);
            event!(
                warn,
                "campaign_failed",
                lock = %name,
                %owner,
                %cause,
                "a campaign ended with an error"
            );
        }
        status.replace(Status::Ended(error));
    }

    fn report_refusal(&self, error: &Error) {
        let (name, owner) = self.names();
        let cause = cause_of(error);
        event!(
            warn,
            "campaign_refused",
            lock = %name,
            %owner,
            %cause,
            "redis refuses a campaign; it retries, but if elected() returns this error, it \
             pauses until the next call"
        );
    }
}

fn cause_of(error: &Error) -> String {
    error.source().unwrap_or(error).to_string()
}

impl Campaign {
    /// Returns `true` if this candidate is currently the leader.
    ///
    /// Like [`LockGuard::is_lost`], this compares the current time with the lease's deadline and
    /// does no I/O. It returns `false` as soon as the deadline passes, even if the runtime is
    /// blocked or the process was suspended.
    ///
    /// Do not use this as a Kubernetes readiness probe. A new pod would never become ready while
    /// the old one leads, which blocks rolling updates. The guide explains how to [route traffic to
    /// the leader](crate::guide::patterns#routing-traffic-to-the-leader) instead.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        !self.lock.handle.is_forked() && self.status.0.borrow().guard().is_some()
    }

    /// Waits until this candidate is the leader, and returns its current term.
    ///
    /// If it is already the leader, this method does not wait for Redis. Any number of tasks can wait
    /// at the same time, and they all get the same term. It never returns a term that has already
    /// ended.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. Cancelling it does not stop the campaign.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] if Redis returns a permanent error, for example because the
    /// password is wrong. Returning this error pauses the campaign, so that a program that gives up
    /// at this point is never elected. Calling this method again resumes the campaign and waits for
    /// its next attempt, which happens about a second after the previous one. If the error is never
    /// returned to a caller, the campaign keeps retrying on its own.
    ///
    /// Any other error means that the campaign has ended, and every later call returns the same
    /// error:
    ///
    /// * [`Error::Invalid`] if the key or an option is invalid, or if the process has forked.
    /// * [`Error::Closed`] if the locker has been closed.
    ///
    /// A Redis outage does not cause an error. It is only logged with `tracing`.
    pub async fn elected(&self) -> Result<Term, Error> {
        consume_budget().await;
        self.lock.handle.check_process(Some(self.lock.key.name()))?;
        self.status.resume();
        let mut status = self.status.0.subscribe();
        loop {
            status.mark_unchanged();
            self.status.take_error()?;
            let lease = status.borrow().lease();
            if let Some(lease) = lease {
                return Ok(Term { lease, status });
            }
            // This cannot fail, because `self` holds a sender.
            let _ = status.changed().await;
        }
    }

    /// Ends the current term and rejoins the queue behind any waiting candidates. This has no
    /// effect if the candidate is not the leader.
    ///
    /// The term has ended by the time this method returns, and the lock is released in the
    /// background. Stop the leader's work first, because the next leader will not wait for it.
    ///
    /// If no other candidate is waiting, this one is elected for a new term after 100 ms. To leave
    /// the election permanently, call [`resign`](Self::resign).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let campaign = redlease::Locker::in_memory().mutex("lock:leader").campaign();
    /// let term = campaign.elected().await?;
    /// campaign.step_down();
    /// assert!(term.has_ended());
    /// assert!(campaign.elected().await?.fencing_token() > term.fencing_token());
    /// # Ok(()) }
    /// ```
    pub fn step_down(&self) {
        if self.lock.handle.is_forked() {
            return;
        }
        // Let the candidacy drop the guard before its next attempt. If we dropped it here, the
        // candidacy might already be waiting, and would get the lock by handover ahead of other
        // processes.
        let mut lease = None;
        self.status.change(|status| {
            lease = status.lease();
            if let (Some(_), Status::Leading(leadership)) = (&lease, status) {
                let leases = leadership.guard.lock.leases.iter();
                let exit_wait = leases.map(|held| self.lock.handle.exit_wait.add(&held.claim));
                leadership.exit_wait = exit_wait.collect();
            }
            false
        });
        if let Some(lease) = lease {
            lease.fire_end();
        }
    }

    /// Ends the campaign.
    ///
    /// If the candidate is the leader, this ends its term, releases the lock and waits for Redis to
    /// confirm, so that the next candidate can take over immediately. If it is a follower, it
    /// leaves the queue in the background.
    ///
    /// # Cancel safety
    ///
    /// Cancelling this call is equivalent to dropping the campaign.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unavailable`] or [`Error::Refused`] if Redis did not send a usable reply to
    /// the release. The campaign still ends, and the watchdog keeps retrying the release, as it
    /// does for [`LockGuard::unlock`].
    ///
    /// Returns [`Error::Invalid`] if the process has forked. It is not an error if the term had
    /// already been lost.
    ///
    /// # Panics
    ///
    /// Panics if called outside of a tokio runtime, or if the runtime does not have I/O and time
    /// enabled.
    pub async fn resign(mut self) -> Result<(), Error> {
        consume_budget().await;
        self.lock.handle.check_process(Some(self.lock.key.name()))?;
        let Some(guard) = self.stop() else {
            return Ok(());
        };
        match guard.unlock().await {
            Err(Error::Lost(_)) => Ok(()),
            released => released,
        }
    }

    /// Stops the campaign. Returns the guard if the candidate is the leader.
    fn stop(&mut self) -> Option<LockGuard> {
        let closed = Error::closed(self.lock.key.name());
        // Set the status first, so that the candidacy cannot store another guard.
        let leadership = self.status.replace(Status::Ended(closed));
        self.candidacy = None;
        leadership.map(|leadership| leadership.guard)
    }
}

impl Drop for Campaign {
    fn drop(&mut self) {
        if self.lock.handle.is_forked() {
            // Stopping locks mutexes, which another thread may have held when the process forked.
            mem::forget(self.candidacy.take());
        } else {
            self.stop();
        }
    }
}

impl Status {
    /// Returns the guard of the current term, unless that term has ended.
    fn guard(&self) -> Option<&LockGuard> {
        let Self::Leading(Leadership { guard, ended, .. }) = self else {
            return None;
        };
        (!guard.is_lost() && !ended.is_cancelled()).then_some(guard)
    }

    fn lease(&self) -> Option<Arc<Lease>> {
        self.guard().map(|guard| Arc::clone(guard.lock.lease()))
    }
}

impl SharedStatus {
    /// Sets the status, unless the campaign is over. If that leaves a `Leadership` unused, it is
    /// returned so that its guard is dropped outside of the channel's lock.
    fn replace(&self, mut status: Status) -> Option<Leadership> {
        self.change(|current| {
            let has_ended = matches!(current, Status::Ended(_));
            if !has_ended {
                mem::swap(current, &mut status);
            }
            !has_ended
        });
        match status {
            Status::Leading(leadership) => Some(leadership),
            _ => None,
        }
    }

    /// Returns the error if the campaign was refused or is over. Taking the error of a refused
    /// campaign pauses it.
    fn take_error(&self) -> Result<(), Error> {
        let mut outcome = Ok(());
        self.change(|status| {
            if let Status::Refused(error) = status {
                *status = Status::Paused(error.clone());
            }
            if let Status::Paused(error) | Status::Ended(error) = status {
                outcome = Err(error.clone());
            }
            false
        });
        outcome
    }

    fn resume(&self) {
        self.change(|status| {
            let is_paused = matches!(status, Status::Paused(_));
            if is_paused {
                *status = Status::Following;
            }
            is_paused
        });
    }

    /// Clears a refusal before the next attempt. If the error has been returned to a caller, this
    /// waits until `elected` is called again.
    async fn follow_unless_paused(&self) {
        self.change(|status| {
            if let Status::Refused(_) = status {
                *status = Status::Following;
            }
            false
        });
        let is_resumed = |status: &Status| !matches!(status, Status::Paused(_));
        // This cannot fail, because `self` is a sender.
        let _ = self.0.subscribe().wait_for(is_resumed).await;
    }

    /// Updates the status atomically. `change` returns whether to wake the waiting tasks.
    fn change(&self, change: impl FnOnce(&mut Status) -> bool) {
        catch_panic(|| self.0.send_if_modified(change));
    }
}

impl Term {
    /// Returns this term's fencing token, which normally increases with every term, regardless of
    /// which candidate is elected. See [`LockGuard::fencing_token`].
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.lease.fence()
    }

    /// Returns a token that is cancelled when the term ends for any reason.
    ///
    /// Use it to tell other tasks and libraries that the term has ended, and use
    /// [`run_until_ended`](Self::run_until_ended) for the leader's own work. The token has the same
    /// timing as [`LockGuard::ended`]. Cancelling it yourself has no effect on the term or on tokens
    /// from other calls.
    #[must_use]
    pub fn ended(&self) -> CancellationToken {
        self.lease.end_token()
    }

    /// Returns `true` if the term has ended.
    ///
    /// Like [`Campaign::is_leader`], this checks the clock and does no I/O. Once it has returned
    /// `true`, it always will, even if the candidate is elected again.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.lease.is_lost() || self.ended().is_cancelled()
    }

    /// Runs a future until it completes or the term ends, whichever happens first.
    ///
    /// Returns `None` if the term ends first, for any reason: its lease is lost, the leader steps
    /// down or resigns, the campaign is dropped, or the locker is closed. The future is then dropped
    /// without being polled again. The term does not end when the future completes.
    ///
    /// This is the leader's equivalent of [`LockGuard::run_until_lost`], and has the same limits. In
    /// a loop that may never have to wait, call [`has_ended`](Self::has_ended) before each step. If
    /// the future completes in the poll during which the term ends, you still get its output.
    ///
    /// # Cancel safety
    ///
    /// Cancelling this call drops `future`, but does not end the term or stop
    /// [work that outlives the future](crate::guide::pitfalls#work-that-outlives-its-future).
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # async fn sweep() -> u32 { 42 }
    /// let campaign = redlease::Locker::in_memory().mutex("lock:leader").campaign();
    /// let term = campaign.elected().await?;
    /// assert_eq!(term.run_until_ended(sweep()).await, Some(42));
    ///
    /// campaign.step_down();
    /// assert_eq!(term.run_until_ended(sweep()).await, None);
    /// # Ok(()) }
    /// ```
    ///
    /// Ignoring the result would hide the future's errors, so it causes a warning:
    ///
    /// ```compile_fail
    /// #![deny(unused_must_use)]
    /// async fn lead(term: redlease::Term) {
    ///     term.run_until_ended(async { std::fs::remove_file("stale") }).await;
    /// }
    /// ```
    #[must_use = "this is the output of the future, or `None` if the term ended first"]
    pub async fn run_until_ended<F: Future>(&self, future: F) -> Option<F::Output> {
        self.lease.run_job(pin!(future), self.ended()).await
    }

    /// Checks with Redis that this term is still valid, and resets its lease to the full TTL. See
    /// [`LockGuard::renew`].
    ///
    /// If you set [`auto_renew(false)`](Lock::auto_renew) and call this after each step of your
    /// work, a leader that hangs will lose its term after one TTL.
    ///
    /// # Cancel safety
    ///
    /// This method has the same cancel safety as [`LockGuard::renew`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::Lost`] if this term has ended, even if the candidate has since been
    /// re-elected. Otherwise, the errors are the same as for [`LockGuard::renew`].
    ///
    /// # Panics
    ///
    /// Panics if called outside of a tokio runtime, or if the runtime does not have I/O and time
    /// enabled.
    pub async fn renew(&self) -> Result<(), Error> {
        let outcome = self.with_guard(|guard| guard.lock.renew())?.await;
        self.with_guard(|_| outcome)?
    }

    /// Runs a Redis pipeline, but only if this term still holds the lock. See [`LockGuard::commit`]
    /// for details and limits.
    ///
    /// A call that is in progress when the term ends may still write, but never after the next
    /// leader has been elected.
    ///
    /// # Cancel safety
    ///
    /// This method has the same cancel safety as [`LockGuard::commit`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::Lost`] if this term has ended, even if the candidate has since been
    /// re-elected. Otherwise, the errors are the same as for [`LockGuard::commit`].
    ///
    /// # Panics
    ///
    /// Panics if called outside of a tokio runtime, or if the runtime does not have I/O and time
    /// enabled.
    pub async fn commit<T: FromRedisValue>(&self, pipeline: &Pipeline) -> Result<T, Error> {
        let commit = self.with_guard(|guard| guard.lock.commit(pipeline))?;
        convert_replies(self.lease.key().name(), pipeline, commit.await?)
    }

    /// Calls `begin` with this term's guard, unless the term has ended. `begin` must not block,
    /// because the campaign cannot drop the guard until it returns.
    pub(crate) fn with_guard<T>(&self, begin: impl FnOnce(&LockGuard) -> T) -> Result<T, Lost> {
        // Check the lease first. In a forked child it is always lost, which keeps us from locking
        // the status.
        if !self.lease.is_lost()
            && let Some(guard) = self.status.borrow().guard()
            && Arc::ptr_eq(guard.lock.lease(), &self.lease)
        {
            return Ok(begin(guard));
        }
        if !self.lease.was_released() {
            self.lease.ensure_held()?;
        }
        Err(self.lease.released())
    }
}

impl fmt::Debug for Campaign {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Campaign")
            .field("lock", &self.lock)
            .field("is_leader", &self.is_leader())
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Term")
            .field("fencing_token", &self.fencing_token())
            .field("has_ended", &self.has_ended())
            .finish_non_exhaustive()
    }
}

// A panic in user code cannot leave either type inconsistent. See the same impls for `Locker`.
impl UnwindSafe for Campaign {}
impl RefUnwindSafe for Campaign {}
impl UnwindSafe for Term {}
impl RefUnwindSafe for Term {}
