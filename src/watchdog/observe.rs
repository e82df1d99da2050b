//! Reads the holders of a watched key whenever they may have changed, for all watches of that key.
//!
//! | the holders are read | because |
//! |---|---|
//! | after a push about the key | another client has written it |
//! | when pushes may have been missed | a server forgets what it was to report when the connection ends |
//! | when this locker has acquired or released the lock | Redis does not report a connection's own writes |
//! | when the first lease ends | Redis may notice an expiry much later |
//! | every [`POLL_INTERVAL`] | the store reports no changes of this key |
//! | every [`CHECK_INTERVAL`] | pushes are only hints, and a link that went silent sends none |

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::backend::answer::Observed;
use crate::table::{Observation, ObservedKey};
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::util::backoff::Backoff;
use crate::watchdog::Watchdog;
use crate::watchdog::reports::report_outage;

/// The shortest pause between two requests, however often the key changes.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The longest pause in an outage, before jitter.
const MAX_RETRY_PAUSE: Duration = Duration::from_millis(400);

impl Watchdog {
    /// Returns what is known of the holders of a key. That is kept up to date while a receiver lives.
    pub(crate) fn observe(
        self: &Arc<Self>,
        key: &Arc<Key>,
        kind: Kind,
    ) -> watch::Receiver<Observation> {
        let (receiver, new_entry) = self.table.observed.subscribe(key, kind);
        if let Some(entry) = new_entry {
            self.spawn(Arc::clone(self).observe_while_watched(entry));
        }
        receiver
    }

    async fn observe_while_watched(self: Arc<Self>, entry: Arc<ObservedKey>) {
        // A new watch may arrive just after the last one has gone.
        while !self.table.observed.remove_if_unwatched(&entry) {
            tokio::select! {
                () = entry.unwatched() => {}
                () = self.observe_until_closed(&entry) => entry.unwatched().await,
            }
        }
    }

    async fn observe_until_closed(&self, entry: &ObservedKey) {
        let command_timeout = self.settings.command_timeout;
        let mut outage = None;
        while !self.table.is_closed() {
            let request = self
                .backend
                .observe(&entry.key, entry.kind, command_timeout);
            let pause = match request.await {
                Ok(observed) => {
                    outage = None;
                    let pause = pause_after(&observed);
                    entry.publish(Observation::Holders(observed.holders));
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
                    entry.publish(Observation::Failed { fault, failing_for });
                    pause
                }
            };
            sleep(MIN_PAUSE).await;
            let _ = timeout(pause.saturating_sub(MIN_PAUSE), entry.hinted()).await;
        }
    }
}

/// How long to wait for a hint before the holders are read again.
fn pause_after(observed: &Observed) -> Duration {
    let holders = &observed.holders;
    // The next heartbeat grants such a lock. If it is one of this locker, there is no push.
    let is_about_to_be_granted = holders.holders.is_empty() && holders.waiting > 0;
    let interval = if observed.is_tracked && !is_about_to_be_granted {
        CHECK_INTERVAL
    } else {
        POLL_INTERVAL
    };
    let ttls = holders.holders.iter().filter_map(|holder| holder.ttl);
    // A key lives through the millisecond in which its TTL is zero.
    let expiries = ttls.map(|ttl| ttl + Duration::from_millis(1));
    expiries.fold(interval, Duration::min)
}
