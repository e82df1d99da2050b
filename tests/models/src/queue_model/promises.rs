//! The properties that must hold in every state, and the scenarios that must be reachable for those
//! checks to be meaningful.

use stateright::{Model, Property};

use super::client::Phase;
use super::fault::Fault;
use super::server::{Demand, FOREIGN_CLIENT};
use super::setup::{Role, Setup};
use super::world::World;

pub(crate) const LIMIT: &str = "the total weight of held guards never exceeds the limit";
pub(crate) const SERVER_LIMIT: &str = "the total weight in the server never exceeds the limit";
pub(crate) const WRITER_IS_EXCLUSIVE: &str = "a writer never shares the lock";
pub(crate) const LEASE_WITHIN_TTL: &str = "a client's lease never outlives its entry in the server";
pub(crate) const ORDER: &str = "no client overtakes an earlier live waiter";
pub(crate) const NO_MISSED_GRANT: &str =
    "every script grants the lock to the first live waiter if it fits";
pub(crate) const OWN_LEASE: &str = "a lease is never extended by another client's requests";
pub(crate) const WEIGHTS: &str = "the stored weights and their sum match the holders";
pub(crate) const FENCE: &str =
    "tokens increase for writers and permits, and readers get the last writer's";
pub(crate) const UNIQUE_TOKENS: &str =
    "writers and permit holders have unique tokens, none above the largest issued";

pub(crate) const BOUNDED_FREE_TIME: &str = "a free lock is taken within a heartbeat and its delay";
pub(crate) const BOUNDED_WASTED_TIME: &str = "a client holds the lock again within a bounded time";
pub(crate) const NO_DEAD_END: &str = "every state has a next step";

pub(crate) fn all(setup: &Setup) -> Vec<Property<Setup>> {
    let mut properties = safety();
    if setup.is_timely() {
        properties.extend(progress());
    }
    if setup.fault == Fault::None {
        properties.extend(scenarios(setup));
    }
    properties
}

fn safety() -> Vec<Property<Setup>> {
    vec![
        Property::always(LIMIT, |setup: &Setup, world: &World| {
            let weights = world
                .believed_holders()
                .map(|(name, _)| world.weight(name, setup));
            let sum: u64 = weights.sum();
            let limit = |(name, _)| setup.roles[usize::from(name)].demand.limit;
            world
                .believed_holders()
                .map(limit)
                .all(|limit| sum <= limit)
        }),
        Property::always(SERVER_LIMIT, |_, world: &World| {
            let live = world.server.holders.iter().filter(|h| h.remaining > 0);
            let sum: u64 = live.clone().map(|holder| holder.demand.weight).sum();
            live.map(|holder| holder.demand.limit)
                .all(|limit| sum <= limit)
        }),
        Property::always(WRITER_IS_EXCLUSIVE, |setup, world: &World| {
            let mut holders = world.believed_holders();
            let is_writer = |(name, _)| world.weight(name, setup) == Demand::WRITER.weight;
            !holders.any(is_writer) || world.believed_holders().count() == 1
        }),
        Property::always(LEASE_WITHIN_TTL, |_, world: &World| {
            world.believed_holders().all(|(name, client)| {
                let holder = world.server.holder(name);
                holder.is_some_and(|holder| holder.remaining >= client.lease)
            })
        }),
        Property::always(ORDER, |_, world: &World| !world.server.history.overtaken),
        Property::always(NO_MISSED_GRANT, |_, world: &World| {
            !world.server.history.missed_grant
        }),
        Property::always(OWN_LEASE, |_, world: &World| {
            let mut holders = world.server.holders.iter();
            holders.all(|holder| holder.remaining <= holder.own_remaining)
        }),
        Property::always(WEIGHTS, |_, world: &World| {
            let holders = &world.server.holders;
            let sum: u64 = holders.iter().map(|holder| holder.extra_weight).sum();
            sum == world.server.sum
                && holders
                    .iter()
                    .all(|h| h.extra_weight == h.demand.weight - 1)
        }),
        Property::always(FENCE, |_, world: &World| {
            !world.server.history.has_wrong_token
        }),
        Property::always(UNIQUE_TOKENS, |setup, world: &World| {
            let takes = |name| setup.roles[usize::from(name)].demand.takes_new_token();
            world.believed_holders().all(|(name, client)| {
                let is_other = |other, token| name != other && client.token == token;
                let mut others = world.believed_holders();
                client.token <= world.server.history.max_token
                    && !others.any(|(n, c)| takes(name) && takes(n) && is_other(n, c.token))
            })
        }),
    ]
}

