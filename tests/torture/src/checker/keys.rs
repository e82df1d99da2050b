//! Checks that compare the observed contents of the keys with the claims.

use std::collections::BTreeMap;

use crate::checker::{Checker, SLACK};
use crate::history::{Claim, Guard, MS};
use crate::observer::ValueRun;
use crate::primitive::{Part, TTLS};

/// How long a stale lease, such as one on a replica, can outlast an unsafe fault.
const STALE_LEASE: u64 = 1000 * MS;
/// Allows for the difference between the server's clock and the machine's, and for the duration of
/// an observation.
const CLOCK_TOLERANCE: u64 = 100 * MS;
/// The minimum TTL of a waiter in the queue. It can be granted the lock until that TTL expires.
pub(super) const WAITER_TTL: u64 = 500 * MS;
/// A waiter on a quorum gives up its nomination at the first heartbeat after this time.
const MAX_NOMINATION: u64 = 250 * MS;

impl<'a> Checker<'a> {
    /// P3, P4, P9, P10: checks how long each value stayed in the key.
    pub(super) fn values(&mut self, key: usize, runs: &[ValueRun]) {
        for (run, later) in value_lifetimes(runs) {
            self.leak(key, &run);
            self.extended_after_exit(key, &run);
            self.lateness(key, &run, later);
        }
    }

    pub(super) fn leak(&mut self, key: usize, run: &ValueRun) {
        let Some(value) = run.value.as_deref() else {
            return;
        };
        let limit = self.must_be_gone(key, value, run);
        if run.last > limit && self.is_unaffected(key, value, run) {
            self.violation(format!(
                "P9, P10: key {key} stayed locked {} ms too long after its owner was done with it, \
                 at system uptime {} ms (value {value})",
                (run.last - limit) / MS,
                run.last / MS
            ));
        }
    }

    /// P9: a holder's lease on a shared lock is not extended after its process exits.
    fn extended_after_exit(&mut self, key: usize, run: &ValueRun) {
        let value = run.value.as_deref().unwrap_or_default();
        let claims = self.claims_of(key, value);
        let dead = claims
            .filter(|claim| claim.part.is_shared())
            .find_map(|claim| {
                let end = self.life_end(claim);
                // A renewal that was in flight may still run later.
                let last = self.disruptions.delivery(claim.lane, end, end + SLACK)?;
                (end < run.last && end < self.end).then_some((claim, last))
            });
        if let Some((claim, last)) = dead {
            let lane = claim.lane;
            let limit = last + (TTLS[key] * MS).max(claim.longest_min_hold()) + CLOCK_TOLERANCE;
            if run.expires > limit {
                self.violation(format!(
                    "P9: key {key}: the lease of worker {lane} was extended by {} ms after its \
                     process had exited, at system uptime {} ms",
                    (run.expires - limit) / MS,
                    run.last / MS
                ));
            }
        }
    }

    /// Returns the time by which the value that was observed in `run` must be gone.
    fn must_be_gone(&self, key: usize, value: &str, run: &ValueRun) -> u64 {
        let ttl = TTLS[key] * MS;
        let claims = || self.claims_of(key, value);
        let ends = claims().filter_map(|claim| self.end_of(claim));
        // No guard had this value: the acquire was cancelled, was granted the lock after it stopped
        // waiting, or continued with another value.
        let end = ends.max().unwrap_or_else(|| {
            self.given_up(key, value, run.first.0)
                .max(self.renewed_by_waiter(key, value, run))
        });
        let limit = end + SLACK;
        // A delayed request may still run and reset the key's TTL.
        let lane = claims().next().map(|claim| claim.lane).or(lane_of(value));
        let delivered = lane.and_then(|lane| self.disruptions.delivery(lane, end, limit));
        let longest = claims()
            .map(Claim::longest_min_hold)
            .fold(ttl.max(WAITER_TTL), u64::max);
        delivered.map_or(limit, |at| limit.max(at + longest + SLACK))
    }

