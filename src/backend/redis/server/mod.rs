//! Defines `Server`, which stores locks on a single Redis server or on the masters of a cluster.
//!
//! `backend.rs` dispatches each `Backend` method to its file in `operations/`, which sends a script through
//! `call.rs`. `checks/` decides whether the server may grant locks at all.

mod backend;
mod batch;
pub(crate) mod call;
mod checks;
mod failover;
mod in_doubt;
mod masters;
mod operations;
mod reply;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use crate::backend::Claim;
use crate::backend::redis::connection::push::MissingPushes;
use crate::backend::redis::dial::settings::ConnectOptions;
use crate::backend::redis::router::Router;
use crate::backend::redis::script::{Argument, Scripts, ServerMode};
use crate::backend::redis::server::in_doubt::InDoubtRequests;
use crate::backend::redis::vetting::layout::Layout;
use crate::util::clock::Clock;

/// The backend for one Redis deployment.
pub(crate) struct Server {
    pub(super) router: Router,
    pub(super) prefix: String,
    clock: Clock,
    mode: ServerMode,
    options: ConnectOptions,
    scripts: Arc<Scripts>,
    missing_pushes: MissingPushes,
    in_doubt: InDoubtRequests,
    /// Whether the checks at connect time have passed.
    is_checked: AtomicBool,
}

impl Server {
    pub(crate) fn new(
        router: Router,
        clock: Clock,
        mode: ServerMode,
        prefix: &str,
        counter_ttl: Duration,
        options: &ConnectOptions,
    ) -> Self {
        if let Router::Cluster(_) = router {
            options.layout.raise_to(Layout::SpreadSlots);
        }
        Self {
            router,
            prefix: prefix.to_owned(),
            clock,
            mode,
            options: options.clone(),
            scripts: Arc::new(Scripts::new(counter_ttl)),
            missing_pushes: MissingPushes::default(),
            in_doubt: InDoubtRequests::default(),
            is_checked: AtomicBool::new(false),
        }
    }

    fn layout(&self) -> Layout {
        self.options.layout.get()
    }

    /// Returns the leading arguments for the scripts that may pass a lock on to a waiter.
    fn holder_arguments<'a>(&self, claim: &'a Claim) -> [Argument<'a>; 4] {
        let [used, reserved] = self.give_back_arguments(claim);
        let value = Argument::Text(&claim.value);
        [value, Argument::Channel, used, reserved]
    }

    /// Converts the result of [`to_give_back`](Self::to_give_back) into script arguments. `None`
    /// becomes two empty strings.
    fn give_back_arguments(&self, claim: &Claim) -> [Argument<'static>; 2] {
        match self.to_give_back(claim) {
            Some((used, reserved)) => [Argument::Number(used), Argument::Number(reserved)],
            None => [Argument::Text(""); 2],
        }
    }

    /// If the claim has unused fencing tokens to give back, returns the last token it used and the
    /// last one it reserved.
    fn to_give_back(&self, claim: &Claim) -> Option<(u64, u64)> {
        match self.mode {
            ServerMode::Standalone => claim.reserved.to_give_back(),
            // The other quorum members have reserved the same tokens, so they can't be given back.
            ServerMode::Quorum => None,
        }
    }
}
