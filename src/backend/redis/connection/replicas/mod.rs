//! Decides whether a master's replicas have received a connection's writes (P14).
//!
//! [`wait`] sends `WAIT`, right behind a script if the [`forecast`] is good. If the user has set a count,
//! that is all, and [`support`] checks that it works. Otherwise, [`state`] has the rules for when to wait
//! and when a [`witness`] can stand in for the replica, [`automatic`] carries them out, and [`report`]
//! tells the operator.

pub(crate) mod automatic;
mod forecast;
mod report;
pub(crate) mod state;
mod support;
#[cfg(test)]
mod tests;
pub(crate) mod wait;
pub(crate) mod witness;

use std::sync::Arc;

use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::replicas::automatic::{Automatic, Masters};
use crate::backend::redis::connection::replicas::forecast::Forecast;
use crate::backend::redis::connection::replicas::state::LookNeed;
use crate::backend::redis::connection::replicas::wait::{
    Outcome, RequiredReplicas, WaitRequest, WaitResult, Waited,
};
use crate::error::{Fault, TooFewReplicas};

/// How one connection waits for replicas.
pub(crate) struct ReplicaWait {
    setting: Setting,
    forecast: Forecast,
}

/// The setting of `wait_for_replicas`.
pub(crate) enum Setting {
    Off,
    Automatic(Arc<Automatic>),
    Explicit(RequiredReplicas),
}

/// Until when a caller waits for the replicas, and for a witness if they do not confirm.
#[derive(Clone, Copy)]
pub(crate) struct Deadlines {
    pub(crate) replicas: Instant,
    pub(crate) witness: Instant,
}

/// Why the writes count.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Proof {
    Replica,
    /// No replica is required, or a witness has vouched for the master.
    NoReplica,
}

impl Setting {
    /// `count` is the value of `wait_for_replicas`, if it is set.
    pub(crate) fn new(count: Option<u32>, will_look: bool, masters: &Arc<Masters>) -> Self {
        match count {
            Some(count @ 1..) => Self::Explicit(RequiredReplicas {
                count,
                ..masters.required
            }),
            None if will_look => Self::Automatic(Automatic::new(masters)),
            None | Some(0) => Self::Off,
        }
    }
}

impl ReplicaWait {
    pub(crate) fn new(setting: Setting) -> Arc<Self> {
        let forecast = Forecast::new();
        Arc::new(Self { setting, forecast })
    }

    /// Returns `true` if a lease currently needs a replica or a witness.
    pub(crate) fn is_required(&self) -> bool {
        match &self.setting {
            Setting::Off => false,
            Setting::Automatic(automatic) => automatic.expects_replica(),
            Setting::Explicit(_) => true,
        }
    }

    pub(crate) fn is_explicit(&self) -> bool {
        matches!(self.setting, Setting::Explicit(_))
    }

    /// Records whether the next request for a lock is likely to be refused.
    pub(crate) fn set_taken(&self, key: &str, is_taken: bool) {
        self.forecast.set_taken(key, is_taken);
    }

    pub(super) fn look_need(&self) -> LookNeed {
        self.automatic()
            .map_or(LookNeed::None, Automatic::look_need)
    }

    /// Returns the replicas that a write has to wait for, unless they are missing.
    fn confirming(&self) -> Option<RequiredReplicas> {
        match &self.setting {
            Setting::Off => None,
            Setting::Automatic(automatic) => automatic.confirming(),
            Setting::Explicit(required) => (!self.forecast.lacks_replicas()).then_some(*required),
        }
    }

    fn automatic(&self) -> Option<&Automatic> {
        match &self.setting {
            Setting::Automatic(automatic) => Some(automatic),
            Setting::Off | Setting::Explicit(_) => None,
        }
    }
}

impl Connection {
    /// Prepares a `WAIT` that follows a script without waiting for its reply, which saves a round trip.
    /// `wanted_key` is the lock that the script asks for, if it is not ours yet.
    pub(crate) fn early_wait(
        self: &Arc<Self>,
        wanted_key: Option<&str>,
        is_patient: bool,
    ) -> Option<(WaitRequest, WaitResult)> {
        let required = self.replicas.confirming()?;
        let is_taken = wanted_key.is_some_and(|key| self.replicas.forecast.is_taken(key));
        // A `WAIT` extends the timeouts on its connection, which delays replacing a dead one.
        (!is_taken && !self.health.is_unresponsive())
            .then(|| self.prepare_wait(required, is_patient))
    }

    /// Waits until every write that has been answered on this connection counts, or at least those before
    /// the `early` wait. Without `deadlines`, this waits for as long as it takes.
    pub(crate) async fn wait_for_replicas(
        self: &Arc<Self>,
        mut early: Option<WaitResult>,
        deadlines: Option<Deadlines>,
    ) -> Result<Proof, Fault> {
        match &self.replicas.setting {
            Setting::Off => Ok(Proof::NoReplica),
            Setting::Automatic(automatic) => automatic.confirm(self, early, deadlines).await,
            Setting::Explicit(required) => loop {
                let deadline = deadlines.map(|it| it.replicas);
                match self.wait(*required, early.take(), deadline).await? {
                    Waited::Confirmed => return Ok(Proof::Replica),
                    Waited::TooFew(cause) => return Err(self.unconfirmed(cause)),
                    // Other callers can keep getting ahead of this one.
                    Waited::Skipped(Some(cause))
                        if deadline.is_some_and(|it| it <= Instant::now()) =>
                    {
                        return Err(self.unconfirmed(cause));
                    }
                    Waited::Skipped(_) => {}
                }
            },
        }
    }

    /// Records that the replicas have confirmed a new write. Only the caller knows whether its script
    /// has written anything (V2).
    pub(crate) fn on_write_confirmed(&self) {
        match self.replicas.automatic() {
            Some(automatic) => automatic.on_confirmed(self),
            None => self.replicas.forecast.set_lacks_replicas(false),
        }
    }

    /// Records the outcome of a `WAIT`, and returns what its callers are told.
    fn on_waited(&self, outcome: Outcome) -> Outcome {
        if let Some(automatic) = self.replicas.automatic() {
            return automatic.on_waited(self, outcome);
        }
        if let Ok(Waited::TooFew(_)) = outcome {
            self.replicas.forecast.set_lacks_replicas(true);
        }
        outcome
    }

    /// Records a write that has started or extended a lease, for the grace period of the next master.
    pub(crate) fn on_lease_written(&self, proof: Proof) {
        if proof == Proof::Replica {
            self.address.lock().last_unreplicated = None;
        } else if (self.replicas.automatic()).is_some_and(Automatic::may_have_been_promoted) {
            self.address.lock().last_unreplicated = Some(std::time::Instant::now());
        }
    }

    /// Creates the fault for a write that does not count. Without any replica, the address may
    /// already lead to a new master (C7).
    fn unconfirmed(&self, cause: TooFewReplicas) -> Fault {
        let has_replica = matches!(cause, TooFewReplicas::Count { confirmed: 1.., .. });
        self.health.set_may_be_demoted(!has_replica);
        Fault::temporary(self.server(), cause)
    }
}
