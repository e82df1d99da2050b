//! The wait queue of a quorum, which is kept on one of its servers. Each process is simulated by a
//! separate locker.

use std::assert_matches;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use redlease::{Error, Lock, LockGuard, Locker};
use testkit::{DEADLINE, Servers, eventually, unique_key, until_released};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::lenient_builder;
use crate::common::descriptors::reserve_descriptors;
use crate::common::waiters::poll_pending;

/// Long enough that nothing expires during a test.
const TTL: Duration = Duration::from_secs(600);
/// The TTL for a waiter that dies or is forgotten. A waiter's lifetime is the lock's TTL, clamped
/// to between half a second and three seconds.
const SHORT: Duration = Duration::from_secs(2);
const TEN_WAITERS_DESCRIPTORS: usize = 120;

async fn locker(urls: &[String]) -> Locker {
    // Some tests may have to sit out this timeout on a frozen server.
    let builder = lenient_builder().command_timeout(DEADLINE / 6);
    let builder = builder.flush_timeout(Duration::ZERO);
    builder.quorum(urls).await.unwrap()
}

fn urls(servers: &Servers) -> Vec<String> {
    servers.urls()
}

/// Returns the index of the server whose queue is used, which is the first one by name.
fn queue_server(servers: &Servers) -> usize {
    let names = servers
        .0
        .iter()
        .map(|server| format!("127.0.0.1:{}", server.port));
    let names: Vec<_> = names.collect();
    (0..names.len()).min_by_key(|&index| &names[index]).unwrap()
}

fn queue(lock: &Lock) -> String {
    format!("{{{}}}:lock-queue", lock.key())
}

fn waiting(servers: &Servers, index: usize, lock: &Lock) -> usize {
    servers.0[index].command(&["ZCARD", &queue(lock)])
}

/// Spawns a waiter with its own locker. Once it has the lock, it sends its number and releases the
/// lock to the next waiter.
fn wait(
    locker: Locker,
    lock: &Lock,
    number: usize,
    done: &mpsc::UnboundedSender<usize>,
) -> JoinHandle<()> {
    let lock = locker.mutex(lock.key()).ttl(TTL);
    let done = done.clone();
    tokio::spawn(async move {
        let guard = lock.lock().await.unwrap();
        done.send(number).unwrap();
        guard.unlock().await.unwrap();
        drop(locker);
    })
}

/// Queues ten waiters behind the current holder, in numerical order.
async fn queue_ten_waiters(
    servers: &Servers,
    lock: &Lock,
) -> (Vec<JoinHandle<()>>, mpsc::UnboundedReceiver<usize>) {
    let (sender, done) = mpsc::unbounded_channel();
    let mut waiters = Vec::new();
    let at = queue_server(servers);
    for number in 0..10 {
        let locker = locker(&urls(servers)).await;
        waiters.push(wait(locker, lock, number, &sender));
        eventually("the waiter is in the queue on the queue server", || {
            waiting(servers, at, lock) == number + 1
        })
        .await;
    }
    (waiters, done)
}

async fn acquisition_order(mut done: mpsc::UnboundedReceiver<usize>) -> Vec<usize> {
    let mut order = Vec::new();
    let all = async {
        while let Some(number) = done.recv().await {
            order.push(number);
        }
    };
    let limit = tokio::time::timeout(2 * DEADLINE, all).await;
    limit.unwrap_or_else(|_| panic!("every waiter should get the lock, but only {order:?} did"));
    order
}

async fn hold(servers: &Servers) -> (Locker, Lock, LockGuard) {
    let locker = locker(&urls(servers)).await;
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let guard = lock.lock().await.unwrap();
    let count = servers.0.len();
    eventually("every server has the key", || {
        servers.with_key(lock.key()) == count
    })
    .await;
    (locker, lock, guard)
}

fn requests(servers: &Servers) -> u64 {
    let scripts = |server: &testkit::Server| server.calls("evalsha") + server.calls("eval");
    servers.0.iter().map(scripts).sum()
}

async fn until_cleaned_up(servers: &Servers, lock: &Lock) {
    until_released(&servers.0, [lock.key()]).await;
    for (index, server) in servers.0.iter().enumerate() {
        eventually("the server's queue is empty", || {
            waiting(servers, index, lock) == 0
        })
        .await;
        until_released([server], [lock.key()]).await;
    }
}

