//! The release of a dropped guard is pipelined with the next acquire. This saves that acquire a
//! round trip, at no cost to other callers.

use std::sync::mpsc;
use std::time::Duration;

use redlease::{Lock, LockGuard, Locker, blocking};
use testkit::{
    DEADLINE, Mode, Proxy, Server, Servers, eventually, eventually_blocking, unique_key,
    until_released,
};
use tokio::task::spawn_blocking;

use crate::common::waiters::{
    done, exclusive_locks, poll_pending, scripts, until_queued, wait_for, within,
};

/// Long enough that no key expires and no lease is renewed during a test.
const TTL: Duration = Duration::from_secs(600);
/// The numbers that the proxy assigns to a locker's connections.
const CALLER: usize = 0;
const WATCHDOG: usize = 1;
/// The watchdog and the next acquire race for each release, so the tests run several rounds.
const ROUNDS: usize = 10;

/// Returns a locker whose requests do not time out during a test.
async fn connect(url: String) -> Locker {
    let builder = Locker::builder().command_timeout(4 * DEADLINE);
    let builder = builder.outage_limit(4 * DEADLINE).ttl(TTL);
    builder.connect(url).await.unwrap()
}

/// Acquires a lock, after making sure that its scripts are loaded.
async fn hold(lock: &Lock) -> LockGuard {
    lock.lock().await.unwrap().unlock().await.unwrap();
    lock.lock().await.unwrap()
}

/// Drops a guard and acquires its lock again. After this, a permit's releases are pipelined too.
async fn relock(lock: &Lock, guard: LockGuard) -> LockGuard {
    drop(guard);
    lock.lock().await.unwrap()
}

/// Returns the values of the holders of the lock's first key.
fn holders(server: &Server, lock: &Lock) -> Vec<String> {
    let script = "local kind = redis.call('TYPE', KEYS[1]).ok
        if kind == 'zset' then return redis.call('ZRANGE', KEYS[1], 0, -1) end
        return {redis.call('GET', KEYS[1]) or nil}";
    server.command(&["EVAL", script, "1", lock.key()])
}

/// A second round trip could only start after a reply, and this test holds the replies back.
#[tokio::test]
async fn relocking_after_a_drop_takes_one_round_trip() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = connect(proxy.url()).await;
    let permit = locker.permit(unique_key(), 2);
    for lock in exclusive_locks(&locker).into_iter().chain([permit]) {
        let mut guard = hold(&lock).await;
        guard = relock(&lock, guard).await;
        for round in 0..ROUNDS {
            let (before, token) = (holders(&server, &lock), guard.fencing_token());
            proxy.set(Mode::Pass, Mode::Hold);
            drop(guard);
            if round % 2 == 1 {
                let is_released = || holders(&server, &lock).is_empty();
                eventually("the watchdog has released the dropped guard", is_released).await;
            }
            let mut again = Box::pin(lock.lock());
            poll_pending(&mut again);
            let is_granted = || {
                !holders(&server, &lock)
                    .iter()
                    .all(|now| before.contains(now))
            };
            eventually(
                "Redis grants the lock again while all replies are held back",
                is_granted,
            )
            .await;
            let granted = holders(&server, &lock);
            proxy.pass();
            guard = within(DEADLINE, "the lock is acquired again after the drop", again)
                .await
                .unwrap();
            assert_eq!(granted, [guard.value()], "{lock:?}");
            assert!(
                guard.fencing_token() > token,
                "P8: the next holder must get a larger fencing token"
            );
        }
        guard.unlock().await.unwrap();
    }
}

#[test]
fn relocking_after_a_drop_takes_one_round_trip_in_the_blocking_api() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let builder = blocking::Locker::builder().command_timeout(4 * DEADLINE);
    let locker = builder.ttl(TTL).connect(proxy.url()).unwrap();
    let lock = locker.mutex(unique_key());
    // Load the scripts, including the batch script.
    for lock in [&lock, &locker.all([unique_key(), unique_key()])] {
        lock.lock().unwrap().unlock().unwrap();
    }
    let guard = lock.lock().unwrap();
    let before = guard.value().to_owned();
    proxy.set(Mode::Pass, Mode::Hold);
    drop(guard);
    std::thread::scope(|scope| {
        let again = scope.spawn(|| lock.lock().unwrap());
        let is_granted = || server.get(lock.key()).is_some_and(|now| now != before);
        eventually_blocking(
            "Redis grants the lock again while all replies are held back",
            is_granted,
        );
        proxy.pass();
        again.join().unwrap().unlock().unwrap();
    });
}

