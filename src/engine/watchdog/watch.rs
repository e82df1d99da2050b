//! Reads the holders of a watched key whenever they may have changed, on behalf of all watches of
//! that key.
//!
//! | the holders are read | because |
//! |---|---|
//! | for a new watch | the last reading may be older than what the watch's caller knows |
//! | when Redis reports a change to the key (a *push*) | another client has written to it |
//! | when pushes may have been missed | a server stops tracking keys when the connection closes |
//! | when this locker has acquired or released the lock | Redis does not report a connection's own writes |
//! | when the earliest lease expires | Redis may not notice the expiry until much later |
//! | every [`POLL_INTERVAL`] | the store does not report changes to this key |
//! | every [`MAX_HEARTBEAT_INTERVAL`] | as above, but the holders have not changed for [`FAST_POLL_PERIOD`] |
//! | every [`CHECK_INTERVAL`] | pushes are only hints, and a dead link sends none |
//!
//! Most of these requests find the same holders, because Redis reports a renewal like any other
//! change. They therefore leave out the waiters, of which there can be as many as there are
//! watches. A second request fetches the rest only if the holders have changed or there is a new
//! watch.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::backend::Access;
use crate::backend::reply::WatchReply;
use crate::engine::LockerCore;
use crate::error::Fault;
use crate::table::{Reading, Subscription, WatchedKey};
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::timing::{FAST_POLL_PERIOD, MAX_HEARTBEAT_INTERVAL};
use crate::util::backoff::Backoff;

/// The shortest pause between two readings, however often the key changes.
const MIN_PAUSE: Duration = Duration::from_millis(10);
/// At this rate, watching a shared lock puts less load on Redis than the heartbeats of one waiter.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The maximum number of waiters that the watchdog asks about. It is low because every waiter's
/// watchdog may be asking at the same time.
pub(crate) const MAX_WAITERS: usize = 100;
/// The longest pause in an outage, before jitter.
const MAX_RETRY_PAUSE: Duration = Duration::from_millis(400);

impl LockerCore {
    /// Subscribes to the holders of a key. They are kept up to date for as long as any subscription
    /// exists.
    pub(crate) fn watch(self: &Arc<Self>, key: &Arc<Key>, kind: Kind) -> Subscription {
        let (subscription, new_entry) = self.table.watched.subscribe(key, kind);
        if let Some(entry) = new_entry {
            self.spawn_boxed(Arc::clone(self).read_while_watched(entry));
        }
        subscription
    }

    async fn read_while_watched(self: Arc<Self>, entry: Arc<WatchedKey>) {
        // A new watch may arrive just after the last one has gone.
        while !self.table.watched.remove_if_unwatched(&entry) {
            tokio::select! {
                () = entry.unwatched() => {}
                () = self.read_until_closed(&entry) => entry.unwatched().await,
            }
            // Unwatch before removing the entry. Doing it afterwards could stop the pushes for a
            // newer entry of the same key.
            if !self.table.is_closed() {
                let timeout = self.settings.command_timeout;
                let request = async { self.backend.unwatch(&entry.key, entry.kind, timeout).await };
                // If this fails, the server just keeps a few bytes for longer.
                let _ = self.send_paced(request).await;
            }
        }
    }

    async fn read_until_closed(&self, entry: &WatchedKey) {
        let mut outage = None;
        while !self.table.is_closed() {
            let subscriptions = entry.subscriptions();
            let pause = match self.send_paced(self.read_once(entry, subscriptions)).await {
                Ok(pause) => {
                    outage = None;
                    self.on_reply(entry.key.name(), Access::Read);
                    pause
                }
                Err(fault) => {
                    let (since, backoff) = outage.get_or_insert_with(|| {
                        (Instant::now(), Backoff::new(MIN_PAUSE, MAX_RETRY_PAUSE))
                    });
                    let failing_for = since.elapsed();
                    let pause = if fault.permanent {
                        CHECK_INTERVAL
                    } else {
                        self.on_outage(entry.key.name(), Access::Read, &fault, failing_for);
                        backoff.next()
                    };
                    entry.publish(subscriptions, Reading::Failed { fault, failing_for });
                    pause
                }
            };
            sleep(MIN_PAUSE).await;
            let _ = timeout(pause.saturating_sub(MIN_PAUSE), entry.wait_for_hint()).await;
        }
    }

    /// Reads the holders, and publishes them unless the first `subscriptions` subscriptions already
    /// have them. Returns how long to wait for a hint before reading again.
    async fn read_once(&self, entry: &WatchedKey, subscriptions: u64) -> Result<Duration, Fault> {
        let WatchedKey { key, kind, .. } = entry;
        let timeout = self.settings.command_timeout;
        let mut reply = self.backend.watch(key, *kind, timeout).await?;
        let is_known = entry.last_reading_matches(subscriptions, |known| {
            known.has_same_holders(&reply.holders) && !is_about_to_be_granted(known)
        });
        if !is_known {
            reply.holders = self
                .backend
                .holders(key, *kind, MAX_WAITERS, timeout)
                .await?;
            entry.publish(subscriptions, Reading::Holders(reply.holders.clone()));
        }
        // Guards get no pushes for shared locks or over RESP2, so this may be the first sign of a
        // loss.
        self.table
            .check_leases_not_among(key, &reply.holders.holders);
        Ok(pause_after(&reply, entry.unchanged_for()))
    }
}

/// How long to wait for a hint before the holders are read again.
fn pause_after(reply: &WatchReply, unchanged_for: Duration) -> Duration {
    let holders = &reply.holders;
    let interval = if reply.is_tracked && !is_about_to_be_granted(holders) {
        CHECK_INTERVAL
    } else if unchanged_for < FAST_POLL_PERIOD {
        POLL_INTERVAL
    } else {
        MAX_HEARTBEAT_INTERVAL
    };
    let ttls = holders.holders.iter().filter_map(|holder| holder.ttl);
    // A key still exists during the millisecond in which its TTL is zero.
    let expiries = ttls.map(|ttl| ttl + Duration::from_millis(1));
    expiries.fold(interval, Duration::min)
}

/// Returns `true` if a waiter's next heartbeat will grant it the lock. There is no push if that
/// heartbeat comes from this locker.
fn is_about_to_be_granted(holders: &Holders) -> bool {
    holders.holders.is_empty() && holders.waiting > 0
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::table::LockTable;
    use crate::util::clock::Clock;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_watch_slows_to_the_heartbeat_interval_after_a_minute_without_changes() {
        let table = LockTable::new(Clock::paused_or_system());
        let key = Arc::new(Key::new("", "k".to_owned()));
        let (_watch, entry) = table.watched.subscribe(&key, Kind::Reader);
        let entry = entry.unwrap();
        let reply = WatchReply {
            holders: Holders::default(),
            is_tracked: false,
        };
        for _change in 0..2 {
            entry.publish(1, Reading::Holders(Holders::default()));
            advance(59 * SECOND).await;
            assert_eq!(pause_after(&reply, entry.unchanged_for()), POLL_INTERVAL);
            advance(SECOND).await;
            assert_eq!(pause_after(&reply, entry.unchanged_for()), SECOND);
        }
    }
}