/// P11 allows a quorum to lose the order. If a waiter is slow to use its nomination, the next one
/// finds no holder and asks for votes too. One orderly round is enough, because ten waiters do not
/// acquire in order by chance.
#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn waiters_of_ten_processes_acquire_in_fifo_order() {
    let _descriptors = reserve_descriptors(TEN_WAITERS_DESCRIPTORS).await;
    let servers = Servers::start(5);
    let mut rounds = Vec::new();
    for _ in 0..5 {
        let (_locker, lock, guard) = hold(&servers).await;
        let (_waiters, done) = queue_ten_waiters(&servers, &lock).await;
        let began = Instant::now();
        let before = requests(&servers);
        guard.unlock().await.unwrap();
        let order = acquisition_order(done).await;
        assert_eq!(order.len(), 10, "P11: every waiter must get the lock");
        until_cleaned_up(&servers, &lock).await;
        let spent = requests(&servers) - before;
        // The votes and releases of ten waiters, and the first holder's release. Every second, each
        // waiter also sends a heartbeat and may ask the five servers for the holder.
        let allowed = 20 * 11 + began.elapsed().as_secs() * 10 * (1 + 5);
        if order.is_sorted() && spent <= allowed {
            return;
        }
        let round = format!("the order was {order:?}, with {spent} of {allowed} allowed requests");
        testkit::report_retry(&round);
        rounds.push(round);
    }
    panic!("the waiters should acquire in FIFO order and with few requests: {rounds:#?}");
}

#[tokio::test]
async fn the_queue_server_does_not_depend_on_the_order_of_the_urls() {
    let servers = Servers::start(3);
    let (_locker, lock, guard) = hold(&servers).await;
    let (sender, done) = mpsc::unbounded_channel();
    for number in 0..3 {
        let mut urls = urls(&servers);
        urls.rotate_left(number);
        wait(locker(&urls).await, &lock, number, &sender);
        eventually("the waiter is in the queue on the queue server", || {
            waiting(&servers, queue_server(&servers), &lock) == number + 1
        })
        .await;
    }
    drop(sender);
    guard.unlock().await.unwrap();
    assert_eq!(acquisition_order(done).await.len(), 3);
    until_cleaned_up(&servers, &lock).await;
}

#[tokio::test]
async fn p11_all_waiters_acquire_after_the_queue_server_freezes() {
    let _descriptors = reserve_descriptors(TEN_WAITERS_DESCRIPTORS).await;
    let servers = Servers::start(3);
    let (_locker, lock, guard) = hold(&servers).await;
    let (_waiters, done) = queue_ten_waiters(&servers, &lock).await;
    let at = queue_server(&servers);
    servers.0[at].freeze();
    guard.unlock().await.unwrap();
    let mut order = acquisition_order(done).await;
    order.sort_unstable();
    assert_eq!(order, Vec::from_iter(0..10));
    servers.0[at].thaw();
    until_cleaned_up(&servers, &lock).await;
}

#[tokio::test]
async fn p11_all_waiters_acquire_after_the_queue_server_is_killed() {
    let _descriptors = reserve_descriptors(TEN_WAITERS_DESCRIPTORS).await;
    let mut servers = Servers::start(3);
    let (_locker, lock, guard) = hold(&servers).await;
    let (_waiters, done) = queue_ten_waiters(&servers, &lock).await;
    let at = queue_server(&servers);
    servers.0[at].kill();
    guard.unlock().await.unwrap();
    let mut order = acquisition_order(done).await;
    order.sort_unstable();
    assert_eq!(order, Vec::from_iter(0..10));
}

#[tokio::test]
async fn p11_all_waiters_acquire_after_the_queue_server_restarts_empty() {
    let _descriptors = reserve_descriptors(TEN_WAITERS_DESCRIPTORS).await;
    let mut servers = Servers::start(3);
    let (_locker, lock, guard) = hold(&servers).await;
    let (_waiters, done) = queue_ten_waiters(&servers, &lock).await;
    let at = queue_server(&servers);
    servers.0[at].restart();
    guard.unlock().await.unwrap();
    let mut order = acquisition_order(done).await;
    order.sort_unstable();
    assert_eq!(order, Vec::from_iter(0..10));
    until_cleaned_up(&servers, &lock).await;
}

/// The queue server stays up and keeps replying to the waiters.
#[tokio::test]
async fn p13_waiters_fail_with_unavailable_without_a_majority() {
    let mut servers = Servers::start(3);
    let (_locker, lock, _guard) = hold(&servers).await;
    let at = queue_server(&servers);
    let mut waiters = Vec::new();
    for number in 0..2 {
        let locker = locker(&urls(&servers)).await;
        let waiter = locker.mutex(lock.key()).outage_limit(SHORT);
        waiters.push(tokio::spawn(async move { waiter.lock().await }));
        eventually("the waiter is in the queue on the queue server", || {
            waiting(&servers, at, &lock) == number + 1
        })
        .await;
    }
    for index in (0..3).filter(|&index| index != at) {
        servers.0[index].kill();
    }
    for waiter in waiters {
        let outcome = tokio::time::timeout(DEADLINE, waiter).await;
        let outcome = outcome
            .expect("the waiter should fail instead of waiting forever")
            .unwrap();
        assert_matches!(outcome, Err(Error::Unavailable { .. }));
    }
}

