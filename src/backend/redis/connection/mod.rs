//! Sends requests over one connection to a server.
//!
//! [`dial`] opens the stream, and [`transport`] passes commands to it. [`health`] awaits each reply, and
//! notices when the connection has to be replaced. [`batch`] combines the requests of several tasks,
//! [`push`] receives notifications, and [`replicas`] waits until writes are replicated.

pub(crate) mod batch;
mod data_age;
pub(crate) mod dial;
pub(crate) mod error_class;
pub(crate) mod failure;
pub(crate) mod health;
pub(crate) mod login;
pub(crate) mod push;
pub(crate) mod replicas;
pub(crate) mod server_error;
pub(crate) mod transport;

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use redis::{Cmd, Value};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::backend::redis::connection::batch::Batches;
use crate::backend::redis::connection::data_age::DataAge;
use crate::backend::redis::connection::dial::Dialled;
use crate::backend::redis::connection::error_class::is_forbidden;
use crate::backend::redis::connection::failure::Failure;
use crate::backend::redis::connection::health::Health;
use crate::backend::redis::connection::replicas::RequiredReplicas;
use crate::backend::redis::connection::transport::{Transport, reply_to};
use crate::backend::redis::script::SentInFull;
use crate::error::Fault;

/// A connection and its health.
pub(crate) struct Connection {
    pub(super) transport: Transport,
    pub(super) batches: Arc<Batches>,
    /// The task that drives the connection, unless redis-rs owns that task. Aborted on drop.
    _driver: Option<AbortOnDropHandle<()>>,
    pub(super) health: Arc<Health>,
    /// The channel on which grants reach this connection.
    pub(super) channel: String,
    pub(super) speaks_resp3: bool,
    /// Whether the server sends the notifications of changes that it is asked for.
    pub(super) tracks: bool,
    /// Whether the server sends grants over this connection.
    pub(super) gets_grants: bool,
    /// Whether a later opening may get a better connection: the refusal of RESP3 may have been a
    /// temporary fault, the slot of the channel has moved, or the server had no memory left for a
    /// subscription.
    pub(super) is_provisional: bool,
    pub(super) sent_in_full: SentInFull,
    data_age: DataAge,
    /// When the server may begin to grant locks (P15). `None` without `restart_grace`.
    pub(super) grace_end: Option<Instant>,
    /// The replicas that have to confirm a lease (P14).
    pub(super) required_replicas: Option<RequiredReplicas>,
    /// The channel to the task that sends `WAIT`, which the first caller starts. Each caller passes the
    /// sender for its own result.
    replica_callers: OnceLock<mpsc::UnboundedSender<oneshot::Sender<Result<(), Fault>>>>,
}

impl Connection {
    /// Wraps a stream that the current runtime drives. The server was not asked for pushes yet.
    pub(super) fn new(
        dialled: Dialled,
        health: Arc<Health>,
        channel: String,
        speaks_resp3: bool,
    ) -> Self {
        let transport = Transport::new(dialled.stream);
        Self {
            batches: Batches::new(transport.clone(), Arc::clone(&health)),
            transport,
            _driver: dialled.driver,
            health,
            channel,
            speaks_resp3,
            tracks: false,
            gets_grants: false,
            is_provisional: false,
            sent_in_full: SentInFull::default(),
            data_age: DataAge::of_new_connection(),
            grace_end: None,
            required_replicas: None,
            replica_callers: OnceLock::new(),
        }
    }

    /// The name of the server in messages.
    pub(crate) fn server(&self) -> &Arc<str> {
        &self.health.server
    }

    /// The number of the connection: unique in this process, and never 0.
    pub(crate) fn number(&self) -> u64 {
        self.health.number
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.health.is_broken()
    }

    /// Sends one command and waits for its reply.
    pub(crate) async fn send(&self, cmd: &Cmd, deadline: Instant) -> Result<Value, Failure> {
        let no_prefix = None;
        self.send_after(no_prefix, cmd.clone(), deadline).await
    }

