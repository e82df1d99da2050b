//! Defines `Server`, which keeps locks on one Redis server or on the masters of a cluster.
//!
//! `backend.rs` leads from each method of `Backend` to the file of its operation. That file builds the
//! arguments of a script, sends it through `call.rs`, and gives the reply a meaning.

mod acl;
mod acquire;
mod backend;
pub(crate) mod call;
mod commit;
mod connect;
mod failover;
mod holders;
mod in_doubt;
mod list;
mod masters;
mod multi_key;
mod name_conflicts;
mod queue;
mod release;
mod renew;
mod replicas;
mod reply;
mod restart_grace;
mod shards;
mod slots;
mod suitability;
mod transfer;
mod watch;
mod weights;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::backend::Claim;
use crate::backend::redis::connection::push::MissingPushes;
use crate::backend::redis::router::Router;
use crate::backend::redis::script::{Argument, Scripts, ServerMode};
use crate::backend::redis::server::in_doubt::InDoubtRequests;
use crate::util::clock::Clock;

/// The backend for one Redis.
pub(crate) struct Server {
    pub(super) router: Router,
    pub(super) prefix: String,
    clock: Clock,
    mode: ServerMode,
    /// The count of `wait_for_replicas`.
    required_replicas: u32,
    scripts: Arc<Scripts>,
    missing_pushes: MissingPushes,
    in_doubt: InDoubtRequests,
    /// Whether the checks on connecting have succeeded.
    is_checked: AtomicBool,
    /// A script may take only keys of one slot, as far as is known.
    has_slots: AtomicBool,
    /// Set on connecting if those slots are on several servers behind one address.
    spreads_slots: AtomicBool,
    /// Set on connecting if a proxy spreads the keys over several servers.
    sharding: OnceLock<Sharding>,
}

/// How a proxy spreads keys over the servers behind it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sharding {
    /// Keys with the same hash tag are on the same server.
    ByHashTag,
    /// No two keys are known to be on the same server.
    ByWholeKey,
    /// The user may not find out. The server refuses scripts without keys, as such proxies do.
    Unknown,
}

impl Server {
    pub(crate) fn new(
        router: Router,
        clock: Clock,
        mode: ServerMode,
        prefix: &str,
        counter_ttl: Duration,
        required_replicas: u32,
    ) -> Self {
        Self {
            has_slots: AtomicBool::new(matches!(router, Router::Cluster(_))),
            router,
            prefix: prefix.to_owned(),
            clock,
            mode,
            required_replicas,
            scripts: Arc::new(Scripts::new(counter_ttl)),
            missing_pushes: MissingPushes::default(),
            in_doubt: InDoubtRequests::default(),
            is_checked: AtomicBool::new(false),
            spreads_slots: AtomicBool::new(false),
            sharding: OnceLock::new(),
        }
    }

    /// The first arguments of the scripts by which a holder may pass a lock on.
    fn holder_arguments<'a>(&self, claim: &'a Claim) -> [Argument<'a>; 4] {
        let [used, reserved] = self.give_back_arguments(claim);
        let value = Argument::Text(&claim.value);
        [value, Argument::Channel, used, reserved]
    }

    /// The result of [`to_give_back`](Self::to_give_back) as arguments, which are empty for `None`.
    fn give_back_arguments(&self, claim: &Claim) -> [Argument<'static>; 2] {
        match self.to_give_back(claim) {
            Some((used, reserved)) => [Argument::Number(used), Argument::Number(reserved)],
            None => [Argument::Text(""); 2],
        }
    }

    /// The last fencing token in use and the last reserved one, if there are tokens to give back.
    fn to_give_back(&self, claim: &Claim) -> Option<(u64, u64)> {
        match self.mode {
            ServerMode::Standalone => claim.reserved.to_give_back(),
            // The other members have reserved the tokens as well.
            ServerMode::Quorum => None,
        }
    }
}
