//! The load that locks put on the server, measured in requests, socket reads and keys.

mod batched_checks;
mod batched_renewals;
#[path = "../common/mod.rs"]
mod common;
mod cost_of_watches;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use redis::Connection;
use redlease::{LockGuard, Locker, LostReason};
use testkit::{DEADLINE, Server, eventually, report_skip, unique_key, until_released};

use crate::common::waiters::{connect, scripts, until_only_fences_are_left};

fn info(connection: &mut Connection, section: &str) -> String {
    let reply = redis::cmd("INFO").arg(section).query(connection);
    reply.unwrap()
}

/// Returns how many times each command has been called, whether by clients or by scripts.
fn calls(connection: &mut Connection) -> BTreeMap<String, i64> {
    let stats = info(connection, "commandstats");
    let lines = stats.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
        let count = rest.split(',').next()?.parse().ok()?;
        Some((name.to_owned(), count))
    });
    lines.collect()
}

/// Returns how many times each command was called between two snapshots.
fn between(before: &BTreeMap<String, i64>, after: &BTreeMap<String, i64>) -> BTreeMap<String, i64> {
    let counts = after.iter().map(|(name, count)| {
        let earlier = before.get(name).copied().unwrap_or_default();
        (name.clone(), count - earlier)
    });
    counts.filter(|(_, count)| *count > 0).collect()
}

/// Gets the scripts for acquiring, renewing and releasing a lock into the server's script cache.
async fn warm_up_scripts(server: &Server, locker: &Locker) {
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(60));
    let often = lock.renew_every(Duration::from_millis(50));
    let guard = often.lock().await.unwrap();
    eventually("several renewals have run", || server.calls("pexpire") > 5).await;
    guard.unlock().await.unwrap();
}

/// Returns how many of our requests were preceded by `CLIENT CACHING`, which asks to be notified of
/// changes. It is sent with waiters' heartbeats, and with the watchdog's renewals and checks.
fn tracked(calls: &BTreeMap<String, i64>) -> i64 {
    // Before Redis 7, the statistics do not include the subcommand.
    let names = ["client|caching", "client"];
    names.iter().filter_map(|&name| calls.get(name)).sum()
}

/// Returns how many of the calls were our requests. This excludes the commands that scripts call,
/// and the `INFO` that is used for counting.
fn requests(calls: &BTreeMap<String, i64>) -> i64 {
    const BY_SCRIPTS: [&str; 9] = [
        "del", "get", "info", "pexpire", "pttl", "set", "publish", "exists", "zpopmin",
    ];
    let ours = calls
        .iter()
        .filter(|(name, _)| !BY_SCRIPTS.contains(&name.as_str()));
    ours.map(|(_, count)| count).sum()
}

#[tokio::test]
async fn an_uncontended_cycle_is_two_requests() {
    const CYCLES: i64 = 200;
    let server = Server::start();
    let mut connection = server.client();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(60));
    // Warm up, so that the locker's one-time requests are not counted.
    for _ in 0..3 {
        lock.lock().await.unwrap().unlock().await.unwrap();
    }
    // Use a different key, because the next acquire of the same key could pipeline the release,
    // which would send it a second time.
    let dropped = locker.mutex(unique_key());
    let guard = dropped.lock().await.unwrap();
    eventually("the server has loaded the check script", || {
        server.calls("pttl") > 0
    })
    .await;
    drop(guard);
    until_released([&server], [dropped.key()]).await;
    let before = calls(&mut connection);
    for _ in 0..CYCLES {
        let guard = lock.lock().await.unwrap();
        guard.unlock().await.unwrap();
    }
    let spent = between(&before, &calls(&mut connection));
    // If a slow machine stretches a cycle beyond 50 ms, the lock is checked.
    let checks = tracked(&spent);
    assert!(checks < CYCLES / 10, "{spent:?}");
    assert_eq!(requests(&spent), 2 * CYCLES + 2 * checks, "{spent:?}");
    assert_eq!(
        spent.get("evalsha"),
        Some(&(2 * CYCLES + checks)),
        "{spent:?}"
    );
}

