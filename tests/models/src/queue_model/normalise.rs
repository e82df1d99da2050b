//! State space reduction. Two worlds are equivalent if they differ only in details that no longer
//! matter, or in the names of interchangeable clients.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::client::{Phase, Script};
use super::server::{FOREIGN_CLIENT, Name, Token};
use super::setup::Setup;
use super::world::World;

impl World {
    /// Clears details that no longer matter, and renames clients with the same role into a
    /// canonical order.
    pub(crate) fn normalise(&mut self, setup: &Setup) {
        let max_age = setup.max_age();
        for request in &mut self.requests {
            let phase = self.clients[usize::from(request.from)].phase;
            request.awaited &= match request.script {
                Script::Acquire => phase == Phase::Trying,
                Script::Enqueue => phase == Phase::Waiting,
                Script::Renew => matches!(phase, Phase::Holding | Phase::Keeping),
                Script::Downgrade => phase == Phase::Holding,
                Script::Keep => phase == Phase::Keeping,
                Script::Leave | Script::Release => false,
            };
            let is_stamp = request.script == Script::Enqueue && phase == Phase::Waiting;
            if !setup.is_timely() && !request.awaited && !is_stamp {
                request.age = max_age;
            }
        }
        let is_over = |name: Name| {
            let phase = self.clients[usize::from(name)].phase;
            matches!(phase, Phase::Done | Phase::Dead)
        };
        for place in &mut self.server.queue {
            if place.remaining == 0 || is_over(place.value) {
                place.stamp = max_age;
            }
        }
        self.messages
            .retain(|message| self.clients[usize::from(message.to)].phase != Phase::Dead);
        for message in self.messages.iter_mut().filter(|m| is_over(m.to)) {
            (message.stamp, message.life) = (max_age, max_age);
            (message.token, message.key_deleted) = (0, false);
        }
        self.rename(setup);
        self.normalise_tokens();
        if setup.is_timely() {
            // The requests of one client stay in order.
            self.requests.sort_by_key(|request| request.from);
        } else {
            self.requests.sort_unstable();
        }
        self.messages.sort_unstable();
        self.server.holders.sort_unstable();
    }

    /// Renumbers the fencing tokens, since only their order matters.
    fn normalise_tokens(&mut self) {
        for client in &mut self.clients {
            if !client.believes_it_holds() {
                client.token = 0;
            }
        }
        let clients = self.clients.iter_mut().map(|client| &mut client.token);
        let messages = self.messages.iter_mut().map(|message| &mut message.token);
        let mut all: Vec<&mut Token> = clients.chain(messages).collect();
        all.extend(&mut self.server.fence);
        all.push(&mut self.server.history.max_token);
        all.retain(|token| **token > 0);
        all.sort_unstable();
        let (mut old, mut new) = (0, 0);
        for token in all {
            if *token > old {
                (old, new) = (*token, new + 1);
            }
            *token = new;
        }
    }

    fn rename(&mut self, setup: &Setup) {
        let class = |name: Name| {
            let role = &setup.roles[usize::from(name)];
            setup.roles.iter().position(|known| known == role)
        };
        let fingerprints = self.names().map(|n| (class(n), self.fingerprint(n), n));
        let mut order: Vec<_> = fingerprints.collect();
        order.sort_unstable();
        let mut names = [0; 4];
        for (new, &(_, _, old)) in (0..).zip(&order) {
            names[usize::from(old)] = new;
        }
        let rename = |name: &mut Name| *name = names[usize::from(*name)];
        self.clients = order
            .iter()
            .map(|&(_, _, old)| self.clients[usize::from(old)])
            .collect();
        self.server.history.arrivals.iter_mut().for_each(rename);
        let holders = self.server.holders.iter_mut();
        for holder in holders.filter(|holder| holder.value != FOREIGN_CLIENT) {
            rename(&mut holder.value);
        }
        for place in &mut self.server.queue {
            rename(&mut place.value);
        }
        for request in &mut self.requests {
            rename(&mut request.from);
        }
        for message in &mut self.messages {
            rename(&mut message.to);
        }
    }

    /// Hashes everything about one client except its name.
    fn fingerprint(&self, name: Name) -> u64 {
        let mut hash = DefaultHasher::new();
        self.clients[usize::from(name)].hash(&mut hash);
        for holder in self.server.holders.iter().filter(|h| h.value == name) {
            (
                holder.remaining,
                holder.extra_weight,
                holder.demand,
                holder.own_remaining,
            )
                .hash(&mut hash);
        }
        let arrivals = &self.server.history.arrivals;
        arrivals.iter().position(|&n| n == name).hash(&mut hash);
        for (at, place) in self.server.queue.iter().enumerate() {
            if place.value == name {
                (at, place.remaining, place.stamp).hash(&mut hash);
            }
        }
        for request in self.requests.iter().filter(|r| r.from == name) {
            (request.script, request.age, request.awaited).hash(&mut hash);
        }
        for message in self.messages.iter().filter(|m| m.to == name) {
            (
                message.stamp,
                message.life,
                message.token,
                message.key_deleted,
            )
                .hash(&mut hash);
        }
        hash.finish()
    }
}
