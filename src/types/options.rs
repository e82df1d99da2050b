//! Lock options and their validation, and the defaults of locks and lockers.

use std::sync::Arc;
use std::time::Duration;

use crate::error::Error;
use crate::types::kind::Kind;
use crate::types::value::Owner;

pub(crate) const MIN_TTL: Duration = Duration::from_millis(10);
const MIN_RENEWAL: Duration = Duration::from_millis(1);
/// The largest duration that any option accepts. 100 years is below the maximum TTL in Redis, and
/// far too small to overflow our clock arithmetic.
pub(crate) const MAX_DURATION: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// The default timeout for a single Redis command.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(1);
/// The default time for which dropping the last handle to a locker waits for pending releases.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The default time for which a fencing counter is kept after its last use.
pub(crate) const COUNTER_TTL: Duration = Duration::from_secs(60 * 60);
/// The minimum TTL of a fencing counter. It must allow for two clients whose clocks are each off by
/// [`CLOCK_TOLERANCE`], plus reserved tokens that are a few seconds ahead of the clock.
pub(crate) const MIN_COUNTER_TTL: Duration = Duration::from_secs(5 * 60);
/// How far a client's clock can differ from the server's before we log a warning.
pub(crate) const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

/// Returns the safety margin by which a lease expires locally before it expires in Redis (P3). It
/// allows for a 1% difference in clock rates, and for the millisecond resolution of the server's
/// clock.
pub(crate) fn margin(ttl: Duration) -> Duration {
    ttl / 100 + Duration::from_millis(2)
}

/// Returns how long a lease is valid locally, measured from when its request was sent. A late
/// renewal can ask for less than the margin, and then adds nothing to the lease.
pub(crate) fn lease_time(ttl: Duration) -> Duration {
    ttl.saturating_sub(margin(ttl))
}

/// Returns the default for `renew_every`. A lease then survives an outage of about two thirds of its
/// TTL.
pub(crate) fn default_renew_every(ttl: Duration) -> Duration {
    ttl / 3
}

/// Lock options that have not been validated yet. Also used for a locker's defaults.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) ttl: Duration,
    pub(crate) renew_every: Option<Duration>,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) auto_renew: bool,
    pub(crate) handover_for: Duration,
    pub(crate) outage_limit: Duration,
    pub(crate) hold_at_least: Option<Duration>,
    /// Any value is valid, because [`clamp_timeout`] clamps it.
    pub(crate) wait_limit: Option<Duration>,
    /// The maximum TTL that a lock may use (P15). This can only be set on the locker.
    pub(crate) restart_grace: Option<Duration>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            ttl: Duration::from_secs(10),
            renew_every: None,
            max_hold: None,
            auto_renew: true,
            handover_for: Duration::from_millis(10),
            outage_limit: Duration::from_secs(10),
            hold_at_least: None,
            wait_limit: None,
            restart_grace: None,
        }
    }
}

/// Lock options that have been validated.
#[derive(Clone, Debug)]
pub(crate) struct CheckedOptions {
    pub(crate) kind: Kind,
    /// `None` means that the locker's label is used.
    pub(crate) owner: Option<Arc<Owner>>,
    /// Rounded down to whole milliseconds.
    pub(crate) ttl: Duration,
    /// `None` if automatic renewal is disabled.
    pub(crate) renew_every: Option<Duration>,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) handover_for: Duration,
    pub(crate) outage_limit: Duration,
    pub(crate) hold_at_least: Option<Duration>,
    /// Whether a campaign is acquiring the lock, in which case a long wait is expected.
    pub(crate) is_campaign: bool,
}

impl Options {
    /// Validates the options for the lock `key`, or a locker's defaults if `key` is `None`.
    pub(crate) fn check(
        &self,
        key: Option<&Arc<str>>,
        kind: Kind,
    ) -> Result<CheckedOptions, Error> {
        let refuse = |problem: String| Err(Error::invalid(key, problem));
        if let Some(problem) = kind.problem() {
            return refuse(problem);
        }
        if self.ttl < MIN_TTL {
            return refuse(format!("ttl must be at least {MIN_TTL:?}"));
        }
        let durations = [
            ("ttl", Some(self.ttl)),
            ("renew_every", self.renew_every),
            ("max_hold", self.max_hold),
            ("handover_for", Some(self.handover_for)),
            ("outage_limit", Some(self.outage_limit)),
            ("hold_at_least", self.hold_at_least),
        ];
        for (name, duration) in durations {
            if duration.is_some_and(|duration| duration > MAX_DURATION) {
                return refuse(format!("{name} must be at most 100 years"));
            }
        }
        if self.max_hold == Some(Duration::ZERO) {
            return refuse("max_hold must not be zero".to_owned());
        }
        let ttl = Duration::from_millis(whole_millis(self.ttl));
        if let Some(grace) = self.restart_grace.filter(|grace| ttl > *grace) {
            return refuse(format!(
                "ttl is {ttl:?}, but must be at most the restart_grace of {grace:?}"
            ));
        }
        let renew_every = self.renew_every.unwrap_or(default_renew_every(ttl));
        if renew_every < MIN_RENEWAL {
            return refuse(format!("renew_every must be at least {MIN_RENEWAL:?}"));
        }
        let lease = lease_time(ttl);
        if renew_every >= lease {
            return refuse(format!(
                "renew_every must be less than {lease:?}, which is how long a lease with a ttl of \
                 {ttl:?} lasts"
            ));
        }
        Ok(CheckedOptions {
            kind,
            owner: None,
            ttl,
            renew_every: self.auto_renew.then_some(renew_every),
            max_hold: self.max_hold,
            handover_for: self.handover_for,
            outage_limit: self.outage_limit,
            hold_at_least: self.hold_at_least,
            is_campaign: false,
        })
    }

