//! Finds a connection to the server that has a key.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::failure::Redirection;
use crate::backend::redis::pool::Connections;
use crate::backend::{BackendFuture, PushListener};
use crate::error::{Fault, RefusalReason};

/// The pause before the same server is tried again after a failure. The pause ends early if the server
/// is replaced.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How often to refresh the slot map while the known server of a key cannot be reached.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// The shortest pause before a request is sent again after a cluster has refused it.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Knows which server has a key.
pub(crate) enum Router {
    /// One server has all keys.
    One(Arc<Connections>),
    /// Each key is on the server that has its slot.
    Cluster(Arc<dyn ClusterServers>),
}

/// The servers of a cluster, as far as they are known.
pub(crate) trait ClusterServers: Send + Sync + 'static {
    /// The name of the cluster in messages.
    fn name(&self) -> &Arc<str>;

    fn signals(&self) -> &Arc<dyn PushListener>;

    /// Makes sure that the servers can be reached from the current runtime and from the watchdog.
    fn connect<'a>(&'a self, watchdog: &'a Handle, deadline: Instant) -> BackendFuture<'a, ()>;

    /// The connections to the server that has the key, as far as is known.
    fn owner_of(&self, key: &str) -> Result<Arc<Connections>, Fault>;

    /// The connections to any server that replies to the current runtime. The server that has the key
    /// is preferred.
    fn any(&self, key: &str) -> Option<Arc<Connections>>;

    /// Notifies when [`owner_of`](Self::owner_of) may return another server than before.
    fn changes(&self) -> watch::Receiver<()>;

    /// Refreshes the slot map in the background, because it may be out of date.
    fn refresh(&self);

    /// Records that the server named `by` has redirected a request for the key. Returns the connections
    /// to the target.
    fn redirected(&self, key: &str, to: &Redirection, by: &str) -> Arc<Connections>;
}

/// Which connection a request may use.
#[derive(Clone, Copy)]
pub(in crate::backend) enum ConnectionChoice {
    /// The current runtime's connection.
    Own,
    /// Any runtime's connection, for a request that must reach the server. `timeout` is the whole
    /// timeout of the request.
    Any { timeout: Duration },
}

impl ConnectionChoice {
    /// A connection that can be used at once.
    fn ready(self, connections: &Arc<Connections>) -> Option<Arc<Connection>> {
        match self {
            Self::Own => connections.ready(),
            Self::Any { .. } => connections.ready().filter(|own| !own.health.is_silent()),
        }
    }

    /// Opens a connection if there is none to use. If another server can replace the current one,
    /// retries until the deadline.
    async fn open(
        self,
        connections: &Arc<Connections>,
        deadline: Instant,
    ) -> Result<Arc<Connection>, Fault> {
        let mut moves = connections.moves.subscribe();
        loop {
            moves.borrow_and_update();
            let opened = match self {
                Self::Own => connections.open(deadline).await,
                Self::Any { timeout } => connections.open_or_borrow(deadline, timeout).await,
            };
            let fault = match opened {
                Err(fault) if !fault.permanent && connections.connector.may_move() => fault,
                opened => return opened,
            };
            let retry_at = Instant::now() + RETRY_PAUSE;
            if retry_at >= deadline {
                return Err(fault);
            }
            let _ = timeout_at(retry_at, moves.changed()).await;
        }
    }
}

impl Router {
    /// The name, in messages, of the server that is used now, or of the cluster.
    pub(crate) fn current_server(&self) -> Arc<str> {
        match self {
            Self::One(connections) => connections.current_server(),
            Self::Cluster(cluster) => Arc::clone(cluster.name()),
        }
    }

    pub(crate) fn signals(&self) -> &Arc<dyn PushListener> {
        match self {
            Self::One(connections) => &connections.connector.listener,
            Self::Cluster(cluster) => cluster.signals(),
        }
    }

    pub(crate) async fn connect(&self, watchdog: &Handle, deadline: Instant) -> Result<(), Fault> {
        match self {
            Self::One(connections) => Arc::clone(connections).connect(watchdog, deadline).await,
            Self::Cluster(cluster) => cluster.connect(watchdog, deadline).await,
        }
    }

    /// A connection to the server that has the key.
    pub(in crate::backend) async fn get(
        &self,
        key: &str,
        choice: ConnectionChoice,
        deadline: Instant,
    ) -> Result<Arc<Connection>, Fault> {
        // Boxed, so that rarely needed state does not enlarge the future of every request.
        match self {
            Self::One(connections) => match choice.ready(connections) {
                Some(ready) => Ok(ready),
                None => Box::pin(choice.open(connections, deadline)).await,
            },
            Self::Cluster(cluster) => {
                match cluster
                    .owner_of(key)
                    .ok()
                    .and_then(|known| choice.ready(&known))
                {
                    Some(ready) => Ok(ready),
                    None => Box::pin(find_in_cluster(&**cluster, key, choice, deadline)).await,
                }
            }
        }
    }

    /// A connection to any server that can be reached. The server that has the key is preferred.
    pub(in crate::backend) async fn any(
        &self,
        key: &str,
        deadline: Instant,
    ) -> Result<Arc<Connection>, Fault> {
        if let Self::Cluster(cluster) = self
            && let Some(ready) = cluster.any(key).and_then(|known| known.ready())
        {
            return Ok(ready);
        }
        self.get(key, ConnectionChoice::Own, deadline).await
    }

