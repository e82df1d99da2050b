//! Decides when the watchdog renews a lease, and when it only checks that the key is still ours.
//!
//! This is a pure state machine. It takes no locks and does no I/O, and the caller passes in the
//! current time.
//!
//! ```text
//!   granted
//!      |
//!      v        renew_at or check_at is reached
//!  +--------+ ----------------------------------> +-----------+ ---+  Redis reports a change:
//!  |  Idle  |                                     | In flight |    |  check again after the reply
//!  +--------+ <---------------------------------- +-----------+ <--+
//!               renewed, checked, or no reply       |       ^
//!                                                   |       |  immediately
//!                   checked: the key will expire    v       |
//!                   earlier than granted          +-----------+
//!                                                 | Renew now |
//!                                                 +-----------+
//! ```
//!
//! | event | next renewal | next check |
//! |---|---|---|
//! | granted | `renew_every` after the request was sent | after [`FIRST_CHECK_AFTER`], for a mutex |
//! | granted for much less than the TTL | after [`FIRST_CHECK_AFTER`] | none |
//! | not renewed automatically, and still owed its TTL | immediately, once | none |
//! | renewed by the watchdog | `renew_every` after the request was sent | none |
//! | renewed by the holder | `renew_every` after the request was sent | same as after the grant |
//! | renewed patiently | `renew_every` after the request was sent | in place of the next retry |
//! | checked | unchanged | none, or at the key's expiry if it expires early and is not being renewed |
//! | no reply | soon, if a renewal was due | soon, if no renewal was due |
//! | Redis reports a change | unchanged | immediately, but not before the first check |

use std::mem;
use std::time::Duration;

use crate::backend::LeaseRequest;
use crate::types::options::{default_renew_every, lease_time};
use crate::util::backoff::jittered;
use crate::util::clock::Moment;

/// A failed renewal is retried after this fraction of the usual interval.
const RETRIES_PER_RENEWAL: u32 = 8;
pub(super) const MIN_RETRY: Duration = Duration::from_millis(1);
const MAX_RETRY: Duration = Duration::from_millis(500);
/// See [`retry_time`].
const MAX_STEPS_PER_PAUSE: u64 = 8;
/// The delay before the watchdog first checks a lease, counted from the grant or from a renewal by
/// the holder. Redis only reports changes from that check on. Most leases end sooner, so they cost
/// neither a check nor an entry in the server's tracking table.
pub(super) const FIRST_CHECK_AFTER: Duration = Duration::from_millis(50);
/// A first check may be sent this much early, so that checks can be batched.
const CHECK_COALESCE_WINDOW: Duration = Duration::from_millis(10);
/// Requests that are due within this window are batched with those that are due now, provided that
/// each is allowed to be sent that early.
pub(super) const COALESCE_WINDOW: Duration = CHECK_COALESCE_WINDOW;
/// A renewal may be sent this much early, so that renewals can be batched.
const RENEWAL_COALESCE_WINDOW: Duration = Duration::from_millis(5);
/// A renewal is never sent early by more than its interval divided by this number.
const RENEWAL_COALESCE_DIVISOR: u32 = 20;

/// Who sent a request about a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requester {
    /// The watchdog. The reply completes its one in-flight request for the lease (K9).
    Watchdog,
    /// The holder or another caller. The watchdog may have its own request in flight at the same
    /// time.
    Holder,
}

#[derive(Debug)]
pub(super) struct RenewalPlan {
    ttl: Duration,
    /// `None` if the watchdog does not renew the lease.
    renew_every: Option<Duration>,
    /// Whether a first check is planned after each grant.
    checks_first: bool,
    phase: Phase,
    /// The end of the grant in Redis, regardless of the holder's `max_hold`.
    granted_until: Moment,
    renew_at: Moment,
    check_at: Moment,
    /// No check is sent before this moment.
    first_check_at: Moment,
    /// When requests started failing, if the last one failed. Renewals are not sent early while
    /// this is set.
    failing_since: Option<Moment>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    /// A check found that the key will expire earlier than granted, because another client
    /// shortened its TTL.
    RenewNow,
    /// The watchdog is waiting for a reply, and sends no other request until then (K9).
    InFlight {
        /// Whether Redis reported a change in the meantime. The request may have run before that
        /// change.
        check_again: bool,
    },
}