    /// Returns the time by which the value of a claim with a guard must be gone, ignoring
    /// scheduling delays.
    pub(super) fn end_of(&self, claim: &Claim) -> Option<u64> {
        let ttl = TTLS[claim.key] * MS;
        let guard = claim.guard.as_ref()?;
        let life = self.life_end(claim);
        let end = match (&guard.ended, &guard.lost) {
            (Some((at, how)), _) if how == "forgotten" => at + 2 * ttl,
            (Some((_, how)), _) if how == "aborted" => life + ttl,
            (Some((at, _)), _) => guard.over.unwrap_or(*at),
            (None, Some((_, at, _))) => at + ttl,
            (None, None) => life + ttl,
        };
        Some(end.min(life + ttl).max(claim.kept_at_most(life)))
    }

    /// Returns the claims on `key` that have this value.
    fn claims_of<'c>(
        &'c self,
        key: usize,
        value: &str,
    ) -> impl Iterator<Item = &'a Claim> + use<'c, 'a> {
        let claims = self.by_value.get(value).into_iter().flatten();
        claims.copied().filter(move |claim| claim.key == key)
    }

    /// Returns when the waiter that may own this value gave up. Until then, a grant is legitimately
    /// its own, even if it has not been notified or has only just been notified.
    fn given_up(&self, key: usize, value: &str, seen: u64) -> u64 {
        let lane = lane_of(value);
        let waits = self.record.claims.iter().filter(|claim| claim.key == key);
        let waits = waits.filter(|claim| Some(claim.lane) == lane && claim.called <= seen);
        let in_time = seen..=seen + TTLS[key] * MS;
        let ends = waits.filter_map(|claim| match claim.part {
            // It holds this key while it waits for another, and its guard only reports one key's
            // value.
            Part::OneOfSeveral => {
                let end = self.end_of(claim).or(claim.gave_up);
                end.or(Some(self.life_end(claim) + TTLS[key] * MS))
                    .filter(|&end| end >= seen)
            }
            _ => claim.gave_up.filter(|at| in_time.contains(at)),
        });
        ends.max().unwrap_or(seen)
    }

    /// Returns a lower bound on when a waiter last renewed this value while nominated. On a quorum,
    /// a waiter keeps the queue server's vote while it asks the other servers.
    fn renewed_by_waiter(&self, key: usize, value: &str, run: &ValueRun) -> u64 {
        let lane = lane_of(value);
        let ttl = TTLS[key] * MS;
        let end_of_nomination = run.first.1 + MAX_NOMINATION + ttl.max(WAITER_TTL) / 3;
        // A vote lasts for the lock's TTL, even if the waiter's TTL is longer.
        let renewed = run.expires.saturating_sub(ttl).min(end_of_nomination);
        let waits = self.record.claims.iter().filter(|claim| claim.key == key);
        let waits = waits.filter(|claim| Some(claim.lane) == lane && claim.called <= run.first.1);
        let ends = waits.map(|claim| {
            let got = claim.guard.as_ref().map(|guard| guard.got);
            let end = got.or(claim.gave_up);
            end.unwrap_or_else(|| self.life_end(claim))
        });
        ends.max().map_or(0, |end| end.min(renewed))
    }

    /// Returns `true` if no unsafe fault can have affected the value.
    fn is_unaffected(&self, key: usize, value: &str, run: &ValueRun) -> bool {
        let claims = self.claims_of(key, value);
        let called = claims.map(|claim| claim.called).min();
        let from = called.unwrap_or(run.first.0.saturating_sub(STALE_LEASE));
        self.disruptions
            .no_unsafe_fault_between(from.min(run.first.0), run.last)
    }

    fn lateness(&mut self, key: usize, run: &ValueRun, later: &[ValueRun]) {
        let Some(value) = run.value.as_deref() else {
            return;
        };
        let claims: Vec<_> = self.claims_of(key, value).collect();
        for claim in claims {
            let Some(guard) = &claim.guard else { continue };
            let Some((_, lost, reason)) = &guard.lost else {
                continue;
            };
            let noticed = guard.fired.unwrap_or(*lost).max(*lost);
            // The key may have been renewed after the last observation and then lost in a fault, in
            // which case its expiry is unknown.
            let is_unaffected = self
                .disruptions
                .no_unsafe_fault_between(claim.called, noticed);
            if reason != "expired" || !is_unaffected || !is_gone_until(noticed, value, later) {
                continue;
            }
            self.findings.false_losses += usize::from(run.last > lost + margin(key));
            // Receiving a guard does not count as `is_lost` returning `false`.
            if let Some((_, held)) = claim.certain() {
                let left = run.expires as i64 - held as i64;
                let least = self.findings.least_margin.unwrap_or(left).min(left);
                self.findings.least_margin = Some(least);
                if left < 0 {
                    let late = millis(-left);
                    self.violation(format!(
                        "P3: key {key}: is_lost() still returned false {late:.1} ms after the key \
                         expired"
                    ));
                }
            }
            self.token_at_expiry(claim, guard, run.expires);
        }
    }

    /// P4: the cancellation token fires before the key expires, apart from scheduling delays.
    fn token_at_expiry(&mut self, claim: &Claim, guard: &Guard, expires: u64) {
        let Some(fired) = guard.fired else { return };
        let late = fired as i64 - expires as i64;
        let net = late - self.pause_around(claim.lane, guard.deadline, fired) as i64;
        let findings = &mut self.findings;
        findings.tokens += 1;
        findings.latest_token = Some(findings.latest_token.unwrap_or(late).max(late));
        findings.latest_token_net = Some(findings.latest_token_net.unwrap_or(net).max(net));
        if net > 0 {
            let (key, late, net) = (claim.key, millis(late), millis(net));
            self.violation(format!(
                "P4: key {key}: lost() fired {late:.1} ms after the key expired ({net:.1} ms \
                 without the time that the process was paused)"
            ));
        }
    }

    /// P4: the cancellation token always fires when the lease is lost, regardless of the state of
    /// the key.
    pub(super) fn tokens_at_loss(&mut self, claims: &[&Claim]) {
        for claim in claims {
            let Some(guard) = &claim.guard else { continue };
            let Some((_, lost, _)) = guard.lost else {
                continue;
            };
            // If no cancellation was recorded, the token had not fired by the time the guard was
            // released.
            let given_up = guard.ended.as_ref().map(|&(at, _)| at);
            let Some(noticed) = guard.fired.or(given_up) else {
                continue;
            };
            let machine = UNDETECTED_DELAY + self.pause_around(claim.lane, lost, noticed);
            let allowed = lost + margin(claim.key) + machine;
            if noticed > allowed {
                let (key, late) = (claim.key, millis((noticed - allowed) as i64));
                self.violation(format!(
                    "P4: key {key}: the lock was lost, but lost() had still not fired {late:.1} ms \
                     after the deadline for reporting it"
                ));
            }
        }
    }

    /// Returns how long scheduling delays kept a worker from noticing an event that happened at
    /// `moment` and was noticed at `until`.
    fn pause_around(&self, lane: usize, moment: u64, until: u64) -> u64 {
        // The part of a pause that came after `moment`.
        let mut over_it = 0;
        // A thread can lose the CPU several times before it gets to the event.
        let mut in_between = Vec::new();
        // On a busy machine, threads are delayed at different times, so pauses shortly before and
        // after also count.
        let mut around = 0;
        for &(paused, began, ended) in &self.record.pauses {
            if paused != lane || began > until + PAUSE_WINDOW || ended + PAUSE_WINDOW < moment {
                continue;
            }
            if (began..ended).contains(&moment) {
                over_it = over_it.max(ended - moment);
            } else if (moment..until).contains(&began) {
                in_between.push(ended - began);
            } else {
                around = around.max(ended - began);
            }
        }
        over_it + in_between.iter().take(MAX_PAUSES).sum::<u64>() + around
    }
}

