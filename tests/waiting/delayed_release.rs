//! Delayed releases. The waiter at the head of the queue must get the lock as soon as the delay has
//! elapsed, even though no release runs at that moment to grant it.

use std::time::Duration;

use redlease::{InMemory, Lock, LockGuard, Locker};
use testkit::*;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::common::waiters::*;

const PAUSE: Duration = Duration::from_millis(100);
/// Half of the heartbeat interval.
const SOON: Duration = Duration::from_millis(500);
/// A busy machine may occasionally miss [`SOON`], but a waiter that relies on heartbeats alone
/// misses it every time.
const ATTEMPTS: usize = 5;

type NewLock = fn(&Locker, &str) -> Lock;

const MUTEX: (&str, NewLock) = ("mutex", |locker, key| locker.mutex(key));
const KINDS: [(&str, NewLock); 4] = [
    MUTEX,
    ("writer", |locker, key| locker.writer(key)),
    ("permits", |locker, key| locker.permits(key, 2, 3)),
    ("all", |locker, key| locker.all([key, &format!("{key}:2")])),
];

/// How the third of three lockers reaches the head of the queue during a delayed release.
#[derive(Clone, Copy, Debug)]
enum Case {
    UnlockAfter,
    HoldAtLeast,
    FirstWaiterGivesUp,
}

async fn enter_queue(lock: &Lock, place: u64) -> JoinHandle<LockGuard> {
    let waiter = wait_for(lock);
    let is_queued = async {
        while lock.holders().await.unwrap().waiting < place {
            sleep(Duration::from_millis(1)).await;
        }
    };
    within(DEADLINE, "the waiter is queued in Redis", is_queued).await;
    waiter
}

/// Returns the time from the third locker's first heartbeat until it acquires the lock.
async fn third_lockers_wait(lockers: &[Locker; 3], new_lock: NewLock, case: Case) -> Duration {
    let key = unique_key();
    let lock_of = |locker| new_lock(locker, &key).ttl(TTL);
    let [first, mut second, third] = lockers.each_ref().map(lock_of);
    if matches!(case, Case::HoldAtLeast) {
        second = second.hold_at_least(PAUSE);
    }
    let holder = first.lock().await.unwrap();
    let second = enter_queue(&second, 1).await;
    let began = Instant::now();
    let third = enter_queue(&third, 2).await;
    match case {
        Case::UnlockAfter => {
            holder.unlock().await.unwrap();
            done(second).await.unlock_after(PAUSE).await.unwrap();
        }
        Case::HoldAtLeast => {
            holder.unlock().await.unwrap();
            drop(done(second).await);
        }
        Case::FirstWaiterGivesUp => {
            holder.unlock_after(PAUSE).await.unwrap();
            second.abort();
            drop(second.await);
        }
    }
    drop(done(third).await);
    began.elapsed()
}

async fn assert_never_late(lockers: [Locker; 3], kinds: &[(&str, NewLock)]) {
    let mut late = Vec::new();
    for &(kind, new_lock) in kinds {
        for case in [
            Case::UnlockAfter,
            Case::HoldAtLeast,
            Case::FirstWaiterGivesUp,
        ] {
            let mut best = DEADLINE;
            for _ in 0..ATTEMPTS {
                best = best.min(third_lockers_wait(&lockers, new_lock, case).await);
                if best < PAUSE + SOON {
                    break;
                }
            }
            assert!(
                best >= PAUSE,
                "the waiter must not get the lock before the delay ends: {kind}, {case:?}, \
                 {best:?}"
            );
            if best >= PAUSE + SOON {
                late.push((kind, case, best));
            }
        }
    }
    assert!(late.is_empty(), "{late:?}");
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn a_new_head_waiter_acquires_promptly_after_a_delayed_release() {
    let server = Server::start();
    let connect = || connect(&server);
    assert_never_late([connect().await, connect().await, connect().await], &KINDS).await;
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn a_new_head_waiter_acquires_promptly_after_a_delayed_release_on_a_quorum() {
    let servers = Servers::start(3);
    let connect = async || Locker::quorum(servers.urls()).await.unwrap();
    assert_never_late(
        [connect().await, connect().await, connect().await],
        &[MUTEX],
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_new_head_waiter_acquires_promptly_after_a_delayed_release_in_memory() {
    let store = InMemory::new();
    assert_never_late([store.locker(), store.locker(), store.locker()], &KINDS).await;
}

/// The second waiter only reaches the head of the queue when the first one acquires a permit, which
/// is after both holders have released theirs.
#[tokio::test(start_paused = true)]
async fn permits_with_staggered_delayed_releases_are_granted_promptly_in_memory() {
    let store = InMemory::new();
    let permit = || store.locker().permit("permits", 2).ttl(TTL);
    let holders = [permit().lock().await, permit().lock().await];
    let first = enter_queue(&permit(), 1).await;
    let second = enter_queue(&permit(), 2).await;
    let began = Instant::now();
    for (holder, pause) in holders.into_iter().zip([PAUSE, 2 * PAUSE]) {
        holder.unwrap().unlock_after(pause).await.unwrap();
    }
    let _guards = (done(first).await, done(second).await);
    assert!(began.elapsed() < 3 * PAUSE, "{:?}", began.elapsed());
}

/// A quorum waiter treats any message that contains its value as its nomination. It would ask for
/// votes without success, and its process would then stop using the queue.
#[tokio::test]
async fn a_waiter_of_a_quorum_gets_no_message_with_its_value_before_its_nomination() {
    let server = Server::start();
    let guard = connect(&server).await.mutex("k").lock().await.unwrap();
    let mut client = server.client();
    let mut channel = client.as_pubsub();
    channel.subscribe("redlease:waiter").unwrap();
    channel.set_read_timeout(Some(DEADLINE)).unwrap();
    // A heartbeat time in the future keeps the waiter alive on a slow machine. The waiter reserves
    // no fencing tokens.
    let (seconds, _): (u64, u64) = server.command(&["TIME"]);
    let record = format!("{}000 3000 30000 0 7 redlease:waiter", seconds + 60);
    server.command::<()>(&["ZADD", "{k}:lock-queue", "1", "waiter"]);
    server.command::<()>(&["HSET", "{k}:lock-waiters", "waiter", &record]);

    guard.unlock_after(PAUSE).await.unwrap();
    server.command::<()>(&["PUBLISH", "redlease:waiter", "the end"]);
    let message: String = channel.get_message().unwrap().get_payload().unwrap();
    let value = message.lines().nth(4);
    assert!(value.is_some_and(|value| value != "waiter"), "{message:?}");
}
