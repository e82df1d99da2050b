//! Models of the scripts in `src/lua` that touch the lock key or the queue. Each script has one
//! function, which handles the same cases in the same order. A script runs instantaneously.
//!
//! The scripts for mutexes and for shared locks behave the same, except where the code checks
//! `is_mutex`. `differential/` runs the same steps through these functions and through the scripts.

use super::fault::Fault;
use super::server::{Demand, Holder, Message, Name, QueueEntry, Reply, Server, Tick, Token};

/// One call of a script.
pub(crate) struct Call<'a> {
    pub(crate) server: &'a mut Server,
    pub(crate) fault: Fault,
    pub(crate) ttl: Tick,
    /// How long a waiter stays alive after a heartbeat.
    pub(crate) life: Tick,
    pub(crate) messages: Vec<Message>,
}

/// The place that a waiter inherits from one that gave up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Inheritance {
    pub(crate) predecessor: Name,
    /// The head start puts the waiter at the front, unless it has to stay behind this waiter.
    pub(crate) behind: Option<Name>,
}

impl Call<'_> {
    pub(crate) fn acquire(&mut self, value: Name, demand: Demand) -> Reply {
        self.drop_expired_holders();
        if !self.server.matches_kind(demand) {
            return Reply::OtherKind;
        }
        if self.server.holder(value).is_some() {
            self.extend(value);
            if self.fault == Fault::RetryCountsTwice {
                self.server.sum += demand.weight - 1;
            }
            return Reply::Granted(self.token_for_holder(value, demand));
        }
        // A mutex that expired or was deleted goes to the first caller that asks for it.
        let respects_queue = !demand.is_mutex();
        if respects_queue {
            self.drop_dead_waiters();
        }
        let is_behind = respects_queue && !self.server.queue.is_empty();
        let is_blocked = is_behind && self.fault != Fault::AcquireBypassesTheQueue;
        if is_blocked || !self.server.fits(demand) {
            return Reply::Waiting {
                is_first: false,
                remaining: self.server.earliest_expiry(),
            };
        }
        if respects_queue {
            self.grant_to(value, demand, self.ttl);
        } else {
            self.add_holder(value, demand, self.ttl);
        }
        Reply::Granted(self.token(demand))
    }

    pub(crate) fn enqueue(
        &mut self,
        value: Name,
        demand: Demand,
        stamp: Tick,
        inheritance: Option<Inheritance>,
    ) -> Reply {
        self.drop_expired_holders();
        if !self.server.matches_kind(demand) {
            self.server.leave_queue(value);
            return Reply::OtherKind;
        }
        if let Some(at) = self.position(value) {
            self.server.leave_queue(value);
            self.extend(value);
            if self.fault == Fault::HeartbeatRestoresTheWeight {
                let holder = &mut self.server.holders[at];
                self.server.sum += demand.weight - 1 - holder.extra_weight;
                holder.extra_weight = demand.weight - 1;
            }
            return Reply::AlreadyGranted(self.token_for_holder(value, demand));
        }
        let position = self.position_for(demand, inheritance);
        self.upsert_waiter(value, demand, stamp, position);
        if let Some(inheritance) = inheritance {
            self.server.leave_queue(inheritance.predecessor);
        }
        if self.fault != Fault::HeartbeatSkipsGrants
            && let Some(token) = self.pass_on(Some(value))
        {
            self.extend(value);
            return Reply::Granted(token);
        }
        self.drop_dead_waiters();
        Reply::Waiting {
            is_first: self.server.queue.first().is_some_and(|p| p.value == value),
            remaining: self.server.earliest_expiry(),
        }
    }

    /// Runs a heartbeat group, whose members all want the same kind of lock. A member without a reply
    /// has to call `enqueue`.
    pub(crate) fn heartbeats(&mut self, members: &[(Name, Demand)]) -> Vec<Option<Reply>> {
        self.drop_expired_holders();
        if !self.server.matches_kind(members[0].1) {
            return vec![None; members.len()];
        }
        let mut refreshed = Vec::new();
        for place in &mut self.server.queue {
            if members.iter().any(|(value, _)| *value == place.value) {
                (place.remaining, place.stamp) = (self.life, 0);
                refreshed.push(place.value);
            }
        }
        if !refreshed.is_empty() {
            self.pass_on(None);
        }
        let remaining = self.server.earliest_expiry();
        let reply = |&(value, demand): &(Name, Demand)| {
            if let Some(at) = self.server.queue.iter().position(|p| p.value == value) {
                let is_first = at == 0;
                return Some(Reply::Waiting {
                    is_first,
                    remaining,
                });
            }
            self.position(value)?;
            self.extend(value);
            let token = self.token_for_holder(value, demand);
            Some(match refreshed.contains(&value) {
                true => Reply::Granted(token),
                false => Reply::AlreadyGranted(token),
            })
        };
        members.iter().map(reply).collect()
    }

    /// Only an exclusive holder, meaning a mutex holder or a writer, can keep its lock.
    pub(crate) fn keep(&mut self, value: Name, demand: Demand) -> Reply {
        let Some(&holder) = self.server.holder(value).filter(|h| h.remaining > 0) else {
            return Reply::NotOurs;
        };
        self.server.remove(value);
        self.pass_on(None);
        if !self.messages.is_empty() {
            return Reply::PassedOn;
        }
        self.server.holders.push(holder);
        self.server.sum += holder.extra_weight;
        self.extend(value);
        Reply::Granted(self.token(demand))
    }

    /// Like `keep`, for a holder that has run out of tokens within its handover window.
    pub(crate) fn refill(&mut self, value: Name, demand: Demand) -> Reply {
        if self.server.holder(value).is_none_or(|h| h.remaining == 0) {
            return Reply::NotOurs;
        }
        self.extend(value);
        Reply::Granted(self.token(demand))
    }

    pub(crate) fn leave(&mut self, value: Name) -> Reply {
        let was_waiting = self.server.queue.iter().any(|p| p.value == value);
        self.server.leave_queue(value);
        if self.fault == Fault::LeaveKeepsItsGrant {
            return Reply::Done(self.server.holder(value).is_some());
        }
        let held = self.server.remove(value);
        let passes_on = match self.fault {
            Fault::LeaveDiscardsItsGrant => !held,
            Fault::LeaveSkipsGrants => held || !was_waiting,
            _ => true,
        };
        // While a mutex has another holder, dead waiters stay in its queue.
        if passes_on && !self.server.holders.iter().any(|h| h.demand.is_mutex()) {
            self.pass_on(None);
        }
        Reply::Done(held)
    }

    pub(crate) fn release(&mut self, value: Name, demand: Demand) -> Reply {
        let held = self.server.remove(value);
        if held {
            if !self.server.queue.is_empty() {
                self.pass_on(None);
            }
        } else if self.fault == Fault::ReleaseCountsTwice {
            self.server.sum = self.server.sum.saturating_sub(demand.weight - 1);
        }
        Reply::Done(held)
    }

    pub(crate) fn force_release(&mut self) -> Reply {
        let held = !self.server.holders.is_empty();
        self.server.clear_holders();
        self.pass_on(None);
        Reply::Done(held)
    }

    /// Leaves the lock taken for `remaining`, with no holder to renew it.
    pub(crate) fn retire(&mut self, value: Name, remaining: Tick) -> Reply {
        self.server.leave_queue(value);
        let mut holders = self.server.holders.iter_mut();
        let Some(holder) = holders.find(|h| h.value == value && h.remaining > 0) else {
            return Reply::Done(false);
        };
        (holder.remaining, holder.own_remaining) = (remaining, remaining);
        self.server.update_expiry();
        Reply::Done(true)
    }

    pub(crate) fn check(&self, value: Name) -> Reply {
        let holder = self.server.holder(value).filter(|h| h.remaining > 0);
        holder.map_or(Reply::NotOurs, |holder| Reply::Remaining(holder.remaining))
    }

    /// Reports the total weight of the holders and the number of waiters.
    pub(crate) fn holders(&self, demand: Demand) -> Reply {
        let live = self.server.holders.iter().filter(|h| h.remaining > 0);
        if live.clone().any(|h| h.demand.kind != demand.kind) {
            return Reply::OtherKind;
        }
        Reply::Used {
            weight: live.map(|holder| holder.extra_weight + 1).sum(),
            waiting: self.server.queue.iter().filter(|p| p.remaining > 0).count(),
        }
    }

    pub(crate) fn renew(&mut self, value: Name, demand: Demand) -> Reply {
        let least = Tick::from(self.fault != Fault::RenewalRevivesExpiredHolder);
        let Some(at) = self.position(value) else {
            if self.fault == Fault::RenewalRevivesExpiredHolder {
                self.grant_to(value, demand, self.ttl);
                return Reply::Done(true);
            }
            return Reply::NotOurs;
        };
        if self.server.holders[at].remaining < least {
            return Reply::NotOurs;
        }
        self.extend(value);
        match self.fault {
            Fault::RenewalExtendsAllHolders => {
                for holder in &mut self.server.holders {
                    holder.remaining = holder.remaining.max(self.ttl);
                }
            }
            Fault::RenewalForgetsTheWeight => self.reset_weight_to_one(at),
            _ => {}
        }
        Reply::Done(true)
    }

    pub(crate) fn downgrade(&mut self, value: Name) -> Reply {
        let at = self.position(value);
        let Some(at) = at.filter(|&at| self.server.holders[at].remaining > 0) else {
            return Reply::NotOurs;
        };
        self.reset_weight_to_one(at);
        self.server.holders[at].demand = Demand::READER;
        self.extend(value);
        if self.fault != Fault::DowngradeSkipsGrants {
            self.pass_on(None);
        }
        Reply::Done(true)
    }

    /// Records whether the script that just ran left a waiter queued that it could have granted the
    /// lock to.
    pub(crate) fn record_missed_grant(&mut self) {
        let server = &mut *self.server;
        let first = server.queue.iter().find(|place| place.remaining > 0);
        server.history.missed_grant |= first.is_some_and(|place| server.should_fit(place.demand));
    }

    fn position(&self, value: Name) -> Option<usize> {
        self.server.holders.iter().position(|h| h.value == value)
    }

    /// Removes the holders whose leases have expired.
    fn drop_expired_holders(&mut self) {
        if self.fault == Fault::ExpiredHoldersCount {
            return;
        }
        let ended = self
            .server
            .holders
            .iter()
            .filter(|holder| holder.remaining == 0);
        let ended: Vec<Name> = ended.map(|holder| holder.value).collect();
        for value in ended {
            self.server.remove(value);
        }
    }

    /// Removes dead waiters from the head of the queue, up to the first live one.
    fn drop_dead_waiters(&mut self) {
        while let Some(&first) = self.server.queue.first().filter(|p| p.remaining == 0) {
            if self.fault == Fault::DeadWaiterBlocksTheQueue {
                break;
            }
            self.server.leave_queue(first.value);
        }
    }

    /// Returns where in the queue a new waiter joins.
    fn position_for(&self, demand: Demand, inheritance: Option<Inheritance>) -> usize {
        let queue = &self.server.queue;
        let blocks_readers = demand == Demand::WRITER && self.server.fits(Demand::READER);
        match inheritance {
            Some(Inheritance { behind, .. }) if !blocks_readers => {
                let ahead = queue.iter().position(|it| Some(it.value) == behind);
                ahead.map_or(0, |at| at + 1)
            }
            _ => queue.len(),
        }
    }

    fn upsert_waiter(&mut self, value: Name, demand: Demand, stamp: Tick, position: usize) {
        let place = QueueEntry {
            value,
            demand,
            remaining: self.life,
            stamp,
        };
        let queue = &mut self.server.queue;
        match queue.iter().position(|known| known.value == value) {
            Some(at) if self.fault == Fault::HeartbeatLosesItsPlace => {
                queue.remove(at);
                queue.push(place);
            }
            Some(at) => queue[at] = place,
            None => {
                queue.insert(position, place);
                self.server.history.arrivals.insert(position, value);
            }
        }
    }

    /// Grants the lock to waiters from the head of the queue, for as long as the first live waiter
    /// fits. Returns the caller's fencing token if the caller was one of them.
    fn pass_on(&mut self, caller: Option<Name>) -> Option<Token> {
        self.drop_expired_holders();
        let mut token = None;
        let mut at = 0;
        while let Some(&waiter) = self.server.queue.get(at) {
            if self.fault == Fault::DeadWaiterBlocksTheQueue && waiter.remaining == 0 {
                break;
            }
            // A waiter of another kind finds out at its next heartbeat.
            if waiter.remaining == 0 || !self.server.matches_kind(waiter.demand) {
                self.server.leave_queue(waiter.value);
                continue;
            }
            if !self.server.fits(waiter.demand) {
                if self.fault == Fault::GrantSkipsTheFirst {
                    at += 1;
                    continue;
                }
                break;
            }
            let lease = waiter.remaining.min(self.ttl);
            self.grant_to(waiter.value, waiter.demand, lease);
            if self.fault == Fault::GrantForgetsTheWeight {
                self.reset_weight_to_one(self.server.holders.len() - 1);
            }
            let granted = if self.fault == Fault::GrantRepeatsTheToken {
                self.record_token(waiter.demand, self.server.fence.unwrap_or(1))
            } else {
                self.token(waiter.demand)
            };
            if caller == Some(waiter.value) {
                token = Some(granted);
            } else {
                self.messages.push(Message {
                    to: waiter.value,
                    token: granted,
                    stamp: waiter.stamp,
                    life: self.life - waiter.remaining + lease,
                    key_deleted: false,
                });
            }
            if waiter.demand.is_mutex() || self.fault == Fault::GrantsOneAtATime {
                break;
            }
        }
        token
    }

    fn grant_to(&mut self, value: Name, demand: Demand, lease: Tick) {
        let server = &mut *self.server;
        let arrived = server
            .history
            .arrivals
            .iter()
            .position(|&name| name == value);
        let before = &server.history.arrivals[..arrived.unwrap_or(server.history.arrivals.len())];
        server.history.overtaken |= before.iter().any(|&name| server.is_live_waiter(name));
        server.leave_queue(value);
        self.add_holder(value, demand, lease);
    }

    fn add_holder(&mut self, value: Name, demand: Demand, lease: Tick) {
        let server = &mut *self.server;
        server.holders.push(Holder {
            value,
            remaining: lease,
            extra_weight: demand.weight - 1,
            demand,
            own_remaining: lease,
        });
        server.sum += demand.weight - 1;
        server.update_expiry();
    }

    /// Extends a lease at its holder's own request.
    fn extend(&mut self, value: Name) {
        let mut holders = self.server.holders.iter_mut();
        let holder = holders
            .find(|h| h.value == value)
            .expect("the value to extend should belong to a holder");
        holder.remaining = holder.remaining.max(self.ttl);
        holder.own_remaining = holder.own_remaining.max(self.ttl);
        self.server.update_expiry();
    }

    /// Records a weight of one for the holder at index `at`.
    fn reset_weight_to_one(&mut self, at: usize) {
        let holder = &mut self.server.holders[at];
        self.server.sum = self.server.sum.saturating_sub(holder.extra_weight);
        holder.extra_weight = 0;
    }

    /// Returns the fencing token for a client that is granted the lock, or is told that it has
    /// been.
    fn token(&mut self, demand: Demand) -> Token {
        let takes = demand.takes_new_token() || self.fault == Fault::ReadersTakeTokens;
        let token = match self.server.fence {
            Some(last) => last + Token::from(takes),
            None => 1,
        };
        self.server.fence = Some(token);
        self.record_token(demand, token)
    }

    /// Returns the fencing token for an existing holder. A writer that has been downgraded does not
    /// take a new one, because it would be larger than the tokens of the readers that share the
    /// lock with it.
    fn token_for_holder(&mut self, value: Name, demand: Demand) -> Token {
        let is_light = self
            .server
            .holder(value)
            .is_some_and(|h| h.extra_weight == 0);
        let is_reader = is_light && demand == Demand::WRITER;
        if is_reader && self.fault != Fault::LateWriterTakesToken {
            return self.token(Demand::READER);
        }
        self.server.history.has_wrong_token |= is_reader;
        self.token(demand)
    }

    fn record_token(&mut self, demand: Demand, token: Token) -> Token {
        let history = &mut self.server.history;
        let is_right = match demand.takes_new_token() {
            true => token > history.max_token,
            false => token == history.max_token || history.max_token == 0,
        };
        history.has_wrong_token |= !is_right;
        history.max_token = history.max_token.max(token);
        token
    }
}
