//! `InFlight`: limits how many requests a renewal can find ahead of it on the watchdog's thread and
//! connection (D4).

use std::future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

/// If no request gets a reply for this long, the requests in flight stop counting. So a server that is
/// down does not stop the requests to the other servers of a cluster.
const UNCOUNTED_AFTER: Duration = Duration::from_millis(50);

/// The requests of one sort that have been sent and have no reply yet. Further ones wait in order.
pub(super) struct InFlight {
    /// A permit for each request that may be in flight.
    permits: Arc<Semaphore>,
    last_reply: Mutex<Option<Instant>>,
}

impl InFlight {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(limit)),
            last_reply: Mutex::default(),
        }
    }

    /// Waits until `count` more requests may be in flight.
    pub(super) async fn wait_for_room(&self, count: u32) -> OwnedSemaphorePermit {
        let permit = Arc::clone(&self.permits).acquire_many_owned(count).await;
        permit.expect("the semaphore is never closed")
    }

    /// Awaits a request, and holds its permit for as long as other requests get replies: a slow server
    /// is not sent more, but a silent one does not stop those that wait.
    pub(super) async fn hold_until_silence<T>(
        &self,
        permit: impl Sized,
        request: impl Future<Output = T>,
    ) -> T {
        let mut request = pin!(request);
        loop {
            if let Ok(output) = timeout(UNCOUNTED_AFTER, &mut request).await {
                return output;
            }
            let last_reply = self.last_reply();
            if last_reply.is_none_or(|at| at.elapsed() >= UNCOUNTED_AFTER) {
                drop(permit);
                return request.await;
            }
        }
    }

    /// Awaits a request that was sent without waiting for room, and counts it for at most `limit`. So a
    /// backlog of such requests slows the others.
    pub(super) async fn count<T>(&self, limit: Duration, request: impl Future<Output = T>) -> T {
        let mut request = pin!(request);
        let counted = async {
            let permit = self.wait_for_room(1).await;
            self.hold_until_silence(permit, future::pending::<()>())
                .await;
        };
        tokio::select! {
            biased;
            output = &mut request => output,
            _ = timeout(limit, counted) => request.await,
        }
    }

    pub(super) fn note_reply(&self) {
        *self.last_reply.lock() = Some(Instant::now());
    }

    /// When Redis last replied to one of these requests.
    pub(super) fn last_reply(&self) -> Option<Instant> {
        *self.last_reply.lock()
    }
}
