//! Semaphores on a real server. Permits are granted in FIFO order, and never exceed the limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use redlease::{Holds, Locker, LostReason};
use testkit::*;

use crate::common::waiters::*;

#[tokio::test]
async fn p1_held_permits_never_exceed_the_limit() {
    const LIMIT: u64 = 8;
    const COUNTS: [u64; 4] = [1, 3, 2, 5];
    let server = Server::start();
    let lockers = three_lockers(&server).await;
    let key = unique_key();
    let held = Arc::new(AtomicU64::new(0));
    let most = Arc::new(AtomicU64::new(0));
    let mut tasks = Vec::new();
    for number in 0..12 {
        let count = COUNTS[number % COUNTS.len()];
        let lock = lockers[number % 3].permits(&key, count, LIMIT).ttl(TTL);
        let (held, most) = (Arc::clone(&held), Arc::clone(&most));
        tasks.push(tokio::spawn(async move {
            for _ in rounds(20) {
                let guard = lock.lock().await.unwrap();
                let now = held.fetch_add(count, Ordering::SeqCst) + count;
                most.fetch_max(now, Ordering::SeqCst);
                tokio::task::yield_now().await;
                assert!(!guard.is_lost());
                held.fetch_sub(count, Ordering::SeqCst);
                guard.unlock().await.unwrap();
            }
        }));
    }
    for task in tasks {
        done(task).await;
    }
    let most = most.load(Ordering::SeqCst);
    assert!(
        (5..=LIMIT).contains(&most),
        "expected a peak of 5 to {LIMIT} permits held at the same time, got {most}"
    );
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn a_large_request_is_not_overtaken_by_later_small_ones() {
    let server = Server::start();
    let [a, b, c] = three_lockers(&server).await;
    let key = unique_key();
    let one = |locker: &Locker| locker.permit(&key, 3).ttl(TTL);
    let first = one(&a).lock().await.unwrap();
    let second = one(&b).lock().await.unwrap();
    let large = queue(&server, &c.permits(&key, 3, 3).ttl(TTL), 1).await;
    // One permit is free, but the large request is already waiting.
    assert!(one(&a).try_lock().await.unwrap().is_none());
    let small = [
        queue(&server, &one(&a), 2).await,
        queue(&server, &one(&b), 3).await,
    ];
    first.unlock().await.unwrap();
    assert_eq!(queued(&server, &key), 3);
    second.unlock().await.unwrap();
    let large = done(large).await;
    assert_eq!(queued(&server, &key), 2);
    large.unlock().await.unwrap();
    for small in small {
        done(small).await.unlock().await.unwrap();
    }
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn releasing_several_permits_admits_as_many_waiters_as_fit() {
    let server = Server::start();
    let [a, b, c] = three_lockers(&server).await;
    let key = unique_key();
    let permits = |locker: &Locker, count| locker.permits(&key, count, 8).ttl(TTL);
    let five = permits(&a, 5).lock().await.unwrap();
    let three = permits(&b, 3).lock().await.unwrap();
    let fit = [
        queue(&server, &permits(&c, 1), 1).await,
        queue(&server, &permits(&a, 3), 2).await,
    ];
    let too_many = queue(&server, &permits(&b, 2), 3).await;
    five.unlock().await.unwrap();
    assert_eq!(queued(&server, &key), 1);
    for fits in fit {
        done(fits).await.unlock().await.unwrap();
    }
    done(too_many).await.unlock().await.unwrap();
    three.unlock().await.unwrap();
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn a_lower_limit_blocks_new_holders_but_evicts_none() {
    let server = Server::start();
    let [a, b, _] = three_lockers(&server).await;
    let key = unique_key();
    let mut held = Vec::new();
    for _ in 0..3 {
        held.push(a.permit(&key, 3).ttl(TTL).lock().await.unwrap());
    }
    let lower = b.permit(&key, 1).ttl(TTL);
    assert!(lower.try_lock().await.unwrap().is_none());
    for guard in &held {
        guard.renew().await.unwrap();
    }
    let waiter = queue(&server, &lower, 1).await;
    for guard in held.drain(1..) {
        guard.unlock().await.unwrap();
    }
    assert_eq!(
        queued(&server, &key),
        1,
        "the waiter should stay queued while the lower limit is fully used"
    );
    held.remove(0).unlock().await.unwrap();
    done(waiter).await.unlock().await.unwrap();
    // A higher limit takes effect immediately.
    let first = lower.lock().await.unwrap();
    let second = a.permit(&key, 2).ttl(TTL).try_lock().await.unwrap();
    assert!(second.is_some());
    first.unlock().await.unwrap();
}

#[tokio::test]
async fn p8_each_holder_of_permits_gets_a_larger_token() {
    let server = Server::start();
    let [a, b, _] = three_lockers(&server).await;
    let key = unique_key();
    let lock = a.permit(&key, 2).ttl(TTL);
    let first = lock.lock().await.unwrap();
    let second = b.permit(&key, 2).ttl(TTL).lock().await.unwrap();
    let waiter = queue(&server, &lock, 1).await;
    assert!(second.fencing_token() > first.fencing_token());
    first.unlock().await.unwrap();
    let third = done(waiter).await;
    assert!(third.fencing_token() > second.fencing_token());
    // Move the fencing counter ahead of the clock.
    let fence = format!("{{{key}}}:fence");
    server.command::<()>(&["SET", &fence, "5000000000000000"]);
    second.unlock().await.unwrap();
    let fourth = b.permit(&key, 2).lock().await.unwrap();
    assert_eq!(fourth.fencing_token(), 5_000_000_000_000_001);
    assert_eq!(server.get(&fence).as_deref(), Some("5000000000000001"));
}

#[tokio::test]
async fn holders_reports_the_permits_of_each_holder() {
    let server = Server::start();
    let [a, b, c] = three_lockers(&server).await;
    let key = unique_key();
    let three = a.permits(&key, 3, 4).ttl(TTL).lock().await.unwrap();
    let one = b.permit(&key, 4).ttl(TTL * 2).lock().await.unwrap();
    let waiter = queue(&server, &c.permits(&key, 2, 4).ttl(TTL), 1).await;
    let holders = c.permit(&key, 4).holders().await.unwrap();
    let told: Vec<_> = holders
        .holders
        .iter()
        .map(|holder| (holder.value.clone(), holder.holds))
        .collect();
    let expected = [(&three, 3), (&one, 1)]
        .map(|(guard, count)| (guard.value().as_bytes().to_vec(), Holds::Permits(count)));
    assert_eq!(
        told, expected,
        "the holders should be listed with their permits, in order of expiry"
    );
    assert_eq!(holders.waiting, 1);
    waiter.abort();
    until_queued(&server, &key, 0).await;
}

#[tokio::test]
async fn a_force_release_frees_all_permits() {
    let server = Server::start();
    let [a, b, c] = three_lockers(&server).await;
    let key = unique_key();
    let five = a.permits(&key, 5, 8).ttl(TTL).lock().await.unwrap();
    let one = a.permit(&key, 8).ttl(TTL).lock().await.unwrap();
    let all = queue(&server, &b.permits(&key, 8, 8).ttl(TTL), 1).await;
    assert!(c.permit(&key, 8).force_release().await.unwrap());
    let all = done(all).await;
    for guard in [five, one] {
        guard.renew().await.unwrap_err();
        assert_eq!(guard.lost_reason(), Some(LostReason::Removed));
    }
    all.renew().await.unwrap();
    all.unlock().await.unwrap();
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn p7_a_renewal_does_not_restore_removed_permits() {
    let server = Server::start();
    let [a, ..] = three_lockers(&server).await;
    let key = unique_key();
    let guard = a.permits(&key, 2, 4).ttl(TTL).lock().await.unwrap();
    server.command::<u64>(&["DEL", &key]);
    guard.renew().await.unwrap_err();
    assert!(guard.is_lost());
    assert!(!server.exists(&key));
    // The removed holder's weight no longer counts towards the limit.
    let all = a.permits(&key, 4, 4).try_lock().await.unwrap();
    assert!(all.is_some());
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn a_permit_goes_to_the_next_waiter_promptly_after_its_minimum_hold() {
    const ROUNDS: u32 = 8;
    let least = Duration::from_millis(200);
    let server = Server::start();
    let [a, b, _] = three_lockers(&server).await;
    let key = unique_key();
    let began = std::time::Instant::now();
    let first = a.permit(&key, 1).ttl(TTL).hold_at_least(least);
    let guard = first.lock().await.unwrap();
    let mut waiters = Vec::new();
    for _ in 0..ROUNDS {
        let lock = b.permit(&key, 1).ttl(TTL).hold_at_least(least);
        let waiter = tokio::spawn(async move {
            let guard = lock.lock().await.unwrap();
            guard.unlock().await.unwrap()
        });
        waiters.push(waiter);
    }
    // Only one waiter queues in Redis. The others wait in the local queue.
    until_queued(&server, &key, 1).await;
    guard.unlock().await.unwrap();
    for waiter in waiters {
        done(waiter).await;
    }
    let took = began.elapsed();
    assert!(took >= least * ROUNDS, "{took:?}");
    // If waiters were not told when the minimum hold ends, each round would take a full heartbeat
    // interval of one second.
    assert!(took < Duration::from_millis(400) * ROUNDS, "{took:?}");
}

/// The waiter reaches the head of the queue after its most recent heartbeat, so the reply to that
/// heartbeat did not tell it when the lease expires.
#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn a_new_head_waiter_gets_a_crashed_holders_permit_promptly() {
    const LEASE_MILLIS: u64 = 200;
    // Shorter than the heartbeat interval of one second.
    const LIMIT: Duration = Duration::from_millis(800);
    let server = Server::start();
    let [a, b, c] = three_lockers(&server).await;
    let mut quickest = Duration::MAX;
    for _ in 0..5 {
        let key = unique_key();
        let other = b.permit(&key, 2).ttl(TTL).lock().await.unwrap();
        let crashed = a.permit(&key, 2).ttl(TTL).auto_renew(false);
        let crashed = crashed.lock().await.unwrap();
        let began = std::time::Instant::now();
        let waiters = [
            queue(&server, &b.permit(&key, 2).ttl(TTL), 1).await,
            queue(&server, &c.permit(&key, 2).ttl(TTL), 2).await,
        ];
        // Only shorten the lease now, so that it cannot expire before both waiters are queued.
        let (seconds, micros): (u64, u64) = server.command(&["TIME"]);
        let end = seconds * 1_000 + micros / 1_000 + LEASE_MILLIS;
        server.command::<()>(&["ZADD", &key, "XX", &end.to_string(), crashed.value()]);
        other.unlock().await.unwrap();
        let mut guards = Vec::new();
        for waiter in waiters {
            guards.push(done(waiter).await);
        }
        quickest = quickest.min(began.elapsed());
        drop((crashed, guards));
    }
    assert!(quickest < LIMIT, "{quickest:?}");
}