/// This happens when the server was down for a while and restarts with its data.
#[tokio::test]
async fn p11_a_stale_key_on_the_queue_server_does_not_block_waiters() {
    let _descriptors = reserve_descriptors(TEN_WAITERS_DESCRIPTORS).await;
    let servers = Servers::start(3);
    let (_locker, lock, guard) = hold(&servers).await;
    let (_waiters, done) = queue_ten_waiters(&servers, &lock).await;
    let life = TTL.as_millis().to_string();
    let old = ["SET", lock.key(), "old", "PX", &life];
    let () = servers.0[queue_server(&servers)].command(&old);
    guard.unlock().await.unwrap();
    let mut order = acquisition_order(done).await;
    order.sort_unstable();
    assert_eq!(order, Vec::from_iter(0..10));
}

/// The dead waiter is nominated but never requests votes, and its key on the queue server expires.
#[tokio::test]
async fn p11_a_dead_waiter_is_skipped() {
    let servers = Servers::start(3);
    let (_locker, lock, guard) = hold(&servers).await;
    let at = queue_server(&servers);
    // Simulate a killed waiter, which keeps its place in the queue but sends no more heartbeats.
    let () = servers.0[at].command(&["ZADD", &queue(&lock), "1", "dead"]);
    let time: (u64, u64) = servers.0[at].command(&["TIME"]);
    let beat = time.0 * 1_000 + time.1 / 1_000;
    let record = format!("{beat} 2000 2000 1 1 redlease:dead");
    let waiters = format!("{{{}}}:lock-waiters", lock.key());
    let () = servers.0[at].command(&["HSET", &waiters, "dead", &record]);
    let (sender, done) = mpsc::unbounded_channel();
    for number in 0..3 {
        wait(locker(&urls(&servers)).await, &lock, number, &sender);
        eventually("the waiter is in the queue", || {
            waiting(&servers, at, &lock) > number
        })
        .await;
    }
    drop(sender);
    guard.unlock().await.unwrap();
    let mut order = acquisition_order(done).await;
    order.sort_unstable();
    assert_eq!(order, [0, 1, 2]);
    eventually("the dead waiter's key expires", || {
        servers.0[at].get(lock.key()).as_deref() != Some("dead")
    })
    .await;
    until_cleaned_up(&servers, &lock).await;
}

#[tokio::test]
async fn p10_a_waiter_that_gives_up_leaves_nothing_and_passes_its_nomination_on() {
    let _descriptors = reserve_descriptors(TEN_WAITERS_DESCRIPTORS).await;
    let servers = Servers::start(3);
    let (_locker, lock, guard) = hold(&servers).await;
    let (waiters, done) = queue_ten_waiters(&servers, &lock).await;
    for waiter in waiters.iter().step_by(2) {
        waiter.abort();
    }
    guard.unlock().await.unwrap();
    let order = acquisition_order(done).await;
    assert!(
        [1, 3, 5, 7, 9].iter().all(|number| order.contains(number)),
        "{order:?}"
    );
    until_cleaned_up(&servers, &lock).await;
}

#[tokio::test]
async fn p9_a_waiter_acquires_after_the_lease_of_a_dead_holder_expires() {
    let servers = Servers::start(3);
    let key = unique_key();
    let locker = locker(&urls(&servers)).await;
    let start = Instant::now();
    for server in &servers.0 {
        let ttl = SHORT.as_millis().to_string();
        let () = server.command(&["SET", &key, "dead", "PX", &ttl]);
    }
    let guard = tokio::time::timeout(DEADLINE, locker.mutex(&key).lock()).await;
    assert!(
        guard
            .expect("the lock should be free after the dead holder's TTL")
            .is_ok()
    );
    assert!(start.elapsed() >= SHORT / 2);
}

