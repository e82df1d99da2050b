//! Tests for how server faults affect a held guard and an acquire (P13), against a real server.

use std::assert_matches;
use std::time::{Duration, Instant};

use redlease::{Error, LockGuard, Locker};
use testkit::{DEADLINE, Server, eventually, unique_key, until_released};
use tokio::time::timeout;

/// Long enough to outlast any of the faults, even on a slow machine.
const TTL: Duration = Duration::from_secs(20);
const RENEW_EVERY: Duration = Duration::from_millis(100);

async fn locker_with_short_timeout(server: &Server) -> Locker {
    let builder = Locker::builder().command_timeout(Duration::from_millis(500));
    builder.connect(server.url()).await.unwrap()
}

async fn held(server: &Server) -> (Locker, LockGuard) {
    let locker = locker_with_short_timeout(server).await;
    let lock = locker.mutex(unique_key()).ttl(TTL).renew_every(RENEW_EVERY);
    let guard = lock.lock().await.unwrap();
    (locker, guard)
}

/// Waits for two successful renewals, so that the second one must have been sent after this call.
async fn until_renewed(guard: &LockGuard) {
    for _ in 0..2 {
        let deadline = Instant::now() + guard.remaining();
        eventually("a renewal extends the lease", || {
            Instant::now() + guard.remaining() > deadline + RENEW_EVERY / 2
        })
        .await;
    }
}

async fn assert_survived(server: &Server, guard: LockGuard) {
    until_renewed(&guard).await;
    assert!(!guard.is_lost());
    assert!(!guard.lost().is_cancelled());
    let key = guard.key().to_owned();
    assert_eq!(server.get(&key).as_deref(), Some(guard.value()));
    guard.unlock().await.unwrap();
    assert!(!server.exists(&key));
}

#[tokio::test]
async fn p13_a_guard_survives_script_flush() {
    let server = Server::start();
    let (_locker, guard) = held(&server).await;
    server.command::<()>(&["SCRIPT", "FLUSH"]);
    assert_survived(&server, guard).await;
}

