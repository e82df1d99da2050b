//! Pushes from Redis, which notify waiters and holders long before their next heartbeat or renewal.
//! Tests that need RESP3 are skipped if the server does not support `HELLO`.

use std::time::{Duration, Instant};

use redlease::{LockGuard, Locker, LostReason, blocking};
use testkit::*;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{advance, pause, sleep};

use crate::common::waiters::*;

/// Half of the heartbeat interval.
const SOON: Duration = Duration::from_millis(500);
/// A busy machine may occasionally miss [`SOON`], but a waiter that relies on heartbeats alone
/// misses it every time.
const ATTEMPTS: usize = 5;
/// Long enough that no renewal is due within [`DEADLINE`]. After the watchdog's first check of a
/// key, only a push can then reveal a change.
const TTL: Duration = Duration::from_secs(600);

/// Waits until a waiter has just sent a heartbeat, so that the next one is a full interval away.
async fn wait_for_heartbeat(server: &Server) {
    let before = scripts(server);
    eventually("the waiter sends a heartbeat", || scripts(server) > before).await;
}

#[tokio::test]
async fn a_foreign_del_wakes_the_waiter_before_its_next_heartbeat() {
    let server = Server::start();
    let locker = connect(&server).await;
    for _ in 0..ATTEMPTS {
        let key = unique_key();
        let () = server.command(&["SET", &key, "foreign", "NX", "PX", "60000"]);
        let waiter = wait_for(&locker.mutex(&key).ttl(TTL));
        until_queued(&server, &key, 1).await;
        wait_for_heartbeat(&server).await;
        let start = Instant::now();
        let () = server.command(&["DEL", &key]);
        let guard = done(waiter).await;
        let waited = start.elapsed();
        assert_eq!(server.get(&key).as_deref(), Some(guard.value()));
        if waited < SOON {
            return;
        }
        guard.unlock().await.unwrap();
    }
    panic!("the waiter should get the lock within {SOON:?} in at least one attempt");
}

#[tokio::test]
async fn p9_a_waiter_acquires_promptly_when_a_crashed_holders_key_expires() {
    let server = Server::start();
    let locker = connect(&server).await;
    // The key expires between two heartbeats, so neither of them is what detects the expiry.
    let life = Duration::from_millis(1_400);
    for _ in 0..ATTEMPTS {
        let key = unique_key();
        let start = Instant::now();
        let () = server.command(&["SET", &key, "foreign", "NX", "PX", "1400"]);
        let guard = done(wait_for(&locker.mutex(&key).ttl(TTL))).await;
        let waited = start.elapsed();
        assert!(
            waited >= life,
            "P1: the waiter got the lock after {waited:?}, before the foreign key expired"
        );
        assert!(!guard.is_lost());
        if waited < life + SOON {
            return;
        }
    }
    panic!(
        "the waiter should get the lock within {:?} in at least one attempt",
        life + SOON
    );
}

#[derive(Clone, Copy, Debug)]
enum Theft {
    Del,
    Steal,
    Hash,
    Flush,
}

const THEFTS: [Theft; 4] = [Theft::Del, Theft::Steal, Theft::Hash, Theft::Flush];

impl Theft {
    fn commit(self, server: &Server, key: &str) {
        match self {
            Self::Del => server.command(&["DEL", key]),
            Self::Steal => server.command(&["SET", key, "thief", "PX", "60000"]),
            Self::Hash => {
                let () = server.command(&["DEL", key]);
                server.command(&["HSET", key, "thief", "1"])
            }
            Self::Flush => server.command(&["FLUSHALL"]),
        }
    }

    fn is(self, reason: Option<LostReason>) -> bool {
        match self {
            Self::Del | Self::Flush => matches!(reason, Some(LostReason::Removed)),
            Self::Steal => matches!(reason, Some(LostReason::Stolen)),
            Self::Hash => matches!(reason, Some(LostReason::Removed | LostReason::Stolen)),
        }
    }
}

async fn expect_loss(server: &Server, guard: LockGuard, theft: Theft) {
    let what = format!("the lost token fires after the key is tampered with ({theft:?})");
    theft.commit(server, guard.key());
    within(DEADLINE, &what, guard.lost().cancelled()).await;
    let reason = guard.lost_reason();
    assert!(theft.is(reason), "{theft:?}: {reason:?}");
    assert!(guard.is_lost());
}

#[tokio::test]
async fn p4_a_push_reveals_a_theft_after_the_first_check() {
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let locker = connect(&server).await;
    for theft in THEFTS {
        let before = server.calls("pttl");
        let guard = locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
        eventually("the watchdog has run its first check of the key", || {
            server.calls("pttl") > before
        })
        .await;
        expect_loss(&server, guard, theft).await;
    }
}

