//! `Campaign` and `Term`: leader election, as a task of the watchdog that acquires a lock again and again.

use std::error::Error as _;
use std::fmt;
use std::future::pending;
use std::mem;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::Duration;

use redis::{FromRedisValue, Pipeline};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::acquire::wait::Wait;
use crate::error::{Error, Lost};
use crate::guard::{LockGuard, convert_replies};
use crate::lease::Lease;
use crate::lock::{Acquisition, Lock, acquired};
use crate::telemetry::events::{Span, emit, event};
use crate::telemetry::throttle::Throttle;
use crate::types::options::MAX_DURATION;
use crate::util::backoff::jittered;
use crate::util::owned_future::OwnedFuture;
use crate::util::panic::catch_panic;
use crate::watchdog::{Awaited, is_exiting};

/// The shortest time from the start of one acquisition to that of the next, however soon terms end. Also the
/// pause after a step down, in which a program that exits is not elected again.
const MIN_ROUND: Duration = Duration::from_millis(100);
/// The pause after Redis has refused the lock, on average.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(1);
/// How often a campaign reports that it is refused.
const REPORT_REFUSAL_EVERY: Duration = Duration::from_secs(60);

/// A candidate for leader. Made by [`Lock::campaign`].
///
/// The leader is whoever holds the lock. A campaign waits for the lock and holds it; after a loss it gets in
/// line again. It outlasts any outage, and [refusals](Self::elected) of Redis. It ends only by
/// [`resign`](Self::resign), by its drop, or when the locker is [closed](crate::Locker::close). Candidates of
/// different lockers are elected in the order of their arrival, with the exceptions of
/// [P11](crate::guide::promises). A campaign for a [permit](crate::Locker::permit) makes as many leaders as there are permits.
///
/// Give the lock the candidate's address as its [`owner`](Lock::owner), and followers learn it from a
/// [`Watch`](crate::Watch).
///
/// The campaign runs on the locker's background thread: it needs no runtime, and goes on whether or not
/// anybody waits for it. Like a [`Lock`], it keeps that thread alive.
///
/// # Examples
///
/// ```
/// use redlease::{Error, Locker};
///
/// # async fn lead(fencing_token: u64) { std::future::pending().await }
/// async fn serve(locker: Locker) -> Result<(), Error> {
///     let campaign = locker.mutex("lock:leader").owner("10.0.0.7:8080").campaign();
///     loop {
///         let term = match campaign.elected().await {
///             Err(Error::Refused { .. }) => continue, // the next call tries again, after a pause
///             term => term?,
///         };
///         let ended = term.ended();
///         tokio::select! {
///             biased; // the token first, so that the work takes no step after the term
///             () = ended.cancelled() => {}
///             () = lead(term.fencing_token()) => return campaign.resign().await,
///         }
///     }
/// }
/// ```
///
/// # Options
///
/// | option of the lock | in a campaign |
/// |---|---|
/// | [`ttl`](Lock::ttl) | how long there is no leader after a crash. It also sets the [outage that a term survives](crate::guide::choosing#choosing-a-ttl) |
/// | [`max_hold`](Lock::max_hold) | the longest term. The lock is then released at once, and the candidate gets in line again |
/// | [`auto_renew(false)`](Lock::auto_renew) | a term ends one TTL after its start, or after the last [`Term::renew`] |
/// | [`hold_at_least`](Lock::hold_at_least) | the shortest time from one election to the next. If a term ends earlier, nobody leads until then, although a watch still shows the last leader |
/// | [`wait_limit`](Lock::wait_limit), [`outage_limit`](Lock::outage_limit) | no effect |
///
/// # Dropping
///
/// Dropping a campaign ends its term, and then releases the lock as [a dropped
/// guard](LockGuard#dropping) does; a follower leaves the queue. Stop the leader's work first, because the
/// next leader does not wait for it.
///
/// # Limits
///
/// Those of [a guard](LockGuard#limits): a leader that was paused may continue after another was elected,
/// and a failover of Redis can lose the lock. If that could do damage, check the
/// [`fencing_token`](Term::fencing_token) where the data is stored. In a fork, a campaign of the parent
/// never leads.
///
/// A locker can have thousands of campaigns. So that they do not delay its renewals, at most 64 requests of
/// campaigns and watches are under way at a time. Each follower sends a heartbeat a second: if the locker
/// cannot keep up with that, followers lose their places in the queue, and are elected later.
///
/// A custom waker must not drop the campaign from within `wake`: while the locker closes, that can deadlock.
/// The wakers of tokio never do.
#[doc(alias = "election", alias = "leader")]
#[must_use = "dropping the campaign ends it: bind it to a name"]
pub struct Campaign {
    status: SharedStatus,
    /// `None` once the campaign was stopped, or if it could not begin.
    candidacy: Option<OwnedFuture>,
    // Dropped last, so that the last handle of a locker waits for the release.
    pub(crate) lock: Lock,
}

