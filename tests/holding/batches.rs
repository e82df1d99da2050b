//! Concurrent acquires and releases are batched into a few script calls. Batching must not affect
//! the result of any request, its timing, or what it leaves behind.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlease::{Error, Lock, LockGuard, Locker};
use testkit::{
    DEADLINE, Mode, Proxy, Server, Servers, eventually, panic_on_purpose, report_skip, rounds,
    unique_key,
};

use crate::common::rules::{set_acl_rule, url_of_ann};
use crate::common::waiters::*;

/// Long enough that no key expires during a test.
const TTL: Duration = Duration::from_secs(600);
/// More than fit in one batch.
const MANY: usize = 40;

async fn warmed_up_locker(server: &Server) -> Locker {
    let locker = connect(server).await;
    load_scripts(&locker).await;
    locker
}

/// Loads the scripts into the server's cache.
async fn load_scripts(locker: &Locker) {
    for _ in 0..2 {
        release(acquire(&locks(locker, MANY)).await).await;
    }
}

fn locks(locker: &Locker, count: usize) -> Vec<Lock> {
    let locks = (0..count).map(|_| locker.mutex(unique_key()).ttl(TTL));
    locks.collect()
}

/// Acquires the locks concurrently.
async fn acquire(locks: &[Lock]) -> Vec<LockGuard> {
    let guards = join_all(locks.iter().map(Lock::lock)).await;
    guards.into_iter().map(Result::unwrap).collect()
}

/// Releases the locks concurrently.
async fn release(guards: Vec<LockGuard>) {
    for released in join_all(guards.into_iter().map(LockGuard::unlock)).await {
        released.unwrap();
    }
}

/// Asserts that cancelled acquires have left no key. `close` only waits 100 ms for the releases that
/// were sent behind them, so this first waits for a later reply on the same connection.
async fn close_and_assert_no_keys(locker: &Locker, server: &Server) {
    locker.mutex(unique_key()).holder().await.unwrap();
    locker.close(DEADLINE).await.unwrap();
    eventually("every lock key is deleted", || lock_keys(server) == 0).await;
}

fn is_held(server: &Server, lock: &Lock) -> bool {
    server.exists(lock.key())
}

#[tokio::test]
async fn concurrent_acquires_and_releases_are_batched() {
    let server = Server::start();
    let locker = warmed_up_locker(&server).await;
    let checks = server.calls("pttl");
    let guard = locks(&locker, 1)[0].lock().await.unwrap();
    eventually("the server has loaded the check script", || {
        server.calls("pttl") > checks
    })
    .await;
    drop(guard);
    // Every lock that is held for 50 ms gets checked.
    let requests_sent = || scripts(&server) as i64 - tracked(&server) as i64;
    let locks = locks(&locker, MANY);
    let (before, checks) = (requests_sent(), server.calls("pttl"));
    let guards = acquire(&locks).await;
    // Wait for the checks, so that none runs between reading the two counters.
    eventually("the watchdog has checked every key", || {
        server.calls("pttl") == checks + MANY as u64
    })
    .await;
    let acquired = requests_sent();
    assert!(acquired - before < MANY as i64 / 4, "{}", acquired - before);
    assert!(locks.iter().all(|lock| is_held(&server, lock)));
    release(guards).await;
    let released = requests_sent() - acquired;
    assert!(released < MANY as i64 / 4, "{released}");
    assert!(!locks.iter().any(|lock| is_held(&server, lock)));
}

#[tokio::test]
async fn requests_of_only_two_tasks_are_not_batched() {
    const CYCLES: u64 = 50;
    let server = Server::start();
    let locker = warmed_up_locker(&server).await;
    let before = server.calls("evalsha");
    let checks_before = server.calls("pttl");
    let tasks = locks(&locker, 2).into_iter().map(|lock| async move {
        for _ in 0..CYCLES {
            lock.lock().await.unwrap().unlock().await.unwrap();
        }
    });
    join_all(tasks).await;
    // Both locks may be checked in a single request.
    let checks = server.calls("pttl") - checks_before;
    let requests_sent = server.calls("evalsha") - before;
    assert!(
        (4 * CYCLES..=4 * CYCLES + checks).contains(&requests_sent),
        "{requests_sent}"
    );
}

