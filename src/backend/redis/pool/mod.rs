//! Keeps the connections to one server, one for each runtime, and replaces them.
//!
//! A multiplexed connection is driven by a task on the runtime that opened it, so every runtime
//! gets one of its own: the caller's, and the watchdog's. A connection is replaced when it
//! breaks, when it loses its login, when the server reports that it is no longer a master, and when
//! requests keep timing out. Requests in flight on the old connection may still get their replies.
//!
//! # Invariants
//!
//! * **C1** A connection is opened by a task of its runtime, never inside a caller's future: a
//!   future that is not polled delays no other caller, and a caller that gives up does not end an
//!   opening.
//! * **C2** Each runtime opens at most one connection at a time. The opening has a timeout of its
//!   own, even if its callers have less time: see [`Connector::open`].
//! * **C3** Openings that follow each other closely are spaced out, whatever ends the connections:
//!   see [`reconnect`]. The first opening after a quiet time is never delayed.
//! * **C4** A task of each runtime owns its connection, so the connection is dropped when the
//!   runtime ends. The runtime's entry is removed when another runtime gets one.
//! * **C5** Once another server is known to have replaced the one that the connections led to, the
//!   old one gets no more requests, except to clean up what may yet run there (P10). Requests in
//!   flight there are abandoned: a deposed server may hang, or continue as if nothing had happened.
//! * **C6** All connections lead to one server. A host name can move while a connection to the
//!   former server stays open: see [`Connections::check_same_server`].
//! * **C7** The replicas that a master lacks may follow a successor, to which the host name leads by
//!   now. So while requests find none, a connection is opened each second. It replaces the present one
//!   unless both are known to lead to the same server.
//! * **C8** A connection may have been dropped in silence while it was idle. So if its first reply after
//!   that is late, another one is opened. If the new one is open before the reply has come, it replaces the
//!   present one, whose requests are abandoned as in C5. A slow link or a server that hangs delays the
//!   opening as much as the reply, and so costs no request.

mod auth;
mod connector;
pub(crate) mod distinct_servers;
pub(crate) mod endpoint;
mod per_runtime;
mod reconnect;
pub(crate) mod restart_grace;
pub(crate) mod role;
pub(crate) mod scheme;
pub(crate) mod settings;
mod subscribe;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use redis::ConnectionInfo;
use tokio::runtime::{self, Handle};
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::backend::PushListener;
use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::health::report_not_opened;
use crate::backend::redis::pool::connector::Connector;
use crate::backend::redis::pool::endpoint::Endpoint;
use crate::backend::redis::pool::per_runtime::{Found, Opening, RuntimeConnection, reopen_after};
use crate::backend::redis::pool::settings::OpeningOptions;
use crate::backend::timeout::timeout_past_pauses;
use crate::error::Fault;
use crate::util::panic::catch_panic;

/// A connection that had a reply this recently counts as working, without a ping.
const MAX_IDLE_ON_CONNECT: Duration = Duration::from_millis(100);
/// The pauses between one replacement of all connections because of C6 and the next.
const FIRST_CHECK_PAUSE: Duration = Duration::from_secs(1);
const MAX_CHECK_PAUSE: Duration = Duration::from_secs(10 * 60);
/// The first reply after an idle time is late after this long, or after a quarter of the timeout if that is
/// less (C8). TCP repeats a lost packet after 200 ms.
const FIRST_REPLY_DUE: Duration = Duration::from_millis(250);

/// The connections to one server, one for each runtime.
pub(crate) struct Connections {
    pub(super) connector: Arc<Connector>,
    by_runtime: Mutex<HashMap<runtime::Id, Weak<RuntimeConnection>>>,
    /// Notifies that another server has replaced the one that the connections led to. Openings then
    /// start again.
    pub(super) moves: watch::Sender<()>,
    /// The pause before the next check of C6. It grows while the checks keep replacing the connections.
    check_pause: Mutex<Duration>,
}

/// Why the current runtime has no connection.
enum NotOpened {
    /// The opening failed, or took too long.
    Failed(Fault),
    /// No connection may be opened before this instant (C3). The fault ended the last one.
    TooEarly(Instant, Fault),
}

impl Connections {
    pub(crate) fn new(
        info: ConnectionInfo,
        endpoint: Box<dyn Endpoint>,
        listener: Arc<dyn PushListener>,
        options: OpeningOptions,
    ) -> Self {
        Self {
            connector: Arc::new(Connector::new(info, endpoint, listener, options)),
            by_runtime: Mutex::default(),
            moves: watch::Sender::default(),
            check_pause: Mutex::default(),
        }
    }

