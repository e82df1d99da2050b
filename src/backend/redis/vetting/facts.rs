//! `Facts`, which is what one connection has learned about its server. A new connection inherits none.

use std::time::{Duration, Instant};

use crate::backend::redis::vetting::identity::Identity;
use crate::error::Fault;

/// No grant relies on older facts.
pub(crate) const MAX_AGE: Duration = Duration::from_secs(60);

/// Something that a server may not tell us.
#[derive(Clone, Debug)]
pub(crate) enum Fact<T> {
    Known(T),
    Hidden(Why),
}

/// Why a fact is hidden.
#[derive(Clone, Debug)]
pub(crate) enum Why {
    /// The locker's options do not need it, or the connection is still opening.
    NotAsked,
    /// The server closes a connection that asks.
    HangsUp,
    Refused(Fault),
    /// The answer does not include it.
    Omitted,
}

impl<T> Fact<T> {
    pub(crate) fn known(&self) -> Option<&T> {
        match self {
            Self::Known(value) => Some(value),
            Self::Hidden(_) => None,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Facts {
    pub(crate) identity: Identity,
    pub(crate) role: Fact<Role>,
    pub(crate) replicas: Fact<Replicas>,
    /// The `maxmemory-policy`, if the server may evict locks.
    pub(crate) eviction: Fact<Option<String>>,
    pub(crate) clock_error: Fact<Option<ClockError>>,
    pub(crate) signs: Signs,
}

/// Details that only count if the server shows them, so that a hidden one is the same as an absent one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Signs {
    pub(crate) is_loading: bool,
    pub(crate) is_cluster_node: bool,
    pub(crate) is_over_resp2: bool,
    pub(crate) is_writable_replica: bool,
    /// Whether a replica is online but has no port, so that it cannot be promoted as far as we know.
    pub(crate) has_portless_replica: bool,
    /// Whether the server has sent its data to a replica or a backup, or has been a replica itself.
    pub(crate) has_replicated: bool,
    /// Whether the server has been a replica since it started.
    pub(crate) was_replica: bool,
    /// Whether an idle server leaves a replica's acknowledgement until its next tick, as Redis 8.6 and later
    /// do with `io-threads`.
    pub(crate) defers_acknowledgements: bool,
    /// If the server may have started from persisted data, the latest time at which it did, in microseconds
    /// on the wall clock.
    pub(crate) restored_by: Option<u64>,
}

impl Facts {
    pub(crate) fn hidden(why: &Why) -> Self {
        Self {
            identity: Identity {
                run_id: Fact::Hidden(why.clone()),
                uptime: Fact::Hidden(why.clone()),
                hint: None,
                seen: Instant::now(),
            },
            role: Fact::Hidden(why.clone()),
            replicas: Fact::Hidden(why.clone()),
            eviction: Fact::Hidden(why.clone()),
            clock_error: Fact::Hidden(why.clone()),
            signs: Signs::default(),
        }
    }

    /// Returns what still holds after the server has refused to answer again. That must not make an
    /// unsuitable server acceptable.
    pub(crate) fn after_refusal(&self, why: &Why) -> Self {
        let mut facts = self.clone();
        (facts.role, facts.replicas) = (Fact::Hidden(why.clone()), Fact::Hidden(why.clone()));
        facts.signs.is_loading = false;
        facts
    }

    /// Returns the error with which the server has last refused `INFO`. The role always comes from the
    /// newest answer.
    pub(crate) fn info_refusal(&self) -> Option<&Fault> {
        match &self.role {
            Fact::Hidden(Why::Refused(fault)) => Some(fault),
            _ => None,
        }
    }

    pub(crate) fn eviction_policy(&self) -> Option<&String> {
        self.eviction.known()?.as_ref()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Master,
    Replica,
    Sentinel,
}

/// What a server reports about its replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replicas {
    /// The server has no backlog, which it would start for its first replica.
    NoBacklog,
    /// The server has a backlog, but no replica. It is abandoned if nothing else follows it either.
    Unlisted { is_abandoned: bool },
    /// A replica is connected, but it is loading its data or has gone silent.
    Lagging,
    /// A replica has loaded its data, and has reported to the master in the last two seconds.
    Online,
    /// A replica is connected to a server such as Kvrocks, which does not report on it as Redis does.
    WithoutBacklog,
    /// The server is a replica itself.
    Demoted,
    /// `INFO` does not say, so a short `WAIT` has asked whether a replica is connected.
    Probed { has_answered: bool },
}

impl Replicas {
    pub(crate) fn is_listed(self) -> bool {
        self == Self::Lagging || self.may_confirm()
    }

    pub(crate) fn is_probed(self) -> bool {
        matches!(self, Self::Probed { .. })
    }

    /// Returns `true` if `WAIT` is worth trying.
    pub(crate) fn may_confirm(self) -> bool {
        matches!(self, Self::Online | Self::Probed { has_answered: true })
    }
}

/// A difference between this machine's clock and the server's that exceeds the tolerance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockError {
    /// Whether this machine is "ahead" or "behind".
    pub(crate) direction: &'static str,
    pub(crate) by: Duration,
}