    /// Validates a request to extend the lease on `key` by `time`.
    pub(crate) fn check_extension(&self, key: &Arc<str>, time: Duration) -> Result<(), Error> {
        let problem = match self.restart_grace {
            Some(grace) if time > grace => format!(
                "the extension is {time:?}, but must be at most the restart_grace of {grace:?}"
            ),
            _ if time > MAX_DURATION => "an extension must be at most 100 years".to_owned(),
            _ => return Ok(()),
        };
        Err(Error::invalid(Some(key), problem))
    }
}

impl CheckedOptions {
    /// Returns `true` if a lease with these options can be handed over, unchanged, to a holder that
    /// uses `other`.
    pub(crate) fn shares_lease_with(&self, other: &Self) -> bool {
        self.wants_same_lease_as(other) && self.hands_over() && other.hands_over()
    }

    /// Returns `true` if both options ask the store for the same lease, and renew it in the same way.
    pub(crate) fn wants_same_lease_as(&self, other: &Self) -> bool {
        // Every field is listed, so that a new option does not compile until it is considered here.
        let Self {
            kind,
            ttl,
            renew_every,
            // Compared by `label`.
            owner: _,
            // Before the grant, these only affect how many tokens are reserved. See `hands_over`.
            handover_for: _,
            hold_at_least: _,
            // These belong to a holder or to its call, so the next holder brings its own.
            max_hold: _,
            outage_limit: _,
            is_campaign: _,
        } = self;
        *kind == other.kind
            && *ttl == other.ttl
            && *renew_every == other.renew_every
            // The label is part of the value in Redis, and a handover does not change the value.
            && self.label() == other.label()
    }

    fn label(&self) -> Option<&Arc<str>> {
        self.owner.as_deref().map(Owner::label)
    }

    /// Returns `true` if leases with these options can be handed over within the process. This
    /// requires automatic renewal, because otherwise the next holder would get less than the TTL it
    /// asked for.
    pub(crate) fn hands_over(&self) -> bool {
        self.renew_every.is_some()
            && !self.handover_for.is_zero()
            && self.kind.is_exclusive()
            && self.hold_at_least.is_none()
    }
}

/// Clamps a timeout to 100 years, which is effectively forever but cannot overflow clock
/// arithmetic.
pub(crate) fn clamp_timeout(limit: Duration) -> Duration {
    limit.min(MAX_DURATION)
}

pub(crate) fn whole_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(change: impl FnOnce(&mut Options)) -> String {
        let mut options = Options::default();
        change(&mut options);
        options
            .check(Some(&"k".into()), Kind::Mutex)
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn the_defaults_are_usable() {
        let checked = Options::default().check(None, Kind::Mutex).unwrap();
        assert_eq!(checked.renew_every, Some(Duration::from_secs(10) / 3));
    }

    #[test]
    fn p3_a_renewal_for_less_than_the_margin_gives_no_lease() {
        for millis in [1, 2] {
            assert_eq!(lease_time(Duration::from_millis(millis)), Duration::ZERO);
        }
    }

    #[test]
    fn the_shortest_ttl_is_usable() {
        let options = Options {
            ttl: MIN_TTL,
            ..Options::default()
        };
        options.check(Some(&"k".into()), Kind::Mutex).unwrap();
    }

    #[test]
    fn the_error_names_the_invalid_option() {
        let second = Duration::from_secs(1);
        for (name, text) in [
            ("ttl", problem(|o| o.ttl = Duration::from_micros(9_999))),
            ("ttl", problem(|o| o.ttl = Duration::MAX)),
            (
                "renew_every",
                problem(|o| o.renew_every = Some(10 * second)),
            ),
            (
                "renew_every",
                problem(|o| o.renew_every = Some(Duration::ZERO)),
            ),
            (
                "renew_every",
                problem(|o| o.renew_every = Some(Duration::MAX)),
            ),
            ("max_hold", problem(|o| o.max_hold = Some(Duration::ZERO))),
            ("max_hold", problem(|o| o.max_hold = Some(Duration::MAX))),
            ("handover_for", problem(|o| o.handover_for = Duration::MAX)),
            ("outage_limit", problem(|o| o.outage_limit = Duration::MAX)),
        ] {
            assert!(text.starts_with("lock \"k\": "), "{text}");
            assert!(text.contains(name), "{text}");
        }
    }
}
