//! The complete state of the model: the server, the clients and everything in flight between them.

use super::calls::{Call, Inheritance};
use super::client::{Client, Phase, Request, Script};
use super::server::{FOREIGN_CLIENT, Message, Name, Server, Tick};
use super::setup::Setup;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct World {
    pub(crate) server: Server,
    pub(crate) clients: Vec<Client>,
    pub(crate) requests: Vec<Request>,
    pub(crate) messages: Vec<Message>,
    /// How long a live client has been waiting while no client was using the lock.
    pub(crate) wasted: Tick,
    /// How long the lock has been free while a live client was waiting.
    pub(crate) free: Tick,
    /// How many more failures, crashes and stops are allowed.
    pub(crate) failures: u8,
    pub(crate) crashes: u8,
    pub(crate) stops: u8,
}

impl World {
    pub(crate) fn new(setup: &Setup, server: Server) -> Self {
        Self {
            server,
            clients: vec![Client::IDLE; setup.roles.len()],
            requests: Vec::new(),
            messages: Vec::new(),
            wasted: 0,
            free: 0,
            failures: setup.failures,
            crashes: setup.crashes,
            stops: setup.stops,
        }
    }

    pub(crate) fn client(&mut self, name: Name) -> &mut Client {
        &mut self.clients[usize::from(name)]
    }

