//! Basic locking on a quorum of real servers.

mod backlog;
mod contention;
mod faults;
mod fence;
mod inherited_vote;
mod members;
mod outages;
mod queue;
mod repair;
mod split_votes;
mod unlocking;
mod zones;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use redlease::{Builder, Error, Locker, LostReason};
use testkit::{DEADLINE, Server, Servers, eventually, unique_key, until_released};

use crate::common::waiters::{scripts, tracked};

/// Returns a builder for tests that are not about timeouts or expiry, so that a busy machine causes
/// neither.
fn lenient_builder() -> Builder {
    let builder = Locker::builder().ttl(20 * DEADLINE);
    builder.command_timeout(DEADLINE).outage_limit(DEADLINE)
}

#[tokio::test]
async fn a_guard_has_its_key_on_every_server_and_a_release_frees_them_all() {
    let servers = Servers::start(3);
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    let key = unique_key();
    let guard = locker.mutex(&key).lock().await.unwrap();
    eventually("every server has the key", || servers.with_key(&key) == 3).await;
    for value in servers.values(&key) {
        assert_eq!(value.as_deref(), Some(guard.value()));
    }
    assert!(guard.fencing_token() > 0);
    guard.renew().await.unwrap();
    guard.unlock().await.unwrap();
    until_released(&servers.0, [&key]).await;
}

#[tokio::test]
async fn acquire_renew_and_release_each_cost_one_request_per_server() {
    const CYCLES: i64 = 50;
    let servers = Servers::start(3);
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex(unique_key());
    let cycle = async || {
        let guard = lock.lock().await.unwrap();
        eventually("every server has the key", || {
            servers.with_key(lock.key()) == 3
        })
        .await;
        // This ensures that the slowest server's reply has arrived too.
        guard.renew().await.unwrap();
        guard.unlock().await.unwrap();
        // The release reaches the slowest server in the background.
        until_released(&servers.0, [lock.key()]).await;
    };
    // Exclude the check that is sent for any lock held for more than 50 ms.
    let steps = |server: &Server| scripts(server) as i64 - tracked(server) as i64;
    cycle().await;
    let before: Vec<_> = servers.0.iter().map(steps).collect();
    for _ in 0..CYCLES {
        cycle().await;
    }
    locker.close(DEADLINE).await.unwrap();
    for (server, before) in servers.0.iter().zip(before) {
        let calls = steps(server) - before;
        // Occasionally, a release overlaps with a request in flight, and a second release follows.
        assert!(
            calls <= 3 * CYCLES + CYCLES / 4,
            "expected about 3 requests per cycle, got {calls} in {CYCLES} cycles"
        );
    }
}

#[tokio::test]
async fn p1_two_lockers_exclude_each_other() {
    let servers = Servers::start(3);
    let first = lenient_builder().quorum(servers.urls()).await.unwrap();
    let second = lenient_builder().quorum(servers.urls()).await.unwrap();
    let key = unique_key();
    let guard = first.mutex(&key).lock().await.unwrap();
    assert!(second.mutex(&key).try_lock().await.unwrap().is_none());
    let lock = second.mutex(&key);
    let waiting = tokio::spawn(async move { lock.lock().await });
    let token = guard.fencing_token();
    guard.unlock().await.unwrap();
    let next = tokio::time::timeout(DEADLINE, waiting).await;
    let next = next.unwrap().unwrap().unwrap();
    assert!(next.fencing_token() > token);
}

#[tokio::test]
async fn the_lock_of_another_client_on_a_majority_is_respected() {
    let servers = Servers::start(3);
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex(unique_key());
    for server in &servers.0[..2] {
        let () = server.command(&["SET", lock.key(), "another", "NX", "PX", "60000"]);
    }
    assert!(lock.try_lock().await.unwrap().is_none());
    let holder = lock.holder().await.unwrap().unwrap();
    assert_eq!(holder.value, b"another");
    assert!(holder.ttl.is_some());
    until_released([&servers.0[2]], [lock.key()]).await;
    let () = servers.0[0].command(&["DEL", lock.key()]);
    // One attempt is not enough if a free server is slow to reply.
    let guard = lock.try_lock_for(DEADLINE).await.unwrap();
    assert!(
        guard.is_some(),
        "another client's key on a minority must not block the lock"
    );
}

#[tokio::test]
async fn p10_a_dropped_guard_frees_every_server_before_the_last_handle_is_gone() {
    let servers = Servers::start(3);
    for _ in 0..20 {
        let key = unique_key();
        let builder = lenient_builder().flush_timeout(DEADLINE);
        let locker = builder.quorum(servers.urls()).await.unwrap();
        let guard = locker.mutex(&key).lock().await.unwrap();
        eventually("every server has the key", || servers.with_key(&key) == 3).await;
        drop(locker);
        drop(guard);
        assert_eq!(servers.with_key(&key), 0);
    }
}

