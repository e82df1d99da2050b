//! Rules that hold for every script, checked for every kind of lock in many states.

mod calls;
mod harness;
mod states;

use calls::{Call, Effect, Reply};
use harness::{Conditions, Harness, Run};
use states::*;

/// Redis stops its clock during a script, but Kvrocks does not.
#[test]
fn p1_a_key_that_expires_during_a_script_is_never_granted_or_renewed() {
    let together: [&[&str]; 2] = [&[LOCK, WEIGHTS], &[QUEUE, WAITERS]];
    let alone = [LOCK, WEIGHTS, COUNTER, QUEUE, WAITERS].chunks(1);
    let expiring: Vec<_> = alone.chain(together).collect();
    let mut states = State::all(&[AGED], &[BEHIND_CLOCK]);
    // These take the slow paths, and remove the weights of expired holders.
    let more = State::all(&[AGED, EXPIRED], &[AHEAD_OF_CLOCK]).into_iter();
    states.extend(more.filter(|it| it.kind == Kind::Permits(2) && it.waiters.is_empty()));
    let mut harness = Harness::start();
    for state in &states {
        for call in &Call::all(state.kind) {
            let mut conditions = Conditions {
                hides_version: true,
                ..Conditions::default()
            };
            let undisturbed = harness.run(call, state, conditions);
            check_stalls(&mut harness, &undisturbed);
            for (command, key) in (1..).zip(&undisturbed.at_risk) {
                // Expiring before a command on another key is the same as expiring after it.
                for keys in expiring.iter().filter(|keys| keys.contains(&key.as_str())) {
                    conditions.expiry = Some((keys, command));
                    let run = harness.run(call, state, conditions);
                    run.check();
                    // The scripts then write their new leases again.
                    if run.expired == [WEIGHTS] && !run.messages.is_empty() {
                        check_stalls(&mut harness, &run);
                    }
                }
            }
        }
    }
}

/// Repeats a run with stalls that outlast the TTL that the script has just set. Its leases have then
/// expired for their holders too, so what matters is that it leaves nothing behind.
fn check_stalls(harness: &mut Harness, run: &Run<'_>) {
    for &stall in &run.after_extension {
        let conditions = Conditions {
            stall,
            ..run.conditions
        };
        let run = harness.run(run.call, run.before, conditions);
        run.expect(
            run.call.effect != Effect::Renews || !run.leases.contains_key(&run.ours()),
            "P7: a renewal must not recreate a lease",
        );
    }
}

#[test]
fn p6_only_the_owner_succeeds_and_redis_outlasts_every_lease() {
    let mut harness = Harness::start();
    for state in &State::all(&[AGED, EXTENDED, EXPIRED], &[BEHIND_CLOCK, AHEAD_OF_CLOCK]) {
        for call in &Call::all(state.kind) {
            // The scripts for shared locks do not depend on the version.
            for hides_version in [false]
                .into_iter()
                .chain((state.kind == Kind::Mutex).then_some(true))
            {
                let conditions = Conditions {
                    hides_version,
                    ..Conditions::default()
                };
                harness.run(call, state, conditions).check();
            }
        }
    }
}

/// A lease that the script has told a client about, in its reply or in a message.
struct Promised {
    value: String,
    weight: i64,
    end: i64,
    token: Option<i64>,
}

