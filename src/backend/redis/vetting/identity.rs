//! Decides whether two servers are the same process.
//!
//! | evidence | available | weight |
//! |---|---|---|
//! | the `run_id`, which is random for each start | with `INFO` | proof |
//! | whether one connection reaches another's channel | while both are open, with pub/sub | proof |
//! | whether the uptime has grown with our clock | with `INFO`, as on Kvrocks | likely |
//! | a [`Hint`] | without `INFO` | likely |
//!
//! `Connection::is_same_server` adds the channel, which takes a request.

use std::time::Instant;

use crate::backend::redis::vetting::facts::Fact;

/// What tells one start of a server from another.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) run_id: Fact<String>,
    /// In seconds. It can be negative if the server's clock was set back.
    pub(crate) uptime: Fact<i64>,
    /// This is only asked for if `INFO` is refused.
    pub(crate) hint: Option<Hint>,
    /// When the server reported this. Tests can pause tokio's clock, but not the server's.
    pub(crate) seen: Instant,
}

/// Something that any user who may run scripts can see, and that a restart normally changes. `SCRIPT FLUSH`
/// changes it too, and so does the eviction of a mark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Hint {
    /// The address of the Lua interpreter, which most systems randomize at each start.
    Interpreter(String),
    /// Redis 8.12 hides that address, so we leave a *mark* in its script cache: a script with a number that
    /// only this process knows. A new connection that finds the last mark missing leaves the next one.
    /// Older servers get none, because they may never evict it, and Redis 6 copies it to new replicas.
    Mark(u64),
}

/// Whether two servers are the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sameness {
    Proven(bool),
    Likely(bool),
    Unknown,
}

impl Identity {
    /// Compares this server with one that was seen earlier, by the best evidence that this one offers.
    pub(crate) fn compare(&self, earlier: &Self) -> Sameness {
        use Fact::{Hidden, Known};

        match (&self.run_id, &earlier.run_id, &self.uptime, &earlier.uptime) {
            (Known(new), Known(old), ..) => Sameness::Proven(new == old),
            // Rounding never takes the growth below the elapsed whole seconds. A restart after the first
            // grace period always does, so any more tolerance there could hide one.
            (Hidden(_), _, Known(new), Known(old)) => {
                let elapsed = (self.seen - earlier.seen).as_secs().cast_signed();
                Sameness::Likely((elapsed..=elapsed + 2).contains(&new.saturating_sub(*old)))
            }
            (Known(_), ..) | (_, _, Known(_), _) => Sameness::Likely(false),
            _ if self.hint.is_none() || earlier.hint.is_none() => Sameness::Unknown,
            _ => Sameness::Likely(self.hint == earlier.hint),
        }
    }
}