#[tokio::test]
async fn p10_a_cancelled_acquire_leaves_no_key() {
    let servers = Servers::start(3);
    let locker = warmed_up_locker(&servers).await;
    let key = unique_key();
    for server in &servers.0[1..] {
        server.freeze();
    }
    let lock = locker.mutex(&key).ttl(Duration::from_secs(60));
    let task = tokio::spawn(async move { lock.lock().await.map(drop) });
    eventually("the first server has granted the lock", || {
        servers.0[0].get(&key).is_some()
    })
    .await;
    task.abort();
    until_released([&servers.0[0]], [&key]).await;
    for server in &servers.0[1..] {
        server.thaw();
    }
    // The requests sent to the other servers run now: first the acquire, then the release.
    until_voted(&servers.0, &key).await;
    until_released(&servers.0, [&key]).await;
}

#[tokio::test]
async fn a_lost_race_leaves_no_key_on_a_frozen_server() {
    let servers = Servers::start(3);
    let locker = warmed_up_locker(&servers).await;
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(60));
    for server in &servers.0[..2] {
        let () = server.command(&["SET", lock.key(), "another"]);
    }
    servers.0[2].freeze();
    assert!(lock.try_lock().await.unwrap().is_none());
    servers.0[2].thaw();
    until_voted(&servers.0[2..], lock.key()).await;
    until_released([&servers.0[2]], [lock.key()]).await;
}

/// Returns a locker whose acquire script is loaded on every server. Otherwise, a frozen server would
/// reply with `NOSCRIPT` and never set the key.
async fn warmed_up_locker(servers: &Servers) -> Locker {
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    until_voted(&servers.0, guard.key()).await;
    guard.unlock().await.unwrap();
    locker
}

/// Waits until each server has granted `key`, which leaves a fencing counter even after a release.
async fn until_voted(servers: &[Server], key: &str) {
    let counter = format!("{{{key}}}:fence");
    eventually("every server has run the acquire", || {
        servers.iter().all(|server| server.exists(&counter))
    })
    .await;
}

#[tokio::test]
async fn p4_force_release_frees_every_server_and_the_holder_is_notified() {
    let servers = Servers::start(3);
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    let lock = locker
        .mutex(unique_key())
        .renew_every(Duration::from_millis(20));
    let guard = lock.lock().await.unwrap();
    assert!(lock.force_release().await.unwrap());
    tokio::time::timeout(DEADLINE, guard.lost().cancelled())
        .await
        .unwrap();
    assert!(matches!(guard.lost_reason(), Some(LostReason::Removed)));
    drop(guard);
    assert!(lock.holder().await.unwrap().is_none());
    assert!(!lock.force_release().await.unwrap());
    until_released(&servers.0, [lock.key()]).await;
}

#[tokio::test]
async fn a_key_overwritten_on_a_majority_is_reported_as_stolen() {
    let servers = Servers::start(3);
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex(unique_key());
    let guard = lock.lock().await.unwrap();
    eventually("every server has the key", || {
        servers.with_key(lock.key()) == 3
    })
    .await;
    for server in &servers.0[1..] {
        let () = server.command(&["SET", lock.key(), "thief"]);
    }
    assert!(matches!(guard.renew().await, Err(Error::Lost(_))));
    assert!(matches!(guard.lost_reason(), Some(LostReason::Stolen)));
    until_released([&servers.0[0]], [lock.key()]).await;
    assert!(matches!(guard.unlock().await, Err(Error::Lost(_))));
}

#[tokio::test]
async fn unlocking_is_an_error_only_if_a_majority_has_lost_the_key() {
    let servers = Servers::start(3);
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    // A renewal between two deletions would repair the first.
    let hold = async || {
        let lock = locker.mutex(unique_key()).ttl(10 * DEADLINE);
        let guard = lock.auto_renew(false).lock().await.unwrap();
        eventually("every server has the key", || {
            servers.with_key(guard.key()) == 3
        })
        .await;
        guard
    };
    let guard = hold().await;
    let () = servers.0[0].command(&["DEL", guard.key()]);
    guard.unlock().await.unwrap();
    let guard = hold().await;
    let lock = locker.mutex(guard.key());
    for server in &servers.0[..2] {
        let () = server.command(&["DEL", lock.key()]);
    }
    assert!(matches!(guard.unlock().await, Err(Error::Lost(_))));
    until_released(&servers.0, [lock.key()]).await;
}

#[tokio::test]
async fn too_few_or_duplicate_servers_are_invalid() {
    let none: [&str; 0] = [];
    assert!(matches!(
        Locker::quorum(none).await,
        Err(Error::Invalid { .. })
    ));
    let two = ["redis://127.0.0.1:1/", "redis://127.0.0.1:2/"];
    let error = Locker::quorum(two).await.unwrap_err().to_string();
    assert!(error.contains("at least 3 servers, not 2"), "{error}");
    let twice = [two[0], two[1], "redis://127.0.0.1:2/1"];
    let error = Locker::quorum(twice).await.unwrap_err().to_string();
    assert!(error.contains("127.0.0.1:2 is listed twice"), "{error}");
}