#[tokio::test]
async fn a_failed_acquire_does_not_affect_the_rest_of_its_batch() {
    let server = Server::start();
    let locker = warmed_up_locker(&server).await;
    let locks = locks(&locker, MANY);
    let [hash, taken, wrong, ahead] = [5, 11, 17, 23];
    let counter = |lock: &Lock| format!("{{{}}}:fence", lock.key());
    let last = 8_000_000_000_000_000_u64;
    server.command::<i64>(&["HSET", locks[hash].key(), "a", "b"]);
    server.command::<()>(&["SET", locks[taken].key(), "somebody"]);
    server.command::<()>(&["SET", &counter(&locks[wrong]), "no number"]);
    server.command::<()>(&["SET", &counter(&locks[ahead]), &last.to_string()]);

    let answers = join_all(locks.iter().map(Lock::try_lock)).await;
    for (number, answer) in answers.into_iter().enumerate() {
        match number {
            _ if number == hash || number == wrong => {
                assert_matches!(answer, Err(Error::Refused { .. }));
            }
            _ if number == taken => assert!(answer.unwrap().is_none()),
            _ if number == ahead => {
                assert_eq!(
                    answer
                        .unwrap()
                        .expect("P8: the lock with a very large fencing counter should be acquired")
                        .fencing_token(),
                    last + 1
                );
            }
            _ => assert!(answer.unwrap().is_some()),
        }
    }
    assert_eq!(
        server.get(&counter(&locks[wrong])).as_deref(),
        Some("no number")
    );
    eventually("the lock with the invalid fencing counter is free", || {
        !is_held(&server, &locks[wrong])
    })
    .await;
}

#[tokio::test]
async fn a_lock_with_partial_permissions_does_not_affect_the_rest_of_its_batch() {
    let Some(server) = Server::with_command("ACL") else {
        return report_skip("the server has no users");
    };
    // Allow everything except the key that stores this lock's waiters.
    let rule = [
        "~test:*",
        "~{test:*",
        "~half",
        "~{half}:fence",
        "~{half}:lock-queue",
        "&*",
        "+@all",
    ];
    set_acl_rule(&server, &rule.map(str::to_owned), "");
    let locker = Locker::connect(url_of_ann(&server)).await.unwrap();
    load_scripts(&locker).await;
    let mut locks = locks(&locker, MANY);
    locks.insert(5, locker.mutex("half"));
    let answers = join_all(locks.iter().map(Lock::lock)).await;
    for (lock, answer) in locks.iter().zip(answers) {
        match lock.key() {
            "half" => assert_matches!(answer, Err(Error::Refused { .. })),
            _ => assert!(!answer.unwrap().is_lost()),
        }
    }
    assert!(!server.exists("half"));
}

#[tokio::test]
async fn p6_a_batched_release_frees_only_our_keys_and_grants_them_to_waiters() {
    let server = Server::start();
    let (locker, other) = (warmed_up_locker(&server).await, connect(&server).await);
    let locks = locks(&locker, MANY);
    let guards = acquire(&locks).await;
    let [wanted, stolen, gone] = [5, 11, 17];
    let waiter = wait_for(&other.mutex(locks[wanted].key()).ttl(TTL));
    until_queued(&server, locks[wanted].key(), 1).await;
    // The locker is not notified of these changes before it sends the releases.
    server.command::<()>(&["SET", locks[stolen].key(), "thief"]);
    server.command::<i64>(&["DEL", locks[gone].key()]);

    let released = join_all(guards.into_iter().map(LockGuard::unlock)).await;
    for (number, released) in released.into_iter().enumerate() {
        let is_lost = matches!(released, Err(Error::Lost(_)));
        assert_eq!(is_lost, number == stolen || number == gone, "{released:?}");
        assert!(is_lost || released.is_ok(), "{released:?}");
    }
    assert!(!done(waiter).await.is_lost());
    assert_eq!(server.get(locks[stolen].key()).as_deref(), Some("thief"));
}

