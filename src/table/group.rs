//! `Group`: keys that are acquired one after another, and then held together by one lease.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use tokio::sync::Notify;

use crate::backend::Claim;
use crate::error::LostReason;
use crate::lease::Lease;
use crate::table::{HeldClaim, HeldLease, KeyState, LockTable};
use crate::types::options::CheckedOptions;
use crate::util::clock::Moment;
use crate::util::sync::Mutex;

/// The keys of one acquisition. The group's mutex is taken after that of a key, never before.
#[derive(Debug, Default)]
pub(crate) struct Group {
    state: Mutex<GroupState>,
    lost: Notify,
}

#[derive(Debug, Default)]
struct GroupState {
    members: Vec<GroupMember>,
    /// The deadline and the index of each member. Renewing one member must not take a step for each
    /// of the others: there may be thousands.
    deadlines: BTreeSet<(Moment, usize)>,
    /// The indices of the members whose last renewal failed.
    failed: BTreeSet<usize>,
    /// Until when the keys that are held are renewed while the acquisition waits for the others.
    renew_until: Option<Moment>,
    is_loss_reported: bool,
    /// The common lease is lost, and [`LockTable::take_others`] has been called for one of the members.
    are_members_taken: bool,
    /// The store replied that one of the keys is no longer ours.
    is_gone: bool,
}

#[derive(Clone, Debug)]
struct GroupMember {
    state: Arc<KeyState>,
    claim: Arc<Claim>,
    /// Until when the claim was granted.
    deadline: Moment,
}

/// What a claim knows of the group that it belongs to.
#[derive(Debug)]
pub(super) struct GroupLink {
    group: Arc<Group>,
    /// Where the claim is among the members.
    index: usize,
    /// All keys are held, by one lease.
    is_joined: bool,
}

impl Group {
    /// Lets the watchdog renew the keys that are held until `deadline`. The acquisition calls this
    /// whenever it is polled while it waits for other keys. So a future that is not polled keeps no key
    /// for longer than a TTL after `deadline` (P9).
    pub(crate) fn renew_until(&self, deadline: Moment) {
        self.state.lock().renew_until = Some(deadline);
    }

    /// Waits until one of the keys is lost. Returns whether a reply of the store reported the loss.
    pub(crate) async fn lost(&self) -> bool {
        self.lost.notified().await;
        self.state.lock().is_gone
    }

    /// Returns `true` the first time, because a loss is reported once for all keys.
    pub(crate) fn mark_loss_reported(&self) -> bool {
        !mem::replace(&mut self.state.lock().is_loss_reported, true)
    }
}

impl GroupState {
    /// Until when all keys were granted.
    fn deadline(&self) -> Moment {
        let earliest = self.deadlines.first();
        earliest.map_or(Moment::NEVER, |(deadline, _)| *deadline)
    }

    /// Returns the index of the new member.
    fn add(&mut self, member: GroupMember) -> usize {
        let index = self.members.len();
        self.deadlines.insert((member.deadline, index));
        self.members.push(member);
        index
    }

    fn extend(&mut self, index: usize, deadline: Moment) {
        let member = &mut self.members[index];
        self.deadlines.remove(&(member.deadline, index));
        member.deadline = member.deadline.max(deadline);
        self.deadlines.insert((member.deadline, index));
    }
}

impl GroupLink {
    /// Whether the watchdog still has to renew the claim.
    pub(super) fn is_to_be_renewed(&self, now: Moment) -> bool {
        let deadline = self.group.state.lock().renew_until;
        self.is_joined || deadline.is_some_and(|deadline| now < deadline)
    }

    /// Records that the claim was extended until `deadline`. Returns the new deadline of its lease.
    pub(super) fn extend(&self, deadline: Moment) -> Moment {
        let mut state = self.group.state.lock();
        state.extend(self.index, deadline);
        if self.is_joined {
            state.deadline()
        } else {
            deadline
        }
    }

    /// Records that the store has replied about this key.
    pub(super) fn set_replied(&self, lease: &Lease) {
        let mut state = self.group.state.lock();
        state.failed.remove(&self.index);
        if !self.is_joined || state.failed.is_empty() {
            lease.set_last_error(None);
        }
    }

