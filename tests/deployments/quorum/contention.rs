//! Contention for one key on a quorum, between tasks and between processes. Each process is
//! simulated by a separate locker.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use testkit::{DEADLINE, Proxy, Server, Servers, eventually, unique_key, until_released};
use tokio::sync::Barrier;
use tokio::task::JoinSet;

use super::lenient_builder;

/// Long enough that nothing expires during a test.
const TTL: Duration = Duration::from_secs(600);

/// For throughput figures, run `cargo run --release -p compare quorum-contended`.
#[tokio::test]
async fn p1_three_racers_on_three_servers_have_one_holder_at_a_time_and_none_starves() {
    const ROUNDS: usize = 50;
    let servers = Servers::start(3);
    let key = unique_key();
    let inside = Arc::new(AtomicU32::new(0));
    let start = Arc::new(Barrier::new(3));
    let mut racers = Vec::new();
    for _ in 0..3 {
        let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
        let (key, inside, start) = (key.clone(), Arc::clone(&inside), Arc::clone(&start));
        racers.push(tokio::spawn(async move {
            for _ in 0..ROUNDS {
                start.wait().await;
                let lock = locker.mutex(&key);
                let guard = tokio::time::timeout(DEADLINE, lock.lock()).await;
                let guard = guard
                    .expect("every racer should get the lock despite split votes")
                    .unwrap();
                assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
                tokio::task::yield_now().await;
                inside.fetch_sub(1, Ordering::SeqCst);
                guard.unlock().await.unwrap();
            }
        }));
    }
    for racer in racers {
        racer.await.unwrap();
    }
}

/// While a release has reached only one of the two responding servers, they name different holders.
/// The first waiter must not wait for the third server to break the tie.
async fn assert_no_handover_waits_for_a_silent_server(url_options: &str) {
    let mut servers = Servers::start(3);
    // The first server by name keeps the queue.
    servers.0.sort_by_key(Server::url);
    let [queue, other, silent] = &servers.0[..] else {
        unreachable!()
    };
    let builder = lenient_builder().flush_timeout(Duration::ZERO);
    let key = unique_key();
    let link = Proxy::in_front_of(queue.announced_port());
    let urls = [link.url(), other.url(), silent.url()];
    let holder = builder.clone().quorum(urls).await.unwrap();
    let guard = holder.mutex(&key).ttl(TTL).lock().await.unwrap();
    eventually("each server has the key", || servers.with_key(&key) == 3).await;

    let urls = servers.urls().into_iter().map(|url| url + url_options);
    let builder = builder.command_timeout(2 * DEADLINE);
    let locker = builder.quorum(urls).await.unwrap();
    let lock = locker.mutex(&key).ttl(TTL).outage_limit(2 * DEADLINE);
    silent.freeze();
    let waiter = tokio::spawn(async move { lock.lock().await });
    let queue_key = format!("{{{key}}}:lock-queue");
    eventually("the waiter is queued", || queue.exists(&queue_key)).await;

    link.hold();
    drop(guard);
    until_released([other], [&key]).await;
    // On this server, only the holder query reads the queue.
    let questions = other.calls("zrange");
    eventually("the waiter asks for the holder", || {
        other.calls("zrange") > questions
    })
    .await;
    link.pass();
    let guard = tokio::time::timeout(DEADLINE / 2, waiter).await;
    drop(
        guard
            .expect("the handover must not wait for the frozen server")
            .unwrap()
            .unwrap(),
    );
}

#[tokio::test]
async fn p11_a_silent_server_does_not_stall_handovers() {
    assert_no_handover_waits_for_a_silent_server("").await;
}

#[tokio::test]
async fn p11_a_silent_server_does_not_stall_handovers_without_pushes() {
    assert_no_handover_waits_for_a_silent_server("&protocol=resp2").await;
}