#[tokio::test]
async fn an_uncontended_cycle_of_a_shared_lock_is_two_requests() {
    const CYCLES: i64 = 100;
    let server = Server::start();
    let mut connection = server.client();
    let locker = connect(&server).await;
    let key = unique_key;
    for lock in [
        locker.reader(key()),
        locker.writer(key()),
        locker.permit(key(), 8),
        locker.permits(key(), 3, 8),
    ] {
        let lock = lock.ttl(Duration::from_secs(60));
        for _ in 0..3 {
            lock.lock().await.unwrap().unlock().await.unwrap();
        }
        let before = calls(&mut connection);
        for _ in 0..CYCLES {
            let guard = lock.lock().await.unwrap();
            guard.unlock().await.unwrap();
        }
        let spent = between(&before, &calls(&mut connection));
        // Shared locks are never checked, so their cost does not depend on how long they are held.
        assert_eq!(spent.get("evalsha"), Some(&(2 * CYCLES)), "{spent:?}");
        assert_eq!(spent.get("eval"), None, "{spent:?}");
        assert_eq!(tracked(&spent), 0, "{spent:?}");
    }
}

/// Support for shared locks must not add to the commands that an uncontended mutex cycle runs.
#[tokio::test]
async fn an_uncontended_cycle_of_a_mutex_is_six_commands() {
    const CYCLES: i64 = 200;
    let server = Server::start();
    let mut connection = server.client();
    if !server.version().unwrap().starts_with("redis 7.") {
        return report_skip("the commands of the scripts depend on the version");
    }
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(60));
    for _ in 0..3 {
        lock.lock().await.unwrap().unlock().await.unwrap();
    }
    let before = calls(&mut connection);
    for _ in 0..CYCLES {
        lock.lock().await.unwrap().unlock().await.unwrap();
    }
    let spent = between(&before, &calls(&mut connection));
    let checks = tracked(&spent);
    // An acquire sets the key, and reads and sets the counter. A release reads the value, checks
    // for a queue, and deletes the key.
    for (name, count) in [("set", 2), ("get", 2), ("exists", 1), ("del", 1)] {
        let least = count * CYCLES;
        let counted = spent.get(name).copied().unwrap_or_default();
        assert!(
            (least..=least + checks).contains(&counted),
            "{name}: {spent:?}"
        );
    }
    for name in ["time", "zrem", "zcard", "zscore", "zadd", "hget"] {
        assert_eq!(spent.get(name), None, "{spent:?}");
    }
}

#[tokio::test]
async fn a_dropped_guard_is_released_with_at_most_one_request() {
    const CYCLES: i64 = 100;
    let server = Server::start();
    let mut connection = server.client();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(60));
    for _ in 0..3 {
        drop(lock.lock().await.unwrap());
    }
    locker
        .mutex(unique_key())
        .lock()
        .await
        .unwrap()
        .unlock()
        .await
        .unwrap();
    until_released([&server], [lock.key()]).await;
    let before = calls(&mut connection);
    for _ in 0..CYCLES {
        // Use a new key each time, because a waiter behind a dropped guard might send two requests.
        let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(60));
        drop(lock.lock().await.unwrap());
    }
    locker.close(DEADLINE).await.unwrap();
    let spent = between(&before, &calls(&mut connection));
    let checks = tracked(&spent);
    assert!(checks < CYCLES / 10, "{spent:?}");
    // Concurrent releases are sent as one batch. The first batch finds that its script is not
    // cached yet, so its callers have to retry.
    let scripts = spent["evalsha"] + spent.get("eval").copied().unwrap_or_default();
    let learning = 16;
    assert!(scripts <= 2 * CYCLES + checks + learning, "{spent:?}");
    until_only_fences_are_left(&server).await;
}

#[tokio::test]
async fn an_idle_guard_sends_three_requests_per_ttl() {
    let server = Server::start();
    let mut connection = server.client();
    let locker = connect(&server).await;
    let ttl = Duration::from_millis(1500);
    let lock = locker.mutex(unique_key()).ttl(ttl);
    warm_up_scripts(&server, &locker).await;
    let before = calls(&mut connection);
    let guard = lock.lock().await.unwrap();
    let began = Instant::now();
    tokio::time::sleep(3 * ttl + ttl / 6).await;
    let spent = between(&before, &calls(&mut connection));
    let sent = spent["evalsha"] + spent.get("eval").copied().unwrap_or_default();
    let elapsed = began.elapsed();
    assert_eq!(guard.lost_reason(), None);
    // Allow for timing noise. On a busy machine, each late renewal also delays all that follow.
    let due = i64::try_from(elapsed.as_millis() / (ttl.as_millis() / 3)).unwrap();
    let renewals = spent["pexpire"];
    assert!(
        (due - 2..=due + 1).contains(&renewals),
        "expected about {due} renewals, got {renewals}: {spent:?}"
    );
    let checks = i64::from(server.reports_own_writes()) * renewals;
    // The extra requests are the acquire and the first check, whose script may not be cached yet.
    assert!(sent <= renewals + checks + 3, "{sent}: {spent:?}");
}

