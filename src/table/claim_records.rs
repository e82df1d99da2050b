//! The set of held claims on one key, which may contain tens of thousands of readers or permit
//! holders.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use crate::backend::Claim;
use crate::table::ClaimRecord;
use crate::util::clock::Moment;

/// The address of a claim, which is unique for as long as the claim is held.
type Id = usize;

fn id_of(claim: &Arc<Claim>) -> Id {
    Arc::as_ptr(claim).addr()
}

#[derive(Debug, Default)]
pub(super) struct ClaimRecords {
    /// Most keys have a single holder, so one claim is stored inline to avoid an allocation.
    inline: Option<ClaimRecord>,
    others: BTreeMap<Id, ClaimRecord>,
    /// When each of the `others` needs attention.
    wakes: BTreeSet<(Moment, Id)>,
}

impl ClaimRecords {
    pub(super) fn is_empty(&self) -> bool {
        self.inline.is_none() && self.others.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ClaimRecord> {
        self.inline.iter().chain(self.others.values())
    }

    pub(super) fn into_all(self) -> impl Iterator<Item = ClaimRecord> {
        self.inline.into_iter().chain(self.others.into_values())
    }

    /// The earliest moment at which a claim needs attention.
    pub(super) fn next_wake(&self) -> Option<Moment> {
        let of_inline = self.inline.as_ref().map(|held| held.wake);
        let of_others = self.wakes.first().map(|(wake, _)| *wake);
        of_inline.into_iter().chain(of_others).min()
    }

    pub(super) fn get(&self, claim: &Arc<Claim>) -> Option<&ClaimRecord> {
        let id = id_of(claim);
        let inline = self.inline.as_ref().filter(|held| id_of(&held.claim) == id);
        inline.or_else(|| self.others.get(&id))
    }

    pub(super) fn push(&mut self, mut held: ClaimRecord) {
        held.wake = held.next_wake();
        if self.inline.is_none() {
            self.inline = Some(held);
        } else {
            let id = id_of(&held.claim);
            self.wakes.insert((held.wake, id));
            self.others.insert(id, held);
        }
    }

    pub(super) fn take(&mut self, claim: &Arc<Claim>) -> Option<ClaimRecord> {
        self.remove(id_of(claim))
    }

    /// Calls `change` on a claim, if it is held.
    pub(super) fn change<T>(
        &mut self,
        claim: &Arc<Claim>,
        change: impl FnOnce(&mut ClaimRecord) -> T,
    ) -> Option<T> {
        let mut held = self.take(claim)?;
        let changed = change(&mut held);
        self.push(held);
        Some(changed)
    }

    pub(super) fn change_all(&mut self, mut change: impl FnMut(&mut ClaimRecord)) {
        for mut held in mem::take(self).into_all() {
            change(&mut held);
            self.push(held);
        }
    }

    /// Calls `process` once for each claim that needs attention by `deadline`. `process` returns
    /// whether the claim is still held; the other claims are removed and returned.
    pub(super) fn process_due(
        &mut self,
        deadline: Moment,
        mut process: impl FnMut(&mut ClaimRecord) -> bool,
    ) -> Vec<ClaimRecord> {
        let mut due = Vec::from_iter(self.inline.take_if(|held| held.wake <= deadline));
        while let Some(&(wake, id)) = self.wakes.first()
            && wake <= deadline
        {
            due.extend(self.remove(id));
        }
        let mut ended = Vec::new();
        for mut held in due {
            if process(&mut held) {
                self.push(held);
            } else {
                ended.push(held);
            }
        }
        ended
    }

    fn remove(&mut self, id: Id) -> Option<ClaimRecord> {
        if let Some(held) = self.inline.take_if(|held| id_of(&held.claim) == id) {
            return Some(held);
        }
        let held = self.others.remove(&id)?;
        self.wakes.remove(&(held.wake, id));
        Some(held)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::time::Duration;

    use super::*;
    use crate::backend::Fences;
    use crate::table::Requester;
    use crate::table::waiter::UserStage;
    use crate::table::{GrantedClaim, KeyState, LocalUser};
    use crate::types::key::Key;
    use crate::types::kind::Kind;
    use crate::types::options::Options;
    use crate::util::clock::Clock;

    const KIND: Kind = Kind::Permits {
        count: 1,
        limit: 100_000,
    };

    struct Fixture {
        clock: Clock,
        key: Arc<Key>,
        held: ClaimRecords,
        /// The end of each claim's grant. Nothing is renewed automatically, so this is also when
        /// the claim needs attention.
        ends: HashMap<Arc<str>, Moment>,
        claims: Vec<Arc<Claim>>,
    }

    impl Fixture {
        fn new() -> Self {
            Self {
                clock: Clock::manual(),
                key: Arc::new(Key::new("", "k".to_owned())),
                held: ClaimRecords::default(),
                ends: HashMap::new(),
                claims: Vec::new(),
            }
        }

        /// Adds a claim that is granted for `life`.
        fn push(&mut self, life: Duration) {
            let value: Arc<str> = self.ends.len().to_string().into();
            let key = Arc::clone(&self.key);
            let options = Options {
                auto_renew: false,
                ..Options::default()
            };
            let claim = Arc::new(Claim::new(key, Arc::clone(&value), KIND, options.ttl));
            let now = self.clock.now();
            let granted = GrantedClaim {
                claim: Arc::clone(&claim),
                fences: Fences { first: 1, count: 1 },
                deadline: now + life,
            };
            let state = Arc::new(KeyState::new(&self.key));
            let options = options.check(None, KIND).unwrap();
            let waiter = LocalUser::new(&state, UserStage::Contending, &options);
            let held = ClaimRecord::new(granted, &waiter, &self.clock, now);
            self.held.push(held);
            self.ends.insert(value, now + life);
            self.claims.push(claim);
        }

        fn extend(&mut self, claim: &Arc<Claim>, life: Duration) {
            let now = self.clock.now();
            let renew = |held: &mut ClaimRecord| held.renewed(now + life, Requester::Watchdog, now);
            self.held
                .change(claim, renew)
                .expect("a held claim should have a record");
            // A renewal never shortens a lease (P7).
            let end = self
                .ends
                .get_mut(&claim.value)
                .expect("a held claim should have an expected end");
            *end = (now + life).max(*end);
        }

        fn assert_consistent(&self) {
            for claim in &self.claims {
                let held = self
                    .held
                    .get(claim)
                    .expect("a held claim should have a record");
                assert_eq!(held.next_wake(), self.ends[&claim.value]);
            }
            let ends = self.claims.iter().map(|claim| self.ends[&claim.value]);
            assert_eq!(self.held.next_wake(), ends.min());
        }
    }

    #[test]
    fn lookups_and_wake_times_stay_correct_under_random_operations() {
        for seed in 0..50 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut f = Fixture::new();
            for _ in 0..200 {
                let life = Duration::from_millis(random.u64(1_000..2_000));
                let any = random.usize(..f.claims.len().max(1));
                match random.u8(..8) {
                    _ if f.claims.is_empty() => f.push(life),
                    0..=3 => f.push(life),
                    4 | 5 => {
                        let claim = Arc::clone(&f.claims[any]);
                        let later = Duration::from_secs(2) + life;
                        f.extend(&claim, later);
                    }
                    6 => {
                        let claim = f.claims.swap_remove(any);
                        let held = f
                            .held
                            .take(&claim)
                            .expect("a held claim should have a record");
                        assert!(Arc::ptr_eq(&held.claim, &claim));
                        assert!(f.held.take(&claim).is_none());
                    }
                    _ => {
                        let deadline = f.clock.now() + life / 2 + Duration::from_millis(500);
                        let (mut due, mut ended) = (Vec::new(), Vec::new());
                        let removed = f.held.process_due(deadline, |held| {
                            due.push(Arc::clone(&held.claim.value));
                            let is_still_held = random.bool();
                            ended.extend((!is_still_held).then(|| Arc::clone(&held.claim.value)));
                            is_still_held
                        });
                        let removed = removed.iter().map(|held| &held.claim.value);
                        assert!(removed.eq(&ended));
                        let mut expected = f.claims.iter().map(|claim| &claim.value);
                        let is_due = |value: &&Arc<str>| f.ends[*value] <= deadline;
                        assert_eq!(expected.clone().filter(is_due).count(), due.len());
                        assert!(expected.all(|value| is_due(&value) == due.contains(value)));
                        f.claims.retain(|claim| !ended.contains(&claim.value));
                    }
                }
                f.assert_consistent();
            }
            f.held.change_all(|_| {});
            f.assert_consistent();
        }
    }
}