/// Each cycle takes two requests, or three if the watchdog also sends the release.
#[tokio::test]
async fn no_release_is_sent_more_than_twice() {
    const CYCLES: u64 = 200;
    let server = Server::start();
    let locker = connect(server.url()).await;
    // A writer's key is never checked, and its releases are not batched.
    let lock = locker.writer(unique_key());
    let lock = lock.wait_limit(DEADLINE);
    hold(&lock).await.unlock().await.unwrap();
    let before = scripts(&server);
    for _ in 0..CYCLES {
        drop(lock.lock().await.unwrap());
    }
    locker.close(DEADLINE).await.unwrap();
    let spent = scripts(&server) - before;
    assert!((2 * CYCLES..=3 * CYCLES).contains(&spent), "{spent}");
    assert!(!server.exists(lock.key()));
}

/// While other requests are in flight, the release and the acquire end up in the same batch.
#[tokio::test]
async fn a_batch_releases_a_lock_before_it_takes_it_again() {
    const LOCKS: usize = 100;
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = connect(proxy.url()).await;
    let locks: Vec<_> = (0..LOCKS).map(|_| locker.mutex(unique_key())).collect();
    let hold_all = || futures_util::future::join_all(locks.iter().map(hold));
    // Load the batch script.
    for guard in hold_all().await {
        guard.unlock().await.unwrap();
    }
    let guards = hold_all().await;
    let before: Vec<_> = locks.iter().map(|lock| server.get(lock.key())).collect();
    proxy.hold_connection(WATCHDOG);
    proxy.set(Mode::Pass, Mode::Hold);
    drop(guards);
    let mut again: Vec<_> = locks.iter().map(|lock| Box::pin(lock.lock())).collect();
    again.iter_mut().for_each(poll_pending);
    for (lock, before) in locks.iter().zip(before) {
        let is_granted = || ![None, before.clone()].contains(&server.get(lock.key()));
        eventually(
            "Redis grants the lock again while all replies are held back",
            is_granted,
        )
        .await;
    }
    proxy.pass();
    proxy.resume_connection(WATCHDOG);
    for guard in futures_util::future::join_all(again).await {
        // P6: the watchdog's late releases must not release the next lease.
        guard.unwrap().unlock().await.unwrap();
    }
}

#[tokio::test]
async fn p11_relocking_does_not_overtake_a_waiter_of_another_process() {
    let server = Server::start();
    let (here, there) = (connect(server.url()).await, connect(server.url()).await);
    let kinds: [fn(&Locker, &str) -> Lock; 3] = [
        |locker, name| locker.mutex(name),
        |locker, name| locker.writer(name),
        |locker, name| locker.permit(name, 1),
    ];
    for new_lock in kinds {
        let name = unique_key();
        let lock = new_lock(&here, &name);
        let mut guard = hold(&lock).await;
        for _ in 0..ROUNDS {
            let waiter = wait_for(&new_lock(&there, &name));
            until_queued(&server, &name, 1).await;
            drop(guard);
            let mut again = Box::pin(lock.lock());
            let first = tokio::select! {
                biased;
                _ = &mut again => panic!("the relock must not overtake the waiter: {lock:?}"),
                first = done(waiter) => first,
            };
            drop(first);
            guard = within(DEADLINE, "the lock is acquired again after the drop", again)
                .await
                .unwrap();
        }
    }
}