/// One period in which a [`Campaign`] leads. Dropping this does not end it.
#[derive(Clone)]
pub struct Term {
    pub(crate) lease: Arc<Lease>,
    /// Leads to the guard while the term lasts. A term keeps neither the lock nor the locker.
    status: watch::Receiver<Status>,
}

enum Status {
    Following,
    Leading(Leadership),
    /// Until the next attempt begins. Nobody has been told, so the campaign goes on.
    Refused(Error),
    /// `elected` has returned the refusal, and its caller may have given up. A leader that does no work would
    /// keep all others from leading, so the next attempt waits for the next call.
    Paused(Error),
    /// Final.
    Over(Error),
}

struct Leadership {
    guard: LockGuard,
    /// The token of the guard's end. Once that has fired, the candidacy drops the guard.
    ended: CancellationToken,
    /// After a step down, the exit of the process waits for the guard to be dropped and released.
    awaited: Vec<Awaited>,
}

#[derive(Clone)]
struct SharedStatus(watch::Sender<Status>);

impl Lock {
    /// Stands for leader, from now until the [`Campaign`] is dropped.
    ///
    /// Returns at once. Errors, such as an invalid option, are returned by [`Campaign::elected`], and reported
    /// in `tracing`.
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

    /// The candidacy has a handle of the locker. The campaign owns the future so that this handle is never
    /// the last: on the watchdog's thread, its drop could not wait for the release.
    fn spawn_candidacy(&self, status: &SharedStatus) -> OwnedFuture {
        let lock = self.clone().outage_limit(MAX_DURATION);
        let (candidacy, task) = OwnedFuture::new(lock.stand(status.clone()));
        // The task is dropped when the watchdog ends, and nobody must wait for it then (D2).
        let closed = Status::Over(Error::closed(self.key.name()));
        let on_end = scopeguard::guard(status.clone(), |status| drop(status.replace(closed)));
        self.handle.spawn(async move {
            task.await;
            drop(on_end);
        });
        candidacy
    }

    /// Acquires the lock, and again after each loss, until there is an error that does not pass.
    async fn stand(self, status: SharedStatus) {
        let refusal_warning = Throttle::every(REPORT_REFUSAL_EVERY);
        let error = loop {
            let mut next_round = Instant::now() + MIN_ROUND;
            let acquisition = Acquisition::begin(self.kind);
            let outcome = self.acquire(Wait::Campaign).await;
            // A span would call the subscriber on the watchdog's thread (D3).
            acquisition.end(&self, &Span::none(), &outcome);
            match acquired(outcome) {
                Ok(guard) => {
                    if self.lead(guard, &status).await {
                        next_round = Instant::now() + MIN_ROUND;
                    }
                }
                Err(Error::Unavailable { .. }) => {}
                // An operator can end a refusal: a user or a sentinel's master is often set up late.
                Err(error @ Error::Refused { .. }) => {
                    let now = Instant::now();
                    if refusal_warning.allows_at((), now.into_std()) {
                        self.report_refusal(&error);
                    }
                    status.replace(Status::Refused(error));
                    next_round = now + jittered(PAUSE_AFTER_REFUSAL);
                }
                Err(error) => break error,
            }
            sleep_until(next_round).await;
            status.follow_unless_paused().await;
            if is_exiting() {
                return pending().await;
            }
        };
        self.end_campaign(&status, error);
    }

    /// Holds a guard until its term ends. Returns whether the leader has stepped down.
    async fn lead(&self, guard: LockGuard, status: &SharedStatus) -> bool {
        // From here on, the guard's drop fires the end tokens of its lease, as `Term` needs.
        let ended = guard.ended();
        status.replace(Status::Leading(Leadership {
            guard,
            ended: ended.clone(),
            awaited: Vec::new(),
        }));
        ended.cancelled().await;
        let former = status.replace(Status::Following);
        let Some(former) = former.filter(|former| !former.guard.is_lost()) else {
            return false;
        };
        // The next round begins in the queue: in a quorum, a first attempt could get its votes before the
        // candidate whose turn it is.
        for held in former.guard.lock.leases() {
            self.handle.table.mark_contended(&held.state);
        }
        true
    }

