//! What must be true after a script has run.

use super::calls::{Effect, Reply};
use super::harness::Run;
use super::states::*;

/// A lease that the script has told a client about, in its reply or in a message.
struct Promised {
    value: String,
    weight: i64,
    end: i64,
    /// The first and the last token.
    tokens: Option<[i64; 2]>,
}

impl Run<'_> {
    pub(super) fn check(&self) {
        self.check_promised_leases();
        self.check_tokens();
        self.check_ownership();
        self.check_other_callers();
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
        let mut blocks: Vec<_> = promised.iter().filter_map(|it| it.tokens).collect();
        if let (Effect::Confirms, Reply::Token(token)) = (self.call.effect, self.reply) {
            blocks.push([token, token]);
        }
        blocks.sort_unstable();
        let mut tokens = Vec::new();
        for [first, last] in blocks {
            tokens.push(first);
            tokens.extend((last > first).then_some(last));
        }
        let is_reader = self.before.kind == Kind::Reader;
        let gives_back = self.call.gives_back(self.before);
        let last_used = self.before.counter - if gives_back { UNUSED } else { 0 };
        let may_be_rolled_back =
            is_reader && self.call.effect == Effect::Grants && last_used < CONNECTED;
        if may_be_rolled_back && self.before.is_free() {
            self.expect(
                tokens.iter().all(|&token| token >= CONNECTED),
                "P8: a reader must not trust a counter that may have been rolled back",
            );
        } else if !(self.has_expired(COUNTER) || may_be_rolled_back && self.has_expired(LOCK)) {
            tokens.insert(0, last_used);
        }
        if gives_back && self.before.is_ours() && self.before.counter == AHEAD_OF_CLOCK {
            let next = tokens.get(1).copied().or(self.counter);
            self.expect(
                self.conditions.expiry.is_some() || next < Some(AHEAD_OF_CLOCK),
                "P8: unused tokens must be given back, or the counter runs ahead of the clock",
            );
        }
        if is_reader {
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
        if self.call.keys.get(2) == Some(&FENCE_OWNER) && self.reply.is_success() {
            self.expect(
                self.expiry(FENCE_OWNER) > TTL,
                "P8: a quorum server must record who wrote the counter",
            );
        }
    }

    fn check_ownership(&self) {
        let (effect, is_ours) = (self.call.effect, self.before.is_ours());
        if !effect.needs_lease() {
            return;
        }
        // A release also removes an expired share. The guard's own deadline has passed by then.
        let is_late_release =
            matches!(self.call.name(), "release" | "leave") && self.before.ours.is_some();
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
        if self.call.name() == "commit" && self.call.arguments.ends_with(",1,9e15") {
            self.expect(
                !(self.has_expired(LOCK) && self.reply.is_success()),
                "P14: a commit must fail if it has no key to give the replicas a write",
            );
        }
        let has_ended = match effect {
            Effect::Releases => self.reply.is_success(),
            Effect::Transfers => is_ours,
            Effect::Keeps => is_ours && !self.reply.is_success(),
            _ => false,
        };
        self.expect(
            !has_ended || !self.leases.contains_key(&self.ours()),
            "P9: the old lease must be removed",
        );
    }

    /// Checks the calls that anyone may make.
    fn check_other_callers(&self) {
        if self.conditions.expiry.is_some() {
            return;
        }
        let before = self.before;
        if self.call.effect == Effect::Grants && self.reply != Reply::Unknown {
            let is_available = before.is_free() && before.waiters.is_empty();
            self.expect(
                self.reply.is_success() || !(before.is_ours() || is_available),
                "P13: a lock that is free or already ours must be granted",
            );
        }
        if self.call.name() == "acquire_all" && !self.reply.is_success() {
            self.expect(
                self.expiry(SECOND_LOCK) < TTL,
                "P10: a call for all keys or none must not take only some",
            );
        }
        for (value, kind, end) in before.leases() {
            // A real writer's keys expire with its lease, which `shared_watch.lua` relies on.
            let is_realistic = kind != Kind::Writer || end > 0;
            if self.call.effect == Effect::Clears {
                self.expect(
                    !self.leases.contains_key(&value),
                    "a forced release must remove every holder",
                );
            } else if matches!(self.call.name(), "holder" | "watch") && is_realistic {
                self.expect(
                    self.named.contains(&value) == (end > 0),
                    "exactly the unexpired holders must be listed",
                );
            }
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
        // If only expired leases are left, each key gets a TTL of 1 ms, so one may already be gone.
        let had_expired_lease = self.before.leases().any(|(_, _, end)| end == EXPIRED);
        if had_expired_lease && self.leases.values().all(|&end| end < 0) {
            return;
        }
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
            if let [token, count, _, life, value, _] = message.lines().collect::<Vec<_>>()[..]
                && life != "0"
            {
                let [token, count]: [i64; 2] = [token, count].map(|it| it.parse().unwrap());
                promised.push(Promised {
                    value: value.to_owned(),
                    weight: self.before.kind.weight(),
                    end: LAST_BEAT + life.parse::<i64>().unwrap(),
                    tokens: Some([token, token + count - 1]),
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
            tokens: match self.reply {
                Reply::Token(token) => Some([token, token + self.call.block(self.before.kind) - 1]),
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

    pub(super) fn ours(&self) -> String {
        self.before.kind.value("ours")
    }

    fn our_weight(&self) -> i64 {
        match self.call.name() {
            "downgrade" => 1,
            _ => self.before.kind.weight(),
        }
    }

    fn passes_on(&self) -> bool {
        let is_in_window = self.call.arguments.ends_with(",keep");
        self.call.name() == "keep" && !is_in_window && !self.before.waiters.is_empty()
    }

    #[track_caller]
    pub(super) fn expect(&self, condition: bool, rule: &str) {
        assert!(condition, "{rule}: {self:?}");
    }
}
