//! A server that may evict locks.

use std::time::Duration;

use redlease::blocking;
use testkit::*;

use crate::common::waiters::*;

fn cache() -> Server {
    Server::with(&["--maxmemory", "8mb", "--maxmemory-policy", "volatile-lru"])
}

/// In the blocking API, a commit uses the same connection as the watchdog.
#[test]
fn p4_a_holder_is_told_of_an_eviction_that_its_own_connection_causes() {
    let server = cache();
    if !server.has_hello() {
        return;
    }
    let builder = blocking::Locker::builder().ttl(Duration::from_secs(3600));
    let locker = builder.connect(server.url()).unwrap();
    let guard = locker.mutex("lock").lock().unwrap();
    eventually_blocking("the key is tracked", || {
        server
            .info(&["INFO", "stats"], "tracking_total_keys")
            .as_deref()
            != Some("0")
    });
    // Redis only makes room when the next command arrives, which is the second of these.
    let mut pipeline = redis::pipe();
    pipeline.setrange("data", 16 << 20, "x").ignore();
    let _ = guard.commit::<()>(&pipeline);
    let _ = locker.mutex("other").holder();
    eventually_blocking("the loss is noticed", || guard.is_lost());
}

/// The server now reports a locker's own writes too, which must not cause further ones.
#[tokio::test]
async fn holders_waiters_and_watches_do_not_keep_waking_themselves() {
    let server = cache();
    let [holder, waiter, _] = three_lockers(&server).await;
    let mut guards = Vec::new();
    for lock in each_kind(&holder) {
        guards.push(lock.ttl(Duration::from_secs(3)).lock().await.unwrap());
    }
    let _waiting = [waiter.mutex("mutex"), waiter.writer("writer")].map(|it| wait_for(&it));
    let _local = wait_for(&holder.mutex("first"));
    let _watches = [&holder, &waiter].map(|locker| locker.mutex("mutex").watch());
    let (before, began) = (scripts(&server), std::time::Instant::now());
    until_renewed(&guards, Duration::from_secs(5)).await;
    let rate = (scripts(&server) - before) as f64 / began.elapsed().as_secs_f64();
    assert!(rate < 60.0, "{rate} requests per second");
}
