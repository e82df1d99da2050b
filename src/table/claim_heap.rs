//! `HeldClaims`: the claims on one key that are held. There may be tens of thousands of readers or
//! permits.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use smallvec::SmallVec;

use crate::backend::Claim;
use crate::table::HeldClaim;
use crate::util::clock::Moment;

/// A binary heap, whose first claim is the one that needs attention first. Each claim knows its index,
/// so finding, changing or removing one takes no more steps than the heap has levels.
#[derive(Debug, Default)]
pub(super) struct HeldClaims(SmallVec<[HeldClaim; 1]>);

impl HeldClaims {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &HeldClaim> {
        self.0.iter()
    }

    pub(super) fn into_all(self) -> impl Iterator<Item = HeldClaim> {
        self.0.into_iter()
    }

    /// The earliest moment at which a claim needs attention.
    pub(super) fn next_wake(&self) -> Option<Moment> {
        self.0.first().map(|first| first.wake)
    }

    pub(super) fn get(&self, claim: &Arc<Claim>) -> Option<&HeldClaim> {
        self.find(claim).map(|index| &self.0[index])
    }

    /// Calls `change` on a claim, if it is held, and restores the order of the heap.
    pub(super) fn change<T>(
        &mut self,
        claim: &Arc<Claim>,
        change: impl FnOnce(&mut HeldClaim) -> T,
    ) -> Option<T> {
        let index = self.find(claim)?;
        let changed = change(&mut self.0[index]);
        self.sift(index);
        Some(changed)
    }

    pub(super) fn push(&mut self, held: HeldClaim) {
        self.0.push(held);
        self.sift(self.0.len() - 1);
    }

    pub(super) fn take(&mut self, claim: &Arc<Claim>) -> Option<HeldClaim> {
        self.find(claim).map(|index| self.remove(index))
    }

    /// Calls `attend` once for each claim that needs attention by `deadline`. `attend` returns
    /// whether the claim is still held; the other claims are removed and returned.
    pub(super) fn attend(
        &mut self,
        deadline: Moment,
        mut attend: impl FnMut(&mut HeldClaim) -> bool,
    ) -> Vec<HeldClaim> {
        let mut over = Vec::new();
        // Kept out of the heap until the end, so that each is attended to only once.
        let mut still_due = Vec::new();
        while let Some(first) = self.0.first_mut().filter(|first| first.wake <= deadline) {
            if !attend(first) {
                over.push(self.remove(0));
            } else if first.next_wake() <= deadline {
                still_due.push(self.remove(0));
            } else {
                self.sift(0);
            }
        }
        for held in still_due {
            self.push(held);
        }
        over
    }

    pub(super) fn change_all(&mut self, mut change: impl FnMut(&mut HeldClaim)) {
        for held in &mut self.0 {
            change(held);
            held.wake = held.next_wake();
        }
        // A sorted vector is a heap.
        self.0.sort_unstable_by_key(|held| held.wake);
        for index in 0..self.0.len() {
            self.set_index(index);
        }
    }

    fn find(&self, claim: &Arc<Claim>) -> Option<usize> {
        let index = claim.index_in_held.load(Ordering::Relaxed) as usize;
        let held = self.0.get(index)?;
        Arc::ptr_eq(&held.claim, claim).then_some(index)
    }

    /// Stores the index of a claim in the claim.
    fn set_index(&self, index: usize) {
        let claim = &self.0[index].claim;
        claim.index_in_held.store(index as u32, Ordering::Relaxed);
    }

    fn remove(&mut self, index: usize) -> HeldClaim {
        let removed = self.0.swap_remove(index);
        if index < self.0.len() {
            self.sift(index);
        }
        removed
    }

    /// Restores the order of the heap after the claim at `index` was changed.
    fn sift(&mut self, index: usize) {
        self.0[index].wake = self.0[index].next_wake();
        let index = self.sift_up(index);
        let index = self.sift_down(index);
        self.set_index(index);
    }

    /// Moves a claim up past all later parents. Returns its new index.
    fn sift_up(&mut self, mut index: usize) -> usize {
        while index > 0 {
            let parent = (index - 1) / 2;
            if self.0[parent].wake <= self.0[index].wake {
                break;
            }
            self.0.swap(index, parent);
            self.set_index(index);
            index = parent;
        }
        index
    }

