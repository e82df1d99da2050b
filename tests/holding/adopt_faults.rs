//! Tests for giving away and adopting leases when replies are lost or calls are cancelled.

use std::time::Duration;

use redlease::{Error, Locker};
use testkit::*;

use crate::common::waiters::*;

/// Returns a locker that connects through a proxy, with the scripts already loaded on the server.
async fn behind_a_proxy(server: &Server) -> (Proxy, Locker) {
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let lock = locker.mutex(unique_key());
    let lease = lock.lock().await.unwrap().into_lease().await.unwrap();
    let guard = locker.adopt(lease).await.unwrap();
    guard.unlock().await.unwrap();
    (proxy, locker)
}

/// Cuts the connections, and waits until a later background release has been sent over a new one.
async fn cut_and_wait_for_cleanup(server: &Server, proxy: &Proxy, locker: &Locker) {
    let before = proxy.accepted();
    proxy.cut();
    let marker = locker.mutex(unique_key()).ttl(TTL);
    drop(marker.lock().await.unwrap());
    until_released([server], [marker.key()]).await;
    assert!(proxy.accepted() > before);
}

#[tokio::test]
async fn p6_a_late_renewal_does_not_extend_an_adopted_lock() {
    let server = Server::start();
    let (proxy, giver) = behind_a_proxy(&server).await;
    // Disable renewals, so that only the giver could extend the lock.
    let adopter = Locker::builder().auto_renew(false);
    let adopter = adopter.connect(server.url()).await.unwrap();
    let often = Duration::from_millis(20);
    let lock = giver.mutex(unique_key()).ttl(TTL).renew_every(often);
    let guard = lock.lock().await.unwrap();
    let lost = guard.lost();
    // This is the watchdog's connection, which it uses for renewals.
    proxy.hold_connection(1);
    eventually("the proxy is holding back a renewal", || {
        proxy.waiting() > 0
    })
    .await;
    let lease = guard.into_lease().await.unwrap();
    let guard = adopter.adopt(lease).await.unwrap();
    let () = server.command(&["PEXPIRE", lock.key(), "20000"]);
    let before = scripts(&server);
    proxy.resume_connection(1);
    eventually("the delayed renewal has run on the server", || {
        scripts(&server) > before
    })
    .await;
    giver.close(DEADLINE).await.unwrap();
    let pttl: u64 = server.command(&["PTTL", lock.key()]);
    assert!(
        pttl <= 20_000,
        "the old holder's late renewal must not extend the adopted lock"
    );
    assert_eq!(server.get(lock.key()).as_deref(), Some(guard.value()));
    assert!(
        !lost.is_cancelled(),
        "L4: transferring the lease must not cancel the old guard's lost token"
    );
}

#[tokio::test]
async fn p13_into_lease_and_adopt_survive_a_lost_reply() {
    let server = Server::start();
    let (proxy, locker) = behind_a_proxy(&server).await;
    let other = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let guard = lock.lock().await.unwrap();
    let token = guard.fencing_token();
    proxy.go_silent_after(lock.key());
    let lease = within(DEADLINE, "`into_lease` returns", guard.into_lease()).await;
    let lease = lease.unwrap();
    // The cleanups that follow the lost requests must not affect the lock.
    cut_and_wait_for_cleanup(&server, &proxy, &locker).await;
    proxy.go_silent_after(lock.key());
    let guard = within(DEADLINE, "`adopt` returns", locker.adopt(&lease)).await;
    let guard = guard.unwrap();
    assert!(
        guard.fencing_token() > token,
        "P8: adopting must increase the fencing token"
    );
    cut_and_wait_for_cleanup(&server, &proxy, &locker).await;
    guard.renew().await.unwrap();
    assert!(matches!(other.adopt(&lease).await, Err(Error::Lost(_))));
    guard.unlock().await.unwrap();
    assert!(!server.exists(lock.key()));
}

#[tokio::test]
async fn cleanup_after_a_lost_adopt_reply_does_not_cut_unlock_after_short() {
    let server = Server::start();
    let (proxy, locker) = behind_a_proxy(&server).await;
    let giver = connect(&server).await;
    let lock = giver.mutex(unique_key()).ttl(TTL);
    let lease = lock.lock().await.unwrap().into_lease().await.unwrap();
    proxy.go_silent_after(lock.key());
    let guard = within(DEADLINE, "`adopt` returns", locker.adopt(&lease)).await;
    guard.unwrap().unlock_after(TTL * 10).await.unwrap();
    let before = scripts(&server);
    proxy.cut();
    eventually("the cleanup for the lost request is sent again", || {
        scripts(&server) > before
    })
    .await;
    locker.close(DEADLINE).await.unwrap();
    let left: i64 = server.command(&["PTTL", lock.key()]);
    assert!(left > 100_000, "{left}");
}

