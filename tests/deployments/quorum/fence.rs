//! Fencing tokens over a quorum of real servers (P8).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use redlease::{Lock, Locker};

use testkit::{Server, Servers, unique_key};

use super::lenient_builder;
use crate::common::lua::text;

/// One hour, in microseconds.
const HOUR: u64 = 3_600_000_000;

fn in_an_hour() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    now.as_micros() as u64 + HOUR
}

fn fence(lock: &Lock) -> String {
    format!("{{{}}}:fence", lock.key())
}

async fn token(lock: &Lock) -> u64 {
    let guard = lock.lock().await.unwrap();
    let token = guard.fencing_token();
    guard.unlock().await.unwrap();
    token
}

/// Returns the number of servers that will only grant tokens larger than `token`.
fn count_reserved(servers: &Servers, lock: &Lock, token: u64) -> usize {
    let counters = servers.values(&fence(lock)).into_iter().flatten();
    let counters = counters.map(|counter| counter.parse::<u64>().unwrap());
    counters.filter(|&counter| counter >= token).count()
}

#[tokio::test]
async fn p8_tokens_increase_and_each_is_reserved_on_a_majority() {
    let servers = Servers::start(3);
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex(unique_key());
    let mut last = 0;
    for _ in 0..100 {
        let token = token(&lock).await;
        assert!(token > last);
        assert!(count_reserved(&servers, &lock, token) >= 2);
        last = token;
    }
}

#[tokio::test]
async fn p8_tokens_increase_although_a_server_lost_its_counter() {
    let servers = Servers::start(3);
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex(unique_key());
    let mut last = 0;
    for round in 0..30 {
        let server: &Server = &servers.0[round % 3];
        let () = server.command(&["DEL", &fence(&lock), &format!("{}-owner", fence(&lock))]);
        let token = token(&lock).await;
        assert!(token > last);
        last = token;
    }
}

#[tokio::test]
async fn p8_a_token_granted_by_one_server_is_written_back_to_a_majority() {
    let servers = Servers::start(3);
    let locker = Locker::quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex(unique_key());
    // Whichever two servers reply first, their counters differ.
    let far = in_an_hour();
    for (server, ahead) in servers.0.iter().zip([2_000, 1_000, 0]) {
        let () = server.command(&["SET", &fence(&lock), &(far + ahead).to_string()]);
    }
    let first = token(&lock).await;
    assert!(
        first > far + 1_000,
        "the token {first} must exceed the counters of a majority"
    );
    assert!(count_reserved(&servers, &lock, first) >= 2);
    for silent in &servers.0 {
        silent.freeze();
        assert!(token(&lock).await > first);
        silent.thaw();
    }
}

/// Reserved tokens are consumed even if they are never used. If too many were, the counters would
/// run ahead of the clock, and tokens would decrease after a majority lost its counters.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p8_contention_does_not_push_tokens_ahead_of_the_clock() {
    let servers = Servers::start(3);
    let key = unique_key();
    let locker = lenient_builder().quorum(servers.urls()).await.unwrap();
    let mut contenders = Vec::new();
    for seconds in 600..603 {
        // Waiters with different options still count as waiters, but the lock is never handed over
        // to them.
        let lock = locker.mutex(&key).ttl(Duration::from_secs(seconds));
        contenders.push(tokio::spawn(async move {
            let mut furthest = 0;
            for _ in 0..100 {
                let token = token(&lock).await;
                furthest = furthest.max(token.saturating_sub(in_an_hour() - HOUR));
            }
            furthest
        }));
    }
    for contender in contenders {
        let ahead = contender.await.unwrap();
        assert!(
            ahead < 20_000,
            "tokens should follow the clock, but one was {ahead} µs ahead"
        );
    }
}

