//! Decides what a call that will not wait does after it has lost a ballot and released its votes.
//! [`split_vote`](super::split_vote) describes the protocol, and does the I/O.
//!
//! The first case that applies decides:
//!
//! | case | next step | why |
//! |---|---|---|
//! | another value has a majority | `ReportHolder` | the lock is taken |
//! | the claim has ended, and a skipped server may have voted | `EndUndecided` | the others may have taken us for the holder |
//! | the claim has ended, or the time is up | `GiveUp` | the claim cannot ask again |
//! | a vote arrived after the ballot | `AskNow` | we may have looked like the holder, and that vote blocks the others |
//! | a skipped server has just recovered | `AskAfterPause` | its reply may show that we should not have yielded |
//! | we [may have looked like the holder](LostBallot::may_have_looked_like_holder) | `AskAfterPause` | the others may have given up |
//! | otherwise | `GiveUp` | an earlier call will win |

/// What a call knows once it has released the votes of a ballot that it lost.
#[derive(Clone, Copy, Debug)]
pub(super) struct LostBallot {
    /// Whether the replies show no value with a majority.
    pub(super) is_split: bool,
    /// Whether a server has voted for a call that may give up soon.
    pub(super) shows_rank: bool,
    pub(super) has_time: bool,
    /// Whether the claim has ended because a release failed (S4), which cancels its requests.
    pub(super) has_ended: bool,
    pub(super) has_late_vote: bool,
    /// Whether a majority has voted for the claim, even at different times.
    pub(super) has_had_majority: bool,
    /// Whether the call's previous claim [ended undecided](NextStep::EndUndecided).
    pub(super) replaces_undecided: bool,
    pub(super) recovery: Recovery,
}

/// Whether any of the servers that the first ballot skipped has recovered.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Recovery {
    /// No server was skipped, or they have all had time to reply.
    No,
    /// None has replied, but their requests have not timed out either.
    Possible,
    /// One was found to have recovered after this ballot.
    JustSeen,
    SeenEarlier,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum NextStep {
    /// Report the lock as taken immediately.
    ReportHolder,
    /// Pause, and then report the lock as taken.
    GiveUp,
    /// Pause, and then let the call try once more with a new claim.
    EndUndecided,
    AskNow,
    AskAfterPause,
}

impl LostBallot {
    pub(super) fn next_step(self) -> NextStep {
        if !self.is_split {
            NextStep::ReportHolder
        } else if self.has_ended && self.recovery != Recovery::No {
            NextStep::EndUndecided
        } else if self.has_ended || !self.has_time {
            NextStep::GiveUp
        } else if self.has_late_vote {
            NextStep::AskNow
        } else if self.recovery == Recovery::JustSeen || self.may_have_looked_like_holder() {
            NextStep::AskAfterPause
        } else {
            NextStep::GiveUp
        }
    }

    /// Returns whether other calls may have seen this claim, or the one that it replaces, on a
    /// majority that includes a skipped server. Only calls with a rank give up because of that.
    fn may_have_looked_like_holder(self) -> bool {
        (self.recovery.is_seen() && self.has_had_majority)
            || (self.replaces_undecided && self.shows_rank)
    }
}

impl Recovery {
    pub(super) fn is_seen(self) -> bool {
        matches!(self, Self::JustSeen | Self::SeenEarlier)
    }
}

#[cfg(test)]
mod tests {
    use super::NextStep::*;
    use super::Recovery::*;
    use super::*;

    /// A ballot that was lost to an earlier call, with every server replying in time.
    const LOST: LostBallot = LostBallot {
        is_split: true,
        shows_rank: true,
        has_time: true,
        has_ended: false,
        has_late_vote: false,
        has_had_majority: false,
        replaces_undecided: false,
        recovery: No,
    };

    #[test]
    fn the_first_case_that_applies_decides() {
        #[rustfmt::skip]
        let cases = [
            (ReportHolder, LostBallot { is_split: false, has_ended: true, recovery: Possible, ..LOST }),
            (EndUndecided, LostBallot { has_ended: true, recovery: Possible, has_time: false, ..LOST }),
            (EndUndecided, LostBallot { has_ended: true, recovery: JustSeen, ..LOST }),
            (EndUndecided, LostBallot { has_ended: true, recovery: SeenEarlier, ..LOST }),
            (GiveUp, LostBallot { has_ended: true, has_late_vote: true, ..LOST }),
            (GiveUp, LostBallot { has_time: false, has_late_vote: true, ..LOST }),
            (AskNow, LostBallot { has_late_vote: true, recovery: JustSeen, ..LOST }),
            (AskAfterPause, LostBallot { recovery: JustSeen, ..LOST }),
            (AskAfterPause, LostBallot { recovery: SeenEarlier, has_had_majority: true, ..LOST }),
            (AskAfterPause, LostBallot { replaces_undecided: true, ..LOST }),
            (GiveUp, LostBallot { replaces_undecided: true, shows_rank: false, ..LOST }),
            (GiveUp, LostBallot { recovery: Possible, has_had_majority: true, ..LOST }),
            (GiveUp, LostBallot { recovery: SeenEarlier, ..LOST }),
            (GiveUp, LOST),
        ];
        for (step, ballot) in cases {
            assert_eq!(ballot.next_step(), step, "{ballot:?}");
        }
    }
}