    /// A connection to the server that a request was redirected to.
    pub(in crate::backend) async fn follow(
        &self,
        key: &str,
        to: &Redirection,
        by: &Connection,
        choice: ConnectionChoice,
        deadline: Instant,
    ) -> Result<Arc<Connection>, Fault> {
        let Self::Cluster(cluster) = self else {
            return Err(one_of_a_cluster(by));
        };
        let named = cluster.redirected(key, to, by.server());
        match choice.ready(&named) {
            Some(ready) => Ok(ready),
            None if to.is_ask => choice.open(&named, deadline).await,
            // The slot may move on to yet another server before this one can be reached.
            None => find_in_cluster(&**cluster, key, choice, deadline).await,
        }
    }

    /// Waits for the connection that replaces one that still works. Returns `None` if there is none by the
    /// deadline.
    pub(in crate::backend) async fn replacement_of(
        &self,
        former: &Connection,
        key: &str,
        choice: ConnectionChoice,
        deadline: Instant,
    ) -> Option<Arc<Connection>> {
        while Instant::now() < deadline {
            // The first call begins the opening.
            let current = self.get(key, choice, deadline).await.ok()?;
            if current.number() != former.number() {
                return Some(current);
            }
            sleep(MIN_RETRY_PAUSE).await;
        }
        None
    }

    /// How much longer a failover that is about to replace the master may take. Always `None` for a
    /// cluster, whose masters pause their clients themselves during a manual failover.
    pub(in crate::backend) fn failover_left(&self) -> Option<Duration> {
        let Self::One(connections) = self else {
            return None;
        };
        Some(connections.failover_ends_by()? - Instant::now())
    }

    /// Waits until a failover has replaced the master, or is overdue.
    pub(in crate::backend) async fn wait_for_failover(
        &self,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let Self::One(connections) = self else {
            return Ok(());
        };
        let mut moves = connections.moves.subscribe();
        while let Some(end) = connections.failover_ends_by() {
            if Instant::now() >= deadline {
                let server = connections.current_server();
                return Err(Fault::no_reply(&server, "a failover is under way"));
            }
            let _ = timeout_at(end.min(deadline), moves.changed()).await;
        }
        Ok(())
    }

    /// After a cluster could not serve a key, waits until the slot map changes or a pause is over.
    /// Returns whether there is time for a retry.
    pub(in crate::backend) async fn wait_to_retry(&self, deadline: Instant) -> bool {
        let Self::Cluster(cluster) = self else {
            return false;
        };
        let retry_at = Instant::now() + RETRY_PAUSE;
        if retry_at >= deadline {
            return false;
        }
        let mut changes = cluster.changes();
        cluster.refresh();
        // Servers that redirect to each other change the slot map with each reply, which ends the wait
        // below at once. Without this sleep, the request would spin.
        sleep(MIN_RETRY_PAUSE).await;
        let _ = timeout_at(retry_at, changes.changed()).await;
        true
    }
}

/// The fault for a locker that expects a single server, but is connected to one of a cluster's masters.
pub(super) fn one_of_a_cluster(connection: &Connection) -> Fault {
    let text = "the server belongs to a Redis Cluster, where others have some of the keys: \
                connect with `Locker::cluster` or a redis+cluster:// url";
    connection
        .refusal(text.to_owned())
        .because(RefusalReason::WrongUrl)
}

/// Opens a connection to the server of a cluster that has the key. Starts again if the key moves to
/// another server during the opening.
async fn find_in_cluster(
    cluster: &dyn ClusterServers,
    key: &str,
    choice: ConnectionChoice,
    deadline: Instant,
) -> Result<Arc<Connection>, Fault> {
    let mut changes = cluster.changes();
    loop {
        changes.borrow_and_update();
        let known = cluster.owner_of(key);
        let known = known.as_ref();
        if known.ok().and_then(|known| known.replying()).is_none() {
            cluster.refresh();
        }
        let open = async { choice.open(known.map_err(Fault::clone)?, deadline).await };
        let fault = tokio::select! {
            biased;
            connection = open => match connection {
                Err(fault) if !fault.permanent => fault,
                connection => return connection,
            },
            () = owner_changed(cluster, key, known.ok(), &mut changes) => continue,
        };
        let retry_at = Instant::now() + RETRY_PAUSE;
        if retry_at >= deadline {
            return Err(fault);
        }
        let _ = timeout_at(retry_at, changes.changed()).await;
    }
}

/// Waits until the key has another owner than `known`, and keeps refreshing the slot map meanwhile.
/// Without a known owner, any change of the map ends the wait.
async fn owner_changed(
    cluster: &dyn ClusterServers,
    key: &str,
    known: Option<&Arc<Connections>>,
    changes: &mut watch::Receiver<()>,
) {
    loop {
        // `changed` cannot fail: the cluster is borrowed, and its sender with it.
        while timeout(REFRESH_INTERVAL, changes.changed()).await.is_err() {
            cluster.refresh();
        }
        let Some(known) = known else {
            return;
        };
        if cluster
            .owner_of(key)
            .is_ok_and(|owner| !Arc::ptr_eq(known, &owner))
        {
            return;
        }
    }
}
