//! Checks that a new connection goes to the same server as the others (C6).
//!
//! Unless both have the same `run_id`, the new connection publishes to another connection's channel, and
//! the server reports whether any client received the message.
//!
//! The check runs on the new connection's runtime, which may only exist for a single call. It
//! therefore has to start early and take few round trips.
//!
//! A different master usually means that the address has moved. It can also mean that the address
//! leads to two unrelated masters, which we cannot tell apart, so the check logs a warning.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{join_all, join3, select_ok};
use tokio::time::{Instant, sleep_until, timeout};

use crate::backend::redis::connection::Connection;
use crate::backend::redis::pool::{CheckPause, Connections};
use crate::backend::redis::vetting::facts::Role;
use crate::telemetry::events::event;

const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(10 * 60);

/// The other connections, if a new one has reached another master.
struct Others {
    /// The IDs of those that are known to go to the new connection's server.
    current: Vec<u64>,
    /// Those that are known not to.
    differing: Vec<Arc<Connection>>,
}

impl Connections {
    /// Abandons the other connections if the newest one goes to a different server.
    pub(super) async fn check_same_server(this: Weak<Self>, newest: Weak<Connection>) {
        let Some(pause) = this.upgrade().map(|this| *this.check_pause.lock()) else {
            return;
        };
        if let Some(pause) = pause.filter(|pause| pause.end > Instant::now()) {
            sleep_until(pause.end).await;
        }
        let (Some(this), Some(newest)) = (this.upgrade(), newest.upgrade()) else {
            return;
        };
        let Some(other) = this.latest_other(is_comparable) else {
            return;
        };
        let deadline = Instant::now() + this.connector.options.command_timeout;
        let is_same = newest.is_same_server(&other, deadline).await;
        drop(other);
        if is_same == Some(true) {
            *this.check_pause.lock() = None;
        }
        // The channel of a closed connection has no subscriber either, and we may not have noticed that it
        // has closed.
        if is_same == Some(false)
            && let Some(others) = this.compare_with_each(&newest, deadline).await
        {
            let length = pause.map_or(FIRST_PAUSE, |pause| MAX_PAUSE.min(pause.length * 2));
            let end = Instant::now() + length;
            *this.check_pause.lock() = Some(CheckPause { length, end });
            let why = "a newer connection to the same address seems to reach another master";
            let is_current = |id| id == newest.id() || others.current.contains(&id);
            this.abandon(why, |other| !is_current(other.id()));
            this.warn_if_open(&others.differing).await;
        }
    }

    /// Warns about different masters if one of the abandoned connections still replies. Otherwise,
    /// they may just have been closed while their runtimes were idle, blocked or shutting down.
    async fn warn_if_open(&self, abandoned: &[Arc<Connection>]) {
        let pings = abandoned.iter().map(|old| Box::pin(old.ping_unrecorded()));
        let any_reply = timeout(self.connector.options.command_timeout, select_ok(pings));
        if matches!(any_reply.await, Ok(Ok(_))) && self.different_masters_warning.allows(()) {
            report_different_masters(Arc::clone(abandoned[0].server()));
        }
    }

    async fn compare_with_each(&self, newest: &Connection, deadline: Instant) -> Option<Others> {
        let all = self.all().into_iter();
        let others = all
            .filter_map(|(_, other)| other.usable())
            .filter(|other| other.id() != newest.id() && is_comparable(other));
        let (mut compared, is_counted, role) = join3(
            join_all(others.map(async |other| {
                let is_same = newest.is_same_server(&other, deadline).await;
                (other, is_same)
            })),
            newest.reaches_channel_of(newest, deadline),
            newest.fetch_role(deadline),
        )
        .await;
        // Some services count subscribers differently from Redis, so "no receivers" proves nothing
        // unless the new connection is counted on its own channel.
        is_counted.filter(|is_counted| *is_counted)?;
        // A host name can also point to a replica, or still point to an old master. If the server does
        // not tell, we assume that it is a master.
        if !matches!(role, Ok(Some(Role::Master) | None)) {
            return None;
        }
        compared.retain(|(other, _)| !other.is_broken());
        let differing = compared.extract_if(.., |(_, is_same)| *is_same == Some(false));
        let differing: Vec<_> = differing.map(|(other, _)| other).collect();
        compared.retain(|(_, is_same)| *is_same == Some(true));
        let current = compared.iter().map(|(other, _)| other.id()).collect();
        (!differing.is_empty()).then_some(Others { current, differing })
    }
}

fn report_different_masters(server: Arc<str>) {
    event!(
        warn,
        "different_masters",
        %server,
        "two connections to one address seem to reach different masters: this is expected \
         once after a failover or a switch of the address, but otherwise a lock can have two \
         holders"
    );
}

/// Returns `true` if publishing to the connection's channel shows which server it goes to. That
/// excludes cluster connections, because nodes redirect requests and a channel's slot can move.
fn is_comparable(connection: &Arc<Connection>) -> bool {
    connection.receives_grants && !connection.channel.contains('{')
}
