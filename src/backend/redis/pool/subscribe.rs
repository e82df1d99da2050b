//! Asks the server to send pushes over a new connection, about changed keys and about grants.

use std::future::pending;
use std::sync::atomic::Ordering;

use redis::Value;
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::error_class::{declines, is_out_of_memory};
use crate::backend::redis::connection::failure::Failure;
use crate::backend::redis::connection::push::MissingPush;
use crate::backend::redis::pool::connector::{Connector, SubscribeOutcome, new_channel};
use crate::error::Fault;

/// The channel on which grants reach a connection.
struct GrantChannel {
    name: String,
    subscription: SubscribeOutcome,
    /// Whether a later opening may get a better channel, because this channel's slot has left the
    /// server, or because the server was out of memory.
    is_provisional: bool,
}

impl Connector {
    /// Asks for notifications of changes and of grants, in one round trip if possible. After
    /// [`SubscribeOutcome::Dropped`] the connection is unusable, and later ones do not subscribe.
    pub(super) async fn enable_pushes(
        &self,
        connection: &mut Connection,
        deadline: Instant,
    ) -> Result<SubscribeOutcome, Fault> {
        let tracking = self.track(connection, deadline);
        let subscribing = self.subscribe(connection, deadline);
        let (tracks, grants) = tokio::join!(tracking, subscribing);
        let grants = grants?;
        if grants.subscription == SubscribeOutcome::Dropped {
            self.drops_pushes.store(true, Ordering::Relaxed);
            let why = "something between client and server drops them";
            self.push_warnings.warn(&self.server, MissingPush::All, why);
            return Ok(SubscribeOutcome::Dropped);
        }
        connection.tracks = tracks? && !self.drops_pushes.load(Ordering::Relaxed);
        connection.gets_grants = grants.subscription == SubscribeOutcome::Confirmed;
        connection.channel = grants.name;
        connection.is_provisional = grants.is_provisional;
        Ok(grants.subscription)
    }

    /// Asks the server for a notification when a key changes that was read over the connection after a
    /// `CLIENT CACHING YES`. Also tries that command once, because the user may not be allowed to
    /// run it. Returns whether the server will send such notifications.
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
            Err(Failure::Fault(fault)) if !declines(&fault) => Err(fault),
            Err(_) => {
                let why = "the server does not track keys for clients";
                self.push_warnings
                    .warn(&self.server, MissingPush::Changes, why);
                Ok(false)
            }
        }
    }

    /// Subscribes to the channel on which grants are published to the connection.
    ///
    /// The confirmation is a push. If the push is dropped on the way, redis-rs takes the next reply for
    /// the confirmation. So the subscription is made before the connection is used, and a `HELLO`
    /// follows it: if the subscription gets the reply to `HELLO`, pushes are dropped. `HELLO` needs no
    /// permissions, and has succeeded before.
    async fn subscribe(
        &self,
        connection: &Connection,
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
            // The channel is useless if the clients that release locks may not publish to it. They
            // usually have the same permissions as this user, so this user tries.
            let mut publish = redis::cmd("SPUBLISH");
            publish.arg(&grants.name).arg("");
            let published = connection.send(&publish, deadline).await;
            if self.unless_refused(published, &mut grants)?.is_some() {
                self.try_to_subscribe("SSUBSCRIBE", &mut grants, connection, deadline)
                    .await?;
                if grants.subscription != SubscribeOutcome::Refused {
                    return Ok(grants);
                }
            }
            // Redis before version 7 has only channels of the whole cluster.
            grants.name = new_channel();
        }
        self.try_to_subscribe("SUBSCRIBE", &mut grants, connection, deadline)
            .await?;
        if grants.subscription == SubscribeOutcome::Refused {
            let why = "the server refuses subscriptions";
            self.push_warnings
                .warn(&self.server, MissingPush::Grants, why);
        }
        Ok(grants)
    }

    /// Sends `SUBSCRIBE` or `SSUBSCRIBE`, and records the outcome in `grants`.
    async fn try_to_subscribe(
        &self,
        command: &str,
        grants: &mut GrantChannel,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let mut command = redis::cmd(command);
        command.arg(&grants.name);
        let hello = async {
            let _ = connection
                .send(redis::cmd("HELLO").arg("3"), deadline)
                .await;
            pending().await
        };
        let reply = tokio::select! {
            biased;
            reply = connection.send(&command, deadline) => reply,
            () = hello => unreachable!("it is pending"),
        };
        grants.subscription = match self.unless_refused(reply, grants)? {
            Some(Value::Push { .. }) => SubscribeOutcome::Confirmed,
            Some(_) => SubscribeOutcome::Dropped,
            None => SubscribeOutcome::Refused,
        };
        Ok(())
    }

    /// The reply to a command about the channel. `None` if the server refuses the command.
    ///
    /// A refusal can mean that the slot of the channel is no longer on this server: then a later opening
    /// chooses another channel. This opening must not fail: the new slot map may have to be read over
    /// its connection.
    fn unless_refused(
        &self,
        reply: Result<Value, Failure>,
        grants: &mut GrantChannel,
    ) -> Result<Option<Value>, Fault> {
        match reply {
            Ok(reply) => return Ok(Some(reply)),
            // From 8.8 on, Redis refuses this when it is out of memory. It still renews and releases
            // locks, so the opening goes on.
            Err(Failure::Fault(fault)) if is_out_of_memory(&fault) => {
                grants.is_provisional = true;
            }
            Err(Failure::Fault(fault)) if !declines(&fault) => return Err(fault),
            Err(Failure::Redirected(..) | Failure::NotNow(_)) => {
                grants.is_provisional = true;
                self.endpoint.on_moved_tag();
            }
            Err(_) => {}
        }
        Ok(None)
    }
}