/// Returns each period that a value spent in the key, along with the runs observed after it.
fn value_lifetimes(runs: &[ValueRun]) -> Vec<(ValueRun, &[ValueRun])> {
    let mut all = Vec::new();
    // The current holders, if the lock is shared.
    let mut present: BTreeMap<&str, ValueRun> = BTreeMap::new();
    for (index, run) in runs.iter().enumerate() {
        if run.value.as_ref().is_some_and(|value| !value.is_empty()) {
            all.push((run.clone(), &runs[index + 1..]));
        }
        let (there, gone): (Vec<_>, Vec<_>) = std::mem::take(&mut present)
            .into_iter()
            .partition(|(value, _)| run.is_change && run.has(value));
        present.extend(there);
        all.extend(gone.into_iter().map(|(_, stay)| (stay, &runs[index..])));
        for (value, expires) in &run.shared {
            let stay = present.entry(value).or_insert_with(|| ValueRun {
                value: Some(value.clone()),
                shared: Vec::new(),
                ..run.clone()
            });
            (stay.last, stay.expires) = (run.last, *expires);
        }
    }
    all.extend(present.into_values().map(|stay| (stay, &[][..])));
    all
}

const PAUSE_WINDOW: u64 = 50 * MS;
/// How many pauses between an event and noticing it are added up. Without a limit, a steady load
/// would excuse any delay.
const MAX_PAUSES: usize = 16;
/// The pause monitor misses pauses shorter than one tick, and noticing a cancellation involves two
/// threads: the watchdog and the witness.
const UNDETECTED_DELAY: u64 = 10 * MS;