impl Run<'_> {
    fn check(&self) {
        self.check_promised_leases();
        self.check_tokens();
        self.check_ownership();
        self.check_earlier_leases();
        self.check_weights();
        self.check_queue();
    }

    fn check_promised_leases(&self) {
        let promised = self.promised();
        for Promised {
            value, weight, end, ..
        } in &promised
        {
            self.expect(
                self.protected_until(value, *weight) >= *end,
                "P3: Redis must outlast a lease",
            );
            let earlier = self.before.leases().find(|lease| lease.0 == *value);
            let longest = earlier.map_or(0, |lease| lease.2).max(*end) + self.elapsed + 1;
            self.expect(
                self.leases[value] <= longest,
                "P9: a lease must not outlast its TTL",
            );
        }
        if self.call.effect == Effect::Renews && self.has_expired(LOCK) {
            self.expect(
                self.leases.is_empty(),
                "P7: a renewal must not recreate a key",
            );
        }
        for (value, &end) in &self.leases {
            let is_known = promised.iter().any(|it| it.value == *value)
                || self
                    .before
                    .leases()
                    .any(|lease| lease.0 == *value && end <= lease.2 + self.elapsed + 1);
            // These leave the cleanup to a later request if the weight has expired.
            let is_pending = self.has_expired(WEIGHTS)
                && matches!(self.call.effect, Effect::Grants | Effect::Retires);
            self.expect(
                is_known || is_pending,
                "P10: a lease must not be created or extended without telling its holder",
            );
        }
    }

    fn check_tokens(&self) {
        let promised = self.promised();
        let mut tokens: Vec<_> = promised.iter().filter_map(|it| it.token).collect();
        if let (Effect::Confirms, Reply::Token(token)) = (self.call.effect, self.reply) {
            tokens.push(token);
        }
        tokens.sort_unstable();
        if !self.has_expired(COUNTER) {
            tokens.insert(0, self.before.counter);
        }
        if self.before.kind == Kind::Reader {
            self.expect(
                tokens.is_sorted_by(|a, b| a == b),
                "P8: readers must share a token",
            );
            if !tokens.is_empty() {
                let outlasts = |it: &Promised| self.expiry(COUNTER) >= it.end;
                self.expect(
                    promised.iter().all(outlasts),
                    "P8: the counter must outlast readers",
                );
            }
        } else {
            self.expect(
                tokens.is_sorted_by(|a, b| a < b),
                "P8: tokens must increase",
            );
        }
        self.expect(
            self.counter >= tokens.last().copied(),
            "P8: the counter must cover every token",
        );
    }

    fn check_ownership(&self) {
        let (effect, is_ours) = (self.call.effect, self.before.is_ours());
        if effect == Effect::Clears {
            let mut earlier = self.before.leases();
            self.expect(
                earlier.all(|(value, ..)| !self.leases.contains_key(&value)),
                "a forced release must remove every holder",
            );
        }
        if matches!(
            effect,
            Effect::Grants | Effect::Restores | Effect::Clears | Effect::Inspects
        ) {
            return;
        }
        // A release also removes an expired share. The guard's own deadline has passed by then.
        let is_late_release = effect == Effect::Releases && self.before.ours.is_some();
        if !is_ours && !is_late_release {
            self.expect(!self.reply.is_success(), "P6: only a holder may succeed");
            let is_unchanged = self
                .counter
                .is_none_or(|counter| counter == self.before.counter);
            self.expect(
                is_unchanged || !self.messages.is_empty(),
                "P8: only a holder may write the counter",
            );
        }
        if is_ours && self.conditions.expiry.is_none() && !self.passes_on() {
            self.expect(self.reply.is_success(), "P13: a holder must succeed");
        }
        if matches!(effect, Effect::Releases | Effect::Transfers) && self.reply.is_success() {
            self.expect(
                !self.leases.contains_key(&self.ours()),
                "P9: the old lease must be removed",
            );
        }
    }

    fn check_earlier_leases(&self) {
        if self.has_expired(LOCK) || self.has_expired(WEIGHTS) || self.call.effect == Effect::Clears
        {
            return;
        }
        let ends_ours = matches!(
            self.call.effect,
            Effect::Releases | Effect::Retires | Effect::Transfers
        ) || self.passes_on();
        for (value, kind, end) in self.before.leases() {
            let weight = if value == self.ours() {
                self.our_weight()
            } else {
                kind.weight()
            };
            if end > 0 && !(ends_ours && value == self.ours()) {
                self.expect(
                    self.protected_until(&value, weight) >= end,
                    "P7: only its own release may shorten a lease",
                );
            }
        }
    }

    fn check_weights(&self) {
        let extra = |value: &str| self.weights.get(value).copied().unwrap_or(0);
        let held: i64 = self.leases.keys().map(|value| extra(value)).sum();
        // `shared_writes.lua` explains why the sum can be too large in this case.
        let may_exceed = self.has_expired(LOCK) && !self.has_expired(WEIGHTS);
        self.expect(
            extra("") == held || (may_exceed && extra("") > held),
            "P1: the sum must match the holders' weights",
        );
        self.expect(
            held + self.leases.len() as i64 <= self.before.kind.limit(),
            "P1: the holders must fit in the limit",
        );
    }

    fn check_queue(&self) {
        if self.reply == Reply::Waiting {
            let has_place =
                self.queue.contains(&self.ours()) && self.records.contains(&self.ours());
            let expiry = self.expiry(QUEUE).min(self.expiry(WAITERS));
            self.expect(
                has_place && expiry >= LIFE,
                "P11: a waiter must keep its place until its next heartbeat",
            );
        }
    }

    fn promised(&self) -> Vec<Promised> {
        let mut promised = Vec::new();
        for message in &self.messages {
            // A grant with a life of 0 only wakes a waiter.
            if let [token, _, _, life, value, _] = message.lines().collect::<Vec<_>>()[..]
                && life != "0"
            {
                promised.push(Promised {
                    value: value.to_owned(),
                    weight: self.before.kind.weight(),
                    end: LAST_BEAT + life.parse::<i64>().unwrap(),
                    token: Some(token.parse().unwrap()),
                });
            }
        }
        let name = match self.call.effect {
            _ if !self.reply.is_success() => return promised,
            Effect::Releases | Effect::Confirms | Effect::Inspects => return promised,
            Effect::Restores if self.before.is_ours() && self.expiry(LOCK) < TTL => {
                return promised;
            }
            Effect::Transfers => "next",
            _ => "ours",
        };
        // A heartbeat group publishes the caller's grant too, and then replaces it.
        promised.retain(|it| it.value != self.ours());
        promised.push(Promised {
            value: self.before.kind.value(name),
            weight: self.our_weight(),
            end: TTL,
            token: match self.reply {
                Reply::Token(token) => Some(token),
                _ => None,
            },
        });
        promised
    }

    /// Returns how long everything that keeps others out of a holder's share will last.
    fn protected_until(&self, value: &str, weight: i64) -> i64 {
        let lease = self
            .leases
            .get(value)
            .map_or(0, |&end| end.min(self.expiry(LOCK)));
        match self.weights.get(value) {
            None if weight == 1 => lease,
            Some(extra) if extra + 1 == weight => lease.min(self.expiry(WEIGHTS)),
            _ => 0,
        }
    }

    fn expiry(&self, key: &str) -> i64 {
        self.expiries.get(key).copied().unwrap_or(0)
    }

    fn has_expired(&self, key: &str) -> bool {
        self.expired.iter().any(|expired| expired == key)
    }

    fn ours(&self) -> String {
        self.before.kind.value("ours")
    }

    fn our_weight(&self) -> i64 {
        match self.call.name() {
            "downgrade" => 1,
            _ => self.before.kind.weight(),
        }
    }

    fn passes_on(&self) -> bool {
        self.call.name() == "keep" && !self.before.waiters.is_empty()
    }

    #[track_caller]
    fn expect(&self, condition: bool, rule: &str) {
        assert!(condition, "{rule}: {self:?}");
    }
}
