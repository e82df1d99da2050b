//! Tests for restarting the only server. The lock survives if the data does, and is lost otherwise.

use std::time::Duration;

use redlease::LostReason;
use testkit::*;
use tokio::time::timeout;

use crate::common::waiters::*;

/// Longer than the test takes, so that a loss cannot be caused by expiry.
const LONG: Duration = Duration::from_secs(600);

#[tokio::test]
async fn a_restart_without_data_loses_the_lease_and_frees_the_lock() {
    let mut server = Server::start();
    let (ours, theirs) = (connect(&server).await, connect(&server).await);
    let lock = ours.mutex(unique_key()).ttl(LONG);
    let guard = lock
        .renew_every(Duration::from_millis(100))
        .lock()
        .await
        .unwrap();
    server.restart();
    let lost = timeout(DEADLINE, guard.lost().cancelled_owned()).await;
    lost.expect("the lost token should fire after the server restarts without its data");
    assert_eq!(guard.lost_reason(), Some(LostReason::Removed));
    let next = done(wait_for(&theirs.mutex(guard.key()).ttl(LONG))).await;
    assert!(
        next.fencing_token() > guard.fencing_token(),
        "P8: the next holder must get a larger fencing token"
    );
}

#[tokio::test]
async fn a_waiter_survives_a_restart_with_the_data() {
    let mut server = Server::with(&["--appendonly", "yes", "--appendfsync", "always"]);
    let (ours, theirs) = (connect(&server).await, connect(&server).await);
    let guard = ours.mutex(unique_key()).ttl(LONG).lock().await.unwrap();
    let queue = format!("{{{}}}:lock-queue", guard.key());
    let next = wait_for(&theirs.mutex(guard.key()).ttl(LONG).outage_limit(LONG));
    eventually("the waiter is queued in Redis", || server.exists(&queue)).await;
    server.restart();
    assert!(!guard.is_lost() && !next.is_finished());
    drop(guard);
    assert!(!done(next).await.is_lost());
}
