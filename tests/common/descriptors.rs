//! Keeps concurrent tests within the usual limit of 1,024 file descriptors per process.

use tokio::sync::{Semaphore, SemaphorePermit};

/// The share for the tests that need many descriptors. The rest is for those that run beside them.
static BUDGET: Semaphore = Semaphore::const_new(400);

/// Waits until the test may open about `count` descriptors. Keep the permit until the test ends.
pub async fn reserve_descriptors(count: usize) -> SemaphorePermit<'static> {
    BUDGET.acquire_many(count as u32).await.unwrap()
}
