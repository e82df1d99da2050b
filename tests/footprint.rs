//! The cost of an uncontended cycle, measured by counting requests, commands per script and
//! allocations rather than by timing. Any change to these numbers should be deliberate.

use std::collections::BTreeMap;
use std::future::pending;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use redis::Connection;
use redlease::{Lock, Locker};
use testkit::{DEADLINE, Server, Servers, eventually, unique_key};

/// The number of cycles that get the one-time work out of the way: loading scripts, opening
/// connections and subscribing.
const WARM_UP: usize = 20;

/// The watchdog checks a lock that is held for longer than this, which would add a request to the
/// count.
const FIRST_CHECK_AFTER: Duration = Duration::from_millis(50);
/// How many times to retry a cycle that was too slow.
const TRIES: usize = 100;

const ACQUIRE: &str = "evalsha 1, get 1, set 2";
const QUORUM_ACQUIRE: &str = "evalsha 1, get 1, set 3";
const RELEASE: &str = "del 1, evalsha 1, exists 1, get 1";

/// Returns the commands that an acquire runs on this server. Before Redis 7, the script reads each
/// key that it sets.
fn acquire_commands(server: &Server, acquire: &'static str) -> &'static str {
    match (server.version().unwrap().starts_with("redis 6."), acquire) {
        (true, ACQUIRE) => "evalsha 1, get 2, set 2",
        (true, QUORUM_ACQUIRE) => "evalsha 1, get 3, set 3",
        _ => acquire,
    }
}

async fn cycle(lock: &Lock) {
    let guard = lock.lock().await.unwrap();
    guard.unlock().await.unwrap();
}

async fn warm_up(lock: &Lock) {
    for _ in 0..WARM_UP {
        cycle(lock).await;
    }
}

type Calls = BTreeMap<String, u64>;

/// Returns how many times clients and scripts have called each command, excluding our own `INFO`.
fn calls(connection: &mut Connection) -> Calls {
    let mut info = redis::cmd("INFO");
    let stats: String = info.arg("commandstats").query(connection).unwrap();
    let lines = stats.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
        let count = rest.split(',').next()?.parse().ok()?;
        Some((name.to_owned(), count))
    });
    lines.filter(|(name, _)| name != "info").collect()
}

