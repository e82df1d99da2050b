//! Decides whether a request that can grant a lock may be sent, and lists the protections that are off.
//!
//! Renewals, checks, releases and quorum repairs need no verdict. They only affect holders that acquired
//! their lock before a restart, or from other servers. Waiters cannot receive a grant during a grace period
//! either, even if the queue was restored from a snapshot. A grant is published to the channel of the
//! connection that sent the heartbeat, and the new connections have not sent any.
//!
//! # Invariants
//!
//! - **F1** No grant relies on facts that are older than [`MAX_AGE`], and none is refused on facts from
//!   before its request. Loading, a promotion or a new setting does not close the connection.
//! - **F2** A hidden fact leaves the waits for a replica and after a restart in place, or
//!   [`protections_off`] says that it does not.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::redis::vetting::facts::{ClockError, Fact, Facts, MAX_AGE, Replicas, Why};
use crate::backend::redis::vetting::layout::Layout;
use crate::backend::{GraceCause, InGrace};
use crate::config::safety::Safety;
use crate::error::{Fault, RefusalReason};
use crate::util::abbreviate::Abbreviated;

/// A request that is about to be sent, and what we know about its server.
pub(crate) struct Case<'a> {
    pub(crate) server: &'a Arc<str>,
    pub(crate) facts: &'a Facts,
    /// `None` if the connection does not look, so that it has no facts that could age.
    pub(crate) age: Option<Duration>,
    /// Whether the facts were fetched for this request.
    pub(crate) has_just_looked: bool,
    /// Whether something suggests that they have changed, such as replicas that no longer confirm.
    pub(crate) is_in_doubt: bool,
    pub(crate) layout: Layout,
    /// The connection's [grace period](choose_grace). It cannot begin while the server is loading.
    pub(crate) grace: Option<Grace>,
    /// Whether the request only keeps a lock for the next task in this process. That continues during a
    /// grace period, but must not hide forever that the server has become unsuitable.
    pub(crate) only_keeps: bool,
    pub(crate) counter_ttl: Duration,
}

/// The period in which a server grants no locks, if it has one.
pub(crate) type Grace = Option<InGrace>;

#[derive(Debug)]
pub(crate) enum Verdict {
    LookFirst,
    Refuse(Fault),
    Hold(InGrace),
    Send,
}

/// A default protection that does not work on a server.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Off {
    /// Nothing is awaited or checked, because the server closes a connection that looks.
    Everything,
    /// `INFO` is refused with this error. That hides an eviction policy, a distant replica, and a restart
    /// before this process began.
    Checks(String),
    /// No replica is awaited, for this reason.
    ReplicaWait(String),
}

pub(crate) fn verdict(safety: &Safety, case: &Case<'_>, now: Instant) -> Verdict {
    let unsuitable = ensure_suitable(safety, case).err();
    let needs_look = case.age >= Some(MAX_AGE) || case.is_in_doubt || unsuitable.is_some();
    if needs_look && !case.has_just_looked {
        return Verdict::LookFirst;
    }
    if let Some(fault) = unsuitable {
        return Verdict::Refuse(fault);
    }
    if safety.explicit_grace().is_some() && case.layout.is_proxied() {
        let text = "restart_grace needs the uptime of each server, which is not available \
                    through a proxy that spreads the keys over several servers";
        return Verdict::Refuse(Fault::refusal(case.server, text.to_owned()));
    }
    match case.grace.flatten() {
        Some(grace) if now < grace.end && !case.only_keeps => Verdict::Hold(grace),
        _ => Verdict::Send,
    }
}

/// Lists the protections that the locker's options ask for, but that do not work on this server.
///
/// The wait for a replica is also off if `wait_for_replicas` is 0, and pauses while the master has no replica
/// to wait for (`connection/replicas/state.rs`).
pub(crate) fn protections_off(safety: &Safety, facts: &Facts, layout: Layout) -> Vec<Off> {
    // With an explicit `restart_grace`, a server that refuses `INFO` is refused in turn.
    let needs_info = safety.explicit_grace().is_none()
        && (safety.has_default_wait() || safety.allows_eviction != Some(true));
    let refusal = facts.info_refusal().filter(|_| needs_info);
    let checks = refusal.map(|fault| Off::Checks(fault.cause.to_string()));
    let no_wait = match &facts.replicas {
        Fact::Hidden(Why::HangsUp) => return vec![Off::Everything],
        _ if safety.replicas.is_some() => None,
        Fact::Hidden(Why::Refused(wait)) => Some(wait.cause.to_string()),
        Fact::Hidden(Why::NotAsked | Why::Omitted) => Some("it does not report them".into()),
        Fact::Known(Replicas::WithoutBacklog) => {
            Some("its INFO reports no replication backlog, and wait_for_replicas is not set".into())
        }
        Fact::Known(replicas) if !replicas.is_listed() => (facts.signs.has_portless_replica)
            .then(|| "its replica announces no port, and wait_for_replicas is not set".into()),
        Fact::Known(_) => {
            (layout.is_proxied()).then(|| "a proxy spreads the keys over several servers".into())
        }
    };
    Vec::from_iter(checks.into_iter().chain(no_wait.map(Off::ReplicaWait)))
}

/// Returns a new connection's grace period, given the `default` one for its address and the one that an
/// `explicit` `restart_grace` asks for, which lasts until the server has been up for that long (P15).
pub(crate) fn choose_grace(safety: &Safety, default: Grace, explicit: Grace) -> Grace {
    match explicit {
        // A promoted replica has been up for long.
        Some(explicit) => default
            .filter(|it| it.cause == GraceCause::Switchover && it.end > explicit.end)
            .or(Some(explicit)),
        None => default.filter(|_| safety.restart_grace.is_none()),
    }
}

/// Fails if the server's role, settings or clock make locks unsafe, or if it is still loading.
fn ensure_suitable(safety: &Safety, case: &Case<'_>) -> Result<(), Fault> {
    let not_yet = |text: &str| Err(Fault::temporary(case.server, io::Error::other(text)));
    let refuse = |text, reason| Err(Fault::refusal(case.server, text).because(reason));
    if case.facts.signs.is_writable_replica {
        return not_yet(
            "it is a replica that takes writes, so its master could grant the same locks: \
             connect to the master",
        );
    }
    // Under LRU, LFU and LRM, a renewal makes a key less likely to be evicted.
    if let Some(policy) = case.facts.eviction_policy()
        && !matches!(policy.split_once('-'), Some((_, "lru" | "lfu" | "lrm")))
        && safety.allows_eviction != Some(true)
    {
        let text = format!("maxmemory-policy is {}", Abbreviated::name(policy));
        return refuse(text, RefusalReason::Eviction);
    }
    // Two clients' clocks could otherwise be further apart than the counter lives (P8).
    if let Fact::Known(Some(ClockError { direction, by })) = case.facts.clock_error
        && by > case.counter_ttl / 2
    {
        let text = format!("this machine's clock is {}s {direction}", by.as_secs());
        return refuse(text, RefusalReason::Clock);
    }
    if case.grace.is_none() {
        return not_yet("it is loading its data");
    }
    Ok(())
}
