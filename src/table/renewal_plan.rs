//! `RenewalPlan`: when the watchdog renews a lease, and when it only checks whether the key is still ours.
//!
//! Pure: no lock and no I/O, and the caller passes the time in.
//!
//! ```text
//!   granted
//!      |
//!      v        renew_at or check_at is reached
//!  +--------+ ----------------------------------> +-----------+ ---+  Redis reports a change:
//!  |  Idle  |                                     | In flight |    |  check again after the reply
//!  +--------+ <---------------------------------- +-----------+ <--+
//!               renewed, checked, or no reply       |       ^
//!                                                   |       |  at once
//!                   checked: Redis keeps the key    v       |
//!                   for less than it granted      +-----------+
//!                                                 | Renew now |
//!                                                 +-----------+
//! ```
//!
//! | event | next renewal | next check |
//! |---|---|---|
//! | granted | `renew_every` after the request was sent | after [`FIRST_CHECK_AFTER`], for a mutex |
//! | granted for much less than the TTL | after [`FIRST_CHECK_AFTER`] | none |
//! | renewed by the watchdog | `renew_every` after the request was sent | none |
//! | renewed by the holder | the same | as after the grant |
//! | checked | unchanged | none, or when the key expires if that is early and nothing renews it |
//! | no reply | soon, if one was due | soon, if no renewal was due |
//! | Redis reports a change | unchanged | at once, but not before the first check |

use std::mem;
use std::time::Duration;

use crate::backend::LeaseRequest;
use crate::types::options::lease_time;
use crate::util::backoff::jittered;
use crate::util::clock::Moment;

/// A failed renewal is retried after this fraction of the usual interval.
const RETRIES_PER_RENEWAL: u32 = 8;
pub(super) const MIN_RETRY: Duration = Duration::from_millis(1);
const MAX_RETRY: Duration = Duration::from_millis(500);
/// The watchdog first checks a lease this long after its grant, or after its holder renewed it.
/// From that check on, Redis reports changes. Most leases end earlier, and cost neither a check nor
/// an entry in the server's tracking table.
pub(super) const FIRST_CHECK_AFTER: Duration = Duration::from_millis(50);
/// A first check may come this much earlier, so that many go out together.
const CHECK_COALESCE_WINDOW: Duration = Duration::from_millis(10);
/// Requests that are due this soon go out together with those that are due now, as far as each may
/// come early.
pub(super) const COALESCE_WINDOW: Duration = CHECK_COALESCE_WINDOW;
/// A renewal may come this much earlier, so that many go out together.
const RENEWAL_COALESCE_WINDOW: Duration = Duration::from_millis(5);
/// A renewal comes early by no more than its interval divided by this.
const RENEWAL_COALESCE_DIVISOR: u32 = 20;

/// Who sent a request about a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requester {
    /// The reply ends the watchdog's request in flight (K9).
    Watchdog,
    /// The holder, or another caller. A request of the watchdog may be in flight at the same time.
    Holder,
}

#[derive(Debug)]
pub(super) struct RenewalPlan {
    ttl: Duration,
    /// `None`: the watchdog does not renew.
    renew_every: Option<Duration>,
    /// Whether a first check is planned after each grant.
    checks_first: bool,
    phase: Phase,
    /// Until when Redis granted the claim, whatever the holder's `max_hold`.
    granted_until: Moment,
    renew_at: Moment,
    check_at: Moment,
    /// No check is sent before this moment.
    first_check_at: Moment,
    /// Since when the requests have failed, if the last one did. No renewal comes early meanwhile.
    failing_since: Option<Moment>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    /// A check found that the key expires earlier than was granted: another client shortened its life.
    RenewNow,
    /// The watchdog's request is under way (K9).
    InFlight {
        /// Redis reported a change. The request may have run before it.
        check_again: bool,
    },
}

impl RenewalPlan {
    /// The plan for a claim that was granted until `granted_until`.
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

