//! Reads the holders of a watched key whenever they may have changed, for all watches of that key.
//!
//! | the holders are read | because |
//! |---|---|
//! | for a new watch | the last reading may be older than what the watch's caller knows |
//! | when Redis reports a change of the key (a *push*) | another client has written it |
//! | when pushes may have been missed | a server forgets what it was to report when the connection ends |
//! | when this locker has acquired or released the lock | Redis does not report a connection's own writes |
//! | when the first lease ends | Redis may notice an expiry much later |
//! | every [`POLL_INTERVAL`] | the store reports no changes of this key |
//! | every [`MAX_HEARTBEAT_INTERVAL`] | the same, if the holders have not changed for [`POLL_OFTEN_FOR`] |
//! | every [`CHECK_INTERVAL`] | pushes are only hints, and a link that went silent sends none |
//!
//! Most of these requests find the same holders: Redis reports a renewal like any other change. So they
//! leave out the waiters, of which there can be as many as watches. Only other holders, or a new watch, are
//! followed by a second request for the rest.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::backend::reply::WatchReply;
use crate::error::Fault;
use crate::table::{Reading, Subscription, WatchedKey};
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::timing::{MAX_HEARTBEAT_INTERVAL, POLL_OFTEN_FOR};
use crate::util::backoff::Backoff;
use crate::watchdog::LockerCore;
use crate::watchdog::reports::report_outage;

/// The shortest pause between two readings, however often the key changes.
const MIN_PAUSE: Duration = Duration::from_millis(10);
/// At this pace, a watch of a shared lock costs Redis less than the heartbeats of one waiter.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// How many waiters the watchdog asks about. The watchdog of each waiter may be asking at the same moment.
pub(super) const MAX_WAITERS: usize = 100;
/// The longest pause in an outage, before jitter.
const MAX_RETRY_PAUSE: Duration = Duration::from_millis(400);

impl LockerCore {
    /// Returns what is known of the holders of a key. That is kept up to date while a subscription lives.
    pub(crate) fn watch(self: &Arc<Self>, key: &Arc<Key>, kind: Kind) -> Subscription {
        let (subscription, new_entry) = self.table.watched.subscribe(key, kind);
        if let Some(entry) = new_entry {
            self.spawn(Arc::clone(self).read_while_watched(entry));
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
            // Before the entry goes: it would also end the pushes for a later entry of the key.
            if !self.table.is_closed() {
                let timeout = self.settings.command_timeout;
                let request = async { self.backend.unwatch(&entry.key, entry.kind, timeout).await };
                // After a failure, the server only keeps a few bytes for longer.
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
                        report_outage(&fault, failing_for);
                        backoff.next()
                    };
                    entry.publish(subscriptions, Reading::Failed { fault, failing_for });
                    pause
                }
            };
            sleep(MIN_PAUSE).await;
            let _ = timeout(pause.saturating_sub(MIN_PAUSE), entry.hinted()).await;
        }
    }

    /// Reads the holders, and publishes them unless the first `subscriptions` know them already. Returns
    /// how long to wait for a hint before the next time.
    async fn read_once(&self, entry: &WatchedKey, subscriptions: u64) -> Result<Duration, Fault> {
        let WatchedKey { key, kind, .. } = entry;
        let timeout = self.settings.command_timeout;
        let mut reply = self.backend.watch(key, *kind, timeout).await?;
        let is_known = entry.shows(subscriptions, |known| {
            known.has_same_holders(&reply.holders) && !is_about_to_be_granted(known)
        });
        if !is_known {
            reply.holders = self
                .backend
                .holders(key, *kind, MAX_WAITERS, timeout)
                .await?;
            entry.publish(subscriptions, Reading::Holders(reply.holders.clone()));
        }
        // A guard gets no push about a shared lock, or over RESP2.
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
    } else if unchanged_for < POLL_OFTEN_FOR {
        POLL_INTERVAL
    } else {
        MAX_HEARTBEAT_INTERVAL
    };
    let ttls = holders.holders.iter().filter_map(|holder| holder.ttl);
    // A key lives through the millisecond in which its TTL is zero.
    let expiries = ttls.map(|ttl| ttl + Duration::from_millis(1));
    expiries.fold(interval, Duration::min)
}

/// Whether the next heartbeat of a waiter grants the lock. If this locker sends that heartbeat, there is no
/// push.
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
    async fn a_minute_after_the_last_change_a_watch_polls_no_more_often_than_the_heartbeats() {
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