#[tokio::test]
async fn p13_an_acquire_survives_script_flush() {
    let server = Server::start();
    let locker = locker_with_short_timeout(&server).await;
    for _ in 0..3 {
        server.command::<()>(&["SCRIPT", "FLUSH"]);
        let guard = locker.mutex(unique_key()).lock().await.unwrap();
        server.command::<()>(&["SCRIPT", "FLUSH"]);
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn p13_a_guard_survives_broken_connections() {
    let server = Server::start();
    let (_locker, guard) = held(&server).await;
    for _ in 0..3 {
        server.command::<i64>(&["CLIENT", "KILL", "TYPE", "normal"]);
        until_renewed(&guard).await;
    }
    server.command::<i64>(&["CLIENT", "KILL", "TYPE", "normal"]);
    assert_survived(&server, guard).await;
}

#[tokio::test]
async fn p13_a_guard_survives_a_restart_with_the_data() {
    let mut server = Server::with(&["--appendonly", "yes", "--appendfsync", "always"]);
    let (_locker, guard) = held(&server).await;
    let deadline = Instant::now() + guard.remaining();
    server.kill();
    // Leave the server unreachable for a while.
    tokio::time::sleep(3 * RENEW_EVERY).await;
    assert!(
        !guard.is_lost(),
        "P13: an outage must not lose the lease before its deadline"
    );
    server.restart();
    assert!(
        Instant::now() < deadline,
        "this machine is too slow: the server should restart before the lease expires"
    );
    assert_survived(&server, guard).await;
}

#[tokio::test]
async fn p13_a_guard_survives_a_temporary_demotion_to_replica() {
    let server = Server::start();
    let (_locker, guard) = held(&server).await;
    let rejected = server.calls("evalsha");
    server.command::<()>(&["REPLICAOF", "127.0.0.1", "1"]);
    eventually(
        "the watchdog has tried several renewals on the replica",
        || server.calls("evalsha") > rejected + 3,
    )
    .await;
    assert!(
        !guard.is_lost(),
        "P13: an outage must not lose the lease before its deadline"
    );
    server.command::<()>(&["REPLICAOF", "NO", "ONE"]);
    assert_survived(&server, guard).await;
}

#[tokio::test]
async fn p13_a_replica_is_unavailable_and_an_acquire_waits_for_its_promotion() {
    let server = Server::start();
    let locker = locker_with_short_timeout(&server).await;
    let lock = locker.mutex(unique_key()).ttl(TTL);
    server.command::<()>(&["REPLICAOF", "127.0.0.1", "1"]);
    let short = lock.clone().outage_limit(Duration::from_millis(200));
    for outcome in [short.lock().await.map(Some), short.try_lock().await] {
        assert_matches!(outcome, Err(Error::Unavailable { .. }));
    }
    let patient = tokio::spawn(async move { lock.outage_limit(DEADLINE).lock().await });
    server.command::<()>(&["REPLICAOF", "NO", "ONE"]);
    let granted = timeout(DEADLINE, patient).await.unwrap().unwrap();
    assert!(granted.is_ok(), "{granted:?}");
}

#[tokio::test]
async fn p13_a_guard_survives_client_pause() {
    let server = Server::start();
    let (_locker, guard) = held(&server).await;
    server.command::<()>(&["CLIENT", "PAUSE", "1000"]);
    assert_survived(&server, guard).await;
}

#[tokio::test]
async fn p13_a_guard_survives_out_of_memory() {
    let server = Server::start();
    let (locker, guard) = held(&server).await;
    server.command::<()>(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    server.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]);
    until_renewed(&guard).await;
    // New locks are temporarily rejected, which is neither contention nor a permanent error.
    let short = locker.mutex(unique_key()).ttl(TTL);
    let short = short.outage_limit(Duration::from_millis(100));
    let outcome = short.try_lock().await;
    assert_matches!(outcome, Err(Error::Unavailable { .. }));
    assert_survived(&server, guard).await;
    server.command::<()>(&["CONFIG", "SET", "maxmemory", "0"]);
    assert!(short.try_lock().await.unwrap().is_some());
}

#[tokio::test]
async fn p13_a_dropped_guard_is_released_although_the_connection_breaks() {
    let server = Server::start();
    let (_locker, guard) = held(&server).await;
    let key = guard.key().to_owned();
    server.command::<i64>(&["CLIENT", "KILL", "TYPE", "normal"]);
    drop(guard);
    until_released([&server], [&key]).await;
}

#[tokio::test]
async fn p13_a_dead_server_is_reported_as_unavailable_not_taken() {
    let mut server = Server::start();
    let locker = locker_with_short_timeout(&server).await;
    server.kill();
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let lock = lock.outage_limit(Duration::from_millis(200));
    let began = Instant::now();
    let outcomes = [
        lock.try_lock().await,
        lock.lock().await.map(Some),
        lock.try_lock_for(Duration::from_millis(100)).await,
    ];
    for outcome in outcomes {
        let error = outcome.expect_err("acquiring from a dead server should fail");
        assert_matches!(error, Error::Unavailable { .. });
        assert_eq!(error.key(), Some(lock.key()));
        let text = error.to_string();
        assert!(text.contains(&server.port.to_string()), "{text}");
        assert!(std::error::Error::source(&error).is_some());
    }
    assert!(
        began.elapsed() >= Duration::from_millis(500),
        "the calls should keep retrying until their time limits elapse"
    );
    server.restart();
    assert!(lock.try_lock().await.unwrap().is_some());
}

#[tokio::test]
async fn p13_a_loading_server_is_waited_for() {
    if !Server::start().can_load_slowly() {
        return;
    }
    // The server replies after every key, so that we can reconnect before it has finished loading.
    // There are few keys, because each delay takes several milliseconds longer on a busy machine.
    let options = [
        ["--appendonly", "yes"],
        ["--rdbcompression", "no"],
        ["--key-load-delay", "15000"],
        ["--loading-process-events-interval-bytes", "1024"],
    ];
    let mut server = Server::with(options.as_flattened());
    let locker = locker_with_short_timeout(&server).await;
    let guard = locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
    let script = "for i = 1, 100 do redis.call('SET', 'k' .. i, string.rep('x', 1024)) end";
    server.command::<()>(&["EVAL", script, "0"]);
    server.command::<()>(&["BGREWRITEAOF"]);
    eventually("the AOF rewrite has finished", || {
        let info: String = server.command(&["INFO", "persistence"]);
        info.contains("aof_rewrite_in_progress:0") && info.contains("aof_rewrite_scheduled:0")
    })
    .await;
    server.restart();
    let lock = locker.mutex(unique_key()).outage_limit(DEADLINE);
    let during = lock.try_lock().await;
    assert_matches!(during, Ok(Some(_)));
    guard.unlock().await.unwrap();
}

#[tokio::test]
async fn p13_a_cluster_without_slots_is_unavailable_and_one_with_them_works() {
    let server = Server::with(&["--cluster-enabled", "yes"]);
    let locker = locker_with_short_timeout(&server).await;
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(TTL).renew_every(RENEW_EVERY);
    let short = lock.clone().outage_limit(Duration::from_millis(200));
    let outcome = short.try_lock().await;
    assert_matches!(outcome, Err(Error::Unavailable { .. }));
    server.own_all_slots();
    let lock = lock.outage_limit(DEADLINE);
    let guard = timeout(DEADLINE, lock.lock()).await.unwrap().unwrap();

    // Leave the slot unassigned for a while. The key is unavailable, but the lease is not lost.
    let slot: i64 = server.command(&["CLUSTER", "KEYSLOT", &key]);
    let slot = slot.to_string();
    let before = server.calls("evalsha");
    server.command::<()>(&["CLUSTER", "DELSLOTS", &slot]);
    tokio::time::sleep(3 * RENEW_EVERY).await;
    assert!(
        !guard.is_lost(),
        "P13: an outage must not lose the lease before its deadline"
    );
    server.command::<()>(&["CLUSTER", "ADDSLOTS", &slot]);
    eventually("renewals reach the server again", || {
        server.calls("evalsha") > before
    })
    .await;
    assert_survived(&server, guard).await;
}
