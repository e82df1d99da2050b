//! Enables pushes on a new connection, for key changes and for grants.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join;
use redis::Value;
use tokio::time::Instant;
use uuid::Uuid;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::push::{MissingPush, PushWarnings};
use crate::backend::redis::dial::endpoint::Endpoint;
use crate::backend::redis::errors::class::{is_hello_forbidden, is_out_of_memory, is_rejection};
use crate::backend::redis::errors::failure::Failure;
use crate::backend::timeout::pause_aware_timeout;
use crate::error::Fault;

/// How long a message may arrive after the reply to its `PUBLISH`. Some servers deliver messages on
/// a separate thread.
const MAX_MESSAGE_DELAY: Duration = Duration::from_millis(500);

/// Enables pushes on the new connections to one server.
pub(super) struct Subscriber {
    /// The server's name, for warnings.
    server: Arc<str>,
    endpoint: Arc<dyn Endpoint>,
    /// Whether pub/sub pushes were dropped in transit, or arrived as ordinary replies.
    drops_pushes: AtomicBool,
    warnings: PushWarnings,
}

/// When a connection publishes the test message to its own channel.
#[derive(Clone, Copy)]
pub(super) enum Publish {
    /// In the same round trip as the subscription.
    Pipelined,
    /// Only after a push has confirmed the subscription.
    ///
    /// Garnet before 2.1 closes a connection that publishes to its own channel, and discards any
    /// pending replies. Its confirmation is not a push, so in this mode we never send it `PUBLISH`.
    IfConfirmed,
}

/// The result of subscribing to a connection's channel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SubscribeOutcome {
    Confirmed,
    Refused,
    /// The confirmation or the test message did not arrive as a push. The connection is unusable,
    /// because redis-rs may now match replies to the wrong requests.
    Dropped,
}

/// The channel on which a connection receives grants.
struct GrantChannel {
    name: String,
    subscription: SubscribeOutcome,
    /// Whether reconnecting later might give a better channel, because this channel's slot has
    /// moved to another server, or because the server was out of memory.
    is_provisional: bool,
}

impl Subscriber {
    pub(super) fn new(server: Arc<str>, endpoint: Arc<dyn Endpoint>) -> Self {
        Self {
            server,
            endpoint,
            drops_pushes: AtomicBool::new(false),
            warnings: PushWarnings::default(),
        }
    }

    /// Generates a unique channel name. In a cluster, the channel is in one of the server's slots.
    pub(super) fn choose_channel(&self) -> String {
        match self.endpoint.tag() {
            Some(tag) => format!("redlease:{{{tag}}}:{}", Uuid::new_v4()),
            None => new_channel(),
        }
    }

    /// Warns that the server sends no pushes of this kind, unless that has been logged before.
    pub(super) fn warn(&self, missing: MissingPush, cause: &'static str) {
        self.warnings.warn(&self.server, missing, cause);
    }

    /// Selects the database, reads the server's `INFO` and enables notifications for key changes and
    /// grants, in a single round trip if possible.
    ///
    /// If this returns [`SubscribeOutcome::Dropped`], the connection is unusable, and later
    /// connections will not subscribe.
    pub(super) async fn enable_pushes(
        &self,
        connection: &mut Connection,
        db: i64,
        when: Publish,
        deadline: Instant,
    ) -> Result<SubscribeOutcome, Fault> {
        let selecting = connection.select(db, deadline);
        let look = connection.look(deadline);
        let tracking = self.track(connection, deadline);
        let subscribing = self.subscribe(connection, when, deadline);
        let (selected, look, has_tracking, grants) =
            tokio::join!(biased; selecting, look, tracking, subscribing);
        selected?;
        let grants = grants?;
        if grants.subscription == SubscribeOutcome::Dropped {
            self.drops_pushes.store(true, Ordering::Relaxed);
            let why = "push messages are dropped in transit, or arrive as ordinary replies";
            self.warn(MissingPush::All, why);
            return Ok(SubscribeOutcome::Dropped);
        }
        connection.receives_grants = grants.subscription == SubscribeOutcome::Confirmed;
        connection.record(look?);
        connection.has_tracking = has_tracking? && !self.drops_pushes.load(Ordering::Relaxed);
        if connection.has_tracking && connection.facts().eviction_policy().is_some() {
            // `NOLOOP` would also hide the keys that are evicted to make room for our own commands.
            let mut track = redis::cmd("CLIENT");
            let track = track.arg(&["TRACKING", "ON", "OPTIN"]);
            match connection.request(track, deadline).await {
                Err(fault) if is_rejection(&fault) => {
                    let why = "the server refuses CLIENT TRACKING without NOLOOP";
                    self.warn(MissingPush::Changes, why);
                }
                reply => _ = reply?,
            }
        }
        connection.channel = grants.name;
        connection.is_provisional = grants.is_provisional;
        if connection.replicas.is_required() {
            // If a proxy hangs up on `WAIT`, find that out while we can still fall back.
            connection.role_from_wait(deadline).await?;
        }
        Ok(grants.subscription)
    }