impl RenewalPlan {
    /// Creates the plan for a claim that was granted until `granted_until`.
    pub(super) fn new(
        ttl: Duration,
        renew_every: Option<Duration>,
        checks_first: bool,
        granted_until: Moment,
        now: Moment,
    ) -> Self {
        let mut plan = Self {
            ttl,
            renew_every,
            checks_first,
            phase: Phase::Idle,
            granted_until,
            renew_at: Moment::NEVER,
            check_at: Moment::NEVER,
            first_check_at: Moment::NEVER,
            failing_since: None,
        };
        plan.plan_renewal(now);
        plan.plan_first_check(now);
        if plan.is_overdue(now) {
            plan.renew_in_place_of_first_check(now);
        }
        plan
    }

    pub(super) fn granted_until(&self) -> Moment {
        self.granted_until
    }

    /// Returns the request that is due, if any. The caller must then call either
    /// [`sent`](Self::sent) or [`postpone`](Self::postpone).
    pub(super) fn due(&self, now: Moment) -> Option<LeaseRequest> {
        match self.phase {
            Phase::InFlight { .. } => None,
            Phase::RenewNow => Some(LeaseRequest::Renew),
            Phase::Idle if self.is_renewal_due(now) => Some(LeaseRequest::Renew),
            Phase::Idle => self.is_check_due(now).then_some(LeaseRequest::Check),
        }
    }

    /// Records that the request that was due is in flight.
    pub(super) fn sent(&mut self) {
        self.phase = Phase::InFlight { check_again: false };
        // A renewal also serves as a check.
        self.check_at = Moment::NEVER;
    }

    /// Postpones a request that was due.
    pub(super) fn postpone(&mut self, now: Moment) {
        self.phase = Phase::Idle;
        self.check_at = Moment::NEVER;
        self.renew_at = now + self.retry_after();
    }

    /// When the next request is due, if none is in flight.
    pub(super) fn next_request_at(&self) -> Moment {
        match self.phase {
            Phase::Idle => self.renew_at.min(self.check_at),
            Phase::RenewNow => Moment::from_nanos(0),
            Phase::InFlight { .. } => Moment::NEVER,
        }
    }

    /// Records a renewal until `deadline`.
    ///
    /// A renewal by the holder does not complete the watchdog's in-flight request (K9). It may also
    /// have silently ended the server's tracking of the key, so another first check is scheduled.
    pub(super) fn renewed(&mut self, deadline: Moment, requester: Requester, now: Moment) {
        self.failing_since = None;
        self.granted_until = self.granted_until.max(deadline);
        self.plan_renewal(now);
        match requester {
            Requester::Watchdog => self.end_request(Phase::Idle, now),
            Requester::Holder => self.plan_first_check(now),
        }
    }

    /// Records a patient renewal until `deadline`. Ordinary requests are still failing, so their
    /// retries continue as checks (M1).
    pub(super) fn renewed_patiently(&mut self, deadline: Moment, now: Moment) {
        if self.phase == Phase::Idle {
            self.check_at = self.check_at.min(self.renew_at);
        }
        self.granted_until = self.granted_until.max(deadline);
        self.plan_renewal(now);
        if self.is_overdue(now) {
            // The next renewal will probably take as long, so there is no time for a pause.
            self.renew_at = now;
        }
    }

    /// Records that a check found the key is still ours. If `deadline` is known, the key lives at
    /// least until then.
    pub(super) fn checked(&mut self, deadline: Option<Moment>, now: Moment) {
        self.failing_since = None;
        let is_short = deadline.is_none_or(|deadline| deadline < self.granted_until);
        let next = if is_short && self.renew_every.is_some() {
            Phase::RenewNow
        } else {
            Phase::Idle
        };
        // A failover can undo a renewal by the holder, and Redis doesn't report the end of a shared
        // lease. Check again at the earlier expiry so that the loss is noticed (P4).
        if let Some(deadline) = deadline.filter(|_| is_short && next == Phase::Idle) {
            self.check_at = self.check_at.min(deadline.max(now + MIN_RETRY));
        }
        self.end_request(next, now);
    }