/// This also holds on servers that ignore `NOLOOP` and notify a client of writes by its own
/// scripts.
#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn fifty_idle_guards_send_about_fifty_requests_a_second() {
    const GUARDS: usize = 50;
    const MOST: f64 = 60.0;
    let server = Server::start();
    let mut connection = server.client();
    let locker = connect(&server).await;
    let ttl = Duration::from_secs(3);
    let mut guards: Vec<LockGuard> = Vec::new();
    for _ in 0..GUARDS {
        let lock = locker.mutex(unique_key()).ttl(ttl);
        guards.push(lock.lock().await.unwrap());
    }
    // After the first few renewals, the locker has learned all it needs to know about the server.
    eventually("every lease has been renewed three times", || {
        server.calls("pexpire") > 3 * GUARDS as u64
    })
    .await;
    let before = calls(&mut connection);
    let began = Instant::now();
    tokio::time::sleep(3 * ttl).await;
    let spent = between(&before, &calls(&mut connection));
    let seconds = began.elapsed().as_secs_f64();
    let scripts = ["evalsha", "eval"].map(|name| spent.get(name).copied().unwrap_or_default());
    let rate = scripts.iter().sum::<i64>() as f64 / seconds;
    assert!(
        rate <= MOST,
        "expected at most {MOST} requests per second, got {rate}: {spent:?}"
    );
    assert!(guards.iter().all(|guard| !guard.is_lost()));
}

