//! Groups of keys that are acquired one at a time and then held under a single lease.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use tokio::sync::Notify;

use crate::backend::Claim;
use crate::error::LostReason;
use crate::lease::Lease;
use crate::table::{ClaimRecord, KeyState, LeaseRef, LockTable};
use crate::types::options::CheckedOptions;
use crate::util::clock::Moment;
use crate::util::sync::Mutex;

/// The keys of a multi-key acquisition.
///
/// To avoid deadlocks, always lock a key's mutex before the group's mutex.
#[derive(Debug, Default)]
pub(crate) struct Group {
    state: Mutex<GroupState>,
    lost: Notify,
}

#[derive(Debug, Default)]
struct GroupState {
    members: Vec<GroupMember>,
    /// The deadline and index of each member. A group may have thousands of members, so renewing
    /// one must not require a scan of the others.
    deadlines: BTreeSet<(Moment, usize)>,
    /// The indices of the members whose last renewal failed.
    failed: BTreeSet<usize>,
    /// The time at which the watchdog stops renewing the keys acquired so far, if the acquisition
    /// is still waiting for the others.
    renew_until: Option<Moment>,
    /// Whether [`LockTable::join`] has succeeded.
    is_joined: bool,
    is_loss_reported: bool,
    /// Whether the common lease was lost and [`LockTable::take_other_members`] has already been
    /// called for one of the members.
    are_members_taken: bool,
    /// Whether the store has replied that one of the keys is no longer ours.
    is_gone: bool,
}

#[derive(Clone, Debug)]
struct GroupMember {
    state: Arc<KeyState>,
    claim: Arc<Claim>,
    /// The end of the claim's current grant.
    deadline: Moment,
}

/// Links a claim to the group it belongs to.
#[derive(Debug)]
pub(super) struct GroupLink {
    group: Arc<Group>,
    /// The claim's index in the group's members.
    index: usize,
    /// Whether all keys have been acquired, and this claim now has their common lease.
    is_joined: bool,
}

impl Group {
    /// Lets the watchdog renew the keys acquired so far until `deadline`.
    ///
    /// The acquisition calls this every time it is polled while waiting for the other keys. If the
    /// future stops being polled, its keys therefore expire at most one TTL after `deadline` (P9).
    pub(crate) fn renew_until(&self, deadline: Moment) {
        self.state.lock().renew_until = Some(deadline);
    }

    /// Waits until one of the keys is lost. Returns whether a reply of the store reported the loss.
    pub(crate) async fn lost(&self) -> bool {
        self.lost.notified().await;
        self.state.lock().is_gone
    }

    /// Returns whether a key was accepted although it was [about to expire](Claim::accept_reply), and has
    /// not been renewed in time since.
    pub(crate) fn had_late_reply(&self) -> bool {
        let members = &self.state.lock().members;
        members.iter().any(|member| member.claim.had_late_reply())
    }

    /// Returns whether all keys were acquired and given a common lease.
    pub(crate) fn is_joined(&self) -> bool {
        self.state.lock().is_joined
    }

    /// Returns `true` on the first call only, so that a loss is reported once for the whole group.
    pub(crate) fn mark_loss_reported(&self) -> bool {
        !mem::replace(&mut self.state.lock().is_loss_reported, true)
    }
}

impl GroupState {
    /// Returns the earliest deadline of any member.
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
    /// Returns `true` if the watchdog should keep renewing the claim.
    pub(super) fn should_renew(&self, now: Moment) -> bool {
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

    /// Returns the members that share this claim's lost lease. Only the first call for a group
    /// returns any, because all members may be found to be lost at the same time.
    fn members_to_take(&self) -> Vec<GroupMember> {
        let mut state = self.group.state.lock();
        if !self.is_joined || state.are_members_taken {
            return Vec::new();
        }
        state.are_members_taken = true;
        state.members.clone()
    }
}

impl ClaimRecord {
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
            self.plan_owed_renewal(now);
        }
        !is_lost
    }

    /// Notifies the multi-key acquisition that this claim belongs to, if any, that the claim was
    /// lost.
    pub(crate) fn notify_lost(&self) {
        if let Some(group_link) = &self.group_link {
            let reason = self.lease.lost_reason();
            let is_gone = matches!(reason, Some(LostReason::Removed | LostReason::Stolen));
            group_link.group.state.lock().is_gone |= is_gone;
            group_link.group.lost.notify_one();
        }
    }

    /// Returns `true` if the caller should report the loss. For keys that are held together, only
    /// the first loss is reported.
    pub(crate) fn mark_loss_reported(&self) -> bool {
        let group = self.group_link.as_ref().map(|group_link| &group_link.group);
        group.is_none_or(|group| group.mark_loss_reported())
    }
}

impl LockTable {
    /// Makes a held claim a member of a group.
    pub(crate) fn enter_group(&self, group: &Arc<Group>, held: &LeaseRef) {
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

    /// Replaces the leases of the individual keys with one common lease. Returns `true` if all keys
    /// are still held.
    pub(crate) fn join(
        &self,
        group: &Arc<Group>,
        leases: &mut [LeaseRef],
        fence: u64,
        options: &CheckedOptions,
    ) -> bool {
        let key = Arc::clone(&leases[0].claim.key);
        let deadline = group.state.lock().deadline();
        let lease = Lease::new(self.clock.clone(), key, fence, deadline, options.max_hold);
        let lease = Arc::new(lease);
        let now = self.clock.now();
        // If any key was granted by a release, the common lease has that key's shorter margin.
        let granted_until = leases.iter().map(|held| held.claim.granted_until()).max();
        let granted_until = granted_until.unwrap_or_default();
        for held in &mut *leases {
            held.claim.set_granted_until(granted_until);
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
            // A failed acquisition must free its keys immediately (P10), so the minimum hold only
            // starts now that it has succeeded.
            for held in leases {
                held.claim.set_min_hold(now + time);
            }
        }
        group.state.lock().is_joined = true;
        true
    }

    /// Removes and returns all other claims that share the lost lease of `held`.
    pub(crate) fn take_other_members(&self, held: &ClaimRecord) -> Vec<ClaimRecord> {
        let Some(group_link) = &held.group_link else {
            return Vec::new();
        };
        let mut others = Vec::new();
        for GroupMember { state, claim, .. } in group_link.members_to_take() {
            let lease = Arc::clone(&held.lease);
            let other = LeaseRef {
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