#[tokio::test]
async fn an_even_number_of_servers_logs_a_warning() {
    let lines = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&lines);
    let subscriber = tracing_subscriber::fmt()
        .with_writer(move || Sink(Arc::clone(&sink)))
        .finish();
    let servers = Servers::start(4);
    let locker = {
        let _default = tracing::subscriber::set_default(subscriber);
        lenient_builder().quorum(servers.urls()).await.unwrap()
    };
    let text = String::from_utf8(lines.lock().unwrap().clone()).unwrap();
    assert!(
        text.contains("WARN") && text.contains("even number") && text.contains("is expected"),
        "{text}"
    );
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    guard.unlock().await.unwrap();
}

#[tokio::test]
async fn errors_list_each_server_and_its_failure() {
    let mut servers = Servers::start(3);
    let locker = Locker::quorum(servers.urls()).await.unwrap();
    for server in &mut servers.0[1..] {
        server.kill();
    }
    let lock = locker.mutex("k").outage_limit(Duration::ZERO);
    let error = lock.try_lock().await.unwrap_err();
    let text = error.to_string();
    assert!(text.contains("redis at 3 servers (127.0.0.1:"), "{text}");
    let cause = std::error::Error::source(&error).unwrap().to_string();
    for server in &servers.0[1..] {
        assert!(
            cause.contains(&format!("127.0.0.1:{}", server.port)),
            "{cause}"
        );
    }
}

#[tokio::test]
async fn connecting_is_refused_only_if_a_majority_refuses() {
    let open = Server::start();
    let closed = [
        Server::with(&["--requirepass", "x"]),
        Server::with(&["--requirepass", "x"]),
    ];
    let urls = [open.url(), closed[0].url(), closed[1].url()];
    let error = lenient_builder().quorum(&urls).await.unwrap_err();
    assert!(matches!(error, Error::Refused { .. }), "{error}");
    let second = Server::start();
    let urls = [open.url(), second.url(), closed[0].url()];
    let locker = lenient_builder().quorum(&urls).await.unwrap();
    let guard = locker.mutex("k").lock().await.unwrap();
    guard.renew().await.unwrap();
    guard.unlock().await.unwrap();
}

#[test]
fn the_blocking_api_supports_a_quorum() {
    let servers = Servers::start(3);
    let locker = redlease::blocking::Locker::quorum(servers.urls()).unwrap();
    let key = unique_key();
    let guard = locker.mutex(&key).lock().unwrap();
    assert_eq!(
        locker.mutex(&key).holder().unwrap().unwrap().value,
        guard.value().as_bytes()
    );
    guard.renew().unwrap();
    guard.unlock().unwrap();
}

struct Sink(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn p2_one_server_under_two_names_counts_once() {
    let mut servers = Servers::start(2);
    let again = format!("redis+unix://{}", servers.0[0].socket().display());
    let urls = [servers.0[0].url(), again, servers.0[1].url()];
    let locker = Locker::quorum(urls).await.unwrap();
    let lock = locker.mutex(unique_key());
    let guard = lock.lock().await.unwrap();
    guard.renew().await.unwrap();
    guard.unlock().await.unwrap();
    servers.0[1].kill();
    let lock = lock.outage_limit(Duration::ZERO);
    // The alias is only detected when a connection is opened, which may take longer than one call.
    let give_up_at = std::time::Instant::now() + DEADLINE;
    loop {
        let error = lock
            .try_lock()
            .await
            .expect_err("one server under two names must not count as a majority");
        let cause = std::error::Error::source(&error).unwrap().to_string();
        if cause.contains("another name") {
            break;
        }
        assert!(
            std::time::Instant::now() < give_up_at,
            "timed out waiting for the alias to be reported, last got: {cause}"
        );
    }
}

#[tokio::test]
async fn a_release_with_local_waiters_does_not_fire_the_lost_token() {
    let servers = Servers::start(3);
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    let lock = locker
        .mutex(unique_key())
        .renew_every(Duration::from_millis(100));
    let guard = lock.lock().await.unwrap();
    let token = guard.lost();
    let renewals = || servers.0.iter().map(|s| s.calls("pexpire")).min();
    eventually("the watchdog has renewed the lease on every server", || {
        renewals() >= Some(1)
    })
    .await;
    let next = tokio::spawn({
        let lock = lock.clone();
        async move { lock.lock().await.unwrap() }
    });
    tokio::task::yield_now().await;
    let release = std::pin::pin!(guard.unlock());
    let blocked = async {
        // The request has been executed, but the caller's only thread is busy.
        while servers.with_key(lock.key()) > 0 {
            tokio::task::yield_now().await;
        }
        std::thread::sleep(Duration::from_millis(300));
    };
    let (released, ()) = tokio::join!(release, blocked);
    released.unwrap();
    assert!(
        !token.is_cancelled(),
        "a release must not cancel the `lost` token"
    );
    drop(next.await.unwrap());
}