#[tokio::test]
async fn queries_about_a_locally_held_lock_send_no_request() {
    let server = Server::start();
    let mut connection = server.client();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(60));
    // Drop a guard first, so that the background thread has already opened its connection.
    drop(lock.lock().await.unwrap());
    until_released([&server], [lock.key()]).await;
    let earlier = server.calls("pttl");
    let guard = lock.lock().await.unwrap();
    eventually("the watchdog has run its first check of the key", || {
        server.calls("pttl") > earlier
    })
    .await;
    let before = calls(&mut connection);
    for _ in 0..100 {
        assert!(lock.try_lock().await.unwrap().is_none());
        assert!(!guard.is_lost());
        guard.ensure_held().unwrap();
        assert!(guard.remaining() > Duration::ZERO);
        assert!(!guard.lost().is_cancelled());
    }
    let spent = between(&before, &calls(&mut connection));
    assert_eq!(requests(&spent), 0, "{spent:?}");
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn ten_thousand_cycles_leave_only_fence_keys() {
    const KEYS: usize = 20;
    let server = Server::start();
    let locker = connect(&server).await;
    let prefix = unique_key();
    let mut tasks = Vec::new();
    for number in 0..KEYS {
        let lock = locker
            .mutex(format!("{prefix}:{number}"))
            .ttl(10 * DEADLINE);
        let lock = lock.wait_limit(DEADLINE);
        tasks.push(tokio::spawn(async move {
            for cycle in 0..10_000 / KEYS {
                let guard = lock.lock().await.unwrap();
                match cycle % 2 {
                    0 => drop(guard),
                    _ => guard.unlock().await.unwrap(),
                }
            }
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    locker.close(DEADLINE).await.unwrap();
    let keys: Vec<String> = server.command(&["KEYS", "*"]);
    assert_eq!(keys.len(), KEYS, "{keys:?}");
    for key in &keys {
        assert!(key.ends_with(":fence"), "{key}");
        let pttl: i64 = server.command(&["PTTL", key]);
        assert!(pttl > 0, "the fencing counter {key} must have a TTL");
    }
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn a_thousand_guards_are_held_and_renewed_in_batches() {
    const GUARDS: usize = 1000;
    let server = Server::start();
    let mut connection = server.client();
    let locker = connect(&server).await;
    warm_up_scripts(&server, &locker).await;
    let ttl = Duration::from_secs(3);
    let tasks: Vec<_> = (0..GUARDS)
        .map(|_| {
            let lock = locker.mutex(unique_key()).ttl(ttl);
            tokio::spawn(async move { lock.lock().await.unwrap() })
        })
        .collect();
    let mut guards: Vec<LockGuard> = Vec::new();
    for task in tasks {
        guards.push(task.await.unwrap());
    }
    let reads = |connection: &mut Connection| -> Option<i64> {
        let stats = info(connection, "stats");
        let mut lines = stats.lines();
        let count = lines.find_map(|line| line.strip_prefix("total_reads_processed:"))?;
        Some(count.trim().parse().unwrap())
    };
    let calls_before = calls(&mut connection);
    let sent = scripts(&server);
    let reads_before = reads(&mut connection);
    let began = Instant::now();
    tokio::time::sleep(5 * ttl).await;
    let rounds = began.elapsed().as_secs_f64() / (ttl / 3).as_secs_f64();
    let reads_after = reads(&mut connection);
    let spent = between(&calls_before, &calls(&mut connection));
    let lost = guards.iter().filter(|guard| guard.is_lost()).count();
    assert_eq!(lost, 0, "none of the {GUARDS} guards should be lost");
    let sent = scripts(&server) - sent;
    let most = (rounds + 2.0) * GUARDS as f64 / 2.0;
    assert!(
        sent as f64 <= most,
        "expected at most {most} requests, got {sent}"
    );
    let requests = spent["evalsha"];
    if let Some((before, after)) = reads_before.zip(reads_after) {
        let reads = after - before;
        assert!(
            reads * 2 < requests,
            "expected more than 2 requests per socket read, got {requests} in {reads} reads"
        );
    } else {
        report_skip("reads from sockets: the server does not count them");
    }
    for guard in guards {
        guard.unlock().await.unwrap();
    }
}

/// Leases that are due at the same time are renewed in one batch. If one of them is no longer ours,
/// its loss is reported as if it had been renewed on its own.
#[tokio::test]
async fn p4_a_batched_renewal_loses_only_stolen_or_removed_mutexes() {
    const GUARDS: usize = 40;
    let ttl = Duration::from_secs(60);
    let server = Server::start();
    // RESP2 has no change notifications, so it is the renewal that detects the loss.
    let url = format!("{}?protocol=resp2", testkit::bare(server.url()));
    let locker = Locker::connect(url).await.unwrap();
    let mut guards = Vec::new();
    for _ in 0..GUARDS {
        let lock = locker.mutex(unique_key()).ttl(ttl);
        let lock = lock.renew_every(Duration::from_secs(2));
        guards.push(lock.lock().await.unwrap());
    }
    let mut connection = server.client();
    eventually("the watchdog has run its first check of every key", || {
        server.calls("pttl") >= GUARDS as u64
    })
    .await;
    let before = calls(&mut connection);
    let () = server.command(&["SET", guards[7].key(), "thief"]);
    let () = server.command(&["PERSIST", guards[8].key()]);
    let () = server.command(&["DEL", guards[39].key()]);
    tokio::time::timeout(DEADLINE, async {
        guards[7].lost().cancelled_owned().await;
        guards[39].lost().cancelled_owned().await;
    })
    .await
    .expect("the lost tokens of the stolen and removed locks should fire");
    let spent = || between(&before, &calls(&mut server.client()));
    eventually("the remaining leases are renewed", || {
        spent().get("pexpire").copied().unwrap_or_default() >= GUARDS as i64 - 2
    })
    .await;
    assert!(server.command::<i64>(&["PTTL", guards[8].key()]) > 0);
    let reasons: Vec<_> = guards.iter().map(LockGuard::lost_reason).collect();
    for (number, reason) in reasons.into_iter().enumerate() {
        let expected = match number {
            7 => Some(LostReason::Stolen),
            39 => Some(LostReason::Removed),
            _ => None,
        };
        assert_eq!(reason, expected, "{number}");
    }
}

#[tokio::test]
async fn leases_that_come_due_together_are_renewed_in_few_requests() {
    const GUARDS: usize = 160;
    let server = Server::start();
    let locker = connect(&server).await;
    warm_up_scripts(&server, &locker).await;
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..GUARDS {
        let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(60));
        let lock = lock.renew_every(Duration::from_secs(1));
        tasks.spawn(async move { lock.lock().await.unwrap() });
    }
    let guards = tasks.join_all().await;
    let mut connection = server.client();
    // Wait for the first checks and one renewal.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    let before = calls(&mut connection);
    let sent = scripts(&server);
    eventually("every lease has been renewed twice more", || {
        let spent = between(&before, &calls(&mut server.client()));
        spent.get("pexpire").copied().unwrap_or_default() >= 2 * GUARDS as i64
    })
    .await;
    let spent = between(&before, &calls(&mut connection));
    let sent = scripts(&server) - sent;
    let extended = spent["pexpire"];
    assert!(
        sent as i64 * 2 < extended,
        "expected fewer than one request per two renewals, got {sent} for {extended}: {spent:?}"
    );
    assert!(guards.iter().all(|guard| !guard.is_lost()));
}
