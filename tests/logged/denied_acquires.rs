//! An acquire that the server denies without running it has set nothing, so it needs no release.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Builder, Error, Lock, Locker};
use testkit::{DEADLINE, Proxy, Server, eventually, unique_key};

use crate::common::logs;
use crate::common::waiters::{connect, done};

const UNCONFIRMED: &str = "a release was not confirmed";

/// Starts a server whose user `ann` may use the keys of locks, but not their companion keys.
fn server() -> Server {
    let server = Server::start();
    server.add_user("ann", &["~lock:*", "&*", "+@all"]);
    server
}

fn url(port: u16) -> String {
    format!("redis://ann:pw@127.0.0.1:{port}/")
}

/// The prefix identifies the locker's log lines.
fn builder() -> (Builder, String) {
    logs::capture();
    let prefix = format!("lock:{}:", unique_key());
    let builder = Locker::builder().command_timeout(DEADLINE);
    (builder.prefix(&prefix), prefix)
}

async fn assert_refused_quietly(locker: &Locker, prefix: &str, locks: &[Lock]) {
    for outcome in join_all(locks.iter().map(Lock::try_lock)).await {
        assert_matches!(outcome, Err(Error::Refused { .. }));
    }
    let closed = locker.close(DEADLINE).await;
    assert_eq!(logs::lines(&[UNCONFIRMED, prefix]), [""; 0]);
    closed.unwrap();
}

#[tokio::test]
async fn no_kind_of_lock_reports_an_unconfirmed_release() {
    let server = server();
    let kinds: [fn(&Locker) -> Vec<Lock>; 6] = [
        |locker| vec![locker.mutex("k")],
        |locker| vec![locker.reader("k")],
        |locker| vec![locker.writer("k")],
        |locker| vec![locker.permits("k", 2, 3)],
        |locker| vec![locker.all(["a", "b"])],
        // Most of these are sent in a batch.
        |locker| (0..50).map(|key| locker.mutex(key.to_string())).collect(),
    ];
    for locks in kinds {
        let (builder, prefix) = builder();
        let locker = builder.connect(url(server.port)).await.unwrap();
        assert_refused_quietly(&locker, &prefix, &locks(&locker)).await;
    }
}

#[tokio::test]
async fn a_quorum_reports_no_unconfirmed_release() {
    let servers = [server(), server(), server()];
    let (builder, prefix) = builder();
    let urls = servers.iter().map(|server| url(server.port));
    let locker = builder.quorum(urls).await.unwrap();
    assert_refused_quietly(&locker, &prefix, &[locker.mutex("k")]).await;
}

#[tokio::test]
async fn a_user_that_may_no_longer_run_scripts_reports_no_unconfirmed_release() {
    let server = server();
    let (builder, prefix) = builder();
    let locker = builder.connect(url(server.port)).await.unwrap();
    server.add_user("ann", &["-evalsha", "-eval"]);
    assert_refused_quietly(&locker, &prefix, &[locker.mutex("k")]).await;
}

#[tokio::test]
async fn p10_an_attempt_without_a_reply_is_still_undone_if_its_retry_is_denied() {
    let server = server();
    let kinds: [fn(&Locker) -> Lock; 2] = [|it| it.mutex("a"), |it| it.all(["a", "b"])];
    for lock in kinds {
        server.add_user("ann", &["~*"]);
        let proxy = Proxy::in_front_of(server.port);
        let (builder, prefix) = builder();
        let builder = builder.ttl(Duration::from_secs(3600));
        let builder = builder.outage_limit(DEADLINE);
        let locker = builder.connect(url(proxy.port())).await.unwrap();
        // Load the scripts, so that the first request for the key sets it.
        let other = lock(&connect(&server).await);
        other.lock().await.unwrap().unlock().await.unwrap();

        proxy.go_silent_after(&prefix);
        let lock = lock(&locker);
        let locking = tokio::spawn(async move { lock.lock().await });
        let key = format!("{prefix}a");
        eventually("the first attempt sets the key", || server.exists(&key)).await;
        server.add_user("ann", &["resetkeys", "~lock:*"]);
        proxy.cut();
        let outcome = done(locking).await;
        assert_matches!(outcome, Err(Error::Refused { .. }));
        logs::until_lines(&[UNCONFIRMED, &prefix]).await;
    }
}

/// A proxy may have forwarded the batch before it lost the server's reply.
#[tokio::test]
async fn p10_a_batch_that_may_have_run_is_still_undone_if_its_fallback_is_denied() {
    let server = server();
    let proxy = Proxy::in_front_of(server.port);
    let (builder, prefix) = builder();
    let locker = builder.connect(url(proxy.port())).await.unwrap();
    proxy.set_filter(|words| {
        let is_batch = words[0] == "EVALSHA" && words[2].parse::<u32>().unwrap() > 10;
        is_batch.then(|| "ERR upstream failure".to_owned())
    });
    let locks: Vec<_> = (0..50).map(|key| locker.mutex(key.to_string())).collect();
    join_all(locks.iter().map(Lock::try_lock)).await;
    logs::until_lines(&[UNCONFIRMED, &prefix]).await;
}