#[tokio::test]
async fn p4_the_first_check_reveals_a_theft_right_after_the_acquire() {
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let locker = connect(&server).await;
    for theft in THEFTS {
        let guard = locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
        expect_loss(&server, guard, theft).await;
    }
}

#[tokio::test]
async fn p4_a_theft_cancels_the_token_of_a_renewed_guard() {
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let locker = connect(&server).await;
    for theft in THEFTS {
        let lock = locker.mutex(unique_key()).ttl(TTL);
        let guard = lock.clone().lock().await.unwrap();
        guard.renew().await.unwrap();
        expect_loss(&server, guard, theft).await;
        let lock = lock.ttl(DEADLINE).renew_every(DEADLINE / 100);
        let guard = match theft {
            Theft::Del | Theft::Flush => lock.lock().await.unwrap(),
            Theft::Steal | Theft::Hash => continue,
        };
        // This time, wait for the watchdog to renew the lease.
        until_renewed([&guard], DEADLINE).await;
        expect_loss(&server, guard, theft).await;
    }
}

#[tokio::test]
async fn p4_a_theft_cancels_the_token_of_a_guard_without_auto_renew() {
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let locker = connect(&server).await;
    for theft in THEFTS {
        let lock = locker.mutex(unique_key()).ttl(TTL).auto_renew(false);
        expect_loss(&server, lock.lock().await.unwrap(), theft).await;
    }
}

#[tokio::test]
async fn p4_a_theft_cancels_the_token_of_a_guard_granted_by_push() {
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let (a, b) = (connect(&server).await, connect(&server).await);
    for theft in THEFTS {
        for wait in [0, 100] {
            let key = unique_key();
            let first = a.mutex(&key).ttl(TTL).lock().await.unwrap();
            let waiter = wait_for(&b.mutex(&key).ttl(TTL));
            until_queued(&server, &key, 1).await;
            first.unlock().await.unwrap();
            let guard = done(waiter).await;
            sleep(Duration::from_millis(wait)).await;
            expect_loss(&server, guard, theft).await;
        }
    }
}

#[tokio::test]
async fn p4_a_theft_cancels_the_token_of_a_handed_over_guard() {
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let locker = connect(&server).await;
    for theft in THEFTS {
        for in_background in [false, true] {
            let lock = locker.mutex(unique_key()).ttl(TTL);
            // Count before acquiring the lock, because on a slow machine the first check may follow
            // immediately.
            let before = tracked(&server);
            let first = lock.lock().await.unwrap();
            let value = first.value().to_owned();
            let (second, third) = (wait_for(&lock), wait_for(&lock));
            tokio::task::yield_now().await;
            // The first handover goes through Redis, on a connection that depends on
            // `in_background`. The second one is purely local.
            if in_background {
                drop(first);
            } else {
                first.unlock().await.unwrap();
            }
            drop(done(second).await);
            let guard = done(third).await;
            assert_eq!(
                guard.value(),
                value,
                "the lease should be handed over locally, keeping its value"
            );
            // After the first check, only a push can reveal the theft.
            eventually("the watchdog has run its first check of the key", || {
                tracked(&server) > before
            })
            .await;
            expect_loss(&server, guard, theft).await;
        }
    }
}

