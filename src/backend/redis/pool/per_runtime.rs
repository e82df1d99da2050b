//! Opens one runtime's connection, and replaces it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::pool::connector::Connector;
use crate::backend::redis::pool::reconnect::{
    DisconnectCounter, ReconnectBackoff, report_disconnects,
};
use crate::error::Fault;
use crate::util::panic::catch_panic;

/// How long a provisional connection is used before the next attempt to open a better one.
const PROVISIONAL_LIFETIME: Duration = Duration::from_secs(60);
/// How often to open a connection that may lead to the successor of a master without replicas (C7), log
/// in with the permissions that the present one lacks, or replace one that is overdue (C8).
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// For a connection that works, but may have to be replaced: the time from the last opening to the
/// next. `None` if a new connection would be no better.
pub(super) fn reopen_after(connection: &Connection, connector: &Connector) -> Option<Duration> {
    // Sentinels and clusters announce a successor under its own address.
    let health = &connection.health;
    let may_have_moved = health.may_be_deposed() && !connector.is_announced();
    if may_have_moved || health.has_outdated_login() || health.is_overdue() {
        Some(RECHECK_INTERVAL)
    } else {
        connection.is_provisional.then_some(PROVISIONAL_LIFETIME)
    }
}

/// The connection of one runtime, if it has one.
#[derive(Default)]
pub(super) struct RuntimeConnection {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    current: Option<Arc<Connection>>,
    /// The outcome of the last opening, or of the one in progress.
    opening: Option<Opening>,
    backoff: ReconnectBackoff,
    disconnects: DisconnectCounter,
}

/// Receives the outcome of an opening, which is `None` while the opening is under way.
pub(super) type Opening = watch::Receiver<Option<Result<Arc<Connection>, Fault>>>;

/// What a caller that needs a connection gets.
pub(super) enum Found {
    Connection(Arc<Connection>),
    /// A connection is being opened.
    Opening(Opening),
    /// No connection may be opened before this instant (C3); the fault says why one is needed.
    TooEarly(Instant, Fault),
}

impl RuntimeConnection {
    /// The connection, unless it is broken.
    pub(super) fn usable(&self) -> Option<Arc<Connection>> {
        self.state.lock().usable()
    }

    /// Removes the connection. It closes when its last request has ended.
    pub(super) fn take(&self) -> Option<Arc<Connection>> {
        self.state.lock().take_if(|_| true)
    }

    /// Removes the connection if it leads to a former server: its requests have to be abandoned (C5).
    /// The next opening is not delayed.
    pub(super) fn take_former(
        &self,
        is_former: impl FnOnce(&Connection) -> bool,
    ) -> Option<Arc<Connection>> {
        let mut state = self.state.lock();
        state.backoff = ReconnectBackoff::default();
        state.take_if(is_former)
    }

    /// Returns the connection, or what a caller that needs one has to wait for. Calls `begin_opening`
    /// if a connection is needed and may be opened now (C2, C3).
    pub(super) fn find(
        &self,
        connector: &Connector,
        timeout: Duration,
        begin_opening: impl FnOnce() -> Opening,
    ) -> Found {
        let now = Instant::now();
        let mut state = self.state.lock();
        let usable = state.usable();
        if let Some(connection) = &usable {
            let is_due_for_replacement = reopen_after(connection, connector)
                .is_some_and(|time| state.backoff.had_no_opening_for(now, time));
            if !is_due_for_replacement {
                return Found::Connection(Arc::clone(connection));
            }
        }
        let found = if let Some(opening) = &state.opening
            && is_under_way(opening)
        {
            Found::Opening(opening.clone())
        } else if let Some(next) = state.backoff.paused_until(now, timeout) {
            Found::TooEarly(next, state.last_fault(&connector.server))
        } else {
            state.backoff.begin(now);
            let opening = begin_opening();
            state.opening = Some(opening.clone());
            Found::Opening(opening)
        };
        // A connection that is due for replacement is used until the new one is open.
        usable.map_or(found, Found::Connection)
    }

    /// Opens a connection and replaces the previous one, unless the new one is no better (C7, C8).
    /// Starts again if the server is replaced during the opening.
    pub(super) async fn open(
        &self,
        connector: &Connector,
        mut moves: watch::Receiver<()>,
    ) -> Result<Arc<Connection>, Fault> {
        loop {
            let connection = tokio::select! {
                biased;
                opened = connector.open() => Arc::new(opened?),
                Ok(()) = moves.changed() => continue,
            };
            if let Some(kept) = self.keep_beside(&connection, connector).await {
                return Ok(kept);
            }
            let mut state = self.state.lock();
            if connector.is_current(&connection) {
                connection.health.set_opened();
                let former = state.current.replace(Arc::clone(&connection));
                let broken_by = former.as_ref().and_then(|former| former.health.broken_by());
                if let Some(fault) = broken_by.cloned()
                    && let Some(time) = state.disconnects.add(Instant::now())
                {
                    tokio::spawn(async move { report_disconnects(time, fault) });
                }
                drop(state);
                if let Some(former) = former
                    && former.health.is_overdue()
                    && !former.is_broken()
                {
                    // Wakes the requests in flight, whose wakers may be the user's code.
                    let why = "no answer over a connection that was idle";
                    catch_panic(|| former.health.set_abandoned(why));
                }
                return Ok(connection);
            }
        }
    }

    /// Returns the current connection if its late reply has come (C8), or if its master has no replicas and
    /// the `new` one leads to the same server (C7). Switching would do harm: on the new connection, an
    /// acquire could overtake the release of its last attempt, and find the lock taken (P13).
    async fn keep_beside(
        &self,
        new: &Connection,
        connector: &Connector,
    ) -> Option<Arc<Connection>> {
        let current = self.usable()?;
        if reopen_after(&current, connector).is_none() {
            return Some(current);
        }
        let health = &current.health;
        if current.is_provisional || health.has_outdated_login() || health.is_overdue() {
            return None;
        }
        let deadline = Instant::now() + connector.options.command_timeout;
        let is_same_server = new.shares_server_with(&current, deadline).await?;
        current.health.set_may_be_deposed(!is_same_server);
        (is_same_server && !current.is_broken()).then_some(current)
    }
}

impl State {
    fn usable(&self) -> Option<Arc<Connection>> {
        self.current
            .as_ref()
            .filter(|current| !current.is_broken())
            .cloned()
    }

    fn take_if(&mut self, predicate: impl FnOnce(&Connection) -> bool) -> Option<Arc<Connection>> {
        let taken = self.current.take_if(|own| predicate(own))?;
        // The outcome of the last opening holds the connection too, and would keep it open.
        self.opening.take_if(|opening| !is_under_way(opening));
        Some(taken)
    }

    /// Why there is no connection.
    fn last_fault(&self, server: &Arc<str>) -> Fault {
        if let Some(opening) = &self.opening
            && let Some(Err(fault)) = &*opening.borrow()
        {
            return fault.clone();
        }
        let current = self.current.as_ref();
        let broken_by = current.and_then(|current| current.health.broken_by().cloned());
        broken_by.unwrap_or_else(|| Fault::no_reply(server, "connections keep breaking"))
    }
}

fn is_under_way(opening: &Opening) -> bool {
    // The sender is dropped if the task of the opening has ended without an outcome.
    opening.borrow().is_none() && opening.has_changed().is_ok()
}
