//! Runs the code that a request handler would copy from the guide, with clients that disconnect at random
//! points and with a short outage. The clock is paused.
//!
//! The examples call plain functions for the user's work, so their stand-ins keep their state in
//! thread-local variables. Each test has its own thread.

mod cache;
mod others;
mod refresh;

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use redlease::{InMemory, Locker};
use tokio::time::{sleep, timeout};

use crate::common::waiters::poll_times;

const SEEDS: Range<u64> = 0..20;
const KEY: &str = "lock:item";
const SECOND: Duration = Duration::from_secs(1);
const OUTAGE: Duration = Duration::from_millis(1500);

/// Sends 60 requests to three processes within 2 s, during which an outage begins. Half of the clients
/// disconnect, and the responses to the others are returned.
///
/// Panics if a lock is still held or waited for two minutes later.
async fn serve_impatient_clients<F>(seed: u64, handler: impl Fn(Locker) -> F) -> Vec<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    // The library's jitter comes from this thread's generator.
    fastrand::seed(seed);
    let (store, mut rng) = (InMemory::new(), Rng::with_seed(seed));
    let lockers = [(); 3].map(|()| store.locker());
    let some_time = |rng: &mut Rng| Duration::from_millis(rng.u64(..2000));
    let requests = lockers.iter().cycle().take(60).map(|locker| {
        let (request, mut rng) = (handler(locker.clone()), rng.fork());
        tokio::spawn(async move {
            sleep(some_time(&mut rng)).await;
            match rng.u8(..4) {
                0 => poll_times(request, rng.usize(1..6)).await,
                1 => timeout(some_time(&mut rng), request).await.ok(),
                _ => Some(request.await),
            }
        })
    });
    let requests = join_all(requests);
    // In some runs, the outage begins before the first request.
    sleep(some_time(&mut rng).saturating_sub(SECOND / 2)).await;
    store.set_available(false);
    sleep(OUTAGE).await;
    store.set_available(true);
    let responses = timeout(60 * SECOND, requests).await;
    let responses = responses.unwrap_or_else(|_| panic!("a request hangs (seed {seed})"));

    sleep(120 * SECOND).await;
    let left = lockers[0].list("").await.unwrap();
    assert!(
        left.is_empty(),
        "no lock may be left (seed {seed}): {left:?}"
    );
    responses.into_iter().filter_map(Result::unwrap).collect()
}