    /// Moves a claim down past all earlier children. Returns its new index.
    fn sift_down(&mut self, mut index: usize) -> usize {
        loop {
            let mut earliest = index;
            for child in [2 * index + 1, 2 * index + 2] {
                if child < self.0.len() && self.0[child].wake < self.0[earliest].wake {
                    earliest = child;
                }
            }
            if earliest == index {
                return index;
            }
            self.0.swap(index, earliest);
            self.set_index(index);
            index = earliest;
        }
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
        held: HeldClaims,
        /// Until when each claim was granted: none is renewed, so that is when it needs attention.
        ends: HashMap<Arc<str>, Moment>,
        claims: Vec<Arc<Claim>>,
    }

    impl Fixture {
        fn new() -> Self {
            Self {
                clock: Clock::manual(),
                key: Arc::new(Key::new("", "k".to_owned())),
                held: HeldClaims::default(),
                ends: HashMap::new(),
                claims: Vec::new(),
            }
        }

        /// Adds a claim that is granted for this long.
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
            let held = HeldClaim::new(granted, &waiter, &self.clock, now);
            self.held.push(held);
            self.ends.insert(value, now + life);
            self.claims.push(claim);
        }

        fn extend(&mut self, claim: &Arc<Claim>, life: Duration) {
            let now = self.clock.now();
            let renew = |held: &mut HeldClaim| held.renewed(now + life, Requester::Watchdog, now);
            self.held.change(claim, renew).expect("it is held");
            // P7.
            let end = self.ends.get_mut(&claim.value).expect("it was granted");
            *end = (now + life).max(*end);
        }

        fn indexes(&self) -> Vec<usize> {
            let indexes = self.claims.iter();
            let indexes = indexes.map(|claim| claim.index_in_held.load(Ordering::Relaxed) as usize);
            indexes.collect()
        }

        fn assert_filed(&self) {
            for claim in &self.claims {
                let held = self.held.get(claim).expect("it is found");
                assert_eq!(held.next_wake(), self.ends[&claim.value]);
            }
            let ends = self.claims.iter().map(|claim| self.ends[&claim.value]);
            assert_eq!(self.held.next_wake(), ends.min());
        }
    }

    #[test]
    fn a_claim_is_found_and_the_first_is_in_front_whatever_happens() {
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
                        let held = f.held.take(&claim).expect("it is held");
                        assert!(Arc::ptr_eq(&held.claim, &claim));
                        assert!(f.held.take(&claim).is_none());
                    }
                    _ => {
                        let deadline = f.clock.now() + life / 2 + Duration::from_millis(500);
                        let (mut due, mut over) = (Vec::new(), Vec::new());
                        let removed = f.held.attend(deadline, |held| {
                            due.push(Arc::clone(&held.claim.value));
                            let has_min_hold = random.bool();
                            over.extend((!has_min_hold).then(|| Arc::clone(&held.claim.value)));
                            has_min_hold
                        });
                        let removed = removed.iter().map(|held| &held.claim.value);
                        assert!(removed.eq(&over));
                        let mut expected = f.claims.iter().map(|claim| &claim.value);
                        let is_due = |value: &&Arc<str>| f.ends[*value] <= deadline;
                        assert_eq!(expected.clone().filter(is_due).count(), due.len());
                        assert!(expected.all(|value| is_due(&value) == due.contains(value)));
                        f.claims.retain(|claim| !over.contains(&claim.value));
                    }
                }
                f.assert_filed();
            }
            f.held.change_all(|_| {});
            f.assert_filed();
        }
    }

    #[test]
    fn what_a_renewal_costs_hardly_depends_on_how_many_are_held() {
        let mut f = Fixture::new();
        for number in 0..10_000 {
            f.push(Duration::from_millis(1_000 + number));
        }
        let before = f.indexes();
        let first = Arc::clone(&f.claims[0]);
        f.extend(&first, Duration::from_secs(60));
        let after = f.indexes();
        let moved = before
            .iter()
            .zip(&after)
            .filter(|(one, other)| one != other);
        // The levels of a heap of 10,000.
        assert!((1..=14).contains(&moved.count()));
        f.assert_filed();
    }
}