    pub(super) fn set_failed(&self) {
        self.group.state.lock().failed.insert(self.index);
    }

    /// Returns the members that share this claim's lost lease. Only the first call in a group
    /// returns them, because all members can be found lost at once.
    fn members_to_take(&self) -> Vec<GroupMember> {
        let mut state = self.group.state.lock();
        if !self.is_joined || state.are_members_taken {
            return Vec::new();
        }
        state.are_members_taken = true;
        state.members.clone()
    }
}

impl HeldClaim {
    /// Puts the claim under the common lease of all keys. Returns whether the claim was still held.
    fn join(&mut self, lease: &Arc<Lease>, options: &CheckedOptions, now: Moment) -> bool {
        let is_lost = self.lease.is_lost();
        if !is_lost && let Some(group_link) = &mut self.group_link {
            group_link.is_joined = true;
            self.lease = Arc::clone(lease);
            match options.renew_every {
                Some(_) => self.plan.join_group(now),
                None => self.plan.stop_renewing(),
            }
        }
        !is_lost
    }

    /// Tells the acquisition of this claim's group, if there is one, that the claim is lost.
    pub(crate) fn notify_lost(&self) {
        if let Some(group_link) = &self.group_link {
            let reason = self.lease.lost_reason();
            let is_gone = matches!(reason, Some(LostReason::Removed | LostReason::Stolen));
            group_link.group.state.lock().is_gone |= is_gone;
            group_link.group.lost.notify_one();
        }
    }

    /// Returns whether to report the loss. Of several keys that are held together, only the first loss is
    /// reported.
    pub(crate) fn mark_loss_reported(&self) -> bool {
        let group = self.group_link.as_ref().map(|group_link| &group_link.group);
        group.is_none_or(|group| group.mark_loss_reported())
    }
}

impl LockTable {
    /// Makes a held claim a member of a group.
    pub(crate) fn enter_group(&self, group: &Arc<Group>, held: &HeldLease) {
        let entered = self.change(held, |claim| {
            let index = group.state.lock().add(GroupMember {
                state: Arc::clone(&held.state),
                claim: Arc::clone(&held.claim),
                deadline: claim.plan.granted_until(),
            });
            claim.group_link = Some(Box::new(GroupLink {
                group: Arc::clone(group),
                index,
                is_joined: false,
            }));
            claim.plan.enter_group();
        });
        if entered.is_none() {
            group.lost.notify_one();
        }
    }

    /// Replaces the leases of the single keys by one for all. Returns whether all keys are still held.
    pub(crate) fn join(
        &self,
        group: &Arc<Group>,
        leases: &mut [HeldLease],
        fence: u64,
        options: &CheckedOptions,
    ) -> bool {
        let key = Arc::clone(&leases[0].claim.key);
        let deadline = group.state.lock().deadline();
        let lease = Lease::new(self.clock.clone(), key, fence, deadline, options.max_hold);
        let lease = Arc::new(lease);
        let now = self.clock.now();
        for held in &mut *leases {
            let is_held = self.change(held, |claim| claim.join(&lease, options, now));
            if !is_held.unwrap_or(false) {
                return false;
            }
            held.lease = Arc::clone(&lease);
        }
        if lease.is_lost() {
            return false;
        }
        if let Some(time) = options.hold_at_least {
            // P10: an acquisition that fails has to free each key at once, so the minimum hold begins
            // only here.
            for held in leases {
                held.claim.set_min_hold(now + time);
            }
        }
        true
    }

    /// Removes and returns all other claims that share the lost lease of `held`.
    pub(crate) fn take_others(&self, held: &HeldClaim) -> Vec<HeldClaim> {
        let Some(group_link) = &held.group_link else {
            return Vec::new();
        };
        let mut others = Vec::new();
        for GroupMember { state, claim, .. } in group_link.members_to_take() {
            let lease = Arc::clone(&held.lease);
            let other = HeldLease {
                state,
                claim,
                lease,
            };
            let mut record = other.state.lock();
            others.extend(record.take_held(&other));
            self.reschedule(&other.state, record);
        }
        others
    }
}