/// Returns `true` if the value did not reappear by `noticed`, in which case its last observation
/// shows when the key expired. A waiter that missed its grant may be granted the lock again with
/// the same value.
fn is_gone_until(noticed: u64, value: &str, later: &[ValueRun]) -> bool {
    let Some(end) = later.iter().position(|run| run.last >= noticed) else {
        return false;
    };
    let mut until_then = later[..=end].iter();
    until_then.all(|run| run.is_change && !run.has(value))
}

/// Extracts the lane from a value, since the claim behind the value may never have been reported.
fn lane_of(value: &str) -> Option<usize> {
    let owner = value.split_once(":worker-")?.1;
    owner.split_once('.')?.0.parse().ok()
}

/// The minimum time between the end of a lease and the expiry of its key.
pub(super) fn margin(key: usize) -> u64 {
    (TTLS[key] / 100 + 2) * MS
}

fn millis(nanos: i64) -> f64 {
    nanos as f64 / MS as f64
}

#[cfg(test)]
mod tests {
    use crate::checker::scenario::{END, Scenario, hold, value, wait};
    use crate::primitive::Part::{Mutex, OneOfSeveral, Permits, Reader};

    fn expired(until: u64) -> crate::history::Claim {
        let hold = hold(0, 1, (100, until)).lost(until + 1, "expired");
        hold.ended(until + 2, "dropped")
    }

    /// The value is observed until 400, which is also the latest time at which it can expire.
    fn seen(claim: crate::history::Claim) -> Scenario {
        let scenario = Scenario::new().claim(claim);
        let scenario = scenario.sees_until(Some(value(0, 1)), (100, 400), 400);
        scenario.sees(None, (404, 1000))
    }

    #[test]
    fn p3_a_claim_that_outlives_its_key_is_reported() {
        seen(expired(401))
            .assert_violation("P3: key 0: is_lost() still returned false 1.0 ms after");
    }

