//! Defines `CleanupPlan`, which tracks whether a claim may still have a key after its release, and
//! decides when to release it again.
//!
//! This is a pure state machine with no locking, I/O or clock, so that the model checker in
//! `tests/models/src/cleanup_model.rs` can run this exact file.
//!
//! ```text
//!  +--------+  sent   +-----------+  reply, within the minimum hold  +------------+
//!  | In use | ------> | Releasing | -------------------------------> | Left taken |
//!  +--------+         +-----------+ ---------------+                 +------------+
//!                           |  given up            |  reply                |  reply, after the
//!                           v                      v                       |  minimum hold
//!                      +----------+   reply    +-------+                   |
//!                      | Given up | ---------> | Freed | <-----------------+
//!                      +----------+            +-------+
//! ```
//!
//! A single release is usually enough. It is repeated in these cases:
//!
//! | cause | effect on the key | when the release is repeated |
//! |---|---|---|
//! | a renewal finishes after the release was sent | a lock that was left taken gets a full TTL | once both have finished |
//! | a renewal gets no reply | the same, but at any later time | at the end of the minimum hold |
//! | the connection breaks while an acquire is unanswered | the acquire may set the key at any later time | immediately, and after each of [`REPEAT_DELAYS`] |
//! | the caller's runtime shuts down before every quorum server has replied | it remains on those servers | immediately |
//! | we gave up retrying the release | it remains | on `close` |
//! | the release was pipelined with the next acquire, which has no reply yet | it remains if that runtime is blocked | after a short head start |
//!
//! A renewal never triggers a second release until the first one has received its reply. Otherwise
//! the second could overtake the holder's own release, which would then find no key and report the
//! lock as lost.

use std::mem;
use std::time::Duration;

/// The delays between repeated releases. There is no way to know when a proxy or the network has
/// finally dropped a request. Because the delays double, a stray key survives for about as long as
/// its acquire was delayed, up to half a minute.
pub(crate) const REPEAT_DELAYS: [Duration; 6] = [
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(4),
    Duration::from_secs(8),
    Duration::from_secs(16),
];

/// Something that has happened to a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// A request that extends the key is about to be sent. This may be a retry.
    RenewalSent,
    /// That request has received a reply, so it cannot run later.
    RenewalReplied,
    /// The renewal is no longer being awaited, because it got a reply, failed or was cancelled.
    RenewalEnded,
    /// The release is being pipelined with the next acquire of the key. It also remains in the
    /// release queue.
    Pipelined,
    /// A release is about to be sent.
    ReleaseSent,
    /// A release has received a reply.
    ReleaseReplied {
        /// The remaining minimum hold, if the release was sent before it ended. May be zero.
        remaining_min_hold: Option<Duration>,
    },
    /// We have stopped retrying a release.
    GivenUp {
        /// Whether the release was for a held lock, rather than just a precaution.
        was_held: bool,
    },
    /// A release that was sent to follow an unanswered acquire will never get a reply.
    FollowUpReleaseLost,
    /// A majority has replied to a caller's release. The remaining requests depend on the caller's
    /// runtime.
    ServersOutstanding,
    /// Those remaining requests have finished.
    AllServersReplied,
    /// The caller's runtime has shut down, or may do so soon.
    CallerShuttingDown,
    /// The locker is being closed.
    Closing,
    /// The delay of a [`Next::LeaveAfter`] has elapsed.
    TimerFired(Timer),
}

/// What the watchdog has to do after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Next {
    Nothing,
    /// Queue the release of a held lock.
    Release,
    /// Queue a release that also removes the claim from the queue in Redis.
    Leave,
    /// Report [`Event::TimerFired`] after this time.
    LeaveAfter(Duration, Timer),
    /// Log a warning that the key will remain until its TTL expires.
    Warn,
}

/// What the watchdog should do when it takes a held lock's release from the release queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dispatch {
    Send,
    /// The next acquire is sending the release. Give it a head start, then check again.
    Defer,
    /// The next acquire has already completed the release.
    Skip,
}

/// Identifies one of a plan's timers. All but the latest are ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Timer(u8);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct CleanupPlan {
    stage: Stage,
    head_start: HeadStart,
    /// The number of renewals that were sent but not answered. Any of them may still run.
    renewals_in_doubt: u32,
    /// Whether a renewal may have run after the last release.
    has_late_renewal: bool,
    /// How many of the [`REPEAT_DELAYS`] remain.
    repeats_left: u8,
    has_outstanding_servers: bool,
    has_warned: bool,
    timer: Timer,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Stage {
    #[default]
    InUse,
    Releasing,
    GivenUp,
    /// The key expires at the end of the minimum hold, unless a renewal extends it.
    LeftTaken,
    /// The key is gone, and a renewal cannot recreate it (P7).
    Freed,
}

