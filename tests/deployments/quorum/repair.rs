//! Repair: when a quorum restores the key of a held lock on a server that lacks it, and when it
//! must not.

use std::time::Duration;

use redlease::{LockGuard, Locker, LostReason};
use testkit::{DEADLINE, Proxy, Servers, eventually, unique_key, until_released};

use super::lenient_builder;

/// Long enough that nothing expires during a test.
const TTL: Duration = Duration::from_secs(600);

fn proxies(servers: &Servers) -> Vec<Proxy> {
    let ports = servers.0.iter().map(|server| server.port);
    ports.map(Proxy::in_front_of).collect()
}

async fn until_everywhere(servers: &Servers, guard: &LockGuard) {
    eventually("every server has the key", || {
        servers.all_have(guard.key(), guard.value())
    })
    .await;
}

/// The force release reaches the servers one at a time, and the holder renews in between.
#[tokio::test]
async fn p4_a_repair_does_not_undo_force_release() {
    let servers = Servers::start(3);
    let holder = lenient_builder().quorum(servers.urls()).await.unwrap();
    let guard = holder.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
    until_everywhere(&servers, &guard).await;
    // Simulate a lock that has been held for an hour.
    let owner = format!("{{{}}}:fence-owner", guard.key());
    for server in &servers.0 {
        let () = server.command(&["DEL", &owner]);
    }
    let links = proxies(&servers);
    let operator = Locker::builder().command_timeout(10 * DEADLINE);
    let operator = operator.quorum(links.iter().map(Proxy::url)).await.unwrap();
    links[1..].iter().for_each(Proxy::hold);

    let (first, key) = (&servers.0[0], guard.key());
    let lock = operator.mutex(key);
    let forcing = tokio::spawn(async move { lock.force_release().await });
    until_released([first], [key]).await;
    for _ in 0..20 {
        guard.renew().await.unwrap();
        tokio::time::sleep(Duration::from_millis(5)).await;
        assert_eq!(first.get(key), None);
    }
    links[1].pass();
    assert!(forcing.await.unwrap().unwrap());
    guard.renew().await.unwrap_err();
    assert_eq!(guard.lost_reason(), Some(LostReason::Removed));

    links[2].pass();
    drop(guard);
}

#[tokio::test]
async fn the_holder_after_force_release_is_repaired() {
    let servers = Servers::start(3);
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex(unique_key()).ttl(TTL);
    // A guard would release its keys when it is lost. We could then not tell when the forced release
    // has reached the last server, where it would otherwise hit the next holder.
    for server in &servers.0 {
        let () = server.command(&["SET", lock.key(), "forced"]);
    }
    assert!(lock.force_release().await.unwrap());
    until_released(&servers.0, [lock.key()]).await;
    // Prevent the next holder from writing anything on this server.
    let () = servers.0[0].command(&["SET", lock.key(), "another"]);
    let guard = lock.lock().await.unwrap();
    let () = servers.0[0].command(&["DEL", lock.key()]);
    guard.renew().await.unwrap();
    until_everywhere(&servers, &guard).await;
}

/// The third server comes back without the key, and the second goes down before a renewal has
/// noticed.
async fn assert_lock_survives_rolling_restart(take_away: fn(&Proxy)) {
    const SHORT_TTL: Duration = Duration::from_secs(4);
    let servers = Servers::start(3);
    let links = proxies(&servers);
    let locker = Locker::quorum(links.iter().map(Proxy::url)).await.unwrap();
    let lock = locker.mutex(unique_key()).ttl(SHORT_TTL);
    let guard = lock.lock().await.unwrap();
    until_everywhere(&servers, &guard).await;
    links[2].refuse();
    let () = servers.0[2].command(&["DEL", lock.key()]);
    guard.renew().await.unwrap();
    take_away(&links[1]);
    links[2].pass();
    let lost = tokio::time::timeout(SHORT_TTL, guard.lost().cancelled()).await;
    assert!(
        lost.is_err(),
        "the lock must survive the rolling restart: {:?}",
        guard.ensure_held()
    );
    assert_eq!(servers.0[2].get(lock.key()).as_deref(), Some(guard.value()));
}

#[tokio::test]
async fn p2_a_server_is_repaired_while_another_is_down() {
    assert_lock_survives_rolling_restart(Proxy::refuse).await;
}

#[tokio::test]
async fn p2_a_server_is_repaired_while_another_is_silent() {
    assert_lock_survives_rolling_restart(Proxy::hold).await;
}
