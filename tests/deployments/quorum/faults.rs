//! A quorum in which some servers are down, frozen, unreachable or restarted without their data.

use std::error::Error as _;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use redlease::{Error, Lock, LockGuard, Locker, LostReason, blocking};
use testkit::{
    DEADLINE, Proxy, Servers, eventually, eventually_blocking, unique_key, until_released,
    until_released_blocking,
};

const TIMEOUT: Duration = Duration::from_millis(500);
const GIVE_UP: Duration = Duration::from_millis(50);
/// The timeout for calls that must succeed, even on a busy machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(10);
/// Enough time for three commands to fail to reach a majority, plus slack for a busy machine.
const BOUND: Duration = Duration::from_secs(20);

async fn connect(urls: impl IntoIterator<Item = impl AsRef<str>>) -> Locker {
    connect_within(TIMEOUT, urls).await
}

async fn connect_within(
    command_timeout: Duration,
    urls: impl IntoIterator<Item = impl AsRef<str>>,
) -> Locker {
    Locker::builder()
        .command_timeout(command_timeout)
        .flush_timeout(Duration::ZERO)
        .quorum(urls)
        .await
        .unwrap()
}

/// Checks P2 and P13: for every set of dead servers, everything works if and only if a majority is
/// alive.
async fn check_each_combination_of_dead_servers(count: usize) {
    let mut servers = Servers::start(count);
    for pattern in 0..1_u32 << count {
        let dead = |index: usize| pattern & (1 << index) != 0;
        let works = pattern.count_ones() as usize <= count / 2;
        let command_timeout = if works { LONG_TIMEOUT } else { TIMEOUT };
        let locker = connect_within(command_timeout, servers.urls()).await;
        let key = unique_key();
        let ttl = 6 * LONG_TIMEOUT;
        let lock = locker.mutex(&key).ttl(ttl);
        let lock = if works {
            lock
        } else {
            lock.outage_limit(GIVE_UP)
        };
        let held = lock.lock().await.unwrap();
        // This ensures that all servers are connected, so the outcome depends only on the pattern.
        eventually("every server has the key", || {
            servers.with_key(&key) == count
        })
        .await;
        for (index, server) in servers.0.iter_mut().enumerate() {
            if dead(index) {
                server.kill();
            }
        }
        let start = Instant::now();
        let fresh = locker.mutex(unique_key()).ttl(ttl).outage_limit(GIVE_UP);
        let acquired = fresh.try_lock().await;
        let renewed = held.renew().await;
        let released = held.unlock().await;
        assert!(
            start.elapsed() < BOUND,
            "the calls took too long (server pattern {pattern:b}): {:?}",
            start.elapsed()
        );
        if works {
            let guard = acquired.unwrap().unwrap();
            guard.unlock().await.unwrap();
            renewed.unwrap();
            assert!(
                released.is_ok(),
                "the release should succeed with server pattern {pattern:b}"
            );
        } else {
            for error in [
                acquired.unwrap_err(),
                renewed.unwrap_err(),
                released.unwrap_err(),
            ] {
                assert!(
                    matches!(error, Error::Unavailable { .. }),
                    "{pattern:b}: {error}"
                );
            }
        }
        for (index, server) in servers.0.iter_mut().enumerate() {
            if dead(index) {
                server.restart();
            }
        }
    }
}

