//! The fencing tokens that readers get after Redis restarts with an older fencing counter.

use std::time::Duration;

use redlease::{LockGuard, Locker};
use testkit::*;

use crate::common::waiters::*;

const KEY: &str = "catalogue";
const LONG: Duration = Duration::from_secs(600);

async fn write(locker: &Locker) -> u64 {
    let writer = locker.writer(KEY).lock().await.unwrap();
    let token = writer.fencing_token();
    writer.unlock().await.unwrap();
    token
}

async fn read(locker: &Locker) -> LockGuard {
    let reader = locker.reader(KEY).ttl(LONG).outage_limit(DEADLINE);
    within(DEADLINE, "the reader gets the lock", reader.lock())
        .await
        .unwrap()
}

/// Asserts that two readers get the same token, which lies between the last writer's token and the
/// next writer's.
async fn assert_reader_tokens_at_least(written: u64, ours: &Locker, theirs: &Locker) {
    let (one, other) = (read(ours).await, read(theirs).await);
    let token = one.fencing_token();
    assert!(
        token >= written,
        "the reader's fencing token {token} must be at least the last writer's, {written}"
    );
    assert_eq!(other.fencing_token(), token);
    ours.writer(KEY).force_release().await.unwrap();
    assert!(write(theirs).await > token);
}

#[tokio::test]
async fn p8_reader_tokens_are_not_below_that_of_a_writer_missing_from_the_snapshot() {
    let mut server = Server::start();
    server.add_user("ann", &["~*", "&*", "+@all", "-info"]);
    let without_info = server.url().replace("//", "//ann:pw@");
    for url in [without_info, server.url()] {
        let ours = Locker::connect(url).await.unwrap();
        write(&ours).await;
        server.save();
        let written = write(&ours).await;
        server.restart();
        server.add_user("ann", &["~*", "&*", "+@all", "-info"]);
        let theirs = connect(&server).await;
        assert_reader_tokens_at_least(written, &ours, &theirs).await;
    }
}

#[tokio::test]
async fn p8_readers_do_not_inherit_the_token_of_a_reader_in_the_snapshot() {
    let mut server = Server::start();
    let ours = connect(&server).await;
    let reader = read(&ours).await;
    server.save();
    reader.unlock().await.unwrap();
    let written = write(&ours).await;
    server.restart();
    let theirs = connect(&server).await;
    assert_reader_tokens_at_least(written, &theirs, &theirs).await;
}

#[tokio::test]
async fn p8_a_reader_that_waits_for_a_writer_in_the_snapshot_does_not_inherit_its_token() {
    let mut server = Server::start();
    let ours = connect(&server).await;
    let writer = ours.writer(KEY).ttl(LONG).lock().await.unwrap();
    server.save();
    let value = writer.value().to_owned();
    writer.unlock().await.unwrap();
    let written = write(&ours).await;
    server.restart();
    // Over RESP2, the locker does not know when the server restarted.
    let theirs = Locker::connect(format!("{}?protocol=resp2", bare(server.url()))).await;
    let reader = wait_for(&theirs.unwrap().reader(KEY));
    until_queued(&server, KEY, 1).await;
    // Expire the lease that was restored from the snapshot.
    server.command::<u64>(&["ZADD", KEY, "1", &value]);
    assert!(done(reader).await.fencing_token() >= written);
}

#[tokio::test]
async fn p8_a_process_that_connects_later_gets_the_token_of_the_readers_that_hold() {
    let server = Server::start();
    if server
        .info(&["INFO", "persistence"], "rdb_last_load_keys_loaded")
        .is_none()
    {
        return report_skip("the server does not tell that it has started without data");
    }
    let first = read(&connect(&server).await).await;
    let second = read(&connect(&server).await).await;
    assert_eq!(first.fencing_token(), second.fencing_token());
}