/// The queue server grants the key to the waiter while the holder still has a majority.
#[tokio::test]
async fn p1_the_first_waiter_does_not_acquire_until_a_majority_is_free() {
    let servers = Servers::start(3);
    let holder = locker(&urls(&servers)).await;
    // Disable renewals, so that the waiter is the first to take the free key.
    let lock = holder.mutex(unique_key()).ttl(TTL).auto_renew(false);
    let guard = lock.lock().await.unwrap();
    eventually("every server has the key", || {
        servers.with_key(lock.key()) == 3
    })
    .await;
    let (sender, mut done) = mpsc::unbounded_channel();
    wait(locker(&urls(&servers)).await, &lock, 0, &sender);
    drop(sender);
    let at = queue_server(&servers);
    eventually("the waiter is in the queue", || {
        waiting(&servers, at, &lock) == 1
    })
    .await;
    let () = servers.0[at].command(&["DEL", lock.key()]);
    eventually("the waiter has set its key on the queue server", || {
        let value = servers.0[at].get(lock.key());
        value.is_some_and(|value| value != guard.value())
    })
    .await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    guard.ensure_held().unwrap();
    assert!(
        done.try_recv().is_err(),
        "P1: the waiter must not acquire the lock with only one server"
    );
    guard.unlock().await.unwrap();
    assert_eq!(acquisition_order(done).await, [0]);
    until_cleaned_up(&servers, &lock).await;
}

/// Each contender is first in a different queue, and the server that could break the tie is down.
#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p11_contenders_with_different_queue_servers_acquire_while_a_server_is_down() {
    let mut servers = Servers::start(3);
    let names = urls(&servers);
    let unix = |index: usize| format!("redis+unix://{}", servers.0[index].socket().display());
    // Socket paths sort before addresses, so each list has a different first server.
    let one = [unix(0), names[1].clone(), names[2].clone()];
    let other = [names[0].clone(), unix(1), names[2].clone()];
    let lockers = [
        locker(&one).await,
        locker(&other).await,
        locker(&one).await,
        locker(&other).await,
    ];
    servers.0[2].kill();
    let key = unique_key();
    let mut racers = Vec::new();
    for locker in lockers {
        let lock = locker.mutex(&key).ttl(Duration::from_secs(60));
        racers.push(tokio::spawn(async move {
            for _ in testkit::rounds(10) {
                let guard = lock.lock().await.unwrap();
                tokio::task::yield_now().await;
                guard.unlock().await.unwrap();
            }
            drop(locker);
        }));
    }
    for racer in racers {
        let done = tokio::time::timeout(2 * DEADLINE, racer).await;
        done.expect("every contender should finish before the deadline")
            .unwrap();
    }
}

/// The first local waiter keeps the queue server's vote, which reserved a single token. A second
/// waiter then queues behind it, so the other votes reserve a larger block.
#[tokio::test]
async fn p8_tokens_for_local_waiters_are_also_reserved_on_a_server_whose_vote_was_kept() {
    let mut servers = Servers::start(3);
    let at = queue_server(&servers);
    let (other, last) = ((at + 1) % 3, (at + 2) % 3);
    servers.0[last].kill();
    let key = unique_key();
    // Set the counters ahead of this process's clock, as a holder on another host might, so that
    // the votes agree.
    let counter = format!("{{{key}}}:fence");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let ahead = now.as_micros() as u64 + 3_600_000_000;
    for index in [at, other] {
        let () = servers.0[index].command(&["SET", &counter, &ahead.to_string()]);
    }
    let () = servers.0[other].command(&["SET", &key, "somebody else", "PX", "600000"]);

    let waiters = locker(&urls(&servers)).await;
    let (sender, mut tokens) = mpsc::unbounded_channel();
    let wait = || {
        let lock = waiters.mutex(&key).ttl(TTL);
        let lock = lock.handover_for(Duration::from_secs(60));
        let sender = sender.clone();
        let mut call = Box::pin(async move {
            let guard = lock.lock().await.unwrap();
            sender.send(guard.fencing_token()).unwrap();
            guard.unlock().await.unwrap();
        });
        // The first poll puts the call into the local queue.
        poll_pending(&mut call);
        tokio::spawn(call)
    };
    let nominated = wait();
    let writer = format!("{counter}-owner");
    // A first attempt is rolled back immediately, whereas a vote that is kept stays in place.
    let mut seen = 0;
    eventually("the waiter keeps its vote on the queue server", || {
        let value = servers.0[at].get(&key);
        seen = match value.is_some() && value == servers.0[at].get(&writer) {
            true => seen + 1,
            false => 0,
        };
        seen == 5
    })
    .await;
    let behind = wait();
    let () = servers.0[other].command(&["DEL", &key]);
    nominated.await.unwrap();
    behind.await.unwrap();
    let handed_over = [tokens.recv().await.unwrap(), tokens.recv().await.unwrap()];
    assert!(handed_over[0] < handed_over[1]);

    // Of the two servers that voted, only the queue server is available now.
    servers.0[last].restart();
    let later = locker(&urls(&servers)).await;
    servers.0[other].freeze();
    let guard = later.mutex(&key).ttl(TTL).lock().await.unwrap();
    assert!(
        guard.fencing_token() > handed_over[1],
        "P8: token {} must exceed the handed-over tokens {handed_over:?}",
        guard.fencing_token()
    );
    servers.0[other].thaw();
}
