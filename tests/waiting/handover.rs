//! Handover, which passes a lease between holders in the same process without a round trip.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redlease::{Locker, LostReason};
use testkit::*;
use tokio::time::timeout;

use crate::common::waiters::*;
use crate::common::watching::DAY;

const TASKS: usize = 64;

/// Runs tasks that repeatedly acquire the lock. Returns the task and the fencing token of each
/// acquire, in order.
async fn take_turns(lock: redlease::Lock, tasks: usize, turns: usize) -> Vec<(usize, u64)> {
    let log = Arc::new(Mutex::new(Vec::new()));
    let inside = Arc::new(AtomicBool::new(false));
    let turns = rounds(turns);
    let tasks: Vec<_> = (0..tasks)
        .map(|task| {
            let (lock, log, inside) = (lock.clone(), Arc::clone(&log), Arc::clone(&inside));
            let turns = turns.clone();
            tokio::spawn(async move {
                for _ in turns {
                    let guard = lock.lock().await.unwrap();
                    assert!(
                        !inside.swap(true, Ordering::SeqCst),
                        "P1: only one holder may be in the critical section"
                    );
                    log.lock().push((task, guard.fencing_token()));
                    inside.store(false, Ordering::SeqCst);
                    drop(guard);
                }
            })
        })
        .collect();
    for task in tasks {
        done(task).await;
    }
    let log = log.lock().clone();
    assert!(
        log.is_sorted_by(|a, b| a.1 < b.1),
        "P8: fencing tokens must increase with every turn"
    );
    log
}