    /// The name of the server in messages: the first one, if the server can change.
    pub(super) fn server(&self) -> &Arc<str> {
        &self.connector.server
    }

    /// The name of the server that the connections lead to now.
    pub(crate) fn current_server(&self) -> Arc<str> {
        self.connector.current_server()
    }

    /// Abandons the connections to a server that the endpoint has replaced, even if that server still
    /// replies (C5).
    pub(crate) fn abandon_former_server(&self) {
        self.abandon(|connection| !self.connector.is_current(connection));
    }

    /// When the failover in progress is expected to have replaced the server. `None` if there is none.
    pub(crate) fn failover_ends_by(&self) -> Option<Instant> {
        self.connector.endpoint.failover_ends_by()
    }

    /// Closes the connections as soon as their last requests have ended.
    pub(crate) fn close(&self) {
        for (_, runtime) in self.all() {
            drop(runtime.take());
        }
    }

    /// The current runtime's connection, unless it is broken or may have to be replaced by a better one.
    pub(in crate::backend) fn ready(self: &Arc<Self>) -> Option<Arc<Connection>> {
        self.usable()
            .filter(|own| reopen_after(own, &self.connector).is_none())
            .inspect(|own| self.check_after_idle_time(own))
    }

    /// The current runtime's connection, unless it is broken or its requests are timing out.
    pub(in crate::backend) fn replying(&self) -> Option<Arc<Connection>> {
        self.usable().filter(|own| !own.health.is_silent())
    }