#[tokio::test]
async fn p2_any_two_of_three_servers_are_sufficient() {
    check_each_combination_of_dead_servers(3).await;
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn p2_any_three_of_five_servers_are_sufficient() {
    check_each_combination_of_dead_servers(5).await;
}

/// Asserts that acquiring, renewing and releasing do not wait for an unresponsive server. With a
/// timeout of one minute, a single wait would fail the test.
async fn assert_silent_server_is_not_awaited(locker: &Locker, silence: impl FnOnce()) {
    cycle(&locker.mutex(unique_key())).await;
    silence();
    for _ in 0..50 {
        let lock = locker.mutex(unique_key());
        let done = tokio::time::timeout(DEADLINE, cycle(&lock)).await;
        done.expect("acquires and releases must not wait for the silent server");
    }
}

async fn cycle(lock: &Lock) {
    let guard = lock
        .clone()
        .ttl(Duration::from_secs(300))
        .lock()
        .await
        .unwrap();
    guard.renew().await.unwrap();
    guard.unlock().await.unwrap();
}

#[tokio::test]
async fn p2_a_frozen_server_is_not_waited_for() {
    let servers = Servers::start(3);
    let builder = Locker::builder().command_timeout(Duration::from_secs(60));
    let locker = builder.quorum(servers.urls()).await.unwrap();
    assert_silent_server_is_not_awaited(&locker, || servers.0[0].freeze()).await;
    servers.0[0].thaw();
}

#[tokio::test]
async fn p2_a_server_that_is_cut_off_is_not_waited_for() {
    let servers = Servers::start(3);
    let hole = Proxy::in_front_of(servers.0[0].port);
    let urls = [hole.url(), servers.0[1].url(), servers.0[2].url()];
    let builder = Locker::builder().command_timeout(Duration::from_secs(60));
    let locker = builder.quorum(urls).await.unwrap();
    assert_silent_server_is_not_awaited(&locker, || hole.hold()).await;
    hole.pass();
}

#[tokio::test]
async fn connecting_requires_a_majority() {
    let mut servers = Servers::start(3);
    servers.0[0].freeze();
    let builder = Locker::builder().command_timeout(Duration::from_secs(300));
    let connecting = builder.clone().quorum(servers.urls());
    let locker = tokio::time::timeout(DEADLINE, connecting).await;
    cycle(&locker.unwrap().unwrap().mutex(unique_key())).await;
    servers.0[1].kill();
    let builder = builder.command_timeout(Duration::from_millis(200));
    let error = builder.quorum(servers.urls()).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p4_without_a_majority_the_lease_is_lost_at_its_deadline_and_not_later() {
    let servers = Servers::start(3);
    let locker = connect(servers.urls()).await;
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(2));
    let guard = lock.lock().await.unwrap();
    guard.renew().await.unwrap();
    for server in &servers.0[..2] {
        server.freeze();
    }
    let start = Instant::now();
    // The TTL, plus slack for a late wakeup on a busy machine.
    let most = Duration::from_secs(3);
    tokio::time::timeout(DEADLINE, guard.lost().cancelled())
        .await
        .unwrap();
    let took = start.elapsed();
    let lost = guard.ensure_held().unwrap_err();
    assert_eq!(lost.reason(), LostReason::Expired);
    assert!(
        lost.source().is_some(),
        "the loss should have the renewal's error as its source"
    );
    assert!(
        took < most,
        "the lease should be lost by its deadline, but took {took:?}"
    );
    for server in &servers.0[..2] {
        server.thaw();
    }
}

#[tokio::test]
async fn p2_servers_that_come_back_empty_one_after_the_other_are_repaired() {
    let mut servers = Servers::start(3);
    let locker = connect(servers.urls()).await;
    let lock = locker
        .mutex(unique_key())
        .ttl(Duration::from_secs(300))
        .renew_every(Duration::from_millis(50));
    let guard = lock.lock().await.unwrap();
    eventually("every server has the key", || {
        servers.with_key(lock.key()) == 3
    })
    .await;
    for _ in 0..2 {
        for server in &mut servers.0 {
            server.restart();
            eventually("the key is restored on the restarted server", || {
                guard.ensure_held().unwrap();
                server.get(lock.key()).is_some()
            })
            .await;
            // Once another renewal has started, the one that found the key missing has finished.
            // Until then, losing a second server would mean losing the majority.
            let renewals = || server.calls("pexpire");
            let before = renewals();
            eventually("the restarted server has seen two more renewals", || {
                renewals() >= before + 2
            })
            .await;
        }
    }
    guard.ensure_held().unwrap();
    for server in &servers.0 {
        let ttl: i64 = server.command(&["PTTL", lock.key()]);
        assert!(
            ttl > 0,
            "the repaired key should have a TTL, but PTTL is {ttl}"
        );
        assert_eq!(server.get(lock.key()).as_deref(), Some(guard.value()));
    }
    guard.unlock().await.unwrap();
    until_released(&servers.0, [lock.key()]).await;
}

/// The request for a vote runs on the caller's runtime, and repairs run on the watchdog's thread. A
/// job that blocks right after acquiring lets a repair reach a slow server first.
#[tokio::test]
async fn p13_a_server_that_is_repaired_before_it_votes_still_counts() {
    let mut servers = Servers::start(3);
    let link = Proxy::in_front_of(servers.0[2].port);
    let urls = [servers.0[0].url(), servers.0[1].url(), link.url()];
    let locker = connect_within(2 * DEADLINE, urls).await;
    let lock = locker
        .mutex(unique_key())
        .ttl(Duration::from_secs(600))
        .renew_every(Duration::from_millis(50));
    link.hold();
    let guard = lock.lock().await.unwrap();
    link.pass();

    // The new server does not know the script yet. It only runs the vote when the request is sent
    // again with the script's source, which cannot happen while this thread is blocked.
    let slow = &servers.0[2];
    eventually_blocking("the slow server is repaired", || {
        slow.get(lock.key()).is_some()
    });
    let before = slow.calls("eval");
    eventually("the slow server has run the vote", || {
        slow.calls("eval") > before
    })
    .await;

    servers.0[0].kill();
    // The first renewal can start before the reply to the vote has been read.
    for _ in 0..3 {
        let renewed = guard.renew().await;
        renewed.expect("two of three servers should be enough to renew the lock");
    }
}

#[tokio::test]
async fn p7_a_repair_never_overwrites_another_holder() {
    let servers = Servers::start(3);
    let locker = connect_within(LONG_TIMEOUT, servers.urls()).await;
    let lock = locker.mutex(unique_key()).ttl(10 * DEADLINE);
    let guard = lock.lock().await.unwrap();
    eventually("every server has the key", || {
        servers.with_key(lock.key()) == 3
    })
    .await;
    let () = servers.0[0].command(&["SET", lock.key(), "another"]);
    let before = servers.0[0].calls("evalsha");
    guard.renew().await.unwrap();
    guard.renew().await.unwrap();
    eventually(
        "both renewals have reached the other holder's server",
        || servers.0[0].calls("evalsha") >= before + 2,
    )
    .await;
    assert_eq!(servers.0[0].get(lock.key()).as_deref(), Some("another"));
}

#[tokio::test]
async fn p10_a_repair_that_a_frozen_server_runs_late_does_not_outlive_the_release() {
    let servers = Servers::start(3);
    let locker = connect_within(LONG_TIMEOUT, servers.urls()).await;
    for _ in 0..10 {
        let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(60));
        let guard = lock.lock().await.unwrap();
        eventually("every server has the key", || {
            servers.with_key(lock.key()) == 3
        })
        .await;
        let () = servers.0[0].command(&["DEL", lock.key()]);
        // The renewal finds the key missing, and the repair is in flight when the server freezes.
        guard.renew().await.unwrap();
        servers.0[0].freeze();
        guard.unlock().await.unwrap();
        servers.0[0].thaw();
        let lock = lock.clone();
        until_released(&servers.0, [lock.key()]).await;
        cycle(&lock).await;
        until_released(&servers.0, [lock.key()]).await;
    }
}