#[tokio::test]
async fn handover_is_fifo_and_sends_few_requests() {
    const TURNS: usize = 200;
    let server = Server::start();
    let locker = connect(&server).await;
    let (before, began) = (scripts(&server), Instant::now());
    let log = take_turns(locker.mutex(unique_key()).ttl(TTL), TASKS, TURNS).await;
    // On a single thread, a task that releases the lock queues behind all of the others before the
    // next one runs.
    for (turn, (task, _)) in log.iter().enumerate() {
        assert_eq!(
            *task,
            turn % TASKS,
            "the tasks should get the lock in FIFO order (turn {turn})"
        );
    }
    let sent = scripts(&server) - before;
    let turns = log.len() as u64;
    // Each handover window of 10 ms ends with a request, however few turns a busy machine fits in.
    let windows = began.elapsed().as_millis() as u64 / 10;
    assert!(
        sent < windows.max(turns / 20),
        "too many scripts for {turns} turns in {windows} windows: {sent}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p1_p8_handover_across_threads_is_exclusive_with_increasing_tokens() {
    let server = Server::start();
    let locker = connect(&server).await;
    take_turns(locker.mutex(unique_key()).ttl(TTL), TASKS, 100).await;
    drop(locker);
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn p8_tokens_grow_in_the_shortest_handover_windows() {
    let server = Server::start();
    let locker = connect(&server).await;
    for window in [1, 1_000, 100_000] {
        let lock = locker.mutex(unique_key()).ttl(TTL);
        take_turns(lock.handover_for(Duration::from_nanos(window)), 4, 50).await;
    }
}

#[tokio::test]
async fn a_lease_is_only_handed_over_to_a_waiter_with_the_same_options() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let lock = locker.mutex(&key).ttl(TTL);
    let other = locker.mutex(&key).ttl(2 * TTL);
    let first = lock.lock().await.unwrap();
    let value = first.value().to_owned();
    let mut same = Box::pin(lock.lock());
    let mut different = Box::pin(other.lock());
    poll_pending(&mut same);
    poll_pending(&mut different);
    drop(first);
    let second = within(
        DEADLINE,
        "the waiter with the same options gets the lock",
        same,
    )
    .await
    .unwrap();
    assert_eq!(second.value(), value);
    drop(second);
    let third = within(
        DEADLINE,
        "the waiter with a different TTL gets the lock",
        different,
    )
    .await
    .unwrap();
    assert_ne!(
        third.value(),
        value,
        "a lease must not be handed over to a waiter with a different TTL"
    );
    assert!(
        third.remaining() > TTL,
        "the waiter should get the longer TTL that it asked for"
    );
}

#[tokio::test(start_paused = true)]
async fn max_hold_restarts_with_each_handover() {
    let locker = Locker::in_memory();
    let limit = Duration::from_millis(500);
    let lock = locker.mutex(unique_key()).ttl(TTL).max_hold(limit);
    let first = lock.lock().await.unwrap();
    let value = first.value().to_owned();
    let mut next = Box::pin(lock.lock());
    poll_pending(&mut next);
    tokio::time::sleep(limit / 5).await;
    let left = first.remaining();
    assert!(left <= limit * 4 / 5);
    drop(first);
    let second = within(DEADLINE, "the next waiter gets the lock", next)
        .await
        .unwrap();
    assert_eq!(
        second.value(),
        value,
        "the lease should be handed over locally, keeping its value"
    );
    assert!(
        second.remaining() > left,
        "`max_hold` should restart at the handover"
    );
    within(
        DEADLINE,
        "the lost token fires after `max_hold`",
        second.lost().cancelled(),
    )
    .await;
    assert!(matches!(second.lost_reason(), Some(LostReason::MaxHold)));
}

#[tokio::test]
async fn a_waiter_cancelled_after_a_handover_passes_the_lease_on() {
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(TTL).handover_for(TTL);
    let first = lock.lock().await.unwrap();
    let mut successors: Vec<_> = (0..4).map(|_| Box::pin(lock.lock())).collect();
    successors.iter_mut().for_each(poll_pending);
    let mut last = Box::pin(lock.lock());
    poll_pending(&mut last);
    // This ends the first handover window. Only one fencing token was reserved for it, because
    // there were no waiters at the time.
    first.unlock().await.unwrap();
    let second = successors.remove(0).await.unwrap();
    // A server that reports our own writes may trigger a check after the release, so count only the
    // commands that write.
    let writes = || ["set", "pexpire", "del"].map(|command| server.calls(command));
    let (value, written) = (second.value().to_owned(), writes());
    drop(second);
    drop(successors);
    let guard = within(DEADLINE, "the last waiter gets the lock", last)
        .await
        .unwrap();
    assert_eq!(
        guard.value(),
        value,
        "the lease should be handed over locally, keeping its value"
    );
    assert_eq!(
        writes(),
        written,
        "a local handover must not write to Redis"
    );
}

#[tokio::test]
async fn without_handover_every_acquire_goes_through_redis() {
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let before = scripts(&server);
    let log = take_turns(lock.handover_for(Duration::ZERO), 8, 10).await;
    assert!(scripts(&server) - before >= 2 * log.len() as u64 - 1);
}

#[tokio::test]
async fn p11_the_first_release_after_the_handover_window_goes_to_another_process() {
    const WINDOW: Duration = Duration::from_millis(10);
    let server = Server::start();
    let builder = Locker::builder().ttl(TTL).command_timeout(DEADLINE);
    let here = builder.clone().connect(server.url()).await.unwrap();
    let there = builder.connect(server.url()).await.unwrap();
    for in_background in [false, true] {
        let lock = here.mutex(unique_key()).handover_for(WINDOW);
        let first = lock.lock().await.unwrap();
        let (second, mut local) = (wait_for(&lock), wait_for(&lock));
        tokio::task::yield_now().await;
        // This starts a window with plenty of fencing tokens, so that only time can end it.
        first.unlock().await.unwrap();
        let second = done(second).await;
        tokio::time::sleep(WINDOW).await;
        let remote = queue(&server, &there.mutex(lock.key()), 1).await;
        if in_background {
            drop(second);
        } else {
            second.unlock().await.unwrap();
        }
        tokio::select! {
            guard = done(remote) => drop(guard),
            _ = &mut local => panic!("the local waiter must not overtake the other process"),
        }
        drop(done(local).await);
    }
}

#[tokio::test]
async fn a_lease_that_is_not_renewed_always_has_its_full_ttl() {
    let server = Server::start();
    let (here, there) = (connect(&server).await, connect(&server).await);
    let key = unique_key();
    let lock = |locker: &Locker| locker.mutex(&key).ttl(TTL).auto_renew(false);
    let first = lock(&here).lock().await.unwrap();
    let value = first.value().to_owned();
    let local = wait_for(&lock(&here));
    tokio::task::yield_now().await;
    drop(first);
    let second = done(local).await;
    assert_ne!(
        second.value(),
        value,
        "a lease without automatic renewal must not be handed over locally"
    );
    assert!(second.remaining() > TTL * 9 / 10);
    let far = wait_for(&lock(&there));
    until_queued(&server, &key, 1).await;
    second.unlock().await.unwrap();
    let third = done(far).await;
    assert!(
        third.remaining() > TTL * 9 / 10,
        "a lease granted from the queue should have its full TTL"
    );
    let ttl: u64 = server.command(&["PTTL", &key]);
    assert!(Duration::from_millis(ttl) > TTL * 9 / 10);
}

#[tokio::test]
async fn p1_a_release_cancelled_in_flight_does_not_cause_two_holders() {
    // Without `HELLO`, the locker opens different connections than this test expects.
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let proxy = Proxy::in_front_of(server.port);
    let here = Locker::connect(proxy.url()).await.unwrap();
    let there = connect(&server).await;
    let key = unique_key();
    let lock = here.mutex(&key).ttl(10 * DEADLINE);
    let first = lock.lock().await.unwrap();
    let local = wait_for(&lock);
    tokio::task::yield_now().await;
    // Connection 0 belongs to the caller, and connection 1 to the watchdog.
    proxy.hold_connection(0);
    let mut release = Box::pin(first.unlock());
    poll_pending(&mut release);
    eventually("the proxy is holding back the `unlock` request", || {
        proxy.waiting() == 1
    })
    .await;
    drop(release);
    let decided = || local.is_finished() || server.get(&key).is_none();
    eventually(
        "the lock is either handed to the local waiter or released",
        decided,
    )
    .await;
    let foreign = wait_for(&there.mutex(&key).ttl(TTL));
    let arrived = || foreign.is_finished() || queued(&server, &key) == 1;
    eventually(
        "the other process either has the lock or is queued",
        arrived,
    )
    .await;
    // Now let the delayed request reach the server.
    proxy.resume_connection(0);
    if local.is_finished() {
        let local = done(local).await;
        if let Ok(foreign) = timeout(TTL / 20, foreign).await {
            assert!(
                local.is_lost() || foreign.unwrap().is_lost(),
                "P1: the local and the remote waiter must not both hold the lock"
            );
        }
    } else {
        drop(done(foreign).await);
        drop(done(local).await);
    }
}

#[tokio::test]
async fn p10_a_heartbeat_that_arrives_after_its_grant_does_not_leak_the_lock() {
    // Without `HELLO`, the locker opens different connections than this test expects.
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    for _ in 0..5 {
        let proxy = Proxy::in_front_of(server.port);
        let here = Locker::connect(proxy.url()).await.unwrap();
        let (holder, there) = (connect(&server).await, connect(&server).await);
        let key = unique_key();
        let first = holder.mutex(&key).ttl(TTL).lock().await.unwrap();
        let lock = here.mutex(&key).ttl(TTL);
        let waiter = wait_for(&lock);
        until_queued(&server, &key, 1).await;
        let foreign = wait_for(&there.mutex(&key).ttl(TTL));
        until_queued(&server, &key, 2).await;
        proxy.hold_connection(0);
        eventually("the proxy is holding back a heartbeat", || {
            proxy.waiting() == 1
        })
        .await;
        first.unlock().await.unwrap();
        let has_winner = || waiter.is_finished() || foreign.is_finished();
        eventually("one of the waiters has the lock", has_winner).await;
        if foreign.is_finished() {
            // The machine stalled for so long that the waiter expired without its heartbeat.
            proxy.resume_connection(0);
            drop(done(foreign).await);
            done(waiter).await.unlock().await.unwrap();
            continue;
        }
        let second = done(waiter).await;
        let local = wait_for(&lock);
        tokio::task::yield_now().await;
        // The drop sends its request on the watchdog's connection, and that request passes the lock to
        // the other process.
        drop(second);
        done(foreign).await.unlock().await.unwrap();
        let start = Instant::now();
        proxy.resume_connection(0);
        drop(done(local).await);
        assert!(
            start.elapsed() < TTL / 3,
            "the local waiter should get the lock without waiting for a leaked key to expire"
        );
        drop((here, holder, there));
        until_only_fences_are_left(&server).await;
        return;
    }
    panic!("the first waiter should get the lock in at least one attempt");
}

/// A cancelled request to keep the lock may still reach the server at any time, and pass the lock
/// to another process. The lock must therefore not be handed over to the next local waiter.
#[tokio::test]
async fn p1_a_cancelled_release_is_not_followed_by_a_handover() {
    // Without `HELLO`, the locker opens different connections than this test expects.
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let key = unique_key();
    // The handover window expires immediately, so every release asks Redis whether to keep the
    // lock.
    let lock = locker.mutex(&key).handover_for(Duration::from_nanos(1));
    let guard = lock.lock().await.unwrap();
    let mut next = Box::pin(lock.lock());
    let is_queued = timeout(Duration::ZERO, &mut next).await.is_err();
    assert!(is_queued);
    proxy.hold_connection(0);
    let is_cut_short = timeout(Duration::from_millis(50), guard.unlock())
        .await
        .is_err();
    assert!(is_cut_short);
    until_released([&server], [&key]).await;
    proxy.resume_connection(0);
    let guard = timeout(DEADLINE, next).await.unwrap().unwrap();
    guard.renew().await.unwrap();
    assert!(!guard.is_lost());
}

#[tokio::test]
async fn p9_a_release_after_the_handover_window_is_retried_if_the_server_refuses_writes() {
    let Some(server) = Server::with_min_replicas_check() else {
        return;
    };
    let require_replicas =
        |count| server.command::<()>(&["CONFIG", "SET", "min-replicas-to-write", count]);
    let builder = || {
        let builder = Locker::builder().ttl(DAY).outage_limit(DEADLINE);
        builder.command_timeout(DEADLINE)
    };
    let ours = builder().connect(server.url()).await.unwrap();
    let theirs = builder().connect(server.url()).await.unwrap();
    for kind in [Locker::mutex, Locker::writer] {
        let key = unique_key();
        let lock = kind(&ours, key.clone()).handover_for(Duration::from_nanos(1));
        let guard = lock.lock().await.unwrap();
        let mut local_waiter = Box::pin(lock.lock());
        poll_pending(&mut local_waiter);
        let rival = queue(&server, &kind(&theirs, key.clone()), 1).await;

        require_replicas("1");
        let mut unlock = Box::pin(guard.unlock());
        let outcome = timeout(Duration::from_millis(300), &mut unlock).await;
        assert!(outcome.is_err(), "the lock is still taken: {outcome:?}");
        require_replicas("0");
        unlock.await.unwrap();
        drop(local_waiter);
        done(rival).await.unlock().await.unwrap();
    }
}
