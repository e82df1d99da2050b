//! The steps that are possible in a state, and their effects.

use stateright::{Model, Property};

use super::client::{Phase, Request, Script};
use super::server::{Message, Name, Server};
use super::setup::{Network, Setup};
use super::world::World;

/// A transition of the model.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Step {
    /// Time passes.
    Tick,
    /// A client sends a request, and stops waiting for any earlier request of the same kind.
    Send(Name, Script),
    /// A client joins the queue without trying to acquire first.
    Join(Name),
    /// A client cancels before it holds the lock.
    GiveUp(Name),
    /// The server runs a request. The flag says whether the reply arrives.
    Run(Request, bool),
    /// The server runs a request, which is then sent again because no reply arrived.
    RunAndRepeat(Request),
    Deliver(Message),
    /// The keys of a queue that has only dead waiters expire.
    ExpireQueue,
    /// A foreign client deletes the lock key.
    Delete,
    Crash(Name),
    Stop(Name),
    Continue(Name),
}

impl Step {
    /// Returns whether this step must eventually happen if nothing else does. All messages may be
    /// lost, and time only passes once the clients have taken their required steps.
    pub(crate) fn is_guaranteed(self, world: &World) -> bool {
        match self {
            Self::Tick => world.is_caught_up(),
            Self::Join(_) | Self::ExpireQueue | Self::Continue(_) => true,
            Self::Send(name, script) => world.awaited(name, script).is_none(),
            Self::Run(request, reply_arrives) => {
                reply_arrives || !world.can_receive_reply(&request)
            }
            Self::GiveUp(_)
            | Self::RunAndRepeat(_)
            | Self::Deliver(_)
            | Self::Delete
            | Self::Crash(_)
            | Self::Stop(_) => false,
        }
    }
}

impl Model for Setup {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        let mut servers = vec![Server::default()];
        if self.has_foreign_client {
            servers.push(Server::held_by_foreign_client(1));
        }
        servers
            .into_iter()
            .map(|server| World::new(self, server))
            .collect()
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        let is_unreliable = !self.is_timely();
        if world.can_time_pass(self) {
            steps.push(Step::Tick);
        }
        for name in world.names() {
            let client = &world.clients[usize::from(name)];
            if client.is_running() {
                world.client_steps(name, self, steps);
                if world.crashes > 0 && !matches!(client.phase, Phase::Idle | Phase::Done) {
                    steps.push(Step::Crash(name));
                }
                if world.stops > 0 && matches!(client.phase, Phase::Waiting | Phase::Holding) {
                    steps.push(Step::Stop(name));
                }
            } else if client.stopped {
                steps.push(Step::Continue(name));
            }
        }
        for (at, &request) in world.requests.iter().enumerate() {
            let is_behind = |other: &Request| other.from == request.from;
            if !is_unreliable && world.requests[..at].iter().any(is_behind) {
                continue;
            }
            let can_receive_reply = world.can_receive_reply(&request);
            if can_receive_reply {
                steps.push(Step::Run(request, true));
            }
            if !can_receive_reply || world.failures > 0 && is_unreliable {
                steps.push(Step::Run(request, false));
            }
            let is_last = matches!(request.script, Script::Leave | Script::Release);
            if is_last && world.failures > 0 && is_unreliable {
                steps.push(Step::RunAndRepeat(request));
            }
        }
        for &message in &world.messages {
            if world.clients[usize::from(message.to)].is_running() {
                steps.push(Step::Deliver(message));
            }
        }
        if self.has_foreign_client && world.failures > 0 && !world.server.holders.is_empty() {
            steps.push(Step::Delete);
        }
        if world.server.can_expire_queue() {
            steps.push(Step::ExpireQueue);
        }
    }

    fn next_state(&self, before: &World, step: Step) -> Option<World> {
        let mut world = before.clone();
        match step {
            Step::Tick => world.pass_time(self),
            Step::Send(name, script) => {
                if world.awaited(name, script).is_some() {
                    world.failures -= 1;
                }
                let client = world.client(name);
                match script {
                    Script::Acquire => client.phase = Phase::Trying,
                    Script::Keep => client.phase = Phase::Keeping,
                    Script::Downgrade => client.is_downgraded = true,
                    Script::Release | Script::Leave => client.end(),
                    Script::Enqueue => client.heartbeat_age = 0,
                    Script::Renew => {}
                }
                world.send(name, script);
            }
            Step::Join(name) => world.client(name).wait(self),
            Step::GiveUp(name) => {
                world.client(name).end();
                world.send(name, Script::Leave);
            }
            Step::Run(request, reply_arrives) => {
                if !reply_arrives && world.can_receive_reply(&request) {
                    world.failures -= 1;
                }
                world.take(&request);
                world.run(request, reply_arrives, self);
            }
            Step::RunAndRepeat(request) => {
                world.failures -= 1;
                world.run(request, false, self);
            }
            Step::Deliver(message) => {
                let reaction = world.client(message.to).on_message(&message, self);
                world.take_message(&message);
                if let Some(script) = reaction {
                    world.send(message.to, script);
                }
            }
            Step::ExpireQueue => world.server.clear_queue(),
            Step::Delete => {
                world.failures -= 1;
                world.delete();
            }
            Step::Crash(name) => {
                world.client(name).die();
                world.crashes -= 1;
            }
            Step::Stop(name) => {
                world.client(name).stopped = true;
                world.stops -= 1;
            }
            Step::Continue(name) => world.client(name).stopped = false,
        }
        world.normalise(self);
        (world != *before).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        super::promises::all(self)
    }
}

