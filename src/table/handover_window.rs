//! The period in which a claim passes between local tasks without a request, and the fencing tokens
//! that are reserved for those tasks.
//!
//! Tokens must not run ahead of the clock, because they restart from it once the counter is gone
//! (P8). A window therefore has at most one token per microsecond, and the release gives back the
//! unused ones. That is not enough for the tokens that come with a grant, because a waiter can give
//! up or ask again without ever seeing them. A grant only has a few, and a holder reserves the rest
//! if they run out.

use std::time::Duration;

use crate::backend::{Fences, IfWaiters};
use crate::util::clock::Moment;

/// The maximum number of tokens in a grant. Granting a lock and releasing it takes more microseconds
/// than this, so the clock keeps up even if no tokens are given back.
const MAX_FENCES_PER_GRANT: u64 = 100;
/// The maximum number of tokens in one request, which is one second's worth. This must match
/// `counter.lua`.
const MAX_FENCES_PER_REQUEST: u64 = 1_000_000;

/// What a holder asks of Redis when it cannot hand its claim over without a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeepRequest {
    /// The number of fencing tokens to reserve.
    pub(crate) fences: u64,
    pub(crate) if_waiters: IfWaiters,
}

#[derive(Debug)]
pub(super) struct HandoverWindow {
    /// The reserved tokens, starting with the token of the current lease.
    fences: Fences,
    end: Moment,
    refill: Refill,
}

/// Whether a window continues once its tokens have run out.
#[derive(Debug)]
enum Refill {
    /// The window only has the tokens of its grant so far.
    Available,
    /// More tokens have been requested. The wait for them does not count towards the window, because
    /// on a slow link it would use up all of it.
    Requested { time_left: Duration },
    /// The window ends with its tokens, so that it also ends in a test whose clock is paused.
    Unavailable,
}

/// Returns how many tokens a contender with local waiters asks for.
pub(crate) fn fences_per_grant(handover_for: Duration) -> u64 {
    fences_for(handover_for).min(MAX_FENCES_PER_GRANT)
}

impl HandoverWindow {
    /// Begins the first window of a claim, with the tokens of its grant.
    pub(super) fn after_grant(fences: Fences, handover_for: Duration, now: Moment) -> Self {
        Self {
            fences,
            end: now + handover_for,
            refill: match fences.count {
                MAX_FENCES_PER_GRANT => Refill::Available,
                _ => Refill::Unavailable,
            },
        }
    }

    /// Whether the claim can be handed over without a request.
    pub(super) fn is_open(&self, now: Moment) -> bool {
        self.fences.count > 1 && now < self.end
    }

    /// Returns the token of the next lease.
    pub(super) fn next_fence(&mut self) -> u64 {
        self.fences.first += 1;
        self.fences.count -= 1;
        self.fences.first
    }

    /// Returns the request to send now that the window is no longer open.
    pub(super) fn begin_request(&mut self, handover_for: Duration, now: Moment) -> KeepRequest {
        if matches!(self.refill, Refill::Available) && now < self.end {
            let time_left = self.end.since(now);
            self.refill = Refill::Requested { time_left };
            return KeepRequest {
                fences: fences_for(time_left),
                if_waiters: IfWaiters::Keep,
            };
        }
        KeepRequest {
            fences: fences_for(handover_for),
            if_waiters: IfWaiters::PassOn,
        }
    }

    /// Continues the window, or begins a new one, with the tokens that the request has reserved.
    pub(super) fn reopen(&mut self, fences: Fences, handover_for: Duration, now: Moment) {
        let length = match self.refill {
            Refill::Requested { time_left } => time_left,
            Refill::Available | Refill::Unavailable => handover_for,
        };
        *self = Self {
            fences,
            end: now + length,
            refill: Refill::Unavailable,
        };
    }
}

/// Returns the number of tokens for a window of this length.
fn fences_for(length: Duration) -> u64 {
    let micros = u64::try_from(length.as_micros()).unwrap_or(u64::MAX);
    // We need at least one token for this holder and one for the next.
    micros.clamp(2, MAX_FENCES_PER_REQUEST)
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_millis(400);
    const NEW_WINDOW: KeepRequest = KeepRequest {
        fences: 400_000,
        if_waiters: IfWaiters::PassOn,
    };

    fn at(millis: u64) -> Moment {
        Moment::from_nanos(millis * 1_000_000)
    }

    fn granted(count: u64) -> HandoverWindow {
        HandoverWindow::after_grant(Fences { first: 1, count }, WINDOW, at(0))
    }

    /// Hands the claim over until the window closes, and returns the number of handovers.
    fn use_up(window: &mut HandoverWindow, now: Moment) -> usize {
        std::iter::from_fn(|| window.is_open(now).then(|| window.next_fence())).count()
    }

    /// Returns a window that ran out of tokens after 100 ms, and received `count` more a second later.
    fn refilled(count: u64) -> HandoverWindow {
        let mut window = granted(100);
        assert_eq!(use_up(&mut window, at(100)), 99);
        let request = window.begin_request(WINDOW, at(100));
        assert_eq!(request.if_waiters, IfWaiters::Keep);
        assert_eq!(request.fences, 300_000);
        window.reopen(Fences { first: 101, count }, WINDOW, at(1100));
        window
    }

    #[test]
    fn p11_the_request_for_more_tokens_neither_shortens_nor_restarts_the_window() {
        let mut window = refilled(300_000);
        assert!(window.is_open(at(1399)));
        assert!(!window.is_open(at(1400)));
        assert_eq!(window.begin_request(WINDOW, at(1400)), NEW_WINDOW);
        window.reopen(Fences::floor(400_000), WINDOW, at(1400));
        assert!(window.is_open(at(1799)));
    }

    #[test]
    fn p11_a_window_is_only_refilled_once() {
        let mut window = refilled(100);
        assert_eq!(use_up(&mut window, at(1100)), 99);
        assert_eq!(window.begin_request(WINDOW, at(1100)), NEW_WINDOW);
    }

    #[test]
    fn p11_a_window_that_has_ended_is_not_refilled() {
        assert_eq!(granted(100).begin_request(WINDOW, at(400)), NEW_WINDOW);
    }

    #[test]
    fn p11_a_grant_to_a_contender_without_local_waiters_has_no_window() {
        let mut window = granted(1);
        assert!(!window.is_open(at(0)));
        assert_eq!(window.begin_request(WINDOW, at(0)), NEW_WINDOW);
    }

    #[test]
    fn a_grant_has_a_token_for_the_next_holder_but_no_more_than_100() {
        assert_eq!(fences_per_grant(Duration::from_nanos(1)), 2);
        assert_eq!(fences_per_grant(Duration::from_micros(30)), 30);
        assert_eq!(fences_per_grant(Duration::MAX), 100);
    }
}