/// Only one server in a quorum has the queue. An acquire that directly followed the release would
/// always win the votes of the other servers.
#[tokio::test]
async fn an_acquire_in_a_quorum_waits_for_the_release() {
    let servers = Servers::start(3);
    let proxies = [0, 1, 2].map(|index| Proxy::in_front_of(servers.0[index].port));
    let builder = Locker::builder().command_timeout(4 * DEADLINE).ttl(TTL);
    let locker = builder.quorum(proxies.iter().map(Proxy::url)).await;
    let locker = locker.unwrap();
    let lock = locker.mutex(unique_key());
    let guard = hold(&lock).await;
    eventually("all three servers have the key", || {
        servers.with_key(lock.key()) == 3
    })
    .await;
    for proxy in &proxies {
        proxy.set(Mode::Pass, Mode::Hold);
    }
    drop(guard);
    let mut again = Box::pin(lock.lock());
    poll_pending(&mut again);
    until_released(&servers.0, [lock.key()]).await;
    proxies.iter().for_each(Proxy::pass);
    drop(
        within(DEADLINE, "the lock is acquired again after the drop", again)
            .await
            .unwrap(),
    );
}

/// A polling client can only get the lock between the release and the next acquire.
#[tokio::test]
async fn without_handover_the_lock_is_free_until_the_release_has_its_reply() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = connect(proxy.url()).await;
    for lock in exclusive_locks(&locker) {
        let lock = lock.handover_for(Duration::ZERO);
        let guard = hold(&lock).await;
        proxy.set(Mode::Pass, Mode::Hold);
        drop(guard);
        let mut again = Box::pin(lock.lock());
        poll_pending(&mut again);
        until_released([&server], [lock.key()]).await;
        proxy.pass();
        let guard = within(DEADLINE, "the lock is acquired again after the drop", again)
            .await
            .unwrap();
        guard.unlock().await.unwrap();
    }
}

/// Each pipelined release uses kilobytes of memory until its reply arrives.
#[tokio::test]
async fn no_release_is_pipelined_while_128_acquires_are_in_flight() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = connect(proxy.url()).await;
    let lock = locker.writer(unique_key());
    let guard = hold(&lock).await;
    proxy.set(Mode::Pass, Mode::Hold);
    let others: Vec<_> = (0..128).map(|_| locker.writer(unique_key())).collect();
    let _others: Vec<_> = others.iter().map(wait_for).collect();
    let have_arrived = || others.iter().all(|other| server.exists(other.key()));
    eventually("the other acquires have reached the server", have_arrived).await;
    drop(guard);
    let mut again = Box::pin(lock.lock());
    poll_pending(&mut again);
    // A later request on the same connection proves that no acquire was written before it.
    let later = locker.writer(unique_key());
    let _later = wait_for(&later);
    eventually(
        "a later acquire on the same connection has reached the server",
        || server.exists(later.key()),
    )
    .await;
    until_released([&server], [lock.key()]).await;
    proxy.pass();
    drop(
        within(DEADLINE, "the lock is acquired again after the drop", again)
            .await
            .unwrap(),
    );
}

/// The reasons why an acquire of permits might not pipeline a pending release.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Obstacle {
    NoHandover,
    OtherCount,
    ManyAcquires,
    /// The server has never run the release script.
    NewServer,
}