    /// Enables client tracking for keys that are read after `CLIENT CACHING YES`. This also sends
    /// that command once, to check that the user is allowed to run it. Returns `true` if the server
    /// will send invalidations.
    async fn track(&self, connection: &Connection, deadline: Instant) -> Result<bool, Fault> {
        let send_client = async |words: &[&str]| {
            let mut command = redis::cmd("CLIENT");
            connection.send(command.arg(words), deadline).await
        };
        let (tracking, caching) = tokio::join!(
            send_client(&["TRACKING", "ON", "OPTIN", "NOLOOP"]),
            send_client(&["CACHING", "YES"]),
        );
        match tracking.and(caching) {
            Ok(_) => Ok(true),
            Err(Failure::Fault(fault)) if !is_rejection(&fault) => Err(fault),
            Err(_) => {
                let why = "the server refuses CLIENT TRACKING or CLIENT CACHING";
                self.warn(MissingPush::Changes, why);
                Ok(false)
            }
        }
    }

    /// Subscribes to the channel on which grants are published to the connection.
    ///
    /// A write pause blocks the test `PUBLISH`, so a locker that connects during one times out and keeps
    /// opening connections until it ends.
    async fn subscribe(
        &self,
        connection: &Connection,
        when: Publish,
        deadline: Instant,
    ) -> Result<GrantChannel, Fault> {
        let mut grants = GrantChannel {
            name: connection.channel.clone(),
            subscription: SubscribeOutcome::Refused,
            is_provisional: false,
        };
        if self.drops_pushes.load(Ordering::Relaxed) {
            return Ok(grants);
        }
        if grants.name.contains('{') {
            // The channel is useless if the clients that release locks cannot publish to it. They
            // usually have the same permissions as we do, so try publishing ourselves.
            let mut publish = redis::cmd("SPUBLISH");
            publish.arg(&grants.name).arg("");
            let published = connection.send(&publish, deadline).await;
            if self.unless_refused(published, &mut grants)?.is_some() {
                let commands = ["SSUBSCRIBE", "SPUBLISH"];
                self.try_to_subscribe(commands, when, &mut grants, connection, deadline)
                    .await?;
                if grants.subscription != SubscribeOutcome::Refused {
                    return Ok(grants);
                }
            }
            // Fall back to a cluster-wide channel, which is the only kind before Redis 7.
            grants.name = new_channel();
        }
        let commands = ["SUBSCRIBE", "PUBLISH"];
        self.try_to_subscribe(commands, when, &mut grants, connection, deadline)
            .await?;
        // A provisional refusal passes, and the guide's ACL rule for a cluster never allows the fallback.
        if grants.subscription == SubscribeOutcome::Refused && !grants.is_provisional {
            let why = "the server refuses to subscribe or to publish";
            self.warn(MissingPush::Grants, why);
        }
        Ok(grants)
    }