/// Releases the guard on a new runtime, which shuts down when the call returns.
fn release_on_a_short_runtime(guard: LockGuard) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().unwrap();
    let released = runtime.block_on(guard.unlock());
    released.unwrap();
}

/// Returns three servers that all have the key, with a proxy in front of the last one.
fn held_behind_a_proxy() -> (Servers, Proxy, blocking::Locker, LockGuard) {
    let servers = Servers::start(3);
    let proxy = Proxy::in_front_of(servers.0[2].port);
    let mut urls = servers.urls();
    urls[2] = proxy.url();
    let builder = blocking::Locker::builder().command_timeout(DEADLINE);
    let locker = builder.quorum(urls).unwrap();
    let lock = locker.mutex(unique_key()).ttl(20 * DEADLINE);
    let guard = lock.lock().unwrap();
    eventually_blocking("every server has the key", || {
        servers.with_key(lock.key()) == 3
    });
    (servers, proxy, locker, guard.into())
}

#[test]
fn p10_a_release_reaches_the_last_server_although_its_runtime_has_ended() {
    let (servers, proxy, _locker, guard) = held_behind_a_proxy();
    let key = guard.key().to_owned();
    proxy.refuse();
    release_on_a_short_runtime(guard);
    assert_eq!(servers.with_key(&key), 1);
    proxy.pass();
    until_released_blocking(&servers.0, [&key]);
}

#[test]
fn p10_closing_waits_for_the_last_server_to_answer_a_release() {
    let (servers, proxy, locker, guard) = held_behind_a_proxy();
    let key = guard.key().to_owned();
    proxy.hold();
    release_on_a_short_runtime(guard);
    assert!(locker.close(Duration::ZERO).is_err());
    proxy.pass();
    locker.close(DEADLINE).unwrap();
    assert_eq!(servers.with_key(&key), 0);
}