    /// Schedules another check after a reply that the key is not ours, since a pending request to
    /// keep the claim may still succeed.
    pub(super) fn refused(&mut self, requester: Requester, now: Moment) {
        self.key_changed(now);
        if requester == Requester::Watchdog {
            self.end_request(Phase::Idle, now);
        }
    }

    /// Records that the watchdog's request failed. Returns how long its requests have been failing.
    pub(super) fn failed(&mut self, now: Moment) -> Duration {
        let failing_since = *self.failing_since.get_or_insert(now);
        // Leave time for several attempts before the lease expires (P13).
        let max_pause = self.granted_until.since(now) / 4;
        let pause = self.retry_after().min(max_pause).max(MIN_RETRY);
        let retry_at = retry_time(now, pause);
        if self.renew_at <= now {
            self.renew_at = retry_at;
        } else {
            self.check_at = retry_at;
        }
        self.end_request(Phase::Idle, now);
        now.since(failing_since)
    }

    /// Schedules a check because Redis reported a change to the key. The check is sent immediately,
    /// or after the in-flight request.
    ///
    /// This must not be a renewal, because some servers notify a client of writes by its own
    /// scripts (Redis before 6.2.8, Redis 7.0.0 to 7.0.4, and KeyDB). Each renewal would then
    /// trigger another one.
    pub(super) fn key_changed(&mut self, now: Moment) {
        match &mut self.phase {
            Phase::InFlight { check_again } => *check_again = true,
            Phase::Idle | Phase::RenewNow => self.plan_check(now),
        }
    }

    /// Stops scheduling a first check after renewals by the holder. The claim is now in a group,
    /// and a group's renewals always ask Redis to report changes.
    pub(super) fn enter_group(&mut self) {
        self.checks_first = false;
    }

    /// Replaces a pending first check with a renewal, so that all keys of a complete group go into
    /// one request.
    pub(super) fn join_group(&mut self, now: Moment) {
        if self.check_at == self.first_check_at {
            self.renew_in_place_of_first_check(now);
        }
    }

    /// Stops scheduling renewals.
    pub(super) fn stop_renewing(&mut self) {
        self.renew_every = None;
        self.renew_at = Moment::NEVER;
    }

    /// Schedules a single renewal of a lease that is not renewed automatically. Like any other, it
    /// is retried until it succeeds or the lease ends.
    pub(super) fn renew_once(&mut self, now: Moment) {
        self.renew_at = now;
    }

    pub(super) fn is_renewal_due(&self, now: Moment) -> bool {
        let early = match self.renew_every {
            Some(every) if self.failing_since.is_none() => {
                RENEWAL_COALESCE_WINDOW.min(every / RENEWAL_COALESCE_DIVISOR)
            }
            _ => Duration::ZERO,
        };
        self.renew_at <= now + early
    }

    fn is_check_due(&self, now: Moment) -> bool {
        let early = if self.check_at == self.first_check_at {
            CHECK_COALESCE_WINDOW
        } else {
            Duration::ZERO
        };
        self.check_at <= now + early
    }

    fn plan_renewal(&mut self, now: Moment) {
        let Some(every) = self.renew_every else {
            self.renew_at = Moment::NEVER;
            return;
        };
        let left = self.granted_until.since(now);
        let pause = if self.is_overdue(now) {
            every.min(left / 3)
        } else {
            // An extended lease is renewed as often as any other, because without pushes that is
            // the only way to notice a loss.
            every.min(left - self.reserve(every))
        };
        self.renew_at = now + pause;
    }