#[tokio::test]
async fn p8_a_grant_by_a_batched_release_uses_the_configured_fencing_counter_ttl() {
    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    let server = Server::start();
    let connect = async || {
        let builder = Locker::builder().fencing_counter_ttl(DAY);
        builder.connect(server.url()).await.unwrap()
    };
    let (locker, other) = (connect().await, connect().await);
    load_scripts(&locker).await;
    let locks = locks(&locker, MANY);
    let guards = acquire(&locks).await;
    let wanted = locks[MANY / 2].key();
    let waiter = wait_for(&other.mutex(wanted).ttl(TTL));
    until_queued(&server, wanted, 1).await;
    release(guards).await;
    let guard = done(waiter).await;
    let left: i64 = server.command(&["PTTL", &format!("{{{wanted}}}:fence")]);
    assert!(left > DAY.as_millis() as i64 - 60_000, "{left}");
    drop(guard);
}

#[tokio::test]
async fn p3_locks_in_one_batch_keep_their_own_ttls() {
    let server = Server::start();
    let locker = warmed_up_locker(&server).await;
    let ttls = [TTL, TTL / 2].repeat(MANY / 2);
    let locks = ttls.iter().map(|ttl| locker.mutex(unique_key()).ttl(*ttl));
    let locks: Vec<_> = locks.collect();
    let guards = acquire(&locks).await;
    for (lock, ttl) in locks.iter().zip(ttls) {
        let left: u64 = server.command(&["PTTL", lock.key()]);
        let left = Duration::from_millis(left);
        assert!(
            left <= ttl && left > ttl - DEADLINE,
            "the key's remaining TTL ({left:?}) should be just under {ttl:?}"
        );
    }
    release(guards).await;
}

#[tokio::test]
async fn p9_batched_releases_grant_to_waiters_even_if_polled_only_once() {
    let server = Server::start();
    let locker = warmed_up_locker(&server).await;
    release_polled_once(&server, &locker, || {}).await;
}

#[tokio::test]
async fn p9_batched_releases_polled_only_once_survive_script_flush() {
    let server = Server::start();
    let locker = warmed_up_locker(&server).await;
    let forget = || server.command(&["SCRIPT", "FLUSH"]);
    release_polled_once(&server, &locker, forget).await;
}

#[tokio::test]
async fn p9_a_forbidden_acquire_does_not_block_the_releases_in_its_batch() {
    let Some(server) = Server::with_command("ACL") else {
        return report_skip("the server has no users");
    };
    let rule = ["~test:*", "~{test:*", "&*", "+@all"];
    set_acl_rule(&server, &rule.map(str::to_owned), "");
    let locker = Locker::connect(url_of_ann(&server)).await.unwrap();
    load_scripts(&locker).await;
    let forbidden = locker.mutex("forbidden");
    let mut acquiring = Box::pin(forbidden.lock());
    release_polled_once(&server, &locker, || poll_pending(&mut acquiring)).await;
}

/// Releases several locks, one of which has a waiter, and calls `before_sending` once the releases
/// have been batched. The caller of `unlock` might not poll it again for a long time.
async fn release_polled_once(server: &Server, locker: &Locker, before_sending: impl FnOnce()) {
    let other = connect(server).await;
    let locks = locks(locker, MANY);
    let guards = acquire(&locks).await;
    let wanted = locks[MANY / 2].key();
    let waiter = wait_for(&other.mutex(wanted).ttl(TTL));
    until_queued(server, wanted, 1).await;
    let unlock = |guard: LockGuard| Box::pin(guard.unlock());
    let mut unlocking: Vec<_> = guards.into_iter().map(unlock).collect();
    // This is the runtime's only thread, so nothing is sent in the meantime.
    unlocking.iter_mut().for_each(poll_pending);
    before_sending();
    assert!(!done(waiter).await.is_lost());
    for released in join_all(unlocking).await {
        released.unwrap();
    }
}

/// A proxy that only speaks RESP2 may route a script by its first key.
#[tokio::test]
async fn requests_are_not_batched_over_resp2() {
    let server = Server::start();
    let url = format!("{}?protocol=resp2", testkit::bare(server.url()));
    let locker = Locker::connect(url).await.unwrap();
    load_scripts(&locker).await;
    let locks = locks(&locker, MANY);
    let before = scripts(&server);
    release(acquire(&locks).await).await;
    assert!(scripts(&server) - before >= 2 * MANY as u64);
}