fn progress() -> Vec<Property<Setup>> {
    vec![
        Property::always(BOUNDED_FREE_TIME, |setup: &Setup, world: &World| {
            world.free <= setup.longest_free()
        }),
        Property::always(BOUNDED_WASTED_TIME, |setup, world: &World| {
            world.wasted <= setup.longest_wasted()
        }),
        Property::always(NO_DEAD_END, |setup, world: &World| {
            let mut steps = Vec::new();
            setup.actions(world, &mut steps);
            !steps.is_empty()
        }),
    ]
}

/// A scenario that must be reachable if the setup allows it.
type Scenario = (bool, &'static str, fn(&Setup, &World) -> bool);

fn scenarios(setup: &Setup) -> Vec<Property<Setup>> {
    let cancels = setup.roles.iter().any(|role| role.cancels);
    let downgrades = setup.roles.iter().any(|role| role.downgrades);
    let is_unreliable = !setup.is_timely();
    let scenarios: [Scenario; 13] = [
        (
            true,
            "one client holds the lock while all others wait",
            |_, world| {
                let waiting = world.clients.iter().filter(|c| c.phase == Phase::Waiting);
                world.believed_holders().count() == 1 && waiting.count() + 1 == world.clients.len()
            },
        ),
        (
            true,
            "a waiter has been granted the lock but does not know yet",
            |_, world| world.is_held_in(Phase::Waiting),
        ),
        (true, "all clients have finished", |_, world| {
            world.is_over() && world.clients.iter().all(|c| c.phase == Phase::Done)
        }),
        (
            setup.can_share(),
            "all clients of weight 1 hold the lock together",
            |setup, world| {
                let is_light = |role: &&Role| role.demand.weight == 1;
                world.believed_holders().count() == setup.roles.iter().filter(is_light).count()
            },
        ),
        (
            setup.can_share(),
            "an expired holder is still stored alongside a live one",
            |_, world| {
                let mut holders = world.server.holders.iter();
                holders.any(|h| h.remaining == 0) && world.believed_holders().count() > 0
            },
        ),
        (
            downgrades,
            "a downgraded writer shares the lock with a reader",
            |_, world| {
                let mut believed_holders = world.believed_holders();
                believed_holders.any(|(_, c)| c.is_downgraded)
                    && world.believed_holders().count() > 1
            },
        ),
        (
            cancels && is_unreliable,
            "a late heartbeat queues a client that has left",
            |_, world| {
                let mut queue = world.server.queue.iter();
                queue.any(|p| p.remaining > 0 && world.phase(p.value) == Phase::Done)
                    && world.requests.is_empty()
            },
        ),
        (
            cancels && is_unreliable,
            "a late heartbeat grants the lock to a client that has left",
            |_, world| world.is_held_in(Phase::Done) && world.requests.is_empty(),
        ),
        (
            setup.has_foreign_client,
            "a foreign client holds the lock while a client waits",
            |_, world| {
                world.server.holder(FOREIGN_CLIENT).is_some() && !world.server.queue.is_empty()
            },
        ),
        (
            setup.has_foreign_client && setup.failures > 0,
            "a foreign client has deleted a holder's key",
            |_, world| world.clients.iter().any(|c| c.key_deleted),
        ),
        (
            setup.crashes > 0,
            "a crashed client holds the lock",
            |_, world| world.is_held_in(Phase::Dead),
        ),
        (
            setup.crashes > 0 && setup.can_share(),
            "a crashed client shares the lock with a live one",
            |_, world| world.is_held_in(Phase::Dead) && world.believed_holders().count() > 0,
        ),
        (
            setup.stops > 0,
            "a paused holder resumes with an expired lease",
            |_, world| {
                let mut clients = world.clients.iter();
                clients.any(|c| c.stopped && c.phase == Phase::Holding && c.lease == 0)
            },
        ),
    ];
    let possible = scenarios
        .into_iter()
        .filter(|(is_possible, ..)| *is_possible);
    possible
        .map(|(_, name, condition)| Property::sometimes(name, condition))
        .collect()
}