    fn end_campaign(&self, status: &SharedStatus, error: Error) {
        // A program that only asks `is_leader` would never see the error.
        if !matches!(error, Error::Closed { .. }) {
            let (name, owner) = self.names();
            let cause = cause_of(&error);
            emit(move || {
                event!(
                    warn,
                    "campaign_failed",
                    lock = %name,
                    %owner,
                    %cause,
                    "a campaign has ended by an error"
                );
            });
        }
        status.replace(Status::Over(error));
    }

    fn report_refusal(&self, error: &Error) {
        let (name, owner) = self.names();
        let cause = cause_of(error);
        emit(move || {
            event!(
                warn,
                "campaign_refused",
                lock = %name,
                %owner,
                %cause,
                "redis refuses a campaign, which tries again"
            );
        });
    }
}

fn cause_of(error: &Error) -> String {
    error.source().unwrap_or(error).to_string()
}

impl Campaign {
    /// Returns whether this candidate leads now: a readiness flag.
    ///
    /// Like [`LockGuard::is_lost`], it compares the clock with the lease's deadline, without I/O. So it is
    /// `false` from the deadline on, even if the runtime is blocked or the process was suspended.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        !self.lock.handle.is_forked() && self.status.0.borrow().guard().is_some()
    }

    /// Waits until this candidate leads, and returns its term. Returns at once if it leads already.
    ///
    /// Any number of callers may wait; all get the same term. A term that has ended is never returned.
    ///
    /// # Cancel safety
    ///
    /// The campaign goes on after a cancelled call.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if Redis refuses the lock, for instance for a wrong password. The campaign then
    /// pauses, so that a program which gives up on this error is never elected. The next call resumes it, and
    /// waits for the next attempt, which comes about a second after the last. A campaign whose refusal no call
    /// has returned goes on by itself.
    ///
    /// Any other error means that the campaign is over, and each further call returns it again:
    /// [`Error::Invalid`] for an invalid option or key, or in a fork, and [`Error::Closed`] if the locker is
    /// closed. An outage is no error; it is reported in `tracing`.
    pub async fn elected(&self) -> Result<Term, Error> {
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
            // Cannot fail: `self` has a sender.
            let _ = status.changed().await;
        }
    }

    /// Ends the present term, and gets in line again behind the candidates that wait. Does nothing for a
    /// follower.
    ///
    /// When this returns, the term has ended; the lock is released in the background. Stop the leader's work
    /// first, because the next leader does not wait for it. If nobody else waits, this candidate is elected
    /// again after 100 ms, for a new term. To leave for good, [`resign`](Self::resign).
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
        // The candidacy drops the guard, before it asks again. If this thread did, the candidacy could be
        // waiting by then, and get the lock by handover, ahead of other processes.
        let mut lease = None;
        self.status.change(|status| {
            lease = status.lease();
            if let (Some(_), Status::Leading(leadership)) = (&lease, status) {
                let leases = leadership.guard.lock.leases().iter();
                let awaited = leases.map(|held| self.lock.handle.awaited.add(&held.claim));
                leadership.awaited = awaited.collect();
            }
            false
        });
        if let Some(lease) = lease {
            lease.fire_end();
        }
    }

    /// Ends the campaign. A leader's term ends first; then the call releases the lock and waits for the
    /// reply, so that the next candidate leads at once. A follower leaves the queue in the background.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call does the same as dropping the campaign.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] or [`Error::Refused`] if Redis returned no usable reply to the release. The
    /// campaign is over all the same, and the watchdog keeps retrying; at the latest, the TTL frees the
    /// lock. [`Error::Invalid`] in a fork. A term that was lost before is no error.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
    pub async fn resign(mut self) -> Result<(), Error> {
        self.lock.handle.check_process(Some(self.lock.key.name()))?;
        let Some(guard) = self.stop() else {
            return Ok(());
        };
        match guard.unlock().await {
            Err(Error::Lost(_)) => Ok(()),
            released => released,
        }
    }

    /// Stops standing. Returns the guard if the candidate leads.
    fn stop(&mut self) -> Option<LockGuard> {
        let closed = Error::closed(self.lock.key.name());
        // First, so that the candidacy cannot put another guard there.
        let leadership = self.status.replace(Status::Over(closed));
        self.candidacy = None;
        leadership.map(|leadership| leadership.guard)
    }
}

