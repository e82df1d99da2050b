//! `blocking::Campaign` and `blocking::Term`, for leader election.

use std::sync::Arc;
use std::time::Duration;

use redis::{FromRedisValue, Pipeline, Value};
use tokio_util::sync::CancellationToken;

use crate::blocking::lock::Lock;
use crate::blocking::wait::{wait, wait_for};
use crate::error::Error;
use crate::guard::convert_replies;
use crate::lock::campaign;

/// A candidate in a leader election.
///
/// This is the blocking version of [`Campaign`](crate::Campaign), which documents the options and
/// limits.
///
/// ```
/// use std::time::Duration;
/// use redlease::{Error, blocking::Locker};
///
/// # static SWEPT: std::sync::OnceLock<u64> = std::sync::OnceLock::new();
/// # fn sweep(fencing_token: u64) { SWEPT.get_or_init(|| fencing_token); }
/// fn serve(locker: Locker) -> Result<(), Error> {
///     let campaign = locker.mutex("lock:leader").campaign();
///     loop {
///         let term = campaign.elected()?;
///         while !term.ends_within(Duration::from_secs(1)) {
///             sweep(term.fencing_token());
///         }
///     }
/// }
/// # // The work starts after an outage that outlasts the `outage_limit`.
/// # let store = redlease::InMemory::new();
/// # store.set_available(false);
/// # let builder = redlease::Locker::builder().outage_limit(Duration::from_millis(10));
/// # let locker = builder.in_memory_on(&store)?;
/// # let service = std::thread::spawn(move || serve(locker.into()));
/// # std::thread::sleep(Duration::from_millis(200));
/// # store.set_available(true);
/// # for _ in (0..3000).take_while(|_| SWEPT.get().is_none()) {
/// #     std::thread::sleep(Duration::from_millis(10));
/// # }
/// # assert!(SWEPT.get().is_some() && !service.is_finished());
/// # Ok::<(), Error>(())
/// ```
#[must_use = "dropping the campaign ends it: bind it to a name"]
pub struct Campaign(pub(super) campaign::Campaign);

/// A period during which a [`Campaign`] is the leader.
///
/// Dropping a `Term` does not end the term, but dropping the campaign does, so keep the campaign in a
/// variable.
#[derive(Clone)]
pub struct Term(pub(super) campaign::Term);

impl Lock {
    /// Starts campaigning for leadership.
    ///
    /// The campaign runs until the returned [`Campaign`] is dropped, so bind it to a variable. See
    /// [`Lock::campaign`](crate::Lock::campaign) for details.
    pub fn campaign(&self) -> Campaign {
        Campaign(self.0.campaign())
    }
}

impl Campaign {
    /// Returns `true` if this candidate is currently the leader.
    ///
    /// See [`Campaign::is_leader`](crate::Campaign::is_leader) for details.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.0.is_leader()
    }

    /// Blocks until this candidate is the leader, and returns its term.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Campaign::elected`](crate::Campaign::elected).
    pub fn elected(&self) -> Result<Term, Error> {
        self.0.lock.check_may_block()?;
        wait(self.0.elected()).map(Term)
    }

    /// Like [`elected`](Self::elected), but with a timeout.
    ///
    /// Returns `None` if this candidate is not elected within `limit`. The campaign keeps running
    /// in that case.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`elected`](Self::elected).
    pub fn elected_within(&self, limit: Duration) -> Result<Option<Term>, Error> {
        self.0.lock.check_may_block()?;
        Ok(wait_for(limit, self.0.elected()).transpose()?.map(Term))
    }

    /// Ends the current term and rejoins the queue of candidates.
    ///
    /// See [`Campaign::step_down`](crate::Campaign::step_down) for details.
    pub fn step_down(&self) {
        self.0.step_down();
    }

    /// Ends the campaign, releasing the lock if this candidate is the leader.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Campaign::resign`](crate::Campaign::resign).
    pub fn resign(self) -> Result<(), Error> {
        // Keep a handle alive here, so that the last one is not dropped on the watchdog thread.
        let lock = self.0.lock.clone();
        lock.handle.block_on(Some(lock.key.name()), self.0.resign())
    }
}

impl Term {
    /// Returns this term's fencing token, which normally increases with every term.
    ///
    /// See [`Term::fencing_token`](crate::Term::fencing_token) for details.
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.0.fencing_token()
    }

    /// Returns a cancellation token that is cancelled when the term ends.
    ///
    /// See [`Term::ended`](crate::Term::ended) for details.
    #[must_use]
    pub fn ended(&self) -> CancellationToken {
        self.0.ended()
    }

    /// Returns `true` if the term has ended.
    ///
    /// See [`Term::has_ended`](crate::Term::has_ended) for details.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.0.has_ended()
    }

    /// Blocks until the term ends or `limit` elapses, and returns `true` if the term has ended.
    #[must_use]
    pub fn ends_within(&self, limit: Duration) -> bool {
        wait_for(limit, self.ended().cancelled());
        self.has_ended()
    }

    /// Checks with Redis that the term is still valid, and renews its lease for a full TTL.
    ///
    /// See [`Term::renew`](crate::Term::renew) for details.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Term::renew`](crate::Term::renew).
    pub fn renew(&self) -> Result<(), Error> {
        let term = self.0.clone();
        self.block_on(async move { term.renew().await })
    }

    /// Runs a pipeline in Redis, but only if this term still holds the lock.
    ///
    /// See [`Term::commit`](crate::Term::commit) for details.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Term::commit`](crate::Term::commit).
    pub fn commit<T: FromRedisValue>(&self, pipeline: &Pipeline) -> Result<T, Error> {
        convert_replies(
            self.0.lease.key().name(),
            pipeline,
            self.send_commit(pipeline)?,
        )
    }

    fn send_commit(&self, pipeline: &Pipeline) -> Result<Vec<Value>, Error> {
        self.block_on(self.0.with_guard(|guard| guard.lock.commit(pipeline))?)
    }

    /// Runs `call` on the watchdog thread, or fails if the term has ended.
    fn block_on<T: Send + 'static>(
        &self,
        call: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        let core = self.0.with_guard(|guard| Arc::clone(&guard.handle.0))?;
        core.block_on(Some(self.0.lease.key().name()), call)
    }
}
