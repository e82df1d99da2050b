//! When changes to several keys are reported together, the keys are checked in a few batched
//! requests, and each gets its own result.

use std::time::Duration;

use redlease::{LockGuard, Locker, LostReason};
use testkit::{DEADLINE, Server, eventually, unique_key};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::common::waiters::scripts;

const GUARDS: usize = 48;
/// Long enough that no renewal runs, so a change can only be detected through a push.
const TTL: Duration = Duration::from_secs(600);

/// Acquires the locks and waits for the first check of each, after which the server reports changes
/// to them.
async fn hold(server: &Server, locker: &Locker) -> Vec<LockGuard> {
    let mut tasks = JoinSet::new();
    for _ in 0..GUARDS {
        let lock = locker.mutex(unique_key()).ttl(TTL);
        tasks.spawn(async move { lock.lock().await.unwrap() });
    }
    let guards = tasks.join_all().await;
    until_checked(server, 0, GUARDS).await;
    guards
}

async fn until_checked(server: &Server, before: u64, count: usize) {
    let what = format!("the watchdog has checked {count} keys");
    eventually(&what, || server.calls("pttl") >= before + count as u64).await;
}

/// Modifies all of the keys atomically, without affecting who holds the locks.
fn touch(server: &Server, guards: &[LockGuard]) {
    let mut pipeline = redis::pipe();
    pipeline.atomic();
    for guard in guards {
        let longer = TTL.as_secs() as i64 + 60;
        pipeline.expire(guard.key(), longer).ignore();
    }
    let () = pipeline.query(&mut server.client()).unwrap();
}

#[tokio::test]
async fn changes_that_are_reported_together_are_checked_in_few_requests() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let guards = hold(&server, &locker).await;
    // In the second round, the script is already cached.
    for _ in 0..2 {
        let (checks, sent) = (server.calls("pttl"), scripts(&server));
        touch(&server, &guards);
        until_checked(&server, checks, GUARDS).await;
        let sent = scripts(&server) - sent;
        assert!(
            sent < GUARDS as u64 / 2,
            "expected fewer than one request per two guards, got {sent} for {GUARDS}"
        );
    }
    assert!(guards.iter().all(|guard| !guard.is_lost()));
}

#[tokio::test]
async fn p4_a_batched_check_loses_only_stolen_or_removed_locks() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let guards = hold(&server, &locker).await;
    let key = |number: usize| guards[number].key();
    let mut pipeline = redis::pipe();
    pipeline.atomic();
    for guard in &guards {
        pipeline.expire(guard.key(), TTL.as_secs() as i64 + 60);
    }
    pipeline.set_ex(key(7), "thief", 2 * TTL.as_secs());
    pipeline.del(key(21)).del(key(40));
    pipeline.hset(key(40), "of", "another type");
    let checks = server.calls("pttl");
    let _: redis::Value = pipeline.query(&mut server.client()).unwrap();
    let taken = [
        (7, LostReason::Stolen),
        (21, LostReason::Removed),
        (40, LostReason::Stolen),
    ];
    for (number, reason) in taken {
        let lost = guards[number].lost().cancelled_owned();
        timeout(DEADLINE, lost)
            .await
            .expect("the lost token should fire after the key is stolen or removed");
        assert_eq!(guards[number].lost_reason(), Some(reason), "{number}");
    }
    until_checked(&server, checks, GUARDS - taken.len()).await;
    let lost = || guards.iter().filter(|guard| guard.is_lost()).count();
    assert_eq!(lost(), taken.len());

    // The check also asked the server to report the next change.
    let () = server.command(&["DEL", key(30)]);
    let removed = guards[30].lost().cancelled_owned();
    timeout(DEADLINE, removed)
        .await
        .expect("the lost token should fire after the key is removed");
    assert_eq!(lost(), taken.len() + 1);
}

/// If a second request were needed, it could find the server frozen, and the loss would not be
/// noticed until the lease's deadline.
#[tokio::test]
async fn p4_a_batched_check_reports_every_loss_without_extra_requests() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let guards = hold(&server, &locker).await;
    let sent = scripts(&server);
    let keys = guards.iter().map(LockGuard::key);
    let () = server.command(&["DEL"].into_iter().chain(keys).collect::<Vec<_>>());
    for guard in &guards {
        let lost = guard.lost().cancelled_owned();
        timeout(DEADLINE, lost)
            .await
            .expect("the lost token should fire after the key is removed");
        assert_eq!(guard.lost_reason(), Some(LostReason::Removed));
    }
    let sent = scripts(&server) - sent;
    assert!(
        sent < GUARDS as u64 / 2,
        "expected fewer than one request per two guards, got {sent} for {GUARDS}"
    );
}