    /// Returns the time left on a lease when its renewal is due. This is roughly the longest
    /// outage that the holder can survive.
    fn reserve(&self, renew_every: Duration) -> Duration {
        lease_time(self.ttl).saturating_sub(renew_every)
    }

    /// Returns `true` if the watchdog renews this lease and no more than the reserve is left. This
    /// happens after a late reply, or after a grant from the queue in Redis, which lasts only a few
    /// seconds regardless of the TTL.
    pub(super) fn is_overdue(&self, now: Moment) -> bool {
        let left = self.granted_until.since(now);
        self.renew_every
            .is_some_and(|every| left <= self.reserve(every))
    }

    fn renew_in_place_of_first_check(&mut self, now: Moment) {
        self.check_at = Moment::NEVER;
        self.renew_at = self.renew_at.min(now + FIRST_CHECK_AFTER);
    }

    fn plan_first_check(&mut self, now: Moment) {
        self.first_check_at = now + FIRST_CHECK_AFTER;
        if self.checks_first {
            self.check_at = self.first_check_at;
        }
    }

    fn plan_check(&mut self, now: Moment) {
        self.check_at = self.check_at.min(now.max(self.first_check_at));
    }

    /// Ends the request in flight, if there is one.
    fn end_request(&mut self, next: Phase, now: Moment) {
        if let Phase::InFlight { check_again: true } = mem::replace(&mut self.phase, next) {
            self.plan_check(now);
        }
    }

    fn retry_after(&self) -> Duration {
        let every = self.renew_every.unwrap_or(default_renew_every(self.ttl));
        (every / RETRIES_PER_RENEWAL).clamp(MIN_RETRY, MAX_RETRY)
    }
}