    /// Sends `cmd`, preceded by `prefix` if there is one, and waits for the reply to `cmd`.
    ///
    /// A prefix, such as `ASKING`, changes how the server treats the next command. So both go in one
    /// write.
    pub(super) async fn send_after(
        &self,
        prefix: Option<Cmd>,
        cmd: Cmd,
        deadline: Instant,
    ) -> Result<Value, Failure> {
        self.batches.send_collected();
        // The future of redis-rs takes more than a kilobyte. Boxed, it does not enlarge the futures of
        // callers whose requests go in a batch.
        let request = Box::pin(self.transport.send(prefix, cmd));
        let before = self.health.snapshot();
        let deadline = before.extend_deadline(deadline);
        self.health.reply(request, before, deadline).await
    }

    /// Sends a release behind a request whose caller has given up. The release is queued on the connection
    /// before this function returns, so its order does not depend on when the future is polled.
    pub(crate) fn send_clean_up(
        self: &Arc<Self>,
        cmd: Cmd,
        timeout: Duration,
    ) -> impl Future<Output = Result<Value, Failure>> + Send + use<> {
        let reply = reply_to(self.batches.submit_clean_up(cmd));
        let connection = Arc::clone(self);
        async move {
            let before = connection.health.snapshot();
            let deadline = before.extend_deadline(Instant::now() + timeout);
            connection.health.reply(reply, before, deadline).await
        }
    }

    /// Like [`send`](Self::send), for callers that treat all kinds of failures alike.
    pub(crate) async fn request(&self, cmd: &Cmd, deadline: Instant) -> Result<Value, Fault> {
        Ok(self.send(cmd, deadline).await?)
    }

    /// Makes sure that the server replies. An error because the user may not run `PING` counts as a reply.
    pub(crate) async fn ping(&self, deadline: Instant) -> Result<(), Fault> {
        match self.request(&redis::cmd("PING"), deadline).await {
            Err(fault) if !is_forbidden(&fault) => Err(fault),
            _ => Ok(()),
        }
    }

    /// Pings the server, unless a reply has come over this connection in the last `max_idle`.
    pub(super) async fn ensure_alive(
        &self,
        max_idle: Duration,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let last_reply = self.health.last_reply();
        if last_reply.is_some_and(|last| last.elapsed() < max_idle) {
            return Ok(());
        }
        self.ping(deadline).await
    }

    /// Whether this connection leads to the same server as `other`, which must be subscribed to its own
    /// channel. `None` if `PUBLISH` fails.
    pub(super) async fn shares_server_with(&self, other: &Self, deadline: Instant) -> Option<bool> {
        let mut publish = redis::cmd("PUBLISH");
        publish.arg(&other.channel).arg("");
        match self.send(&publish, deadline).await {
            Ok(Value::Int(receivers)) => Some(receivers > 0),
            _ => None,
        }
    }

    /// Pings a silent connection in the background. If the connection is dead, the timeout of the ping
    /// counts towards replacing it.
    pub(super) fn probe(self: &Arc<Self>, timeout: Duration) {
        if !self.health.is_probed.swap(true, Ordering::AcqRel) {
            let connection = Arc::clone(self);
            self.transport.runtime.spawn(async move {
                let _ = connection.ping(Instant::now() + timeout).await;
                connection.health.is_probed.store(false, Ordering::Release);
            });
        }
    }

    /// The fault for a reply that our scripts never return.
    pub(crate) fn unexpected(&self, reply: &Value) -> Fault {
        self.refusal(format!("unexpected reply {reply:?}"))
    }

    /// Makes a permanent fault about this server.
    pub(crate) fn refusal(&self, text: String) -> Fault {
        let cause = io::Error::new(io::ErrorKind::InvalidData, text);
        Fault::permanent(self.server(), cause)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // The last handle may be dropped under a lock, so a task emits the event.
        if let Some(report) = self.health.report_closed_on_drop() {
            self.transport.runtime.spawn(async move { drop(report) });
        }
    }
}