/// The time that the watchdog gives an acquire to send a pipelined release before sending it
/// itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum HeadStart {
    #[default]
    NotRequested,
    Due,
    /// The head start is given only once, so that a series of blocked callers cannot delay the
    /// release forever (P9).
    Given,
}

impl CleanupPlan {
    /// Records an event, and returns what the watchdog should do next.
    pub(crate) fn on(&mut self, event: Event) -> Next {
        match event {
            Event::RenewalSent => self.renewals_in_doubt += 1,
            Event::RenewalReplied => {
                self.renewals_in_doubt -= 1;
                self.has_late_renewal |= self.stage != Stage::InUse;
            }
            Event::RenewalEnded if self.stage == Stage::LeftTaken => {
                self.has_late_renewal = false;
                return Next::Leave;
            }
            Event::RenewalEnded => self.has_late_renewal |= self.stage != Stage::InUse,
            Event::Pipelined if self.head_start == HeadStart::NotRequested => {
                self.head_start = HeadStart::Due;
            }
            Event::ReleaseSent if self.stage == Stage::InUse => self.stage = Stage::Releasing,
            Event::ReleaseReplied { remaining_min_hold } => {
                return self.on_reply(remaining_min_hold);
            }
            Event::GivenUp { was_held } => return self.on_given_up(was_held),
            Event::FollowUpReleaseLost => {
                self.repeats_left = REPEAT_DELAYS.len() as u8;
                return Next::Leave;
            }
            Event::ServersOutstanding => self.has_outstanding_servers = true,
            Event::AllServersReplied => self.has_outstanding_servers = false,
            Event::CallerShuttingDown | Event::Closing if self.has_outstanding_servers => {
                self.has_outstanding_servers = false;
                return Next::Leave;
            }
            // Whatever caused the release to be refused may have been fixed by now.
            Event::Closing if self.stage == Stage::GivenUp => return Next::Release,
            Event::TimerFired(timer) if timer == self.timer => {
                self.repeats_left = self.repeats_left.saturating_sub(1);
                return Next::Leave;
            }
            Event::Pipelined
            | Event::ReleaseSent
            | Event::CallerShuttingDown
            | Event::Closing
            | Event::TimerFired(_) => {}
        }
        Next::Nothing
    }

    /// Decides what to do with a held lock's release when it reaches the front of the release
    /// queue.
    pub(crate) fn dispatch(&mut self) -> Dispatch {
        match self.head_start {
            HeadStart::NotRequested => Dispatch::Send,
            _ if self.has_reply() => Dispatch::Skip,
            HeadStart::Given => Dispatch::Send,
            HeadStart::Due => {
                self.head_start = HeadStart::Given;
                Dispatch::Defer
            }
        }
    }

    /// Returns whether a key may remain that the watchdog is not currently releasing, in which case
    /// `close` needs to be able to find the claim.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.has_outstanding_servers || self.is_given_up()
    }

    /// Returns whether we gave up releasing a held lock, and no other release has been answered.
    pub(crate) fn is_given_up(&self) -> bool {
        self.stage == Stage::GivenUp
    }

    /// Returns whether any release has received a reply.
    pub(crate) fn has_reply(&self) -> bool {
        matches!(self.stage, Stage::LeftTaken | Stage::Freed)
    }

    fn on_reply(&mut self, remaining_min_hold: Option<Duration>) -> Next {
        let remaining_min_hold = remaining_min_hold.filter(|_| self.stage != Stage::Freed);
        self.stage = match remaining_min_hold {
            Some(_) => Stage::LeftTaken,
            None => Stage::Freed,
        };
        if mem::take(&mut self.has_late_renewal) && self.stage == Stage::LeftTaken {
            return Next::Leave;
        }
        let min_hold = remaining_min_hold.filter(|_| self.renewals_in_doubt > 0);
        let delay = REPEAT_DELAYS.get(REPEAT_DELAYS.len() - usize::from(self.repeats_left));
        let Some(wait) = min_hold.into_iter().chain(delay.copied()).min() else {
            return Next::Nothing;
        };
        self.timer = Timer(self.timer.0.wrapping_add(1));
        Next::LeaveAfter(wait, self.timer)
    }

    fn on_given_up(&mut self, was_held: bool) -> Next {
        if was_held && self.stage == Stage::Releasing {
            self.stage = Stage::GivenUp;
        }
        // Warn only once, because the releases that follow the claim's requests can fail too.
        if mem::replace(&mut self.has_warned, true) {
            Next::Nothing
        } else {
            Next::Warn
        }
    }
}
