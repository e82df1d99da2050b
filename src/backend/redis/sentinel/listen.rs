//! Listens for failovers at all sentinels, on the watchdog.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use redis::{Msg, RedisError, Value};
use tokio::time::{Instant, sleep, timeout};

use crate::backend::redis::connection::server_error::ServerError;
use crate::backend::redis::sentinel::Sentinels;
use crate::backend::redis::sentinel::client::Sentinel;
use crate::util::backoff::Backoff;

/// The message that each sentinel publishes when it adopts another master.
const SWITCH: &str = "+switch-master";
/// The message of the sentinel that promotes another master. From then on that sentinel names the
/// new master, about 100 ms before the others. Not all users may subscribe to it.
const PROMOTION: &str = "+promoted-slave";
/// The message of a sentinel that begins a failover, about 200 ms before it promotes a replica. Not all
/// users may subscribe to it.
const ATTEMPT: &str = "+try-failover";
/// A sentinel that has been silent for this long gets a `PING`.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The pauses between the attempts to listen to a sentinel.
const FIRST_LISTEN_PAUSE: Duration = Duration::from_millis(50);
const MAX_LISTEN_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a panic.
const PAUSE_AFTER_PANIC: Duration = Duration::from_secs(1);

impl Sentinels {
    /// Listens to the sentinels for as long as the current runtime lives. A waker of the user can
    /// panic, so listening starts again after a panic.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let _ = tokio::spawn(listen(Arc::clone(&self))).await;
            sleep(PAUSE_AFTER_PANIC).await;
        }
    }
}

/// Waits for the first request to the sentinels, then listens to each of them, and asks all of them
/// after each hint. Never ends.
async fn listen(sentinels: Arc<Sentinels>) {
    sentinels.has_begun.wait().await;
    let listeners = sentinels.all.iter();
    let listeners = listeners.map(|sentinel| listen_to(&sentinels, sentinel));
    let query_at_hints = async {
        loop {
            sentinels.hint.notified().await;
            // If there is no reply, the next opening of a connection asks again.
            let _ = sentinels
                .query_master(Instant::now() + sentinels.command_timeout)
                .await;
        }
    };
    tokio::join!(join_all(listeners), query_at_hints);
}

/// Listens to one sentinel, and reconnects when the connection fails. Never ends.
async fn listen_to(sentinels: &Sentinels, sentinel: &Sentinel) {
    let mut pauses = Backoff::new(FIRST_LISTEN_PAUSE, MAX_LISTEN_PAUSE);
    loop {
        if listen_once(sentinels, sentinel).await {
            pauses.reset();
        }
        sleep(pauses.next()).await;
    }
}

/// Listens over one connection until it fails. Returns whether the sentinel sent anything after the
/// subscription.
async fn listen_once(sentinels: &Sentinels, sentinel: &Sentinel) -> bool {
    let subscribe = async {
        let mut connection = sentinel.listen().await?;
        let subscribed = connection.subscribe(SWITCH).await;
        if subscribed.as_ref().is_err_and(is_refusal) {
            // The user may not subscribe, so each failed attempt asks for the master instead.
            sentinels.hint.notify_one();
        }
        subscribed?;
        for channel in [ATTEMPT, PROMOTION] {
            let _ = connection.subscribe(channel).await;
        }
        Ok::<_, RedisError>(connection.split())
    };
    let Ok(Ok((mut sink, mut messages))) = timeout(sentinels.command_timeout, subscribe).await
    else {
        return false;
    };
    // A failover may have been announced before the subscription, so the sentinels are asked now.
    sentinels.hint.notify_one();
    let mut has_heard = false;
    loop {
        sentinel.on_reply();
        let is_alive = tokio::select! {
            biased;
            message = messages.next() => {
                message.inspect(|message| on_message(sentinels, message)).is_some()
            }
            () = sleep(PING_INTERVAL) => {
                match timeout(sentinels.command_timeout, sink.ping::<Value>()).await {
                    Ok(Ok(_)) => true,
                    // A refusal also shows that the sentinel replies.
                    Ok(Err(error)) => is_refusal(&error),
                    Err(_) => false,
                }
            }
        };
        if !is_alive {
            return has_heard;
        }
        has_heard = true;
    }
}

fn is_refusal(error: &RedisError) -> bool {
    matches!(ServerError::parse(error), ServerError::NoPermission(_))
}

fn on_message(sentinels: &Sentinels, message: &Msg) {
    let master = sentinels.master_name.as_bytes();
    let mut words = message.get_payload_bytes().split(|byte| *byte == b' ');
    if message.get_channel_name() == ATTEMPT {
        // The message is `master NAME HOST PORT`.
        if words.nth(1) == Some(master) {
            sentinels.on_failover_begun();
        }
    } else if words.any(|word| word == master) {
        // Another master's message can contain the name by chance. That costs only one needless round.
        sentinels.hint.notify_one();
    }
}
