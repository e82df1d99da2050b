//! Limits the number of requests in flight, so that a renewal never has to wait behind a long
//! backlog on the watchdog's thread and connection (D4).

use std::future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

/// If no request gets a reply for this long, the requests in flight stop counting towards the
/// limit. This keeps a server that is down from blocking requests to the other servers in a
/// cluster.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(50);

/// Tracks the requests of one kind that are awaiting a reply. Once the limit is reached, further
/// requests wait in FIFO order.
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
    pub(super) async fn wait_for_capacity(&self, count: u32) -> OwnedSemaphorePermit {
        let permit = Arc::clone(&self.permits).acquire_many_owned(count).await;
        permit.expect("the semaphore is never closed")
    }

    /// Awaits a request, holding its permit for as long as other requests keep getting replies.
    /// This applies backpressure to a slow server, without letting an unresponsive one block the
    /// waiting requests.
    pub(super) async fn hold_while_responsive<T>(
        &self,
        permit: impl Sized,
        request: impl Future<Output = T>,
    ) -> T {
        let mut request = pin!(request);
        loop {
            if let Ok(output) = timeout(SILENCE_TIMEOUT, &mut request).await {
                return output;
            }
            let last_reply = self.last_reply();
            if last_reply.is_none_or(|at| at.elapsed() >= SILENCE_TIMEOUT) {
                drop(permit);
                return request.await;
            }
        }
    }

    /// Awaits a request that was sent without waiting for room, and counts it as in flight for up
    /// to `limit`. A backlog of such requests therefore slows down the others.
    pub(super) async fn track<T>(&self, limit: Duration, request: impl Future<Output = T>) -> T {
        let mut request = pin!(request);
        let counted = async {
            let permit = self.wait_for_capacity(1).await;
            self.hold_while_responsive(permit, future::pending::<()>())
                .await;
        };
        tokio::select! {
            biased;
            output = &mut request => output,
            _ = timeout(limit, counted) => request.await,
        }
    }

    pub(super) fn record_reply(&self) {
        *self.last_reply.lock() = Some(Instant::now());
    }

    /// When Redis last replied to one of these requests.
    pub(super) fn last_reply(&self) -> Option<Instant> {
        *self.last_reply.lock()
    }
}