    #[test]
    fn p3_a_claim_that_ends_with_its_key_is_allowed() {
        seen(expired(400)).assert_no_violation();
        assert_eq!(seen(expired(390)).findings().least_margin, Some(10_000_000));
    }

    #[test]
    fn p3_a_guard_that_arrives_already_expired_is_allowed() {
        let paused = hold(0, 1, (500, 500)).called(90).lost(501, "expired");
        seen(paused.ended(502, "dropped")).assert_no_violation();
    }

    #[test]
    fn p3_an_expiry_that_the_observer_missed_is_not_checked() {
        // The key may have been renewed after the last observation.
        let scenario = Scenario::new().claim(expired(700));
        let scenario = scenario.sees_until(Some(value(0, 1)), (100, 400), 400);
        scenario.sees(None, (750, 1000)).assert_no_violation();
    }

    #[test]
    fn p3_a_value_that_is_granted_again_is_not_checked_against_its_first_expiry() {
        let granted_again = || {
            let scenario = Scenario::new().claim(expired(700));
            let scenario = scenario.sees_until(Some(value(0, 1)), (100, 400), 400);
            let scenario = scenario.sees(None, (404, 450));
            scenario.sees_until(Some(value(0, 1)), (454, 690), 750)
        };
        granted_again()
            .sees(None, (694, 1000))
            .assert_no_violation();
        // The value may have reappeared while the key was not observed.
        granted_again().sees(None, (694, 695)).assert_no_violation();
        let scenario = Scenario::new().claim(expired(700));
        let scenario = scenario.sees_until(Some(value(0, 1)), (100, 400), 400);
        scenario
            .sees(None, (404, 700))
            .sees(None, (750, 1000))
            .assert_no_violation();
    }

    #[test]
    fn p3_the_expiry_of_a_key_lost_in_an_unsafe_fault_is_not_checked() {
        let late = || seen(expired(500)).under_unsafe_faults();
        late()
            .fault("flushall", None, (402, 450))
            .assert_no_violation();
        late()
            .fault("flushall", None, (502, 550))
            .assert_violation("P3");
    }

    #[test]
    fn p4_a_token_cancelled_after_the_key_expires_is_reported() {
        let late = expired(395).deadline(395).lost(401, "expired");
        seen(late.fired(401))
            .assert_violation("P4: key 0: lost() fired 1.0 ms after the key expired (1.0 ms");
    }

    #[test]
    fn p4_a_token_cancelled_as_the_key_expires_is_allowed() {
        seen(expired(395).deadline(395).fired(400)).assert_no_violation();
    }

    #[test]
    fn p4_a_worker_pause_only_excuses_a_delay_of_its_own_length() {
        let late = || {
            let late = expired(395).deadline(395).lost(460, "expired");
            seen(late.fired(460))
        };
        late().pause(0, (300, 455)).assert_no_violation();
        late().pause(0, (300, 454)).assert_violation("P4");
        late().pause(1, (300, 455)).assert_violation("P4");
        // A pause of the same length shortly after or before the deadline also counts.
        late().pause(0, (396, 456)).assert_no_violation();
        late().pause(0, (396, 455)).assert_violation("P4");
        late().pause(0, (280, 345)).assert_no_violation();
        late().pause(0, (280, 344)).assert_violation("P4");
        let findings = late().pause(0, (300, 456)).findings();
        assert_eq!(findings.latest_token, Some(60_000_000));
        assert_eq!(findings.latest_token_net, Some(-1_000_000));
    }

    #[test]
    fn p4_a_token_cancelled_too_long_after_the_loss_is_reported() {
        let lost = |reason| hold(0, 1, (100, 290)).lost(300, reason);
        for reason in ["expired", "removed", "max-hold"] {
            let fired = |at| Scenario::new().claim(lost(reason).fired(at));
            fired(315).assert_no_violation();
            fired(316).assert_violation(
                "P4: key 0: the lock was lost, but lost() had still not fired 1.0 ms after",
            );
            fired(316).pause(0, (290, 296)).assert_no_violation();
        }
    }

