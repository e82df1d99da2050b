//! The properties that must hold in every state, and the scenarios that must be reachable for those
//! checks to be meaningful.

use stateright::{Model, Property};

use super::client::Phase;
use super::fault::Fault;
use super::server::{Demand, FOREIGN_CLIENT};
use super::setup::{Role, Setup};
use super::world::World;

pub(crate) const LIMIT: &str = "guards that are held never weigh more than the limit";
pub(crate) const SERVER_LIMIT: &str = "holders in the server never weigh more than the limit";
pub(crate) const WRITER_IS_EXCLUSIVE: &str = "no writer holds beside another";
pub(crate) const LEASE_WITHIN_TTL: &str = "a lease never outlives the server's";
pub(crate) const ORDER: &str = "nobody is let in past one that waits before it";
pub(crate) const NO_MISSED_GRANT: &str = "no script leaves the first standing that lives and fits";
pub(crate) const OWN_LEASE: &str = "nobody's lease lasts by the requests of others";
pub(crate) const WEIGHTS: &str = "the weights noted are those of the holders, and their sum";
pub(crate) const FENCE: &str = "numbers grow with writers and permits, and readers have the last";
pub(crate) const UNIQUE_TOKENS: &str =
    "no two that take numbers have the same, and none is beyond all";

pub(crate) const BOUNDED_FREE_TIME: &str = "a free lock is taken within a heartbeat and its delay";
pub(crate) const BOUNDED_WASTED_TIME: &str = "somebody has the lock again in a bounded time";
pub(crate) const NO_DEAD_END: &str = "something can always happen";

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
        (true, "one holds while all others wait", |_, world| {
            let waiting = world.clients.iter().filter(|c| c.phase == Phase::Waiting);
            world.believed_holders().count() == 1 && waiting.count() + 1 == world.clients.len()
        }),
        (true, "a grant was not told yet", |_, world| {
            world.is_held_in(Phase::Waiting)
        }),
        (true, "all are through", |_, world| {
            world.is_over() && world.clients.iter().all(|c| c.phase == Phase::Done)
        }),
        (
            setup.can_share(),
            "all that weigh little hold together",
            |setup, world| {
                let is_light = |role: &&Role| role.demand.weight == 1;
                world.believed_holders().count() == setup.roles.iter().filter(is_light).count()
            },
        ),
        (
            setup.can_share(),
            "one that is over stands beside another",
            |_, world| {
                let mut holders = world.server.holders.iter();
                holders.any(|h| h.remaining == 0) && world.believed_holders().count() > 0
            },
        ),
        (
            downgrades,
            "one that was a writer holds beside a reader",
            |_, world| {
                let mut believed_holders = world.believed_holders();
                believed_holders.any(|(_, c)| c.is_downgraded)
                    && world.believed_holders().count() > 1
            },
        ),
        (
            cancels && is_unreliable,
            "a late heartbeat stands for one who had left",
            |_, world| {
                let mut queue = world.server.queue.iter();
                queue.any(|p| p.remaining > 0 && world.phase(p.value) == Phase::Done)
                    && world.requests.is_empty()
            },
        ),
        (
            cancels && is_unreliable,
            "a late heartbeat was granted the lock for one who had left",
            |_, world| world.is_held_in(Phase::Done) && world.requests.is_empty(),
        ),
        (
            setup.has_foreign_client,
            "others hold, and somebody waits",
            |_, world| {
                world.server.holder(FOREIGN_CLIENT).is_some() && !world.server.queue.is_empty()
            },
        ),
        (
            setup.has_foreign_client && setup.failures > 0,
            "a holder's key was deleted by others",
            |_, world| world.clients.iter().any(|c| c.key_deleted),
        ),
        (setup.crashes > 0, "one who died holds", |_, world| {
            world.is_held_in(Phase::Dead)
        }),
        (
            setup.crashes > 0 && setup.can_share(),
            "one who died holds beside one who lives",
            |_, world| world.is_held_in(Phase::Dead) && world.believed_holders().count() > 0,
        ),
        (
            setup.stops > 0,
            "a holder that was stopped wakes up lost",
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