#[tokio::test]
async fn p10_a_release_reaches_a_frozen_server_after_it_resumes() {
    let servers = Servers::start(3);
    let locker = connect(servers.urls()).await;
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(300));
    let guard = lock.lock().await.unwrap();
    eventually("every server has the key", || {
        servers.with_key(lock.key()) == 3
    })
    .await;
    servers.0[2].freeze();
    guard.unlock().await.unwrap();
    servers.0[2].thaw();
    until_released(&servers.0, [lock.key()]).await;
}

/// The caller's connection goes silent, while the watchdog's connection keeps working.
#[tokio::test]
async fn p10_a_cancelled_acquire_whose_connection_is_dead_leaves_no_key() {
    let servers = Servers::start(3);
    let proxy = Proxy::in_front_of(servers.0[0].port);
    let urls = [proxy.url(), servers.0[1].url(), servers.0[2].url()];
    // A cleanup that only started after a command timed out would be too late for `eventually`.
    let locker = connect_within(2 * DEADLINE, urls).await;
    // Connecting and acquiring only need a majority, so the first server may connect later.
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    eventually("every server has the key", || {
        servers.with_key(guard.key()) == 3
    })
    .await;
    guard.unlock().await.unwrap();
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(300));
    let key = lock.key().to_owned();
    for server in &servers.0[1..] {
        server.freeze();
    }
    proxy.go_silent_after(&key);
    let waiting = tokio::spawn(async move { lock.lock().await.map(drop) });
    eventually("the first server has granted the lock", || {
        servers.0[0].get(&key).is_some()
    })
    .await;
    waiting.abort();
    until_released([&servers.0[0]], [&key]).await;
    for server in &servers.0[1..] {
        server.thaw();
    }
}

/// A contender that loses the race and releases its votes leaves the winner with a bare majority.
#[tokio::test]
async fn a_grant_by_a_bare_majority_is_repaired_without_waiting_for_a_renewal() {
    let mut servers = Servers::start(3);
    // This timeout applies to commands sent to the server that is killed later.
    let locker = connect_within(LONG_TIMEOUT, servers.urls()).await;
    cycle(&locker.mutex(unique_key())).await;
    // Ensure that only the repair after the grant can set the key on another server.
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(600));
    let lock = lock.auto_renew(false);
    let () = servers.0[0].command(&["SET", lock.key(), "loser"]);
    let refusals = servers.0[0].calls("pttl");
    let guard = lock.lock().await.unwrap();
    eventually(
        "the server with the other client's key has refused the acquire",
        || servers.0[0].calls("pttl") > refusals,
    )
    .await;
    let () = servers.0[0].command(&["DEL", lock.key()]);
    eventually("every server has the key", || {
        servers.all_have(guard.key(), guard.value())
    })
    .await;
    let fence = format!("{{{}}}:fence", lock.key());
    let token = guard.fencing_token().to_string();
    assert_eq!(
        servers.0[0].get(&fence),
        Some(token),
        "P8: the repair must set the fencing counter to the guard's token"
    );

    servers.0[1].kill();
    guard.renew().await.unwrap();
    guard.unlock().await.unwrap();
    for server in [&servers.0[0], &servers.0[2]] {
        until_released([server], [lock.key()]).await;
    }
}

#[tokio::test]
async fn reconnects_to_a_dead_server_are_rate_limited() {
    let servers = Servers::start(2);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let connections = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&connections);
    std::thread::spawn(move || {
        for connection in listener.incoming() {
            drop(connection);
            count.fetch_add(1, Ordering::Relaxed);
        }
    });
    let dead = format!("redis://127.0.0.1:{port}/");
    let urls = [servers.0[0].url(), servers.0[1].url(), dead];
    let locker = Locker::quorum(urls).await.unwrap();
    let start = Instant::now();
    for _ in 0..300 {
        let guard = locker.mutex(unique_key()).lock().await.unwrap();
        guard.unlock().await.unwrap();
    }
    let elapsed = start.elapsed();
    let connections = connections.load(Ordering::Relaxed);
    // There are two runtimes: the caller's and the watchdog's.
    let allowed = 2 * (elapsed.as_millis() as usize / 10 + 1);
    assert!(
        connections <= allowed,
        "reconnects should be rate-limited, got {connections} in {elapsed:?}"
    );
}
