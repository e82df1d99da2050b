//! `blocking::Campaign` and `blocking::Term`: leader election.

use std::sync::Arc;
use std::time::Duration;

use redis::{FromRedisValue, Pipeline};
use tokio_util::sync::CancellationToken;

use crate::blocking::lock::Lock;
use crate::blocking::wait::{wait, wait_for};
use crate::error::Error;
use crate::guard::convert_replies;
use crate::lock::campaign;

/// A candidate for leader; see [`Campaign`](crate::Campaign) for its options and limits.
///
/// ```no_run
/// # use std::time::Duration;
/// # fn sweep(fencing_token: u64) {}
/// let locker = redlease::blocking::Locker::connect("redis://127.0.0.1/")?;
/// let campaign = locker.mutex("lock:leader").campaign();
/// loop {
///     let term = campaign.elected()?;
///     while !term.ends_within(Duration::from_secs(1)) {
///         sweep(term.fencing_token());
///     }
/// }
/// # Ok::<(), redlease::Error>(())
/// ```
#[must_use = "dropping the campaign ends it: bind it to a name"]
pub struct Campaign(pub(super) campaign::Campaign);

/// One period in which a [`Campaign`] leads. Dropping this does not end it.
#[derive(Clone)]
pub struct Term(pub(super) campaign::Term);

impl Lock {
    /// Stands for leader, from now until the [`Campaign`] is dropped; see
    /// [`Lock::campaign`](crate::Lock::campaign).
    pub fn campaign(&self) -> Campaign {
        Campaign(self.0.campaign())
    }
}

impl Campaign {
    /// Returns whether this candidate leads now; see [`Campaign::is_leader`](crate::Campaign::is_leader).
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.0.is_leader()
    }

    /// Waits until this candidate leads, and returns its term.
    ///
    /// # Errors
    ///
    /// Same as [`Campaign::elected`](crate::Campaign::elected).
    pub fn elected(&self) -> Result<Term, Error> {
        self.0.lock.check_may_block()?;
        wait(self.0.elected()).map(Term)
    }

    /// Like [`elected`](Self::elected), but returns `None` if the candidate does not lead within `limit`.
    /// The campaign goes on.
    ///
    /// # Errors
    ///
    /// Same as [`elected`](Self::elected).
    pub fn elected_within(&self, limit: Duration) -> Result<Option<Term>, Error> {
        self.0.lock.check_may_block()?;
        Ok(wait_for(limit, self.0.elected()).transpose()?.map(Term))
    }

    /// Ends the present term, and gets in line again; see
    /// [`Campaign::step_down`](crate::Campaign::step_down).
    pub fn step_down(&self) {
        self.0.step_down();
    }

    /// Ends the campaign, and releases the lock if the candidate leads.
    ///
    /// # Errors
    ///
    /// Same as [`Campaign::resign`](crate::Campaign::resign).
    pub fn resign(self) -> Result<(), Error> {
        // Outlives the campaign, so that the last handle is not dropped on the watchdog's thread.
        let lock = self.0.lock.clone();
        lock.handle.block_on(Some(lock.key.name()), self.0.resign())
    }
}

impl Term {
    /// Returns a number that is larger for each later term; see
    /// [`Term::fencing_token`](crate::Term::fencing_token).
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.0.fencing_token()
    }

    /// Returns a token that fires when the term ends; see [`Term::ended`](crate::Term::ended).
    #[must_use]
    pub fn ended(&self) -> CancellationToken {
        self.0.ended()
    }

    /// Returns whether the term is over; see [`Term::has_ended`](crate::Term::has_ended).
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.0.has_ended()
    }

    /// Sleeps until the term ends, for `limit` at most. Returns whether it has ended.
    #[must_use]
    pub fn ends_within(&self, limit: Duration) -> bool {
        wait_for(limit, self.ended().cancelled());
        self.has_ended()
    }

    /// Asks Redis now whether this term lasts, and extends it to a full TTL; see
    /// [`Term::renew`](crate::Term::renew).
    ///
    /// # Errors
    ///
    /// Same as [`Term::renew`](crate::Term::renew).
    pub fn renew(&self) -> Result<(), Error> {
        let term = self.0.clone();
        self.block_on(async move { term.renew().await })
    }

    /// Runs a pipeline in Redis if the lock of this term is still ours there; see
    /// [`Term::commit`](crate::Term::commit).
    ///
    /// # Errors
    ///
    /// Same as [`Term::commit`](crate::Term::commit).
    pub fn commit<T: FromRedisValue>(&self, pipeline: &Pipeline) -> Result<T, Error> {
        let commit = self.0.with_guard(|guard| guard.lock.commit(pipeline))?;
        convert_replies(self.0.lease.key().name(), pipeline, self.block_on(commit)?)
    }

    /// Runs a call on the watchdog's thread, unless the term has ended.
    fn block_on<T: Send + 'static>(
        &self,
        call: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        let core = self.0.with_guard(|guard| Arc::clone(&guard.handle.0))?;
        core.block_on(Some(self.0.lease.key().name()), call)
    }
}