    #[test]
    fn p4_pauses_between_the_loss_and_the_cancellation_add_up() {
        let fired = |at| {
            let lost = hold(0, 1, (100, 290)).lost(300, "expired");
            let scenario = Scenario::new().claim(lost.fired(at));
            scenario.pause(0, (301, 311)).pause(0, (311, 321))
        };
        fired(335).assert_no_violation();
        fired(336).assert_violation("P4");
    }

    #[test]
    fn p4_a_steady_load_does_not_excuse_a_long_delay() {
        let lost = hold(0, 1, (100, 290)).lost(300, "expired");
        let mut scenario = Scenario::new().claim(lost.fired(800));
        for began in (200..900).step_by(6) {
            scenario = scenario.pause(0, (began, began + 6));
        }
        scenario.assert_violation("P4");
    }

    #[test]
    fn p4_a_token_that_is_never_cancelled_is_reported() {
        let lost = || hold(0, 1, (100, 290)).lost(300, "expired");
        let given_up = |at| Scenario::new().claim(lost().ended(at, "dropped"));
        given_up(315).assert_no_violation();
        given_up(316).assert_violation("P4");
        // Its process may have been killed.
        Scenario::new().claim(lost()).assert_no_violation();
    }

    #[test]
    fn p9_a_value_that_remains_after_the_release_is_reported() {
        let scenario = || Scenario::new().claim(hold(0, 1, (100, 200)).ended(200, "dropped"));
        let stays = |until| scenario().sees(Some(value(0, 1)), (100, until));
        stays(601).assert_violation("P9, P10");
        stays(600).assert_no_violation();
    }

    #[test]
    fn p9_the_bound_counts_from_the_end_of_the_release() {
        let mut claim = hold(0, 1, (100, 200)).ended(200, "released");
        claim.guard.as_mut().unwrap().over = Some(250_000_000);
        let scenario = Scenario::new().claim(claim);
        let scenario = scenario.sees(Some(value(0, 1)), (100, 650));
        scenario.assert_no_violation();
    }

    #[test]
    fn p9_a_value_may_remain_one_ttl_after_a_loss_and_two_if_the_guard_is_forgotten() {
        let lost = hold(0, 1, (100, 200)).lost(201, "expired");
        let forgotten = hold(0, 1, (100, 200)).ended(201, "forgotten");
        for (claim, limit) in [(lost, 201 + 300 + 400), (forgotten, 201 + 600 + 400)] {
            let stays = |until| {
                let scenario = Scenario::new().claim(claim.clone());
                scenario.sees(Some(value(0, 1)), (100, until))
            };
            stays(limit).assert_no_violation();
            stays(limit + 1).assert_violation("P9, P10");
        }
    }

    #[test]
    fn p9_a_dead_holders_value_must_expire_after_a_ttl() {
        let stays = |until| {
            let scenario = Scenario::new().claim(hold(0, 1, (END - 100, END)));
            // The worker's exit counts as a fault that may have delayed a request.
            scenario.sees(Some(value(0, 1)), (END - 100, until))
        };
        stays(END + 300 + 400).assert_no_violation();
        stays(END + 300 + 100 + 500 + 401).assert_violation("P9, P10");
        // This also applies if the guard was deliberately forgotten.
        let forgotten = hold(0, 1, (END - 100, END)).ended(END - 10, "forgotten");
        let scenario = Scenario::new().claim(forgotten);
        let until = END + 300 + 100 + 500 + 401;
        let scenario = scenario.sees(Some(value(0, 1)), (END - 100, until));
        scenario.assert_violation("P9, P10");
    }