/// Formats the commands that ran between two counts, as in `del 1, evalsha 2, …`.
fn calls_between(before: &Calls, after: &Calls) -> String {
    let counts = after.iter().filter_map(|(name, count)| {
        let spent = count - before.get(name).copied().unwrap_or_default();
        (spent > 0).then(|| format!("{name} {spent}"))
    });
    counts.collect::<Vec<_>>().join(", ")
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn acquire_renew_and_release_run_the_expected_commands() {
    let server = Server::start();
    let mut counting = server.client();
    let locker = Locker::connect(server.url()).await.unwrap();
    let lock = locker.mutex(unique_key());
    warm_up(&lock).await;
    let guard = lock.lock().await.unwrap();
    guard.renew().await.unwrap();
    guard.unlock().await.unwrap();

    let expected = [
        acquire_commands(&server, ACQUIRE),
        "evalsha 1, exists 1, get 1, pexpire 1, pttl 1",
        RELEASE,
    ];
    assert_counted(expected, async || {
        let before = calls(&mut counting);
        let guard = lock.lock().await.unwrap();
        let acquired = calls(&mut counting);
        guard.renew().await.unwrap();
        let renewed = calls(&mut counting);
        guard.unlock().await.unwrap();
        [
            calls_between(&before, &acquired),
            calls_between(&acquired, &renewed),
            calls_between(&renewed, &calls(&mut counting)),
        ]
    })
    .await;
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn drop_runs_the_same_commands_as_unlock() {
    let server = Server::start();
    let mut counting = server.client();
    let locker = Locker::connect(server.url()).await.unwrap();
    let lock = locker.mutex(unique_key());
    warm_up(&lock).await;
    assert_counted([acquire_commands(&server, ACQUIRE), RELEASE], async || {
        let before = calls(&mut counting);
        let guard = lock.lock().await.unwrap();
        let acquired = calls(&mut counting);
        drop(guard);
        let is_released = || calls(&mut counting).get("del") != acquired.get("del");
        eventually("the release has run on the server", is_released).await;
        let released = calls(&mut counting);
        // Make sure that the next attempt starts after the reply has arrived.
        cycle(&lock).await;
        [
            calls_between(&before, &acquired),
            calls_between(&acquired, &released),
        ]
    })
    .await;
}

/// Asserts the expected counts, retrying on a mismatch. If the machine pauses, the watchdog checks
/// the lock mid-cycle, which skews the count.
async fn assert_counted<const N: usize>(
    expected: [&str; N],
    mut count: impl AsyncFnMut() -> [String; N],
) {
    for _ in 1..TRIES {
        if count().await == expected {
            return;
        }
    }
    assert_eq!(count().await, expected);
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn a_quorum_cycle_runs_two_scripts_with_the_expected_commands_on_each_server() {
    let servers = Servers::start(3);
    let mut counting: Vec<_> = servers.0.iter().map(Server::client).collect();
    let locker = Locker::quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex(unique_key());
    let mut spent = Vec::new();
    for round in 0..TRIES {
        let before = calls_of(&mut counting);
        let began = Instant::now();
        let guard = lock.lock().await.unwrap();
        let acquired = calls_after_all_replies(&mut counting, &before).await;
        guard.unlock().await.unwrap();
        let in_time = began.elapsed() < FIRST_CHECK_AFTER;
        let released = calls_after_all_replies(&mut counting, &acquired).await;
        if round >= WARM_UP && in_time {
            for server in 0..counting.len() {
                spent.push(calls_between(&before[server], &acquired[server]));
                spent.push(calls_between(&acquired[server], &released[server]));
            }
            break;
        }
    }
    assert!(
        !spent.is_empty(),
        "at least one cycle should finish before the watchdog's first check"
    );
    for pair in spent.chunks(2) {
        assert_eq!(pair[0], acquire_commands(&servers.0[0], QUORUM_ACQUIRE));
        assert_eq!(pair[1], RELEASE);
    }
}

#[tokio::test]
async fn a_quorum_release_is_not_repeated_if_it_overtakes_the_replies_of_a_minority() {
    // A server that is descheduled for a few milliseconds falls many cycles behind, so we retry. A
    // duplicate release in every cycle would show up in every run.
    let mut excess = Vec::new();
    while let Err(requests) = count_releases_in_a_quorum().await {
        excess.push(requests);
        assert!(excess.len() < 3, "{excess:?}");
    }
}

/// If a server received too many requests, returns them as the error.
async fn count_releases_in_a_quorum() -> Result<(), String> {
    const CYCLES: u64 = 100;
    let servers = Servers::start(3);
    let mut counting: Vec<_> = servers.0.iter().map(Server::client).collect();
    let locker = Locker::quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex(unique_key());
    warm_up(&lock).await;
    let before = calls_after_all_replies(&mut counting, &[]).await;
    for _ in 0..CYCLES {
        cycle(&lock).await;
    }
    // Make sure that the last releases have run.
    locker.close(DEADLINE).await.unwrap();
    for (before, after) in before.iter().zip(calls_of(&mut counting)) {
        let spent = |name: &str| {
            let count = |calls: &Calls| calls.get(name).copied().unwrap_or_default();
            count(&after) - count(before)
        };
        // A lock that is held for 50 ms gets checked. Closing resends the last release to the
        // servers that have not replied to it yet. If the machine pauses, a request is occasionally
        // abandoned, retried, and followed by a cleanup.
        let few = CYCLES / 20;
        let most = 2 * CYCLES + spent("pttl") + few;
        if spent("evalsha") > most || spent("eval") > few {
            return Err(calls_between(before, &after));
        }
    }
    Ok(())
}

fn calls_of(servers: &mut [Connection]) -> Vec<Calls> {
    servers.iter_mut().map(calls).collect()
}

/// Waits for the minority of servers that a guard does not wait for, and then returns the counts.
async fn calls_after_all_replies(servers: &mut [Connection], before: &[Calls]) -> Vec<Calls> {
    let scripts = |calls: &Calls| calls.get("evalsha").copied();
    loop {
        let after = calls_of(servers);
        let mut pairs = before.iter().zip(&after);
        if pairs.all(|(before, after)| scripts(before) != scripts(after)) {
            // The replies are now in the sockets, so let the runtime read them.
            tokio::time::sleep(Duration::from_millis(5)).await;
            return after;
        }
        tokio::task::yield_now().await;
    }
}

/// Returns the number of socket reads that the server has processed.
fn reads(connection: &mut Connection) -> u64 {
    let mut info = redis::cmd("INFO");
    let stats: String = info.arg("stats").query(connection).unwrap();
    let mut lines = stats.lines();
    let count = lines.find_map(|line| line.strip_prefix("total_reads_processed:"));
    count
        .expect("INFO should report `total_reads_processed`")
        .parse()
        .unwrap()
}

#[test]
fn concurrent_requests_share_socket_writes() {
    // More than tokio's coop budget lets a task do in one poll.
    const TASKS: usize = 400;
    const CYCLES: usize = 20;
    const LONG_TIMEOUT: Duration = Duration::from_secs(60);
    let server = Server::start();
    let mut counting = server.client();
    // On this runtime, a task that is woken by another task runs immediately after it.
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build().unwrap();
    let before = runtime.block_on(async {
        let builder = Locker::builder().command_timeout(LONG_TIMEOUT);
        let locker = builder.connect(server.url()).await.unwrap();
        warm_up(&locker.mutex(unique_key())).await;
        let before = reads(&mut counting);
        let tasks = (0..TASKS).map(|_| {
            let lock = locker.mutex(unique_key()).ttl(LONG_TIMEOUT);
            tokio::spawn(async move {
                for _ in 0..CYCLES {
                    cycle(&lock).await;
                }
            })
        });
        for task in tasks.collect::<Vec<_>>() {
            task.await.unwrap();
        }
        before
    });
    let requests = 2 * TASKS * CYCLES;
    let reads = reads(&mut counting) - before;
    assert!(
        reads * 24 < requests as u64,
        "expected more than 24 requests per socket read, got {requests} in {reads} reads"
    );
}

/// Counts allocations on the caller's thread, which runs the whole cycle while the watchdog sleeps.
fn allocations_of_a_cycle(runtime: &tokio::runtime::Runtime, lock: &Lock) -> u64 {
    const CYCLES: u64 = 1_000;
    runtime.block_on(warm_up(lock));
    let counted = allocation_counter::measure(|| {
        runtime.block_on(async {
            for _ in 0..CYCLES {
                cycle(lock).await;
            }
        });
    });
    counted.count_total.div_ceil(CYCLES)
}

fn runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap()
}

#[test]
fn a_cycle_stays_within_its_allocation_budget() {
    let server = Server::start();
    let runtime = runtime();
    let locker = runtime.block_on(Locker::connect(server.url())).unwrap();
    let count = allocations_of_a_cycle(&runtime, &locker.mutex(unique_key()));
    assert!(count <= 24, "expected at most 24 allocations, got {count}");
}

/// Counts allocations on the caller's thread, which has to pass the release to the watchdog.
#[test]
fn dropping_a_guard_stays_within_its_allocation_budget() {
    const GUARDS: u64 = 100;
    let server = Server::start();
    let runtime = runtime();
    let locker = runtime.block_on(Locker::connect(server.url())).unwrap();
    let hold = |_| runtime.block_on(locker.mutex(unique_key()).lock()).unwrap();
    let guards: Vec<_> = (0..GUARDS).map(hold).collect();
    let count = allocation_counter::measure(|| drop(guards)).count_total;
    // In the worst case, every drop spawns the task that sends releases.
    assert!(
        count <= 2 * GUARDS,
        "expected at most 2 allocations per drop, got {count} for {GUARDS} guards"
    );
}

/// A cycle does not wait for the slowest server. Once that server has fallen behind, its requests are
/// batched, which takes about 20 more allocations. We therefore let it catch up between cycles, and
/// use the median, because it can also fall behind within one.
#[test]
fn a_quorum_cycle_stays_within_its_allocation_budget() {
    let servers = Servers::start(3);
    let mut clients: Vec<_> = servers.0.iter().map(Server::client).collect();
    let runtime = runtime();
    let locker = runtime.block_on(Locker::quorum(servers.urls())).unwrap();
    let lock = locker.mutex(unique_key());
    runtime.block_on(warm_up(&lock));
    let measure = |_| {
        for client in &mut clients {
            redis::cmd("PING").exec(client).unwrap();
        }
        allocation_counter::measure(|| runtime.block_on(cycle(&lock))).count_total
    };
    let mut counts: Vec<_> = (0..100).map(measure).collect();
    counts.sort_unstable();
    let count = counts[counts.len() / 2];
    assert!(count <= 90, "expected at most 90 allocations, got {count}");
}

#[test]
fn an_in_memory_cycle_stays_within_its_allocation_budget() {
    let runtime = runtime();
    let count = allocations_of_a_cycle(&runtime, &Locker::in_memory().mutex(unique_key()));
    assert!(count <= 8, "expected at most 8 allocations, got {count}");
}

#[test]
fn polling_a_job_does_not_allocate() {
    let runtime = runtime();
    let locker = Locker::in_memory();
    let guard = runtime.block_on(locker.mutex("job").lock()).unwrap();
    let campaign = locker.mutex("leader").campaign();
    let term = runtime.block_on(campaign.elected()).unwrap();
    let mut job = pin!(guard.run_until_lost(term.run_until_ended(pending::<()>())));
    let mut poll = || assert!(job.as_mut().now_or_never().is_none());
    // The first poll creates the tokens.
    poll();
    let counted = allocation_counter::measure(|| (0..100).for_each(|_| poll()));
    assert_eq!(counted.count_total, 0);
}

#[test]
fn the_lock_future_stays_within_its_size_budget() {
    let size = size_of_val(&Locker::in_memory().mutex("k").lock());
    assert!(
        size <= 1_700,
        "expected the future to be at most 1,700 bytes, got {size}"
    );
}