/// The watchdog's requests are held back, so an acquire that did not wait for them would arrive
/// first.
#[tokio::test]
async fn an_acquire_of_permits_waits_for_a_release_that_it_does_not_pipeline() {
    use Obstacle::*;
    for obstacle in [NoHandover, OtherCount, ManyAcquires, NewServer] {
        let server = Server::start();
        let proxy = Proxy::in_front_of(server.port);
        let locker = connect(proxy.url()).await;
        let lock = locker.permit(unique_key(), 4);
        let mut guard = lock.lock().await.unwrap();
        if obstacle != NewServer {
            guard = relock(&lock, guard).await;
        }
        let next = match obstacle {
            NoHandover => lock.clone().handover_for(Duration::ZERO),
            OtherCount => locker.permits(lock.key(), 2, 4),
            ManyAcquires | NewServer => lock.clone(),
        };
        proxy.hold_connection(WATCHDOG);
        proxy.set(Mode::Pass, Mode::Hold);
        let count = if obstacle == ManyAcquires { 128 } else { 0 };
        let others: Vec<_> = (0..count).map(|_| locker.permit(unique_key(), 1)).collect();
        let acquires: Vec<_> = others.iter().map(wait_for).collect();
        let have_arrived = || others.iter().all(|other| server.exists(other.key()));
        eventually("the other acquires have reached the server", have_arrived).await;

        let before = holders(&server, &lock);
        drop(guard);
        let mut again = Box::pin(next.try_lock());
        poll_pending(&mut again);
        // A later request on the same connection proves that no acquire was written before it.
        let later = locker.permit(unique_key(), 1);
        let _later = wait_for(&later);
        eventually(
            "a later acquire on the same connection has reached the server",
            || server.exists(later.key()),
        )
        .await;
        assert_eq!(holders(&server, &lock), before, "{obstacle:?}");

        proxy.pass();
        proxy.resume_connection(WATCHDOG);
        let guard = within(DEADLINE, "the lock is acquired again after the drop", again)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(holders(&server, &lock), [guard.value()], "{obstacle:?}");
        // If this many tasks were still ready to run, the next locker's watchdog could connect before
        // its caller, and the two connections would swap their numbers.
        for acquire in acquires {
            drop(done(acquire).await);
        }
    }
}

#[tokio::test]
async fn only_the_first_release_of_permits_of_a_locker_is_not_pipelined() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = connect(proxy.url()).await;
    let first = locker.permit(unique_key(), 4);
    let _guard = relock(&first, first.lock().await.unwrap()).await;

    let lock = locker.permit(unique_key(), 4);
    let guard = lock.lock().await.unwrap();
    proxy.hold_connection(WATCHDOG);
    let guard = within(
        DEADLINE,
        "the lock is acquired again after the drop",
        relock(&lock, guard),
    )
    .await;
    assert_eq!(holders(&server, &lock), [guard.value()]);
    proxy.resume_connection(WATCHDOG);
}

#[tokio::test]
async fn an_acquire_of_permits_follows_the_release_of_a_cancelled_unlock() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = connect(proxy.url()).await;
    let lock = locker.permit(unique_key(), 2);
    let guard = relock(&lock, hold(&lock).await).await;
    proxy.hold_connection(WATCHDOG);
    // Use another runtime that has no connection yet, so that the release is not written.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().build().unwrap();
            let _entered = runtime.enter();
            poll_pending(&mut Box::pin(guard.unlock()));
        });
    });
    let guard = within(
        DEADLINE,
        "the permit is acquired again after the cancelled `unlock`",
        lock.lock(),
    )
    .await
    .unwrap();
    assert_eq!(holders(&server, &lock), [guard.value()]);
    proxy.resume_connection(WATCHDOG);
}

#[tokio::test]
async fn p13_an_acquire_of_permits_does_not_wait_forever_for_the_watchdog() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = connect(proxy.url()).await;
    let lock = locker.permit(unique_key(), 2);
    let guard = lock.lock().await.unwrap();
    proxy.hold_connection(WATCHDOG);
    drop(guard);
    let again = lock.try_lock_for(Duration::from_millis(200));
    let again = within(
        DEADLINE,
        "`try_lock_for` returns although the watchdog's connection is stalled",
        again,
    )
    .await;
    // The limit has elapsed by then, and the last request may time out on a loaded machine.
    assert!(
        !matches!(again, Ok(None)),
        "`try_lock_for` must not report the lock as taken while a permit is free"
    );
    proxy.resume_connection(WATCHDOG);
}

/// Returns a guard, and a waiter for the same lock in another process.
async fn guard_with_remote_waiter(
    server: &Server,
    lock: &Lock,
    other: &Locker,
) -> (LockGuard, mpsc::Receiver<LockGuard>) {
    let guard = within(DEADLINE, "the free lock is acquired", hold(lock)).await;
    let theirs = blocking::Lock::from(other.mutex(lock.key()).wait_limit(DEADLINE));
    let (sender, granted) = mpsc::channel();
    spawn_blocking(move || sender.send(theirs.lock().unwrap().into()));
    until_queued(server, lock.key(), 1).await;
    (guard, granted)
}