#[test]
fn p8_the_raise_script_rejects_tokens_that_another_holder_could_have() {
    let server = Server::start();
    let cases = [
        // lock, counter, owner of the counter, accepted
        ("us", "9", "them", true),
        ("us", "9", "us", true),
        ("us", "10", "us", true),
        ("us", "12", "us", true),
        ("us", "13", "us", false),
        ("us", "10", "them", false),
        ("them", "9", "us", false),
        ("them", "12", "us", false),
    ];
    for (lock, counter, owner, accepted) in cases {
        let () = server.command(&["MSET", "lock", lock, "fence", counter, "owner", owner]);
        let reply: i64 = server.command(&[
            "EVAL",
            &text("raise"),
            "3",
            "lock",
            "fence",
            "owner",
            "us",
            "10",
            "12",
        ]);
        let case = format!("{lock} {counter} {owner}");
        assert_eq!(reply == 1, accepted, "{case}");
        if accepted {
            assert_eq!(server.get("fence").unwrap(), "12", "{case}");
            assert_eq!(server.get("owner").unwrap(), "us", "{case}");
        } else {
            assert_eq!(server.get("fence").unwrap(), counter, "{case}");
        }
    }
}

#[test]
fn p7_a_repair_sets_a_free_key_and_never_lowers_the_counter() {
    let server = Server::start();
    let restore = || -> i64 {
        server.command(&[
            "EVAL",
            &text("restore"),
            "3",
            "lock",
            "fence",
            "owner",
            "us",
            "60000",
            "10",
            "12",
        ])
    };
    assert_eq!(restore(), 1);
    assert_eq!(server.get("lock").unwrap(), "us");
    assert_eq!(server.get("fence").unwrap(), "12");
    let () = server.command(&["MSET", "lock", "them", "fence", "20"]);
    assert_eq!(restore(), 0);
    assert_eq!(server.get("lock").unwrap(), "them");
    let () = server.command(&["DEL", "lock"]);
    assert_eq!(restore(), 1);
    assert_eq!(server.get("fence").unwrap(), "20");
}

/// `torture --servers 3` is a larger version of this test, with separate processes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: soak test"]
async fn p8_tokens_are_unique_and_grow_while_servers_freeze_and_restart_with_their_data() {
    const CONTENDERS: usize = 4;
    const ACQUISITIONS: usize = 50;
    let persistent = ["--appendonly", "yes", "--appendfsync", "always"];
    let mut servers = Servers((0..3).map(|_| Server::with(&persistent)).collect());
    let key = unique_key();
    let mut contenders = Vec::new();
    for _ in 0..CONTENDERS {
        let locker = Locker::quorum(servers.urls()).await.unwrap();
        let lock = locker.mutex(&key).outage_limit(Duration::from_secs(60));
        let lock = lock.ttl(Duration::from_secs(2));
        contenders.push(tokio::spawn(async move {
            let mut tokens = Vec::new();
            for _ in 0..ACQUISITIONS {
                let began = Instant::now();
                let guard = lock.lock().await.unwrap();
                tokens.push((guard.fencing_token(), began, Instant::now()));
                // The outcome is unknown if a majority is unavailable. In that case, the lock
                // expires with its TTL.
                let _ = guard.unlock().await;
            }
            tokens
        }));
    }
    let done = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&done);
    let trouble = std::thread::spawn(move || {
        for index in (0..3).cycle() {
            if flag.load(Ordering::SeqCst) {
                return;
            }
            let server = &mut servers.0[index];
            if fastrand::bool() {
                server.freeze();
                std::thread::sleep(Duration::from_millis(50));
                server.thaw();
            } else {
                server.restart();
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    let mut all = Vec::new();
    for contender in contenders {
        all.extend(contender.await.unwrap());
    }
    done.store(true, Ordering::SeqCst);
    trouble.join().unwrap();
    all.sort_unstable_by_key(|&(token, ..)| token);
    assert!(all.windows(2).all(|pair| pair[0].0 < pair[1].0));
    let mut earliest_end = None;
    for (token, began, ended) in all.into_iter().rev() {
        assert!(
            earliest_end.is_none_or(|end| began < end),
            "P8: token {token} was requested after a larger one had been issued"
        );
        earliest_end = Some(earliest_end.map_or(ended, |end: Instant| end.min(ended)));
    }
}
