//! Decides whether a master's replicas have received a connection's writes (P14).
//!
//! [`wait`] sends `WAIT`. If the user has set a count, that is all. Otherwise, [`state`] has the rules
//! for when to wait and when to continue without a replica, [`automatic`] carries them out, and
//! [`report`] tells the operator.

pub(crate) mod automatic;
mod report;
pub(crate) mod state;
#[cfg(test)]
mod tests;
pub(crate) mod wait;

use std::sync::Arc;

use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::info::ServerInfo;
use crate::backend::redis::connection::replicas::automatic::Automatic;
use crate::backend::redis::connection::replicas::state::LookNeed;
use crate::backend::redis::connection::replicas::wait::{Outcome, RequiredReplicas, Waited};
use crate::error::{Fault, TooFewReplicas};

/// The setting of `wait_for_replicas` for one connection.
#[derive(Clone)]
pub(crate) enum ReplicaWait {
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

impl ReplicaWait {
    /// Returns `true` if a lease currently needs a replica or a witness.
    pub(crate) fn is_required(&self) -> bool {
        match self {
            Self::Off => false,
            Self::Automatic(automatic) => automatic.expects_replica(),
            Self::Explicit(_) => true,
        }
    }

    pub(crate) fn is_explicit(&self) -> bool {
        matches!(self, Self::Explicit(_))
    }

    pub(super) fn look_need(&self) -> LookNeed {
        self.automatic()
            .map_or(LookNeed::None, Automatic::look_need)
    }

    fn automatic(&self) -> Option<&Automatic> {
        match self {
            Self::Automatic(automatic) => Some(automatic),
            Self::Off | Self::Explicit(_) => None,
        }
    }
}

impl Connection {
    /// Waits until every write that has been answered on this connection counts. Without `deadlines`,
    /// this waits for as long as it takes.
    pub(crate) async fn wait_for_replicas(
        self: &Arc<Self>,
        deadlines: Option<Deadlines>,
    ) -> Result<Proof, Fault> {
        match &self.replicas {
            ReplicaWait::Off => Ok(Proof::NoReplica),
            ReplicaWait::Automatic(automatic) => automatic.confirm(self, deadlines).await,
            ReplicaWait::Explicit(required) => loop {
                match self
                    .wait(*required, deadlines.map(|it| it.replicas))
                    .await?
                {
                    Waited::Confirmed => return Ok(Proof::Replica),
                    Waited::TooFew(cause) => return Err(self.unconfirmed(cause)),
                    Waited::Skipped => {}
                }
            },
        }
    }

    /// Records that the replicas have confirmed a new write. Only the caller knows whether its script
    /// has written anything (V2).
    pub(crate) fn on_write_confirmed(&self) {
        if let Some(automatic) = self.replicas.automatic() {
            automatic.on_confirmed(self);
        }
    }

    /// Records the outcome of a `WAIT`, and returns what its callers are told.
    fn on_waited(&self, outcome: Outcome) -> Outcome {
        match self.replicas.automatic() {
            Some(automatic) => automatic.on_waited(self, outcome),
            None => outcome,
        }
    }

    /// Records what a look that was requested at `asked` has shown of the replicas.
    pub(super) fn on_replicas_seen(&self, info: &ServerInfo, asked: std::time::Instant) {
        if let Some(automatic) = self.replicas.automatic() {
            automatic.on_look(self, info, asked);
        }
    }

    /// If a new connection is going to wait for a replica by default, checks that it survives `WAIT`.
    pub(crate) async fn try_wait(&self, deadline: Instant) -> Result<(), Fault> {
        match self.replicas.automatic() {
            Some(it) if it.expects_replica() => it.try_wait(self, deadline).await,
            _ => Ok(()),
        }
    }

    /// Records that the address leads to several masters, so that `WAIT` means nothing.
    pub(crate) fn set_sharded(&self) {
        if let Some(automatic) = self.replicas.automatic() {
            automatic.set_sharded(self);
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