impl World {
    fn can_receive_reply(&self, request: &Request) -> bool {
        request.awaited && self.clients[usize::from(request.from)].is_running()
    }

    /// Returns whether a timely network and its clients have done everything that is due before the
    /// next tick.
    fn can_time_pass(&self, setup: &Setup) -> bool {
        let Network::Timely { instant_messages } = setup.network else {
            return true;
        };
        let is_listening = |name: Name| self.clients[usize::from(name)].is_running();
        self.requests
            .iter()
            .all(|request| request.age < Setup::DELAY)
            && !(instant_messages && self.messages.iter().any(|message| is_listening(message.to)))
            && self.names().all(|name| self.has_acted(name))
    }

    fn has_acted(&self, name: Name) -> bool {
        let client = &self.clients[usize::from(name)];
        if !client.is_running() {
            return true;
        }
        match client.phase {
            Phase::Waiting => !self.is_heartbeat_due(name),
            Phase::Holding => client.lease > 0 && client.held < Setup::HOLD,
            _ => true,
        }
    }

    fn is_heartbeat_due(&self, name: Name) -> bool {
        let client = &self.clients[usize::from(name)];
        client.heartbeat_age >= Setup::HEARTBEAT_INTERVAL
            && self.awaited(name, Script::Enqueue).is_none()
    }

    /// Adds the steps that a client can take on its own initiative.
    fn client_steps(&self, name: Name, setup: &Setup, steps: &mut Vec<Step>) {
        let client = &self.clients[usize::from(name)];
        let role = &setup.roles[usize::from(name)];
        let mine = self.requests.iter().filter(|r| r.from == name).count();
        let has_room = mine < setup.requests_each && self.requests.len() < setup.requests;
        // A client does not give up on a reply in the tick in which it sent the request.
        let is_free = |script| {
            let known = self.awaited(name, script);
            known.is_none_or(|r| r.age > 0 && self.failures > 0 && !setup.is_timely())
        };
        let mut send = |script| {
            // A release is exempt from the limit on requests in flight, since it is only sent once.
            if (has_room || script == Script::Release) && is_free(script) {
                steps.push(Step::Send(name, script));
            }
        };
        match client.phase {
            Phase::Idle => {
                send(Script::Acquire);
                steps.push(Step::Join(name));
            }
            Phase::Trying => send(Script::Acquire),
            Phase::Waiting if !setup.is_timely() || self.is_heartbeat_due(name) => {
                send(Script::Enqueue);
            }
            Phase::Holding => {
                if client.lease > 0 {
                    send(Script::Renew);
                    if role.keeps && !client.is_downgraded {
                        send(Script::Keep);
                    }
                    let asks = self.awaited(name, Script::Downgrade).is_some();
                    if role.downgrades && (!client.is_downgraded || asks) {
                        send(Script::Downgrade);
                    }
                }
                send(Script::Release);
            }
            Phase::Keeping if !setup.is_timely() => send(Script::Release),
            _ => {}
        }
        if role.cancels && matches!(client.phase, Phase::Trying | Phase::Waiting) {
            steps.push(Step::GiveUp(name));
        }
    }
}