#[test]
fn p4_a_theft_cancels_the_token_of_a_blocking_guard() {
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let locker = blocking::Locker::connect(server.url()).unwrap();
    for theft in THEFTS {
        let guard = locker.mutex(unique_key()).ttl(TTL).lock().unwrap();
        let start = Instant::now();
        theft.commit(&server, guard.key());
        while !guard.lost().is_cancelled() {
            assert!(
                start.elapsed() < DEADLINE,
                "the lost token should fire before the next renewal ({theft:?})"
            );
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(theft.is(guard.lost_reason()), "{theft:?}");
    }
}

#[tokio::test]
async fn p4_force_release_cancels_the_token_of_our_own_guard() {
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let guard = lock.lock().await.unwrap();
    let lost = guard.lost();
    assert!(lock.force_release().await.unwrap());
    within(
        DEADLINE,
        "the lost token fires after `force_release`",
        lost.cancelled(),
    )
    .await;
}

/// Returns the number of keys that the server is tracking for its clients.
fn tracked(server: &Server) -> u64 {
    let stats: String = server.command(&["INFO", "stats"]);
    let mut lines = stats.lines();
    let count = lines.find_map(|line| line.strip_prefix("tracking_total_keys:"));
    count.map_or(0, |count| count.trim().parse().unwrap())
}

#[tokio::test]
async fn the_server_tracks_a_key_only_while_it_is_held_for_long() {
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let locker = connect(&server).await;
    let began = Instant::now();
    for _ in 0..10 {
        let guard = locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
        guard.unlock().await.unwrap();
    }
    // On a slow enough machine, these holds may be long enough to be tracked.
    if began.elapsed() < Duration::from_millis(50) {
        assert_eq!(tracked(&server), 0);
    }
    let guard = locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
    eventually("the server tracks the held key", || tracked(&server) == 1).await;
    guard.unlock().await.unwrap();
    eventually("the server stops tracking the released key", || {
        tracked(&server) == 0
    })
    .await;
}

/// Some servers notify us of each of our own renewals.
const RENEWALS: usize = 5;

#[tokio::test]
async fn p4_a_theft_cancels_the_token_after_many_renewals() {
    let server = Server::start();
    let locker = connect(&server).await;
    for theft in THEFTS {
        let guard = locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
        for _ in 0..RENEWALS {
            guard.renew().await.unwrap();
        }
        expect_loss(&server, guard, theft).await;
    }
}

/// Shortens the TTL of a guard's key, and waits until it has been restored.
fn expect_repair(server: &Server, key: &str) {
    let () = server.command(&["PEXPIRE", key, "60000"]);
    let start = Instant::now();
    while server.command::<u64>(&["PTTL", key]) <= 60_000 {
        assert!(
            start.elapsed() < DEADLINE,
            "the watchdog should restore the key's TTL before the next renewal"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shortened_ttl_is_restored_before_the_next_renewal() {
    let server = Server::start();
    let locker = connect(&server).await;
    let guard = locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
    for _ in 0..RENEWALS {
        expect_repair(&server, guard.key());
        guard.renew().await.unwrap();
    }
    assert!(!guard.is_lost());
}

#[test]
fn the_watchdog_still_gets_invalidations_after_many_renewals() {
    let server = Server::start();
    let locker = blocking::Locker::connect(server.url()).unwrap();
    let guard = locker.mutex(unique_key()).ttl(TTL).lock().unwrap();
    for _ in 0..RENEWALS {
        guard.renew().unwrap();
        expect_repair(&server, guard.key());
    }
    let start = Instant::now();
    Theft::Steal.commit(&server, guard.key());
    while !guard.lost().is_cancelled() {
        assert!(
            start.elapsed() < DEADLINE,
            "the lost token should fire before the next renewal"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[tokio::test]
async fn a_harmless_change_to_the_key_causes_one_check_and_no_loss() {
    let server = Server::start();
    let locker = connect(&server).await;
    let earlier = server.calls("pttl");
    let guard = locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
    eventually("the watchdog has run its first check of the key", || {
        server.calls("pttl") > earlier
    })
    .await;
    let (before, writes) = (scripts(&server), server.calls("pexpire"));
    let () = server.command(&["PEXPIRE", guard.key(), "1200000"]);
    eventually("the watchdog checks the changed key", || {
        scripts(&server) > before
    })
    .await;
    sleep(Duration::from_millis(100)).await;
    assert_eq!(
        server.calls("pexpire"),
        writes + 1,
        "the only PEXPIRE should be the test's own"
    );
    assert_eq!(
        scripts(&server),
        before + 1,
        "the change should cause exactly one check"
    );
    assert!(!guard.is_lost());
}

/// Pauses this runtime's clock, and returns whether the task finishes within `limit` on that clock.
/// The limit is stretched over [`DEADLINE`] of real time, so timers count but slow I/O hardly does.
async fn finishes_in_slow_motion(task: &JoinHandle<LockGuard>, limit: Duration) -> bool {
    const STEPS: u32 = 500;
    pause();
    for _ in 0..STEPS {
        if task.is_finished() {
            return true;
        }
        advance(limit / STEPS).await;
        // A paused clock does not jump to the next timer while a blocking task runs.
        let real_wait = spawn_blocking(|| std::thread::sleep(DEADLINE / STEPS));
        real_wait.await.unwrap();
    }
    task.is_finished()
}

#[tokio::test]
async fn p11_a_waiter_whose_connection_is_killed_retries_before_its_next_heartbeat() {
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.connect(server.url()).await.unwrap();
    let key = unique_key();
    let () = server.command(&["SET", &key, "foreign"]);
    let waiter = queue(&server, &locker.mutex(&key).ttl(TTL), 1).await;
    wait_for_heartbeat(&server).await;
    // These commands block the waiter's thread, so it cannot reconnect in time to get a push.
    for kind in ["normal", "pubsub"] {
        let () = server.command(&["CLIENT", "KILL", "TYPE", kind]);
    }
    let () = server.command(&["DEL", &key]);
    assert!(
        finishes_in_slow_motion(&waiter, SOON).await,
        "the waiter should get the lock within {SOON:?} of losing its connection"
    );
    let guard = waiter.await.unwrap();
    assert_eq!(server.get(&key).as_deref(), Some(guard.value()));
}

#[tokio::test]
async fn p13_a_waiter_gets_a_free_lock_although_its_connections_keep_being_killed() {
    let server = Server::start();
    let locker = connect(&server).await;
    let held = locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap();
    let url = server.url();
    let killer = tokio::spawn(async move {
        let client = redis::Client::open(url).unwrap();
        let mut connection = client.get_multiplexed_async_connection().await.unwrap();
        loop {
            let began = Instant::now();
            for kind in ["normal", "pubsub"] {
                let mut kill = redis::cmd("CLIENT");
                kill.arg("KILL").arg("TYPE").arg(kind);
                let () = kill.query_async(&mut connection).await.unwrap();
            }
            // Leave time to reconnect, which takes several times as many round trips.
            sleep(Duration::from_millis(200) + 5 * began.elapsed()).await;
        }
    });
    // The test's own connections may be killed too, so its commands are retried.
    let client = || redis::Client::open(server.url()).unwrap().get_connection();
    let command = |words: [&str; 3]| {
        let until = Instant::now() + DEADLINE;
        while Instant::now() < until {
            let mut command = redis::cmd(words[0]);
            words[1..]
                .iter()
                .filter(|w| !w.is_empty())
                .for_each(|word| {
                    command.arg(*word);
                });
            if let Ok(mut connection) = client()
                && command.exec(&mut connection).is_ok()
            {
                return;
            }
        }
        panic!("the test's command {words:?} did not succeed before the deadline");
    };
    for round in 0..4 {
        let key = unique_key();
        command(["SET", &key, "foreign"]);
        let waiter = wait_for(&locker.mutex(&key).ttl(TTL));
        sleep(Duration::from_millis(300 + 37 * round)).await;
        assert!(!waiter.is_finished());
        command(["DEL", &key, ""]);
        let guard = within(
            DEADLINE,
            "the waiter gets the lock after the foreign key is deleted",
            waiter,
        )
        .await
        .unwrap();
        drop(guard);
    }
    assert!(
        !held.is_lost(),
        "P13: the held lease must survive the killed connections: {:?}",
        held.lost_reason()
    );
    killer.abort();
}

#[tokio::test]
async fn pushes_are_used_again_after_a_grant_went_to_a_killed_connection() {
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let a = connect(&server).await;
    let id = || -> i64 {
        let list: String = server.command(&["CLIENT", "LIST"]);
        let ids = list
            .split_whitespace()
            .filter_map(|word| word.strip_prefix("id="));
        ids.map(|id| id.parse::<i64>().unwrap()).max().unwrap()
    };
    let newest_of_a = id();
    let b = connect(&server).await;
    let key = unique_key();
    for _ in 0..10 {
        let first = a.mutex(&key).ttl(TTL).lock().await.unwrap();
        let waiter = wait_for(&b.mutex(&key).ttl(TTL));
        until_queued(&server, &key, 1).await;
        let list: String = server.command(&["CLIENT", "LIST", "TYPE", "PUBSUB"]);
        let mut connection = server.client();
        for line in list.lines() {
            let id = line
                .split_whitespace()
                .find_map(|word| word.strip_prefix("id="));
            let id: i64 = id.unwrap().parse().unwrap();
            if id > newest_of_a {
                let mut kill = redis::cmd("CLIENT");
                let () = kill
                    .arg("KILL")
                    .arg("ID")
                    .arg(id)
                    .query(&mut connection)
                    .unwrap();
            }
        }
        // Release before the waiter has reconnected, so that the grant goes to its old channel.
        first.unlock().await.unwrap();
        done(waiter).await.unlock().await.unwrap();
    }
    let () = server.command(&["SET", &key, "foreign"]);
    let waiter = wait_for(&b.mutex(&key).ttl(TTL));
    until_queued(&server, &key, 1).await;
    let before = scripts(&server);
    sleep(Duration::from_millis(1_500)).await;
    let beats = scripts(&server) - before;
    assert!(
        beats < 8,
        "the waiter should rely on pushes again, but sent {beats} requests in 1.5 s"
    );
    waiter.abort();
}