impl Drop for Campaign {
    fn drop(&mut self) {
        if self.lock.handle.is_forked() {
            // Stopping takes locks, which another thread may have held at the fork.
            mem::forget(self.candidacy.take());
        } else {
            self.stop();
        }
    }
}

impl Status {
    /// The guard of a term that has not ended.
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
    /// Sets the status, unless the campaign is over. Returns the leadership that has no place any more, if
    /// there is one, so that its guard is dropped outside of the channel's lock.
    fn replace(&self, mut status: Status) -> Option<Leadership> {
        self.change(|current| {
            let is_over = matches!(current, Status::Over(_));
            if !is_over {
                mem::swap(current, &mut status);
            }
            !is_over
        });
        match status {
            Status::Leading(leadership) => Some(leadership),
            _ => None,
        }
    }

    /// Returns the error of a campaign that is refused or over. A refused one is paused by that.
    fn take_error(&self) -> Result<(), Error> {
        let mut outcome = Ok(());
        self.change(|status| {
            if let Status::Refused(error) = status {
                *status = Status::Paused(error.clone());
            }
            if let Status::Paused(error) | Status::Over(error) = status {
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

    /// Ends a refusal before the next attempt. If a caller has been told of it, waits for the next call.
    async fn follow_unless_paused(&self) {
        self.change(|status| {
            if let Status::Refused(_) = status {
                *status = Status::Following;
            }
            false
        });
        let is_resumed = |status: &Status| !matches!(status, Status::Paused(_));
        // Cannot fail: `self` is a sender.
        let _ = self.0.subscribe().wait_for(is_resumed).await;
    }

    /// Changes the status in one step. `change` returns whether to wake those that wait.
    fn change(&self, change: impl FnOnce(&mut Status) -> bool) {
        catch_panic(|| self.0.send_if_modified(change));
    }
}

impl Term {
    /// Returns a number that is larger for each later term, of whichever candidate: see
    /// [`LockGuard::fencing_token`].
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.lease.fence()
    }

    /// Returns a token that fires when the term ends, for whatever reason: give it to the leader's tasks.
    ///
    /// Like [`LockGuard::ended`], it fires before the next leader is elected, unless the process is paused
    /// or somebody removes the key. Cancelling it affects neither the term nor any other token.
    #[must_use]
    pub fn ended(&self) -> CancellationToken {
        self.lease.end_token()
    }

    /// Returns whether the term is over, by the clock: see [`Campaign::is_leader`]. Once `true`, it stays
    /// `true`, even if the candidate is elected again.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.lease.is_lost() || self.ended().is_cancelled()
    }

    /// Asks Redis now whether this term lasts, and extends it to a full TTL: see [`LockGuard::renew`].
    ///
    /// With [`auto_renew(false)`](Lock::auto_renew), call it after each step of the work. A leader whose
    /// work hangs then loses its term after one TTL.
    ///
    /// # Cancel safety
    ///
    /// As for [`LockGuard::renew`].
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the term has ended, even if the candidate leads again. Otherwise as for
    /// [`LockGuard::renew`].
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
    pub async fn renew(&self) -> Result<(), Error> {
        let outcome = self.with_guard(|guard| guard.lock.renew())?.await;
        self.with_guard(|_| outcome)?
    }

    /// Runs a pipeline in Redis if the lock of this term is still ours there; otherwise nothing is written.
    /// [`LockGuard::commit`] has the details and limits.
    ///
    /// A call that is under way when the term ends may still write, but never after the next leader was
    /// elected.
    ///
    /// # Cancel safety
    ///
    /// As for [`LockGuard::commit`].
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the term has ended, even if the candidate leads again. Otherwise as for
    /// [`LockGuard::commit`].
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
    pub async fn commit<T: FromRedisValue>(&self, pipeline: &Pipeline) -> Result<T, Error> {
        let commit = self.with_guard(|guard| guard.lock.commit(pipeline))?;
        convert_replies(self.lease.key().name(), pipeline, commit.await?)
    }

    /// Calls `begin` with the guard of this term, unless the term has ended. The campaign cannot drop the
    /// guard meanwhile, so `begin` must not wait.
    pub(crate) fn with_guard<T>(&self, begin: impl FnOnce(&LockGuard) -> T) -> Result<T, Lost> {
        // In a fork the lease is lost, and the status must not be locked.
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

// A panic in the user's code leaves both consistent: see the same impls for `Locker`.
impl UnwindSafe for Campaign {}
impl RefUnwindSafe for Campaign {}
impl UnwindSafe for Term {}
impl RefUnwindSafe for Term {}