    #[test]
    fn p9_a_lost_reader_kept_alive_by_other_readers_is_reported() {
        let scenario = |until| {
            let lost = hold(0, 1, (100, 200)).lost(201, "expired").of(Reader);
            let scenario = Scenario::new().claim(lost);
            let scenario = scenario.claim(hold(1, 2, (100, 5000)).of(Reader));
            let (lost, other) = ((value(0, 1), until + 300), (value(1, 2), until + 300));
            let both = [lost, other.clone()];
            scenario
                .sees_shared(&both, false, (100, until))
                .sees_shared(&[other], false, (until + 4, 5000))
        };
        scenario(201 + 300 + 400).assert_no_violation();
        scenario(201 + 300 + 401).assert_violation("P9, P10: key 0 stayed locked 1 ms too long");
    }

    #[test]
    fn p9_extending_a_dead_readers_lease_is_reported() {
        let scenario = |part, expires| {
            let dead = hold(0, 1, (4000, 5000)).of(part);
            let scenario = Scenario::new().life_of(0, 5000).claim(dead);
            scenario.sees_shared(&[(value(0, 1), expires)], false, (4500, 5150))
        };
        let limit = 5000 + 100 + 300 + 100;
        scenario(Reader, limit).assert_no_violation();
        scenario(Reader, limit + 1).assert_violation("P9: key 0: the lease of worker 0");
        scenario(Permits(1), limit + 1).assert_violation("P9: key 0: the lease of worker 0");
    }

    #[test]
    fn p9_a_released_reader_that_remains_among_other_holders_is_reported() {
        let scenario = |until| {
            let scenario =
                Scenario::new().claim(hold(0, 1, (100, 200)).ended(200, "dropped").of(Reader));
            let scenario = scenario.claim(hold(1, 2, (50, 5000)).of(Reader));
            let (gone, other) = ((value(0, 1), until), (value(1, 2), 5000));
            scenario
                .sees_shared(std::slice::from_ref(&other), false, (50, 96))
                .sees_shared(&[gone.clone(), other.clone()], false, (100, 300))
                .sees_shared(&[gone, other, (value(1, 3), 900)], false, (304, until))
        };
        scenario(600).assert_no_violation();
        scenario(601).assert_violation("P9, P10");
    }

    #[test]
    fn p3_a_shared_lease_is_checked_against_its_own_expiry() {
        let scenario = |until| {
            let scenario = Scenario::new().claim(expired(until).of(Permits(1)));
            let scenario = scenario.claim(hold(1, 2, (100, 5000)).of(Permits(1)));
            let (mine, other) = ((value(0, 1), 400), (value(1, 2), 9000));
            scenario
                .sees_shared(&[mine, other.clone()], true, (100, 396))
                .sees_shared(&[other], true, (404, 5000))
        };
        scenario(400).assert_no_violation();
        scenario(401).assert_violation("P3: key 0: is_lost() still returned false 1.0 ms after");
    }

    #[test]
    fn p10_a_multi_key_acquire_may_hold_one_key_while_it_waits() {
        let scenario = |part| {
            let scenario = Scenario::new().claim(wait(0, (90, 5000)).of(part));
            scenario.sees(Some(value(0, 9)), (100, 5000))
        };
        scenario(OneOfSeveral).assert_no_violation();
        scenario(Mutex).assert_violation("P9, P10");
        let guard = hold(0, 1, (5000, 5100)).called(90).ended(5100, "dropped");
        let stays = |until| {
            let scenario = Scenario::new().claim(guard.clone().of(OneOfSeveral));
            scenario.sees(Some(value(0, 9)), (100, until))
        };
        stays(5500).assert_no_violation();
        stays(5501).assert_violation("P9, P10");
    }

    #[test]
    fn p10_a_value_left_by_a_cancelled_acquire_is_reported() {
        let scenario = || Scenario::new().claim(wait(0, (90, 101)));
        let stays = |until| scenario().sees(Some(value(0, 1)), (100, until));
        stays(502).assert_violation("P9, P10");
        stays(501).assert_no_violation();
    }