/// The runtime's only thread is blocked, so nothing is written to the caller's connection.
#[tokio::test]
async fn p9_the_release_does_not_depend_on_a_caller_that_is_blocked() {
    let server = Server::start();
    let (locker, other) = (connect(server.url()).await, connect(server.url()).await);
    for _ in 0..ROUNDS {
        let lock = locker.mutex(unique_key());
        let (guard, granted) = guard_with_remote_waiter(&server, &lock, &other).await;
        drop(guard);
        let mut again = Box::pin(lock.lock());
        poll_pending(&mut again);
        let theirs = granted
            .recv_timeout(DEADLINE)
            .expect("the waiter in the other process should get the lock");
        drop(theirs);
        drop(
            within(DEADLINE, "the lock is acquired again after the drop", again)
                .await
                .unwrap(),
        );
    }
}

#[tokio::test]
async fn p9_the_release_does_not_depend_on_a_caller_that_is_cancelled_or_not_polled() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let (locker, other) = (connect(proxy.url()).await, connect(server.url()).await);
    for round in 0..2 * ROUNDS {
        let lock = locker.mutex(unique_key());
        let (guard, granted) = guard_with_remote_waiter(&server, &lock, &other).await;
        // Make sure that only the watchdog can release the lock.
        proxy.hold_connection(CALLER);
        drop(guard);
        let mut again = Box::pin(lock.lock());
        poll_pending(&mut again);
        let _not_polled = (round % 2 == 0).then_some(again);
        let theirs = spawn_blocking(move || granted.recv_timeout(DEADLINE));
        drop(
            done(theirs)
                .await
                .expect("the waiter in the other process should get the lock"),
        );
        proxy.resume_connection(CALLER);
    }
}

#[tokio::test]
async fn p12_close_waits_for_a_pipelined_release() {
    let server = Server::start();
    for _ in 0..ROUNDS {
        let proxy = Proxy::in_front_of(server.port);
        let locker = connect(proxy.url()).await;
        let lock = locker.mutex(unique_key());
        let guard = hold(&lock).await;
        proxy.hold_connection(CALLER);
        drop(guard);
        poll_pending(&mut Box::pin(lock.lock()));
        locker.close(DEADLINE).await.unwrap();
        assert!(!server.exists(lock.key()));
    }
}

/// The acquire runs first, because the release has to be resent with the source of its script.
#[tokio::test]
async fn p13_an_acquire_that_overtakes_its_pipelined_release_does_not_report_taken() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = connect(proxy.url()).await;
    proxy.hold_connection(WATCHDOG);
    for limit in [None, Some(Duration::ZERO), Some(Duration::from_micros(200))] {
        for lock in exclusive_locks(&locker) {
            server.command::<()>(&["SCRIPT", "FLUSH"]);
            drop(lock.lock().await.unwrap());
            let again = match limit {
                None => lock.try_lock().await,
                Some(limit) => lock.try_lock_for(limit).await,
            };
            // On a loaded machine, a short limit may cause an error.
            assert!(!matches!(again, Ok(None)), "{lock:?}, {limit:?}");
            assert!(again.is_ok() || limit.is_some(), "{again:?}");
            if let Ok(Some(guard)) = again {
                guard.unlock().await.unwrap();
            }
        }
    }
    proxy.resume_connection(WATCHDOG);
}

#[tokio::test]
async fn p13_a_cancelled_acquire_leaves_the_release_to_the_next() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = connect(proxy.url()).await;
    proxy.hold_connection(WATCHDOG);
    for lock in exclusive_locks(&locker) {
        server.command::<()>(&["SCRIPT", "FLUSH"]);
        drop(lock.lock().await.unwrap());
        poll_pending(&mut Box::pin(lock.lock()));
        let again = within(
            DEADLINE,
            "`try_lock` returns although the watchdog's connection is stalled",
            lock.try_lock(),
        )
        .await;
        again
            .unwrap()
            .expect("`try_lock` should get the lock that was just dropped")
            .unlock()
            .await
            .unwrap();
    }
    proxy.resume_connection(WATCHDOG);
}