    /// Subscribes, checks that both the confirmation and a test message arrive as pushes, and
    /// records the outcome in `grants`.
    ///
    /// redis-rs matches replies to requests by order, so one missing or extra reply could hand a
    /// caller another caller's grant and break mutual exclusion (P1). We could not detect that in
    /// time later on, so we test for it before the connection is used:
    ///
    /// - If the confirmation is dropped, the subscribe command receives the reply to the `HELLO`
    ///   that follows it. We use `HELLO` because it has already succeeded once. Only Redis 6.0 can
    ///   deny it to the user, with an error that names the command.
    /// - If messages arrive as plain arrays, as they do from Kvrocks, the test message never shows
    ///   up as a push.
    async fn try_to_subscribe(
        &self,
        [subscribe, publish]: [&str; 2],
        when: Publish,
        grants: &mut GrantChannel,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let subscribe = redis::cmd(subscribe).arg(&grants.name).take();
        let hello = redis::cmd("HELLO").arg("3").take();
        let publish = redis::cmd(publish).arg(&grants.name).arg("").take();
        let send = |command| connection.send(command, deadline);
        let confirmed = send(&subscribe).map(|reply| match reply {
            Ok(Value::Push { .. }) => Ok(()),
            other => Err(other),
        });
        let subscribed = try_join(confirmed, send(&hello).map(Ok));
        let published = match when {
            Publish::Pipelined => try_join(subscribed, send(&publish).map(Ok))
                .await
                .map(|(_, published)| published),
            Publish::IfConfirmed => match subscribed.await {
                Ok(_) => Ok(send(&publish).await),
                Err(unconfirmed) => Err(unconfirmed),
            },
        };
        let published = match published {
            Ok(published) => self.unless_refused(published, grants)?,
            Err(unconfirmed) => {
                let is_reply_to_hello =
                    matches!(&unconfirmed, Err(Failure::Fault(fault)) if is_hello_forbidden(fault));
                if is_reply_to_hello || self.unless_refused(unconfirmed, grants)?.is_some() {
                    grants.subscription = SubscribeOutcome::Dropped;
                }
                return Ok(());
            }
        };
        match published {
            Some(Value::Int(_)) if receives_test_message(connection).await => {
                grants.subscription = SubscribeOutcome::Confirmed;
            }
            Some(_) => grants.subscription = SubscribeOutcome::Dropped,
            // Other users may be allowed to publish, so don't reveal the name we subscribed to.
            None => grants.name = new_channel(),
        }
        Ok(())
    }

    /// Returns the reply to a pub/sub command, or `None` if the server refused it.
    ///
    /// A refusal can mean that the channel's slot has moved to another server, in which case a
    /// later connection will choose a different channel. The current connection must still open
    /// successfully, because it may be needed to fetch the new slot map.
    fn unless_refused(
        &self,
        reply: Result<Value, Failure>,
        grants: &mut GrantChannel,
    ) -> Result<Option<Value>, Fault> {
        match reply {
            Ok(reply) => return Ok(Some(reply)),
            // Redis 8.8 and later refuse this when out of memory. The server can still renew and
            // release locks, so keep the connection.
            Err(Failure::Fault(fault)) if is_out_of_memory(&fault) => {
                grants.is_provisional = true;
            }
            Err(Failure::Fault(fault)) if !is_rejection(&fault) => return Err(fault),
            Err(Failure::Redirected(..) | Failure::ClusterUnavailable(_)) => {
                grants.is_provisional = true;
                self.endpoint.on_moved_tag();
            }
            Err(_) => {}
        }
        Ok(None)
    }
}

/// Generates a unique channel name without a hash tag.
fn new_channel() -> String {
    format!("redlease:{}", Uuid::new_v4())
}

/// Returns `true` if the message just published to the connection's channel arrives as a push.
async fn receives_test_message(connection: &Connection) -> bool {
    let message = connection.health.first_message.wait();
    let deadline = Instant::now() + MAX_MESSAGE_DELAY;
    pause_aware_timeout(deadline, message).await.is_some()
}