    #[test]
    fn p10_a_grant_belongs_to_its_waiter_until_the_waiter_is_cancelled() {
        let scenario = || Scenario::new().claim(wait(0, (90, 350)));
        let stays = |until| scenario().sees(Some(value(0, 1)), (100, until));
        stays(751).assert_violation("P9, P10");
        stays(750).assert_no_violation();
    }

    #[test]
    fn p10_a_fault_that_delays_the_release_only_excuses_one_more_ttl() {
        let stays = |until| {
            let scenario = Scenario::new().claim(wait(0, (90, 101)));
            scenario.sees(Some(value(0, 1)), (100, until))
        };
        let limit = 500 + 100 + 500 + 400;
        stays(limit)
            .fault("cut", Some(0), (50, 500))
            .assert_no_violation();
        stays(limit + 1)
            .fault("cut", Some(0), (50, 500))
            .assert_violation("P9, P10");
        // A fault of another worker, or one that starts after the bound has passed, is no excuse.
        stays(502)
            .fault("cut", Some(1), (50, 500))
            .assert_violation("P9, P10");
        stays(5000)
            .fault("freeze", None, (502, 4900))
            .assert_violation("P9, P10");
    }

    #[test]
    fn p10_a_waiter_may_keep_a_vote_that_it_renews_while_nominated() {
        // The waiter later gets the lock with another value.
        let stays = |got, until, expires| {
            let scenario = Scenario::new().claim(hold(0, 2, (got, got + 50)).called(90));
            scenario.sees_until(Some(value(0, 1)), (100, until), expires)
        };
        // The last renewal was at 400, one TTL before the expiry.
        stays(2000, 699, 700).assert_no_violation();
        // This key's TTL is shorter than the slack, so it has to outlive its expiry to reach the limit.
        stays(2000, 800, 700).assert_no_violation();
        stays(2000, 801, 700).assert_violation("P9, P10");
        // The key was never renewed.
        stays(2000, 501, 400).assert_violation("P9, P10");
        // The key was renewed for longer than a nomination lasts.
        stays(2000, 1500, 1800).assert_violation("P9, P10");
        // The key was renewed after the wait had ended.
        stays(200, 601, 900).assert_violation("P9, P10");
    }

    #[test]
    fn p10_a_closed_connection_can_delay_the_release_but_a_short_pause_cannot() {
        let stays_after = |fault| {
            let scenario = Scenario::new().claim(wait(0, (90, 101)));
            let scenario = scenario.sees(Some(value(0, 1)), (100, 700));
            scenario.fault(fault, None, (80, 120))
        };
        stays_after("client-kill").assert_no_violation();
        stays_after("freeze").assert_violation("P9, P10");
    }

    #[test]
    fn p10_consecutive_faults_do_not_keep_extending_the_bound() {
        let mut scenario = Scenario::new().claim(hold(0, 1, (100, 200)).ended(200, "dropped"));
        for beginning in (150..4000).step_by(400) {
            scenario = scenario.fault("freeze", None, (beginning, beginning + 200));
        }
        scenario
            .sees(Some(value(0, 1)), (100, 4000))
            .assert_violation("P9, P10");
    }

    #[test]
    fn p10_only_values_affected_by_an_unsafe_fault_are_excused() {
        let stays = |fault| {
            let scenario = Scenario::new().under_unsafe_faults();
            let scenario = scenario.fault("promote", None, fault);
            let scenario = scenario.claim(hold(0, 1, (5000, 5100)).ended(5100, "dropped"));
            scenario.sees(Some(value(0, 1)), (5000, 5700))
        };
        stays((3000, 3400)).assert_violation("P9, P10");
        stays((4000, 5000)).assert_no_violation();
        stays((5700, 5800)).assert_no_violation();
        stays((5701, 5800)).assert_violation("P9, P10");
    }
}
