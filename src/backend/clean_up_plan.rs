//! `CleanUpPlan`: whether a claim may still have a key after its release, and when to release it again.
//!
//! Pure: no lock, no I/O and no clock. `models/src/clean_up_model.rs` searches this very file.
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
//! One release is usually enough. The exceptions:
//!
//! | cause | effect on the key | the release is repeated |
//! |---|---|---|
//! | a renewal ends after the release was sent | a lock that is left taken gets a full TTL | when both have ended |
//! | a renewal has no reply | the same, at any time | at the end of the minimum hold |
//! | the connection of an acquire in doubt breaks | the acquire sets the key, at any time | at once, and after each of [`PAUSES`] |
//! | a caller's runtime ends before all servers of a quorum have replied | stays at those servers | at once |
//! | the release was given up | stays | by `close` |
//! | the next acquire took the release along, and has no reply | stays if its runtime is blocked | after a head start |
//!
//! A renewal never causes a repetition before the first release has its reply. The repetition could
//! overtake the holder's own request, which would then find no key and report a loss.

use std::mem;
use std::time::Duration;

/// Nothing tells when a proxy or the network has given up on a request. The pauses double, so a key
/// stays for about as long as its acquire was late, if that is less than half a minute.
pub(crate) const PAUSES: [Duration; 6] = [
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
    /// A request that extends the key is about to be sent, perhaps not for the first time.
    RenewalSent,
    /// That request has its reply, so it cannot run later.
    RenewalReplied,
    /// Nobody waits for the renewal any more: it has a reply, has failed, or was cancelled.
    RenewalEnded,
    /// The next acquire of the key sends the release, which is in the release queue as well.
    TakenAlong,
    /// A release is about to be sent.
    ReleaseSent,
    /// A release has its reply.
    ReleaseReplied {
        /// What is left of the minimum hold, if the release was sent before its end. May be zero.
        left_taken_for: Option<Duration>,
    },
    /// A release is not retried any longer.
    GivenUp {
        /// Whether the release was that of a held lock, and not only a precaution.
        was_held: bool,
    },
    /// A release that was sent behind an acquire in doubt has no reply, and never will.
    ReleaseBehindLost,
    /// A majority has replied to a caller's release. The other requests need the caller's runtime.
    ServersOutstanding,
    /// Those requests have ended.
    AllServersReplied,
    /// The caller's runtime has ended, or may end soon.
    CallerEnding,
    /// The locker is being closed.
    Closing,
    /// The time of a [`Next::LeaveAfter`] is over.
    TimerFired(Timer),
}

/// What the watchdog has to do after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Next {
    Nothing,
    /// Queue the release of a held lock.
    Release,
    /// Queue a release that also leaves the queue in Redis.
    Leave,
    /// Report [`Event::TimerFired`] after this time.
    LeaveAfter(Duration, Timer),
    /// Warn that the key is left to its TTL.
    Warn,
}

/// What the watchdog does with the release of a held lock that it takes from the release queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dispatch {
    Send,
    /// The next acquire is sending the release. Ask again after its head start.
    Defer,
    /// The next acquire has carried the release out.
    Skip,
}

/// Tells the timers of a plan apart. Only the latest counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Timer(u8);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct CleanUpPlan {
    stage: Stage,
    head_start: HeadStart,
    /// The renewals that were sent and have no reply. Each of them may yet run.
    renewals_in_doubt: u32,
    /// A renewal may have run after the last release.
    has_late_renewal: bool,
    /// How many of the [`PAUSES`] are still to come.
    pauses_left: u8,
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
    /// A renewal finds no key (P7).
    Freed,
}

/// The time that the watchdog leaves to an acquire that has taken the release along.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum HeadStart {
    #[default]
    NotAskedFor,
    Due,
    /// There is only one, so a row of blocked callers cannot delay the release for ever (P9).
    Given,
}

impl CleanUpPlan {
    /// Records an event, and returns what follows from it.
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
            Event::TakenAlong if self.head_start == HeadStart::NotAskedFor => {
                self.head_start = HeadStart::Due;
            }
            Event::ReleaseSent if self.stage == Stage::InUse => self.stage = Stage::Releasing,
            Event::ReleaseReplied { left_taken_for } => return self.on_reply(left_taken_for),
            Event::GivenUp { was_held } => return self.on_given_up(was_held),
            Event::ReleaseBehindLost => {
                self.pauses_left = PAUSES.len() as u8;
                return Next::Leave;
            }
            Event::ServersOutstanding => self.has_outstanding_servers = true,
            Event::AllServersReplied => self.has_outstanding_servers = false,
            Event::CallerEnding | Event::Closing if self.has_outstanding_servers => {
                self.has_outstanding_servers = false;
                return Next::Leave;
            }
            // The cause of a refusal may be gone.
            Event::Closing if self.stage == Stage::GivenUp => return Next::Release,
            Event::TimerFired(timer) if timer == self.timer => {
                self.pauses_left = self.pauses_left.saturating_sub(1);
                return Next::Leave;
            }
            Event::TakenAlong
            | Event::ReleaseSent
            | Event::CallerEnding
            | Event::Closing
            | Event::TimerFired(_) => {}
        }
        Next::Nothing
    }

    /// Decides about the release of a held lock that has reached the front of the release queue.
    pub(crate) fn dispatch(&mut self) -> Dispatch {
        match self.head_start {
            HeadStart::NotAskedFor => Dispatch::Send,
            _ if self.has_reply() => Dispatch::Skip,
            HeadStart::Given => Dispatch::Send,
            HeadStart::Due => {
                self.head_start = HeadStart::Given;
                Dispatch::Defer
            }
        }
    }

    /// Whether a key may be left that the watchdog is not releasing, so that `close` has to find the claim.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.has_outstanding_servers || self.is_given_up()
    }

    /// Whether the release of a held lock was given up, and no other has had a reply.
    pub(crate) fn is_given_up(&self) -> bool {
        self.stage == Stage::GivenUp
    }

    /// Whether a release has had its reply.
    pub(crate) fn has_reply(&self) -> bool {
        matches!(self.stage, Stage::LeftTaken | Stage::Freed)
    }

    fn on_reply(&mut self, left_taken_for: Option<Duration>) -> Next {
        let left_taken_for = left_taken_for.filter(|_| self.stage != Stage::Freed);
        self.stage = match left_taken_for {
            Some(_) => Stage::LeftTaken,
            None => Stage::Freed,
        };
        if mem::take(&mut self.has_late_renewal) && self.stage == Stage::LeftTaken {
            return Next::Leave;
        }
        let min_hold = left_taken_for.filter(|_| self.renewals_in_doubt > 0);
        let pause = PAUSES.get(PAUSES.len() - usize::from(self.pauses_left));
        let Some(wait) = min_hold.into_iter().chain(pause.copied()).min() else {
            return Next::Nothing;
        };
        self.timer = Timer(self.timer.0.wrapping_add(1));
        Next::LeaveAfter(wait, self.timer)
    }

    fn on_given_up(&mut self, was_held: bool) -> Next {
        if was_held && self.stage == Stage::Releasing {
            self.stage = Stage::GivenUp;
        }
        // The releases behind the claim's requests can fail as well.
        if mem::replace(&mut self.has_warned, true) {
            Next::Nothing
        } else {
            Next::Warn
        }
    }
}