    pub(crate) fn phase(&self, name: Name) -> Phase {
        self.clients[usize::from(name)].phase
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = Name> + use<> {
        0..self.clients.len() as Name
    }

    /// Returns the clients that believe they hold the lock, except those whose key a foreign client
    /// deleted.
    pub(crate) fn believed_holders(&self) -> impl Iterator<Item = (Name, &Client)> {
        let all = self.names().zip(&self.clients);
        all.filter(|(_, client)| client.believes_it_holds() && !client.key_deleted)
    }

    /// Returns whether the server has a client in this phase as a holder.
    pub(crate) fn is_held_in(&self, phase: Phase) -> bool {
        let live = self
            .server
            .holders
            .iter()
            .filter(|holder| holder.remaining > 0);
        let mut clients = live.filter_map(|holder| self.clients.get(usize::from(holder.value)));
        clients.any(|client| client.phase == phase)
    }

    /// Returns the weight that a client believes it holds.
    pub(crate) fn weight(&self, name: Name, setup: &Setup) -> u64 {
        match self.clients[usize::from(name)].is_downgraded {
            true => 1,
            false => setup.roles[usize::from(name)].demand.weight,
        }
    }

    /// Returns whether every live client has finished and nothing is left behind.
    pub(crate) fn is_over(&self) -> bool {
        let is_over = |client: &Client| matches!(client.phase, Phase::Done | Phase::Dead);
        self.clients.iter().all(is_over)
            && self.requests.is_empty()
            && self.server.holders.is_empty()
            && self.server.queue.is_empty()
            && self.server.sum == 0
    }

    /// Returns whether every waiter has sent a heartbeat in this tick, and every request has run.
    pub(crate) fn is_caught_up(&self) -> bool {
        let mut waiting = self
            .names()
            .filter(|&name| self.phase(name) == Phase::Waiting);
        self.requests.is_empty()
            && waiting.all(|name| {
                let mut queue = self.server.queue.iter();
                queue.any(|place| place.value == name && place.stamp == 0)
            })
    }

    pub(crate) fn awaited(&self, name: Name, script: Script) -> Option<&Request> {
        let mut requests = self.requests.iter();
        requests.find(|r| r.from == name && r.awaited && r.script == script)
    }

    pub(crate) fn send(&mut self, from: Name, script: Script) {
        let awaited = !matches!(script, Script::Leave | Script::Release);
        for request in &mut self.requests {
            let same = request.script == script
                || (script == Script::Enqueue && request.script == Script::Acquire);
            request.awaited &= request.from != from || !same;
        }
        self.requests.push(Request {
            from,
            script,
            age: 0,
            awaited,
        });
    }

    pub(crate) fn take(&mut self, request: &Request) {
        let at = self.requests.iter().position(|known| known == request);
        self.requests
            .remove(at.expect("the request should be in flight"));
    }

    pub(crate) fn take_message(&mut self, message: &Message) {
        let at = self.messages.iter().position(|known| known == message);
        self.messages
            .remove(at.expect("the message should be in flight"));
    }

    /// Returns the place that a client's heartbeat asks for. This is more generous than the crate,
    /// which only asks in the first heartbeat, and only if the predecessor was not granted the lock.
    fn inheritance(&self, name: Name, setup: &Setup) -> Option<Inheritance> {
        let mut others = self.names().filter(|&other| other != name);
        let predecessor = others.find(|&other| self.phase(other) == Phase::Done)?;
        setup.roles[usize::from(name)]
            .inherits
            .then_some(Inheritance {
                predecessor,
                behind: None,
            })
    }

    pub(crate) fn run(&mut self, request: Request, reply_arrives: bool, setup: &Setup) {
        let inheritance = self.inheritance(request.from, setup);
        let mut call = Call {
            server: &mut self.server,
            fault: setup.fault,
            ttl: setup.ttl,
            life: setup.life,
            messages: Vec::new(),
        };
        let name = request.from;
        let role = setup.roles[usize::from(name)];
        let demand = role.demand;
        let reply = match request.script {
            Script::Acquire => call.acquire(name, demand),
            Script::Enqueue => call.enqueue(name, demand, request.age, inheritance),
            Script::Keep if role.refills => call.refill(name, demand),
            Script::Keep => call.keep(name, demand),
            Script::Leave => call.leave(name),
            Script::Release => call.release(name, demand),
            Script::Renew => call.renew(name, demand),
            Script::Downgrade => call.downgrade(name),
        };
        let passes_on = match request.script {
            Script::Acquire | Script::Renew => false,
            Script::Enqueue | Script::Leave => true,
            Script::Keep | Script::Release | Script::Downgrade => reply.caller_was_holder(),
        };
        if passes_on {
            call.record_missed_grant();
        }
        let messages = call.messages;
        let room = setup.messages.saturating_sub(self.messages.len());
        self.messages.extend(messages.into_iter().take(room));
        if !self.server.holders.is_empty() {
            self.free = 0;
        }
        if reply_arrives {
            let reaction = self.client(name).on_reply(&request, reply, setup);
            if let Some(script) = reaction {
                self.send(name, script);
            }
        }
    }

    /// Deletes the lock key, as a foreign client would.
    pub(crate) fn delete(&mut self) {
        for holder in &self.server.holders {
            if let Some(client) = self.clients.get_mut(usize::from(holder.value)) {
                client.key_deleted = client.lease > 0;
            }
            for message in self.messages.iter_mut().filter(|m| m.to == holder.value) {
                message.key_deleted = true;
            }
        }
        self.server.clear_holders();
    }

    pub(crate) fn pass_time(&mut self, setup: &Setup) {
        if setup.is_timely() {
            self.count_waste();
        }
        let max_age = setup.max_age();
        self.server.pass_time(max_age);
        for client in &mut self.clients {
            client.pass_time(setup);
        }
        for request in &mut self.requests {
            request.age = max_age.min(request.age + 1);
        }
        for message in &mut self.messages {
            message.stamp = max_age.min(message.stamp + 1);
        }
    }

    fn count_waste(&mut self) {
        let is_waiting = self.names().any(|name| {
            let client = &self.clients[usize::from(name)];
            client.is_running()
                && client.phase == Phase::Waiting
                && self.server.is_live_waiter(name)
        });
        let is_used = self.server.holder(FOREIGN_CLIENT).is_some()
            || self
                .clients
                .iter()
                .any(|c| c.believes_it_holds() && c.is_running());
        let count = |so_far: Tick, goes_on: bool| match goes_on {
            true => so_far.saturating_add(1),
            false => 0,
        };
        self.wasted = count(self.wasted, is_waiting && !is_used);
        self.free = count(self.free, is_waiting && self.server.holders.is_empty());
    }
}
