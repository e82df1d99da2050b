//! Tests that drop many guards and cancel many calls. All of their keys must be released, and other
//! locks must stay held.

use std::assert_matches;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::join_all;
use redlease::{Lock, LockGuard, Locker, blocking};
use testkit::{Cluster, ClusterOptions, DEADLINE, Proxy, Server, Servers, eventually};
use tokio::task::{unconstrained, yield_now};

use crate::common::waiters::done;

/// Long enough that no key expires during a test.
const TTL: Duration = Duration::from_secs(600);
/// The TTL of the locks that must survive the load, and also the duration of the load.
const SHORT_TTL: Duration = Duration::from_secs(3);

/// Returns a builder with limits so generous that a busy machine does not count as an outage.
fn lenient_builder() -> redlease::Builder {
    let builder = Locker::builder().command_timeout(DEADLINE);
    builder.outage_limit(DEADLINE).ttl(TTL)
}

fn new_name() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!("order:{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Counts the locks named by [`new_name`] that are currently taken.
fn taken(server: &Server) -> usize {
    server.command::<Vec<String>>(&["KEYS", "order:*"]).len()
}

async fn hold(locks: impl Iterator<Item = Lock>) -> Vec<LockGuard> {
    join_all(locks.map(async |lock| lock.lock().await.unwrap())).await
}

async fn hold_new(locker: &Locker, count: usize) -> Vec<LockGuard> {
    hold((0..count).map(|_| locker.mutex(new_name()))).await
}

/// Runs a load on many tasks, and asserts that other locks survive it, that the release backlog is
/// bounded, and that no key is left behind.
async fn assert_survives<F>(step: fn(Lock) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    const TASKS: usize = 1_000;
    /// One guard per task, plus the queued and in-flight releases, with room to spare.
    const MAX_TAKEN: usize = 5_000;
    let server = Server::start();
    let locker = lenient_builder().connect(server.url()).await.unwrap();
    let held = (0..20).map(|number| locker.mutex(format!("held:{number}")).ttl(SHORT_TTL));
    let held = hold(held).await;
    let end = Instant::now() + SHORT_TTL;
    let tasks = (0..TASKS).map(|_| {
        let locker = locker.clone();
        tokio::spawn(async move {
            while Instant::now() < end {
                step(locker.mutex(new_name())).await;
            }
        })
    });
    for task in join_all(tasks).await {
        task.unwrap();
    }
    let backlog = taken(&server);
    assert!(held.iter().all(|guard| !guard.is_lost()));
    assert!(backlog <= MAX_TAKEN, "{backlog}");
    eventually("the dropped guards' keys are deleted", || {
        taken(&server) == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "extended: soak test"]
async fn other_leases_survive_many_tasks_relocking_the_same_name() {
    assert_survives(|lock| async move {
        for _ in 0..3 {
            drop(lock.lock().await.unwrap());
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "extended: soak test"]
async fn other_leases_survive_many_tasks_dropping_guards() {
    assert_survives(|lock| async move { drop(lock.lock().await.unwrap()) }).await;
}

/// The cleanup for a cancelled call is sent over that call's connection, and bypasses the queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "extended: scale test"]
async fn the_cleanup_backlog_of_cancelled_calls_is_bounded() {
    const TASKS: usize = 1_000;
    /// One cleanup per task, plus the queued and in-flight ones, with room to spare.
    const MAX_BACKLOG: usize = 10_000;
    let server = Server::start();
    let locker = lenient_builder().connect(server.url()).await.unwrap();
    let metrics = tokio::runtime::Handle::current().metrics();
    let end = Instant::now() + SHORT_TTL;
    let tasks = (0..TASKS).map(|_| {
        let locker = locker.clone();
        tokio::spawn(async move {
            while Instant::now() < end {
                let lock = locker.mutex(new_name());
                let mut call = Box::pin(lock.lock());
                (&mut call).now_or_never();
                yield_now().await;
            }
        })
    });
    join_all(tasks).await;
    // Each cleanup is a task on this runtime until its reply arrives.
    let behind = metrics.num_alive_tasks();
    assert!(behind <= MAX_BACKLOG, "{behind}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "extended: soak test"]
async fn p10_other_leases_survive_many_tasks_cancelling_calls() {
    assert_survives(|lock| async move {
        let mut call = Box::pin(lock.lock());
        // Send the request, and let the connection write it.
        if (&mut call).now_or_never().is_none() {
            yield_now().await;
        }
    })
    .await;
}

/// If a request had to wait for capacity on the connection, its cleanup could overtake it.
#[tokio::test]
#[ignore = "extended: scale test, but no other test covers this"]
async fn p10_a_connection_accepts_any_number_of_requests_at_their_first_poll() {
    const CALLS: usize = 5_000;
    let server = Server::start();
    let locker = lenient_builder().connect(server.url()).await.unwrap();
    // Load the script, so that a single poll is enough to get a grant.
    let first = locker.writer("first").lock().await.unwrap();
    first.unlock().await.unwrap();
    let locks: Vec<_> = (0..CALLS).map(|_| locker.writer(new_name())).collect();
    let calls = locks.iter().map(|lock| unconstrained(lock.lock()));
    let mut calls: Vec<_> = calls.map(Box::pin).collect();
    for call in &mut calls {
        assert!(call.now_or_never().is_none());
    }
    eventually("Redis has granted every lock after a single poll", || {
        taken(&server) == CALLS
    })
    .await;
    drop(calls);
    eventually("the cancelled acquires' keys are deleted", || {
        taken(&server) == 0
    })
    .await;
}

#[test]
#[ignore = "extended: soak test"]
fn other_leases_survive_many_threads_making_blocking_calls() {
    const THREADS: usize = 200;
    const MAX_TAKEN: usize = 3_000;
    let server = Server::start();
    let builder = blocking::Locker::builder().command_timeout(DEADLINE);
    let locker = builder.ttl(TTL).connect(server.url()).unwrap();
    let held = locker.mutex("held").ttl(SHORT_TTL).lock().unwrap();
    let end = Instant::now() + SHORT_TTL;
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while Instant::now() < end {
                    drop(locker.mutex(new_name()).lock().unwrap());
                }
            });
        }
    });
    let backlog = taken(&server);
    assert!(!held.is_lost());
    assert!(backlog <= MAX_TAKEN, "{backlog}");
    locker.close(DEADLINE).unwrap();
    assert_eq!(taken(&server), 0);
}

#[tokio::test]
async fn many_releases_share_a_request() {
    const KEYS: usize = 640;
    let server = Server::start();
    let locker = lenient_builder().connect(server.url()).await.unwrap();
    // Use a single guard, so that all releases are queued at the same time.
    let guard = locker.all((0..KEYS).map(|_| new_name())).lock().await;
    let before = server.calls("del");
    drop(guard.unwrap());
    locker.close(DEADLINE).await.unwrap();
    assert_eq!(taken(&server), 0);
    assert_eq!(server.calls("del") - before, 10);
}

#[tokio::test]
async fn p6_locks_dropped_together_are_each_released_according_to_their_state() {
    let server = Server::start();
    // Without notifications, the guards do not know which keys were taken away.
    let url = format!("{}?protocol=resp2", testkit::bare(server.url()));
    let locker = lenient_builder().connect(url).await.unwrap();
    let other = lenient_builder().connect(server.url()).await.unwrap();
    let locks = [
        locker.mutex("stolen"),
        locker.mutex("retyped"),
        locker.mutex("kept").hold_at_least(TTL / 2),
        locker.mutex("awaited"),
        locker.reader(new_name()),
        locker.writer(new_name()),
        locker.permit(new_name(), 2),
    ];
    // The first guards keep the thread busy, so that the rest are queued together.
    let mut guards = hold_new(&locker, 200).await;
    guards.extend(hold(locks.into_iter()).await);
    guards.extend(hold_new(&locker, 200).await);
    let waiter = tokio::spawn(async move { other.mutex("awaited").lock().await });
    eventually("the waiter is queued in Redis", || {
        server.exists("{awaited}:lock-queue")
    })
    .await;
    server.command::<()>(&["SET", "stolen", "thief"]);
    server.command::<()>(&["DEL", "retyped"]);
    server.command::<()>(&["RPUSH", "retyped", "data"]);
    drop(guards);
    let _next = done(waiter).await.unwrap();
    eventually("the dropped guards' keys are deleted", || {
        taken(&server) == 0
    })
    .await;
    assert_eq!(server.get("stolen").as_deref(), Some("thief"));
    assert!(server.exists("retyped") && server.exists("kept"));
}

#[tokio::test]
async fn releases_are_sent_individually_if_a_script_with_many_keys_is_refused() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = lenient_builder().connect(proxy.url()).await.unwrap();
    let guards = hold_new(&locker, 300).await;
    proxy.set_filter(|words| {
        let is_script = words[0].to_uppercase().starts_with("EVAL");
        (is_script && words[2].parse::<u32>().unwrap() > 4).then(|| "ERR too many keys".to_owned())
    });
    drop(guards);
    locker.close(DEADLINE).await.unwrap();
    assert_eq!(taken(&server), 0);
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn p13_guards_that_are_dropped_in_an_outage_are_released_after_it() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = lenient_builder().connect(proxy.url()).await.unwrap();
    let held = locker.mutex("held").lock().await.unwrap();
    let guards = hold_new(&locker, 3_000).await;
    proxy.refuse();
    drop(guards);
    let lock = locker.mutex("k").outage_limit(Duration::from_millis(300));
    let outcome = lock.lock().await;
    assert_matches!(outcome, Err(redlease::Error::Unavailable { .. }));
    proxy.pass();
    eventually("the dropped guards' keys are deleted", || {
        taken(&server) == 0
    })
    .await;
    held.unlock().await.unwrap();
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn p9_a_master_that_hangs_does_not_hold_up_the_releases_at_other_masters() {
    let cluster = Cluster::with(&ClusterOptions {
        replicas: 0,
        node_timeout: 4 * DEADLINE,
        ..ClusterOptions::default()
    });
    // Make sure that no request to the hanging master times out during the test.
    let builder = lenient_builder().command_timeout(4 * DEADLINE);
    let locker = builder.cluster(cluster.urls()).await.unwrap();
    // That master gets more releases than are allowed to be in flight.
    let guards = hold_new(&locker, 4_000).await;
    let (hanging, others) = cluster.nodes.split_first().unwrap();
    let key = cluster.key_at(1);
    hanging.freeze();
    drop(guards);
    let _guard = locker.mutex(key).lock().await.unwrap();
    let are_gone = || others.iter().all(|node| taken(node) == 0);
    eventually("the keys on the responsive masters are deleted", are_gone).await;
    hanging.thaw();
    eventually(
        "the keys on the frozen master are deleted after it resumes",
        || taken(hanging) == 0,
    )
    .await;
}

#[tokio::test]
async fn many_dropped_guards_are_released_at_every_server_of_a_quorum() {
    let servers = Servers::start(3);
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    drop(hold_new(&locker, 1_500).await);
    let are_gone = || servers.0.iter().all(|server| taken(server) == 0);
    eventually("the dropped guards' keys are deleted", are_gone).await;
}