/// The server that lost the key also keeps the queue, so each waiter takes the free key in turn.
/// There are enough waiters that the first is back in the queue before the last has been nominated.
#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p2_a_server_that_lost_the_key_is_repaired_despite_waiters() {
    const WAITERS: usize = 12;
    let servers = Servers::start(3);
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    // Only the test renews, so a waiter is the first to take the free key.
    let lock = locker.mutex(unique_key()).ttl(TTL).auto_renew(false);
    let guard = lock.lock().await.unwrap();
    let is_everywhere = || servers.all_have(guard.key(), guard.value());
    eventually("every server has the holder's value", is_everywhere).await;
    let mut waiters = Vec::new();
    for _ in 0..WAITERS {
        let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
        let lock = locker.mutex(lock.key()).ttl(TTL);
        waiters.push(tokio::spawn(async move {
            let guard = lock.lock().await.unwrap();
            guard.unlock().await.unwrap();
        }));
    }
    let queue = format!("{{{}}}:lock-queue", lock.key());
    eventually("all waiters are queued", || {
        let waiting = |server: &testkit::Server| server.command::<usize>(&["ZCARD", &queue]);
        servers.0.iter().map(waiting).sum::<usize>() == WAITERS
    })
    .await;
    let at = |server: &&testkit::Server| server.command::<usize>(&["ZCARD", &queue]) > 0;
    let server = servers.0.iter().find(at).unwrap();
    let () = server.command(&["DEL", lock.key()]);
    eventually("a waiter has taken the deleted key", || {
        let value = server.get(lock.key());
        value.is_some_and(|value| value != guard.value())
    })
    .await;
    let mut nominations = HashSet::new();
    let mut until = Instant::now() + DEADLINE;
    while !is_everywhere() {
        // How long a nomination lasts depends on the machine, so each gets its own deadline. If a
        // waiter starts over because it got no reply in time, that counts as a new nomination.
        if nominations.insert(server.get(lock.key())) {
            until = Instant::now() + DEADLINE;
        }
        assert!(
            nominations.len() <= 2 * WAITERS,
            "the holder's key must be restored within two nominations per waiter"
        );
        assert!(
            Instant::now() < until,
            "timed out waiting until the holder's key is restored"
        );
        guard.renew().await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    guard.unlock().await.unwrap();
    for waiter in waiters {
        let done = tokio::time::timeout(DEADLINE, waiter).await;
        done.expect("every waiter should get the lock after the release")
            .unwrap();
    }
    until_released(&servers.0, [lock.key()]).await;
}

/// Exercises reserving a block of fencing tokens, and the local handovers that use it up.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn p1_p8_many_tasks_on_one_key_are_exclusive_and_get_increasing_tokens() {
    const TASKS: usize = 64;
    const ROUNDS: usize = 50;
    let servers = Servers::start(3);
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex(unique_key());
    let inside = Arc::new(AtomicUsize::new(0));
    let last = Arc::new(AtomicU64::new(0));
    let mut tasks = JoinSet::new();
    for _ in 0..TASKS {
        let (lock, inside, last) = (lock.clone(), Arc::clone(&inside), Arc::clone(&last));
        tasks.spawn(async move {
            for round in 0..ROUNDS {
                let guard = lock.lock().await.unwrap();
                let token = guard.fencing_token();
                assert_eq!(
                    inside.fetch_add(1, Ordering::SeqCst),
                    0,
                    "P1: only one holder may be in the critical section"
                );
                assert!(
                    last.swap(token, Ordering::SeqCst) < token,
                    "P8: each fencing token must be larger than the previous one"
                );
                tokio::task::yield_now().await;
                inside.fetch_sub(1, Ordering::SeqCst);
                if round % 2 == 0 {
                    guard.unlock().await.unwrap();
                }
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
    let grants: u64 = servers.0.iter().map(|s| s.calls("set")).max().unwrap();
    assert!(
        grants < (TASKS * ROUNDS) as u64,
        "local handovers should save requests, but a server ran SET {grants} times"
    );
    locker.close(DEADLINE).await.unwrap();
    until_released(&servers.0, [lock.key()]).await;
}