#[tokio::test]
async fn p10_a_cancelled_into_lease_or_adopt_leaves_no_key() {
    let server = Server::start();
    let (proxy, locker) = behind_a_proxy(&server).await;
    let giver = connect(&server).await;
    for gives in [true, false] {
        let key = unique_key();
        let lock = match gives {
            true => locker.mutex(&key).ttl(TTL),
            false => giver.mutex(&key).ttl(TTL),
        };
        let guard = lock.lock().await.unwrap();
        let value = guard.value().to_owned();
        if gives {
            proxy.go_silent_after(&key);
            let mut giving = Box::pin(guard.into_lease());
            poll_pending(&mut giving);
            let is_done = || server.get(&key).is_some_and(|now| now != value);
            let was_done = eventually("the server has run the `into_lease` request", is_done);
            tokio::select! {
                given = &mut giving => panic!("{given:?}"),
                () = was_done => {}
            }
            drop(giving);
        } else {
            let lease = guard.into_lease().await.unwrap();
            let between = server.get(&key);
            proxy.go_silent_after(&key);
            let mut adopting = Box::pin(locker.adopt(lease));
            poll_pending(&mut adopting);
            let was_done = eventually("the server has run the `adopt` request", || {
                server.get(&key) != between
            });
            tokio::select! {
                adopted = &mut adopting => panic!("{adopted:?}"),
                () = was_done => {}
            }
            drop(adopting);
        }
        until_released([&server], [&key]).await;
    }
}

/// The background release behaves like any other, so the lock stays taken for the minimum hold
/// time.
#[tokio::test]
async fn a_cancelled_into_lease_does_not_cut_hold_at_least_short() {
    let server = Server::start();
    let (proxy, locker) = behind_a_proxy(&server).await;
    let lock = locker.mutex(unique_key()).ttl(TTL).hold_at_least(TTL * 10);
    let guard = lock.lock().await.unwrap();
    let value = guard.value().to_owned();
    proxy.go_silent_after(lock.key());
    let mut giving = Box::pin(guard.into_lease());
    poll_pending(&mut giving);
    let is_done = || server.get(lock.key()).is_some_and(|now| now != value);
    let was_done = eventually("the server has run the `into_lease` request", is_done);
    tokio::select! {
        given = &mut giving => panic!("{given:?}"),
        () = was_done => {}
    }
    drop(giving);
    let left = || -> i64 { server.command(&["PTTL", lock.key()]) };
    eventually(
        "the cancelled `into_lease` is followed by a release",
        || left() > 200_000 || left() < 0,
    )
    .await;
    assert!(
        left() > 200_000,
        "the key must be kept for the rest of `hold_at_least`"
    );
}

#[tokio::test]
async fn into_lease_and_adopt_work_when_the_server_is_out_of_memory() {
    let server = Server::start();
    let locker = connect(&server).await;
    for lock in [locker.mutex(unique_key()), locker.writer(unique_key())] {
        let () = server.command(&["CONFIG", "SET", "maxmemory", "0"]);
        let guard = lock.ttl(TTL).lock().await.unwrap();
        let () = server.command(&["CONFIG", "SET", "maxmemory", "1"]);
        let lease = guard.into_lease().await.unwrap();
        let guard = locker.adopt(lease).await.unwrap();
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn adopt_retries_until_the_server_is_reachable_again() {
    let server = Server::start();
    let (proxy, locker) = behind_a_proxy(&server).await;
    let giver = connect(&server).await;
    let lock = giver.mutex(unique_key()).ttl(TTL);
    let lease = lock.lock().await.unwrap().into_lease().await.unwrap();
    let before = proxy.accepted();
    proxy.refuse();
    let adopt = locker.adopt(&lease);
    let come_back = async {
        eventually("the proxy has refused three connection attempts", || {
            proxy.accepted() > before + 2
        })
        .await;
        proxy.pass();
    };
    let (guard, ()) = within(DEADLINE, "`adopt` returns", async {
        tokio::join!(adopt, come_back)
    })
    .await;
    guard.unwrap().unlock().await.unwrap();
}