#[tokio::test]
async fn p10_acquires_cancelled_before_their_batch_is_sent_are_left_out() {
    let server = Server::start();
    let locker = warmed_up_locker(&server).await;
    let locks = locks(&locker, MANY);
    let before = server.calls("set");
    let mut acquires: Vec<_> = locks.iter().map(|lock| Box::pin(lock.lock())).collect();
    acquires.iter_mut().for_each(poll_pending);
    drop(acquires);
    close_and_assert_no_keys(&locker, &server).await;
    // Only the acquires that did not wait for a batch have set their key and their counter.
    assert!(server.calls("set") - before <= 4);
}

#[tokio::test]
async fn p10_acquires_cancelled_while_their_batch_is_in_flight_leave_no_key() {
    let server = Server::start();
    let locker = warmed_up_locker(&server).await;
    for linger in 0..10 {
        let locks = locks(&locker, MANY);
        let mut acquires: Vec<_> = locks.iter().map(|lock| Box::pin(lock.lock())).collect();
        server.freeze();
        acquires.iter_mut().for_each(poll_pending);
        for _ in 0..linger {
            tokio::task::yield_now().await;
        }
        drop(acquires);
        server.thaw();
        eventually("every lock key is deleted", || lock_keys(&server) == 0).await;
    }
    close_and_assert_no_keys(&locker, &server).await;
}

/// A guard only needs the votes of a majority, so the acquire may still be in flight to the last
/// server when the lock is released.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p10_no_release_overtakes_the_acquire_of_a_slow_server_of_a_quorum() {
    let servers = Servers::start(3);
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.quorum(servers.urls()).await.unwrap();
    load_scripts(&locker).await;
    for server in &servers.0 {
        server.command::<()>(&["CONFIG", "RESETSTAT"]);
    }
    let tasks = locks(&locker, MANY).into_iter().map(|lock| {
        tokio::spawn(async move {
            let mut requests = 0;
            for _ in rounds(50) {
                lock.lock().await.unwrap().unlock().await.unwrap();
                requests += 2;
            }
            requests
        })
    });
    let mut requests = 0;
    for task in tasks.collect::<Vec<_>>() {
        requests += done(task).await;
    }
    locker.close(DEADLINE).await.unwrap();
    for server in &servers.0 {
        eventually("every lock key is deleted", || lock_keys(server) == 0).await;
        assert!(scripts(server) < requests * 3 / 4, "{}", scripts(server));
    }
}

#[tokio::test]
async fn p3_time_spent_waiting_for_a_batch_counts_against_the_lease() {
    // The pause is longer than the margin by which a lease ends before its key expires.
    const TTL: Duration = Duration::from_secs(10);
    const PAUSE: Duration = Duration::from_millis(500);
    let server = Server::start();
    let locker = warmed_up_locker(&server).await;
    let locks = locks(&locker, MANY).into_iter().map(|lock| lock.ttl(TTL));
    let locks: Vec<_> = locks.collect();
    let mut acquires: Vec<_> = locks.iter().map(|lock| Box::pin(lock.lock())).collect();
    acquires.iter_mut().for_each(poll_pending);
    // This is the runtime's only thread, so nothing is sent in the meantime.
    std::thread::sleep(PAUSE);
    for guard in join_all(acquires).await {
        assert!(guard.unwrap().remaining() < TTL - PAUSE);
    }
}