/// Returns a random time about `pause` from now, rounded down so that the retries of many leases fall
/// on a few moments and are batched. A busy server reads only a few kilobytes from a connection
/// between two slow commands, so hundreds of separate retries would crowd out the patient renewals.
fn retry_time(now: Moment, pause: Duration) -> Moment {
    // A power of two gives leases with similar pauses the same steps.
    let step = (pause.as_nanos() as u64 / MAX_STEPS_PER_PAUSE).next_power_of_two();
    Moment::from_nanos((now + jittered(pause)).nanos() / step * step)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const TTL: Duration = Duration::from_secs(1);
    const EVERY: Duration = Duration::from_millis(300);
    const START: Moment = Moment::from_nanos(1_000_000_000);

    fn before(moment: Moment, duration: Duration) -> Moment {
        START + (moment.since(START) - duration)
    }

    /// Returns the plan for a claim that was requested and granted at `START`.
    fn granted(renew_every: Option<Duration>, checks_first: bool) -> RenewalPlan {
        let granted_until = START + lease_time(TTL);
        RenewalPlan::new(TTL, renew_every, checks_first, granted_until, START)
    }

    /// A plan whose first check was answered.
    fn after_first_check() -> (RenewalPlan, Moment) {
        let mut plan = granted(Some(EVERY), true);
        let now = START + FIRST_CHECK_AFTER;
        assert_eq!(plan.due(now), Some(LeaseRequest::Check));
        plan.sent();
        plan.checked(Some(plan.granted_until()), now);
        (plan, now)
    }

    #[test]
    fn a_mutex_is_checked_first_and_then_renewed() {
        let (mut plan, now) = after_first_check();
        assert_eq!(plan.due(now), None);
        assert_eq!(plan.next_request_at(), START + EVERY);
        let now = START + EVERY;
        assert_eq!(plan.due(now), Some(LeaseRequest::Renew));
        plan.sent();
        assert_eq!(
            plan.due(now),
            None,
            "K9: no second request may be due while one is in flight"
        );
        plan.renewed(now + lease_time(TTL), Requester::Watchdog, now);
        assert_eq!(
            plan.next_request_at(),
            now + EVERY,
            "the next request should be a renewal, not another first check"
        );
    }

    #[test]
    fn a_short_grant_is_renewed_instead_of_checked_even_right_after_boot() {
        let ttl = Duration::from_secs(24 * 60 * 60);
        let granted_until = START + Duration::from_secs(3);
        for checks_first in [false, true] {
            let mut plan = RenewalPlan::new(ttl, Some(ttl / 3), checks_first, granted_until, START);
            let now = START + FIRST_CHECK_AFTER;
            assert_eq!(plan.next_request_at(), now);
            assert_eq!(plan.due(now), Some(LeaseRequest::Renew));
            plan.sent();
            plan.renewed(now + lease_time(ttl), Requester::Watchdog, now);
            assert_eq!(plan.next_request_at(), now + ttl / 3);
        }
    }

    #[test]
    fn a_shared_lock_is_renewed_without_a_check() {
        let plan = granted(Some(EVERY), false);
        assert_eq!(plan.next_request_at(), START + EVERY);
    }

    #[test]
    fn without_renewal_only_the_first_check_is_planned() {
        let mut plan = granted(None, true);
        assert_eq!(plan.next_request_at(), START + FIRST_CHECK_AFTER);
        plan.sent();
        plan.checked(None, START + FIRST_CHECK_AFTER);
        assert_eq!(plan.next_request_at(), Moment::NEVER);
    }

    #[test]
    fn requests_are_due_slightly_early_so_they_can_be_batched() {
        let mut plan = granted(Some(EVERY), true);
        let check_at = START + FIRST_CHECK_AFTER;
        let short = Duration::from_millis(1);
        assert_eq!(
            plan.due(before(check_at, CHECK_COALESCE_WINDOW + short)),
            None
        );
        assert_eq!(
            plan.due(before(check_at, CHECK_COALESCE_WINDOW)),
            Some(LeaseRequest::Check)
        );
        plan.sent();
        plan.checked(Some(plan.granted_until()), check_at);
        let renew_at = START + EVERY;
        assert_eq!(
            plan.due(before(renew_at, RENEWAL_COALESCE_WINDOW + short)),
            None
        );
        let early = before(renew_at, RENEWAL_COALESCE_WINDOW);
        assert_eq!(plan.due(early), Some(LeaseRequest::Renew));
    }

    #[test]
    fn p13_a_renewal_that_fails_near_the_deadline_is_retried_before_it() {
        let late = TTL - TTL / 20;
        let mut plan = granted(Some(late), false);
        let mut now = START + late;
        for _ in 0..3 {
            assert_eq!(plan.due(now), Some(LeaseRequest::Renew));
            plan.sent();
            plan.failed(now);
            now = plan.next_request_at();
            assert!(now < plan.granted_until());
        }
    }

    #[test]
    fn a_key_that_would_expire_early_is_renewed_immediately() {
        for deadline in [None, Some(START + TTL / 2)] {
            let (mut plan, now) = after_first_check();
            plan.key_changed(now);
            assert_eq!(plan.due(now), Some(LeaseRequest::Check));
            plan.sent();
            plan.checked(deadline, now);
            assert_eq!(plan.next_request_at(), Moment::from_nanos(0));
            assert_eq!(plan.due(now), Some(LeaseRequest::Renew));
        }
    }

    #[test]
    fn p4_without_renewal_a_key_that_expires_early_is_checked_at_its_expiry() {
        let mut plan = granted(None, false);
        let expires = START + TTL / 2;
        plan.key_changed(START);
        plan.sent();
        plan.checked(Some(expires), START);
        assert_eq!(plan.next_request_at(), expires);
        assert_eq!(plan.due(expires), Some(LeaseRequest::Check));
    }

    #[test]
    fn a_change_is_checked_once_but_not_before_the_first_check() {
        let mut plan = granted(Some(EVERY), true);
        plan.key_changed(START);
        assert_eq!(plan.next_request_at(), START + FIRST_CHECK_AFTER);
        let (mut plan, now) = after_first_check();
        plan.key_changed(now);
        assert_eq!(plan.next_request_at(), now);
    }

    #[test]
    fn a_change_during_a_request_is_checked_after_the_reply() {
        let replies: [fn(&mut RenewalPlan, Moment); 4] = [
            |plan, now| plan.renewed(now + lease_time(TTL), Requester::Watchdog, now),
            |plan, now| plan.checked(Some(plan.granted_until()), now),
            |plan, now| _ = plan.failed(now),
            |plan, now| plan.refused(Requester::Watchdog, now),
        ];
        for reply in replies {
            let (mut plan, _) = after_first_check();
            let now = START + EVERY;
            plan.sent();
            plan.key_changed(now);
            assert_eq!(
                plan.due(now),
                None,
                "K9: no second request may be due while one is in flight"
            );
            reply(&mut plan, now);
            assert_eq!(plan.next_request_at(), now);
        }
    }

    #[test]
    fn a_renewal_by_the_holder_plans_a_first_check_and_leaves_the_request_in_flight() {
        let (mut plan, now) = after_first_check();
        plan.renewed(now + lease_time(TTL), Requester::Holder, now);
        assert_eq!(plan.next_request_at(), now + FIRST_CHECK_AFTER);
        plan.sent();
        plan.renewed(now + lease_time(TTL), Requester::Holder, now);
        assert_eq!(
            plan.next_request_at(),
            Moment::NEVER,
            "K9: no second request may be due while one is in flight"
        );
    }

    #[test]
    fn a_request_without_a_reply_is_retried_soon() {
        let (mut plan, _) = after_first_check();
        let now = START + EVERY;
        let soon = now + 2 * EVERY / RETRIES_PER_RENEWAL;
        plan.sent();
        assert_eq!(plan.failed(now), Duration::ZERO);
        let retry_at = plan.next_request_at();
        assert!(
            now < retry_at && retry_at < soon,
            "the retry should be planned soon, but is at {retry_at:?}"
        );
        assert_eq!(plan.due(before(retry_at, Duration::from_nanos(1))), None);
        assert_eq!(plan.due(retry_at), Some(LeaseRequest::Renew));
        plan.sent();
        assert_eq!(plan.failed(retry_at), retry_at.since(now));
    }

    #[test]
    fn the_retries_of_leases_that_fail_together_fall_on_a_few_moments() {
        let retry_at = |micros| {
            let (mut plan, _) = after_first_check();
            plan.sent();
            plan.failed(START + EVERY + Duration::from_micros(micros));
            plan.next_request_at()
        };
        let moments: BTreeSet<_> = (0..500).map(retry_at).collect();
        assert!((2..=10).contains(&moments.len()), "{moments:?}");
    }

    #[test]
    fn a_check_without_a_reply_is_retried_as_a_check() {
        let (mut plan, now) = after_first_check();
        plan.key_changed(now);
        plan.sent();
        plan.failed(now);
        let retry_at = plan.next_request_at();
        assert!(
            now < retry_at && retry_at < START + EVERY,
            "the retry should be planned soon, but is at {retry_at:?}"
        );
        assert_eq!(plan.due(retry_at), Some(LeaseRequest::Check));
    }

    #[test]
    fn a_postponed_request_is_due_again_soon() {
        let mut plan = granted(Some(EVERY), true);
        let now = START + FIRST_CHECK_AFTER;
        plan.postpone(now);
        assert_eq!(plan.due(now), None);
        let next = now + EVERY / RETRIES_PER_RENEWAL;
        assert_eq!(plan.next_request_at(), next);
    }

    #[test]
    fn joining_a_group_replaces_the_first_check_with_a_renewal() {
        let mut plan = granted(Some(EVERY), true);
        plan.enter_group();
        plan.join_group(START);
        let first = START + FIRST_CHECK_AFTER;
        assert_eq!(plan.next_request_at(), first);
        assert_eq!(plan.due(first), Some(LeaseRequest::Renew));
    }

    #[test]
    fn a_group_member_has_no_request_planned_after_renewal_is_stopped() {
        let (mut plan, _) = after_first_check();
        plan.enter_group();
        plan.stop_renewing();
        assert_eq!(plan.next_request_at(), Moment::NEVER);
    }
}