    /// The request that is due, if any. If it is sent, call [`sent`](Self::sent); if not,
    /// [`postpone`](Self::postpone).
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
        // A renewal checks, too.
        self.check_at = Moment::NEVER;
    }

    /// Puts off a request that was due.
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

    /// Records a renewal until `deadline`. A renewal by the holder does not end the watchdog's
    /// request (K9). It may have ended the server's tracking of the key without a notification, so
    /// another first check is planned.
    pub(super) fn renewed(&mut self, deadline: Moment, requester: Requester, now: Moment) {
        self.failing_since = None;
        self.granted_until = self.granted_until.max(deadline);
        self.plan_renewal(now);
        match requester {
            Requester::Watchdog => self.end_request(Phase::Idle, now),
            Requester::Holder => self.plan_first_check(now),
        }
    }

    /// Records that a check found the key ours, until `deadline` at least, if that is known.
    pub(super) fn checked(&mut self, deadline: Option<Moment>, now: Moment) {
        self.failing_since = None;
        let is_short = deadline.is_none_or(|deadline| deadline < self.granted_until);
        let next = if is_short && self.renew_every.is_some() {
            Phase::RenewNow
        } else {
            Phase::Idle
        };
        // A failover can undo a renewal of the holder, and nothing reports the end of a shared lease (P4).
        if let Some(deadline) = deadline.filter(|_| is_short && next == Phase::Idle) {
            self.check_at = self.check_at.min(deadline.max(now + MIN_RETRY));
        }
        self.end_request(next, now);
    }

    /// Plans another check after a reply that the key is not ours, since Redis may yet keep the
    /// claim.
    pub(super) fn refused(&mut self, requester: Requester, now: Moment) {
        self.key_changed(now);
        if requester == Requester::Watchdog {
            self.end_request(Phase::Idle, now);
        }
    }

    /// Records that the watchdog's request failed. Returns for how long its requests have failed.
    pub(super) fn failed(&mut self, now: Moment) -> Duration {
        let failing_since = *self.failing_since.get_or_insert(now);
        // P13: several attempts before the lease ends.
        let rest = self.granted_until.since(now) / 4;
        let pause = self.retry_after().min(rest).max(MIN_RETRY);
        let retry_at = now + jittered(pause);
        if self.renew_at <= now {
            self.renew_at = retry_at;
        } else {
            self.check_at = retry_at;
        }
        self.end_request(Phase::Idle, now);
        now.since(failing_since)
    }

    /// Redis reported a change of the key: plans a check, at once or after the request in flight. A
    /// renewal would not do, because some servers notify a client of what its own scripts write (Redis
    /// before 6.2.8, 7.0.0 to 7.0.4, KeyDB): each renewal would be reported, and followed by another.
    pub(super) fn key_changed(&mut self, now: Moment) {
        match &mut self.phase {
            Phase::InFlight { check_again } => *check_again = true,
            Phase::Idle | Phase::RenewNow => self.plan_check(now),
        }
    }

    /// Plans no first check after later renewals by the holder: the claim is now in a group, whose
    /// renewals always ask Redis to report changes.
    pub(super) fn enter_group(&mut self) {
        self.checks_first = false;
    }

    /// Replaces a first check that is still planned by a renewal, so that all keys of a complete
    /// group go into one request.
    pub(super) fn join_group(&mut self, now: Moment) {
        if self.check_at == self.first_check_at {
            self.renew_in_place_of_first_check(now);
        }
    }

    /// Plans no more renewals.
    pub(super) fn stop_renewing(&mut self) {
        self.renew_every = None;
        self.renew_at = Moment::NEVER;
    }

    fn is_renewal_due(&self, now: Moment) -> bool {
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
            return;
        };
        let left = self.granted_until.since(now);
        let pause = if self.is_overdue(now) {
            every.min(left / 3)
        } else {
            // An extended lease is renewed as often as others: that is how a loss is noticed without pushes.
            every.min(left - self.reserve(every))
        };
        self.renew_at = now + pause;
    }

    /// How much is left of a lease when its renewal is due: the outage that its holder survives.
    fn reserve(&self, renew_every: Duration) -> Duration {
        lease_time(self.ttl).saturating_sub(renew_every)
    }

    /// Whether no more than the reserve is left of a lease that the watchdog renews. It was granted from
    /// the queue in Redis, for a few seconds whatever its TTL, or the reply was late.
    fn is_overdue(&self, now: Moment) -> bool {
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
        let every = self.renew_every.unwrap_or(self.ttl / 3);
        (every / RETRIES_PER_RENEWAL).clamp(MIN_RETRY, MAX_RETRY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(1);
    const EVERY: Duration = Duration::from_millis(300);
    const START: Moment = Moment::from_nanos(1_000_000_000);

    fn before(moment: Moment, duration: Duration) -> Moment {
        START + (moment.since(START) - duration)
    }

    /// The plan for a claim that was asked for, and granted, at the start.
    fn granted(renew_every: Option<Duration>, checks_first: bool) -> RenewalPlan {
        let granted_until = START + lease_time(TTL);
        RenewalPlan::new(TTL, renew_every, checks_first, granted_until, START)
    }

    /// A plan whose first check was answered.
    fn checked_at() -> (RenewalPlan, Moment) {
        let mut plan = granted(Some(EVERY), true);
        let now = START + FIRST_CHECK_AFTER;
        assert_eq!(plan.due(now), Some(LeaseRequest::Check));
        plan.sent();
        plan.checked(Some(plan.granted_until()), now);
        (plan, now)
    }

    #[test]
    fn a_mutex_is_checked_first_and_then_renewed() {
        let (mut plan, now) = checked_at();
        assert_eq!(plan.due(now), None);
        assert_eq!(plan.next_request_at(), START + EVERY);
        let now = START + EVERY;
        assert_eq!(plan.due(now), Some(LeaseRequest::Renew));
        plan.sent();
        assert_eq!(plan.due(now), None, "K9");
        plan.renewed(now + lease_time(TTL), Requester::Watchdog, now);
        assert_eq!(plan.next_request_at(), now + EVERY, "no second first check");
    }

    #[test]
    fn a_short_grant_is_renewed_in_place_of_the_first_check_also_right_after_a_boot() {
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
    fn requests_come_a_little_early_to_go_out_with_others() {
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
    fn p13_a_renewal_that_fails_shortly_before_the_end_is_repeated_before_it() {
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
    fn a_key_that_lives_shorter_than_granted_is_renewed_at_once() {
        for deadline in [None, Some(START + TTL / 2)] {
            let (mut plan, now) = checked_at();
            plan.key_changed(now);
            assert_eq!(plan.due(now), Some(LeaseRequest::Check));
            plan.sent();
            plan.checked(deadline, now);
            assert_eq!(plan.next_request_at(), Moment::from_nanos(0));
            assert_eq!(plan.due(now), Some(LeaseRequest::Renew));
        }
    }

    #[test]
    fn p4_without_renewal_a_key_that_lives_shorter_than_granted_is_checked_when_it_expires() {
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
        let (mut plan, now) = checked_at();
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
            let (mut plan, _) = checked_at();
            let now = START + EVERY;
            plan.sent();
            plan.key_changed(now);
            assert_eq!(plan.due(now), None, "K9");
            reply(&mut plan, now);
            assert_eq!(plan.next_request_at(), now);
        }
    }

    #[test]
    fn a_renewal_by_the_holder_plans_another_first_check_and_answers_no_request() {
        let (mut plan, now) = checked_at();
        plan.renewed(now + lease_time(TTL), Requester::Holder, now);
        assert_eq!(plan.next_request_at(), now + FIRST_CHECK_AFTER);
        plan.sent();
        plan.renewed(now + lease_time(TTL), Requester::Holder, now);
        assert_eq!(plan.next_request_at(), Moment::NEVER, "K9");
    }

    #[test]
    fn a_request_without_a_reply_is_repeated_soon() {
        let (mut plan, _) = checked_at();
        let now = START + EVERY;
        let soon = now + 2 * EVERY / RETRIES_PER_RENEWAL;
        plan.sent();
        assert_eq!(plan.failed(now), Duration::ZERO);
        let retry_at = plan.next_request_at();
        assert!(now < retry_at && retry_at < soon, "{retry_at:?}");
        assert_eq!(plan.due(before(retry_at, Duration::from_nanos(1))), None);
        assert_eq!(plan.due(retry_at), Some(LeaseRequest::Renew));
        plan.sent();
        assert_eq!(plan.failed(retry_at), retry_at.since(now));
    }

    #[test]
    fn a_check_without_a_reply_is_repeated_as_a_check() {
        let (mut plan, now) = checked_at();
        plan.key_changed(now);
        plan.sent();
        plan.failed(now);
        let retry_at = plan.next_request_at();
        assert!(now < retry_at && retry_at < START + EVERY, "{retry_at:?}");
        assert_eq!(plan.due(retry_at), Some(LeaseRequest::Check));
    }

    #[test]
    fn a_request_that_is_put_off_is_due_again_soon() {
        let mut plan = granted(Some(EVERY), true);
        let now = START + FIRST_CHECK_AFTER;
        plan.postpone(now);
        assert_eq!(plan.due(now), None);
        let next = now + EVERY / RETRIES_PER_RENEWAL;
        assert_eq!(plan.next_request_at(), next);
    }

    #[test]
    fn keys_that_are_held_together_are_renewed_in_place_of_the_first_check() {
        let mut plan = granted(Some(EVERY), true);
        plan.enter_group();
        plan.join_group(START);
        let first = START + FIRST_CHECK_AFTER;
        assert_eq!(plan.next_request_at(), first);
        assert_eq!(plan.due(first), Some(LeaseRequest::Renew));
    }

    #[test]
    fn keys_that_are_held_together_without_renewal_are_not_renewed_any_more() {
        let (mut plan, _) = checked_at();
        plan.enter_group();
        plan.stop_renewing();
        assert_eq!(plan.next_request_at(), Moment::NEVER);
    }
}