#[tokio::test]
async fn p13_each_acquire_in_an_unanswered_batch_has_its_own_time_limit() {
    let server = Server::start();
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.connect(server.url()).await.unwrap();
    load_scripts(&locker).await;
    let locks = locks(&locker, MANY);
    server.freeze();
    let began = Instant::now();
    let acquires = locks.iter().enumerate().map(async |(number, lock)| {
        let limit = Duration::from_millis(50 + 10 * number as u64);
        let answer = lock.try_lock_for(limit).await;
        assert!(!matches!(answer, Ok(Some(_))), "{answer:?}");
        assert!(began.elapsed() >= limit);
    });
    join_all(acquires).await;
    assert!(began.elapsed() < DEADLINE / 3);
    server.thaw();
    eventually("every lock key is deleted", || lock_keys(&server) == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "extended: soak test"]
async fn p13_a_thread_blocked_while_holding_a_lock_does_not_delay_other_tasks() {
    const BLOCK: Duration = Duration::from_secs(2);
    let server = Server::start();
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.connect(server.url()).await.unwrap();
    let blocked = Arc::new(AtomicBool::new(true));
    let tasks: Vec<_> = locks(&locker, MANY)
        .into_iter()
        .map(|lock| tokio::spawn(longest_cycle(lock, Arc::clone(&blocked))))
        .collect();
    let blocking = locker.mutex(unique_key());
    tokio::spawn(async move {
        for _ in 0..4 {
            let guard = blocking.lock().await.unwrap();
            std::thread::sleep(BLOCK);
            guard.unlock().await.unwrap();
        }
        blocked.store(false, Ordering::Relaxed);
    });
    for task in tasks {
        let longest = done(task).await;
        assert!(longest < BLOCK * 3 / 4, "{longest:?}");
    }
}

/// Acquires and releases a lock in a loop while other tasks are blocked, and returns the duration
/// of the longest cycle.
async fn longest_cycle(lock: Lock, blocked: Arc<AtomicBool>) -> Duration {
    let mut longest = Duration::ZERO;
    while blocked.load(Ordering::Relaxed) {
        let began = Instant::now();
        if let Ok(guard) = lock.lock().await {
            let _ = guard.unlock().await;
        }
        longest = longest.max(began.elapsed());
    }
    longest
}

/// The blocked thread may stall the connection too, until a request times out.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
#[ignore = "extended: soak test"]
async fn p13_a_thread_blocked_while_acquiring_delays_other_tasks_by_at_most_a_timeout() {
    const BLOCK: Duration = Duration::from_secs(8);
    let server = Arc::new(Server::start());
    let locker = warmed_up_locker(&server).await;
    let blocked = Arc::new(AtomicBool::new(true));
    let tasks = locks(&locker, 8).into_iter();
    let tasks = tasks.map(|lock| tokio::spawn(longest_cycle(lock, Arc::clone(&blocked))));
    let tasks: Vec<_> = tasks.collect();
    let frozen = Arc::clone(&server);
    let blocking = tokio::spawn(async move {
        let locks = locks(&locker, 8);
        let mut acquires: Vec<_> = locks.iter().map(|lock| Box::pin(lock.lock())).collect();
        frozen.freeze();
        acquires.iter_mut().for_each(poll_pending);
        frozen.thaw();
        std::thread::sleep(BLOCK);
        blocked.store(false, Ordering::Relaxed);
    });
    done(blocking).await;
    for task in tasks {
        let longest = done(task).await;
        assert!(longest < BLOCK * 3 / 4, "{longest:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn p13_a_thread_blocked_after_starting_a_batch_does_not_delay_other_tasks() {
    let server = Server::start();
    let builder = Locker::builder().command_timeout(2 * DEADLINE);
    let locker = builder.connect(server.url()).await.unwrap();
    load_scripts(&locker).await;
    let [one, two, first, second] = locks(&locker, 4).try_into().unwrap();
    // Otherwise, another worker could read a reply before the first poll of a call has returned.
    server.freeze();
    // While these two are in flight, further requests are collected into a batch.
    let mut in_flight = [Box::pin(one.lock()), Box::pin(two.lock())];
    in_flight.iter_mut().for_each(poll_pending);
    let (has_begun, begun) = mpsc::channel();
    let (unblock, unblocked) = mpsc::channel();
    let blocking = tokio::spawn(async move {
        let mut acquiring = Box::pin(first.lock());
        poll_pending(&mut acquiring);
        has_begun.send(()).unwrap();
        unblocked.recv_timeout(DEADLINE)
    });
    begun.recv_timeout(DEADLINE).unwrap();
    server.thaw();
    let _guard = second.lock().await.unwrap();
    let _ = unblock.send(());
    let unblocked = done(blocking).await;
    unblocked.expect("another task should get its lock while the thread is blocked");
}

#[tokio::test]
async fn p13_batching_resumes_after_script_flush() {
    let server = Server::start();
    let locker = warmed_up_locker(&server).await;
    let locks = locks(&locker, MANY);
    server.command::<()>(&["SCRIPT", "FLUSH"]);
    release(acquire(&locks).await).await;
    release(acquire(&locks).await).await;
    let before = scripts(&server);
    release(acquire(&locks).await).await;
    let spent = scripts(&server) - before;
    assert!(spent < MANY as u64, "{spent}");
}

/// Runs `calls` while the proxy resets connections in the middle of a reply, until the locker
/// reconnects.
async fn with_resets<T>(proxy: &Proxy, calls: impl Future<Output = T>) -> T {
    let accepted = proxy.accepted();
    proxy.set(Mode::Pass, Mode::Reset);
    let recover = async {
        eventually("the locker reconnects", || proxy.accepted() > accepted).await;
        proxy.pass();
    };
    let both = async { tokio::join!(calls, recover).0 };
    within(DEADLINE, "the calls return", both).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p13_locks_are_acquired_while_connections_break() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    load_scripts(&locker).await;
    let locks = locks(&locker, MANY);
    for _ in 0..2 {
        let guards = with_resets(&proxy, acquire(&locks)).await;
        // If there is no reply, the release continues in the background.
        with_resets(&proxy, join_all(guards.into_iter().map(LockGuard::unlock))).await;
    }
    locker.close(DEADLINE).await.unwrap();
    eventually("every lock key is deleted", || lock_keys(&server) == 0).await;
}

#[tokio::test]
async fn p13_a_proxy_error_after_a_batch_has_run_is_not_reported_as_a_loss() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.connect(proxy.url()).await.unwrap();
    load_scripts(&locker).await;
    let guards = acquire(&locks(&locker, MANY)).await;
    // Turn the reply that confirms all the releases into an error.
    proxy.rewrite_replies(":1\r\n", "-E\r\n");
    release(guards).await;
    assert_eq!(lock_keys(&server), 0);
}

/// A user-supplied waker that either panics or starts to acquire another lock.
struct MisbehavingWaker {
    locker: Option<Locker>,
    wakes: AtomicUsize,
}

impl Wake for MisbehavingWaker {
    fn wake(self: Arc<Self>) {
        self.wakes.fetch_add(1, Ordering::Relaxed);
        let Some(locker) = &self.locker else {
            panic_on_purpose()
        };
        let lock = locker.mutex(unique_key());
        poll_pending(&mut Box::pin(lock.lock()));
    }
}

#[tokio::test]
async fn a_panicking_or_reentrant_waker_does_not_affect_the_rest_of_its_batch() {
    let server = Server::start();
    // tokio does not catch a panic from such a waker if it is woken by a timeout.
    let builder = Locker::builder().command_timeout(TTL).outage_limit(TTL);
    let locker = builder.connect(server.url()).await.unwrap();
    load_scripts(&locker).await;
    let locks = locks(&locker, MANY);
    let mut acquires: Vec<_> = locks.iter().map(|lock| Box::pin(lock.lock())).collect();
    acquires.iter_mut().for_each(poll_pending);
    let mut wakers = Vec::new();
    for (number, one) in acquires
        .iter_mut()
        .enumerate()
        .filter(|(number, _)| number % 5 == 4)
    {
        let waking = Arc::new(MisbehavingWaker {
            locker: (number % 2 == 0).then(|| locker.clone()),
            wakes: AtomicUsize::new(0),
        });
        wakers.push(Arc::clone(&waking));
        let waker = waking.into();
        assert!(
            one.as_mut()
                .poll(&mut Context::from_waker(&waker))
                .is_pending()
        );
    }
    let (odd, quiet): (Vec<_>, Vec<_>) = acquires
        .into_iter()
        .enumerate()
        .partition(|(number, _)| number % 5 == 4);
    for (_, answer) in join_all(quiet.into_iter().map(async |(n, one)| (n, one.await))).await {
        assert!(!answer.unwrap().is_lost());
    }
    eventually("every misbehaving waker has been woken", || {
        wakers
            .iter()
            .all(|waking| waking.wakes.load(Ordering::Relaxed) > 0)
    })
    .await;
    for (_, one) in odd {
        assert!(
            !within(
                DEADLINE,
                "the acquire with a misbehaving waker returns",
                one
            )
            .await
            .unwrap()
            .is_lost()
        );
    }
}

/// Returns the number of locks on the server.
fn lock_keys(server: &Server) -> usize {
    let keys: Vec<String> = server.command(&["KEYS", "*"]);
    keys.iter().filter(|key| !key.contains(":fence")).count()
}