    /// The current runtime's connection, opened if there is none that works.
    pub(in crate::backend) async fn open(
        self: &Arc<Self>,
        deadline: Instant,
    ) -> Result<Arc<Connection>, Fault> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        self.open_after_backoff(deadline, timeout).await
    }

    /// Like `open`, but borrows the connection of another runtime if the current runtime's cannot be
    /// opened or is timing out. This is for requests that must reach the server. `timeout` is the whole
    /// timeout of the request.
    pub(in crate::backend) async fn open_or_borrow(
        self: &Arc<Self>,
        deadline: Instant,
        timeout: Duration,
    ) -> Result<Arc<Connection>, Fault> {
        if self.lender().is_none() {
            return self.open_after_backoff(deadline, timeout).await;
        }
        let now = Instant::now();
        let halfway = now + (deadline - now) / 2;
        let own = match self.try_open(halfway, timeout).await {
            Ok(own) if !own.health.is_silent() => return Ok(own),
            Ok(silent) => Ok(silent),
            Err(NotOpened::Failed(fault) | NotOpened::TooEarly(_, fault)) => Err(fault),
        };
        let Some(lender) = self.lender() else {
            return own;
        };
        if let Ok(silent) = own {
            silent.probe(self.connector.options.command_timeout);
        }
        self.check_after_idle_time(&lender);
        Ok(lender)
    }

    /// Makes sure that the current runtime has a connection, that the watchdog's runtime has one, and
    /// that the server replies over both.
    pub(crate) async fn connect(
        self: Arc<Self>,
        watchdog: &Handle,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let connections = Arc::clone(&self);
        let on_watchdog = async {
            // The caller's opening begins first, so that its connection has the lower number.
            yield_now().await;
            let task = watchdog.spawn(async move { connections.ensure_alive(deadline).await });
            // The watchdog's thread cannot end before the locker does.
            let joined = task.await;
            joined.unwrap_or_else(|_| Err(Fault::no_reply(self.server(), "no background thread")))
        };
        tokio::try_join!(self.ensure_alive(deadline), on_watchdog).map(drop)
    }

    async fn ensure_alive(self: &Arc<Self>, deadline: Instant) -> Result<(), Fault> {
        let connection = self.open(deadline).await?;
        match connection.ensure_alive(MAX_IDLE_ON_CONNECT, deadline).await {
            // It was closed or dropped while it was idle.
            Err(fault) if !fault.permanent && connection.is_broken() => {
                self.open(deadline).await.map(drop)
            }
            outcome => outcome,
        }
    }

    /// Like [`try_open`](Self::try_open), but waits until an opening is allowed (C3).
    async fn open_after_backoff(
        self: &Arc<Self>,
        deadline: Instant,
        timeout: Duration,
    ) -> Result<Arc<Connection>, Fault> {
        let mut moves = self.moves.subscribe();
        loop {
            moves.borrow_and_update();
            let allowed_at = match self.try_open(deadline, timeout).await {
                Ok(connection) => return Ok(connection),
                Err(NotOpened::TooEarly(next, fault)) if !fault.permanent && next < deadline => {
                    next
                }
                Err(NotOpened::Failed(fault) | NotOpened::TooEarly(_, fault)) => return Err(fault),
            };
            let _ = timeout_at(allowed_at, moves.changed()).await;
        }
    }

    /// Returns the current runtime's connection, and opens one if that is needed and allowed now.
    ///
    /// `timeout` is the whole timeout of the request, not what remains of it: a request does not
    /// become more urgent by waiting (C3).
    async fn try_open(
        self: &Arc<Self>,
        deadline: Instant,
        timeout: Duration,
    ) -> Result<Arc<Connection>, NotOpened> {
        let own = self.own();
        loop {
            let mut opening = match own.find(&self.connector, timeout, || self.begin_opening(&own))
            {
                Found::Connection(connection) => {
                    self.check_after_idle_time(&connection);
                    return Ok(connection);
                }
                Found::Opening(opening) => opening,
                Found::TooEarly(next, fault) => return Err(NotOpened::TooEarly(next, fault)),
            };
            let opened = timeout_past_pauses(deadline, opening.wait_for(Option::is_some));
            let Some(opened) = opened.await else {
                let fault = Fault::no_reply(self.server(), "no connection in time");
                return Err(NotOpened::Failed(fault));
            };
            // The sender is dropped without an outcome if the runtime of the opening is about to end.
            if let Some(outcome) = opened.ok().and_then(|opened| opened.clone()) {
                return outcome.map_err(NotOpened::Failed);
            }
        }
    }

    /// If a connection that is about to be used was idle, begins to open another when no reply comes (C8).
    fn check_after_idle_time(self: &Arc<Self>, connection: &Connection) {
        if !connection.health.is_idle_for_long() {
            return;
        }
        let timeout = self.connector.options.command_timeout;
        let due = FIRST_REPLY_DUE.min(timeout / 4);
        let due = due.max(2 * connection.health.round_trip());
        let (this, number, sent) = (Arc::downgrade(self), connection.number(), Instant::now());
        connection.transport.runtime.spawn(async move {
            // A pause of this process adds no time: a reply that waits unread is still ahead of the opening.
            sleep_until(sent + due).await;
            let Some(this) = this.upgrade() else {
                return;
            };
            let Some(connection) = this.usable().filter(|own| own.number() == number) else {
                return;
            };
            connection.health.expect_reply_after(sent);
            if connection.health.is_overdue() {
                // The caller may no longer wait for its reply.
                connection.probe(timeout);
                let own = this.own();
                own.find(&this.connector, timeout, || this.begin_opening(&own));
            }
        });
    }

    /// Opens the current runtime's connection in a task of its own (C1).
    fn begin_opening(self: &Arc<Self>, own: &Arc<RuntimeConnection>) -> Opening {
        let (sender, opening) = watch::channel(None);
        let own = Arc::clone(own);
        let connector = Arc::clone(&self.connector);
        let moves = self.moves.subscribe();
        let connections = Arc::downgrade(self);
        tokio::spawn(async move {
            let former = own.usable().map(|former| former.number());
            let opened = own.open(&connector, moves).await;
            // C6 is checked even if a waker panics: the wakers of callers may be the user's code.
            catch_panic(|| sender.send(Some(opened.clone())));
            // The check of C6 below can outlive the locker, so this task must not keep a connection open.
            drop((own, connector, sender));
            match opened {
                // The new connection was no better, so the former one was kept (C7, C8).
                Ok(kept) if Some(kept.number()) == former => {}
                Ok(connection) => {
                    connection.health.report_opened();
                    let newest = Arc::downgrade(&connection);
                    drop(connection);
                    Self::check_same_server(connections, newest).await;
                }
                Err(fault) => report_not_opened(fault),
            }
        });
        opening
    }

    /// The current runtime's connection, unless it is broken.
    fn usable(&self) -> Option<Arc<Connection>> {
        let runtimes = self.by_runtime.lock();
        let own = runtimes.get(&Handle::current().id())?.upgrade()?;
        drop(runtimes);
        own.usable()
    }

    /// The current runtime's entry, created if there is none.
    fn own(&self) -> Arc<RuntimeConnection> {
        let id = Handle::current().id();
        let mut runtimes = self.by_runtime.lock();
        if let Some(own) = runtimes.get(&id).and_then(Weak::upgrade) {
            return own;
        }
        // C4
        runtimes.retain(|_, other| other.strong_count() > 0);
        let own = Arc::<RuntimeConnection>::default();
        runtimes.insert(id, Arc::downgrade(&own));
        drop(runtimes);
        let owned = Arc::clone(&own);
        let mut moves = self.moves.subscribe();
        tokio::spawn(async move {
            // `changed` fails when `Connections` is dropped. Until then, this task keeps the entry alive.
            while moves.changed().await.is_ok() {}
            drop(owned);
        });
        own
    }

    /// Copies the entries of all runtimes out of the lock. If a runtime ends meanwhile, the caller
    /// drops the last handle of that runtime's connection, and the drop emits an event.
    fn all(&self) -> Vec<(runtime::Id, Arc<RuntimeConnection>)> {
        let runtimes = self.by_runtime.lock();
        runtimes
            .iter()
            .filter_map(|(id, connection)| Some((*id, connection.upgrade()?)))
            .collect()
    }

    /// The most recently active connection of another runtime, unless it is timing out.
    fn lender(&self) -> Option<Arc<Connection>> {
        self.latest_other(|connection| !connection.health.is_silent())
    }

    /// The most recently active connection of another runtime that `matches`. Connections that are
    /// timing out come last.
    fn latest_other(&self, matches: impl Fn(&Arc<Connection>) -> bool) -> Option<Arc<Connection>> {
        let here = Handle::current().id();
        let all = self.all().into_iter();
        let others = all.filter(|(runtime, _)| *runtime != here);
        others
            .filter_map(|(_, other)| other.usable())
            .filter(matches)
            .max_by_key(|other| (!other.health.is_silent(), other.health.last_reply()))
    }

    /// Abandons the connections that lead to a former server, even if that server still replies (C5).
    fn abandon(&self, is_former: impl Fn(&Connection) -> bool) {
        for (_, runtime) in self.all() {
            if let Some(former) = runtime.take_former(&is_former) {
                // Wakes the requests in flight, whose wakers may be the user's code.
                catch_panic(|| former.health.set_abandoned("it is no longer the master"));
            }
        }
        catch_panic(|| self.moves.send_replace(()));
        // The new server may not have the keys of leases that were granted by the former one.
        self.connector.listener.pushes_missed(None);
    }

    /// Abandons the other connections if a new one leads to another server (C6).
    ///
    /// The result can be wrong for a long time: a service may count its subscribers differently from
    /// Redis, and name servers may contradict each other. So the pauses between such replacements grow.
    async fn check_same_server(this: Weak<Self>, newest: Weak<Connection>) {
        let Some(pause) = this.upgrade().map(|this| *this.check_pause.lock()) else {
            return;
        };
        if !pause.is_zero() {
            sleep(pause).await;
        }
        let (Some(this), Some(newest)) = (this.upgrade(), newest.upgrade()) else {
            return;
        };
        match this.compare_servers(&newest).await {
            Comparison::SameServer => *this.check_pause.lock() = Duration::ZERO,
            Comparison::AnotherMaster => {
                *this.check_pause.lock() = (pause * 2).clamp(FIRST_CHECK_PAUSE, MAX_CHECK_PAUSE);
                this.abandon(|connection| connection.number() != newest.number());
            }
            Comparison::Unknown => {}
        }
    }

    /// Finds out whether a new connection leads to the server of another runtime's connection.
    ///
    /// The new connection publishes a message to the other connection's channel, and the server replies
    /// whether a client received the message. Nothing is sent over the other connection, because it may
    /// lead to a former server that hangs.
    async fn compare_servers(&self, newest: &Connection) -> Comparison {
        // A cluster's connections are not compared: its servers redirect, and the slot of a channel can
        // move.
        let is_comparable =
            |other: &Arc<Connection>| other.gets_grants && !other.channel.contains('{');
        let Some(other) = self.latest_other(is_comparable) else {
            return Comparison::Unknown;
        };
        let deadline = Instant::now() + self.connector.options.command_timeout;
        match newest.shares_server_with(&other, deadline).await {
            Some(true) => return Comparison::SameServer,
            Some(false) => {}
            None => return Comparison::Unknown,
        }
        // Some services do not count subscribers as Redis does. So "no receiver" proves nothing unless
        // the new connection is counted on its own channel.
        if newest.shares_server_with(newest, deadline).await != Some(true) {
            return Comparison::Unknown;
        }
        // A host name can also lead to replicas, or still to a former master. If the user may not ask
        // for the role, the fault is permanent, and the new server counts as a master.
        match role::ensure_master(newest, deadline).await {
            Err(fault) if !fault.permanent => Comparison::Unknown,
            _ => Comparison::AnotherMaster,
        }
    }
}

/// Where a new connection leads, compared with the others (C6).
enum Comparison {
    SameServer,
    AnotherMaster,
    Unknown,
}
