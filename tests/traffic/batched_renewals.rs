//! Renewals that are due at the same time are batched into one request, and each gets its own
//! result. The tests for mutexes on a single server are in `main.rs`.

use std::time::Duration;

use redlease::{Lock, LockGuard, Locker, LostReason};
use testkit::{DEADLINE, Server, Servers, eventually, unique_key};

use crate::common::waiters::scripts;

const GUARDS: usize = 160;
const EVERY: Duration = Duration::from_secs(1);

/// Acquires [`GUARDS`] locks concurrently, with a TTL that outlasts the test.
async fn hold(locker: &Locker, lock: impl Fn(&Locker, usize) -> Lock) -> Vec<LockGuard> {
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..GUARDS {
        let lock = lock(locker, number).ttl(Duration::from_secs(60));
        let lock = lock.renew_every(EVERY);
        tasks.spawn(async move { lock.lock().await.unwrap() });
    }
    tasks.join_all().await
}

/// Compares the number of requests that the server receives with the number of leases that they
/// renew. Each renewal calls `command` once.
async fn assert_renewals_are_batched(
    server: &Server,
    locker: &Locker,
    lock: impl Fn(&Locker, usize) -> Lock,
    command: &str,
) {
    let guards = hold(locker, lock).await;
    let extended = || server.calls(command);
    let all = GUARDS as u64;
    // Skip the grants, which may also call `command`, and the first renewals, which may be sent
    // individually.
    eventually("the first renewals of all leases have run", || {
        extended() >= 2 * all
    })
    .await;
    let (before, sent) = (extended(), scripts(server));
    eventually("every lease has been renewed twice more", || {
        extended() >= before + 2 * all
    })
    .await;
    let extended = extended() - before;
    let sent = scripts(server) - sent;
    assert!(
        sent * 2 < extended,
        "expected fewer than one request per two renewals, got {sent} for {extended}"
    );
    assert!(guards.iter().all(|guard| !guard.is_lost()));
}

async fn assert_shared_renewals_are_batched(lock: impl Fn(&Locker, usize) -> Lock) {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    assert_renewals_are_batched(&server, &locker, lock, "zadd").await;
}

#[tokio::test]
async fn permits_of_one_key_are_renewed_in_few_requests() {
    let key = unique_key();
    assert_shared_renewals_are_batched(|locker, _| locker.permit(&key, GUARDS as u64)).await;
}

#[tokio::test]
async fn readers_of_one_key_are_renewed_in_few_requests() {
    let key = unique_key();
    assert_shared_renewals_are_batched(|locker, _| locker.reader(&key)).await;
}

#[tokio::test]
async fn shared_locks_of_many_keys_are_renewed_in_few_requests() {
    let key = unique_key();
    assert_shared_renewals_are_batched(|locker, number| match number % 2 {
        0 => locker.permits(format!("{key}:{number}"), 2, 3),
        _ => locker.writer(format!("{key}:{number}")),
    })
    .await;
}

#[tokio::test]
async fn p4_a_batched_renewal_loses_only_stolen_or_removed_shared_locks() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let key = unique_key();
    let guards = hold(&locker, |locker, number| {
        locker.permit(format!("{key}:{}", number / 2), 2)
    });
    let guards = guards.await;
    let (removed, stolen) = (format!("{key}:7"), format!("{key}:9"));
    let of = |key: &str| -> Vec<&LockGuard> {
        guards.iter().filter(|guard| guard.key() == key).collect()
    };
    let first: u64 = server.command(&["ZREMRANGEBYRANK", &removed, "0", "0"]);
    assert_eq!(first, 1);
    let () = server.command(&["SET", &stolen, "thief"]);
    let lost = || guards.iter().filter(|guard| guard.is_lost()).count();
    tokio::time::timeout(DEADLINE, async {
        for guard in of(&stolen) {
            guard.lost().cancelled_owned().await;
            assert_eq!(guard.lost_reason(), Some(LostReason::Stolen));
        }
        eventually("the guard whose entry was removed is lost too", || {
            lost() == 3
        })
        .await;
    })
    .await
    .expect("the guards of the stolen and removed locks should be lost");
    let extended = server.calls("zadd");
    eventually("the remaining leases are renewed", || {
        server.calls("zadd") >= extended + 2 * GUARDS as u64
    })
    .await;
    assert_eq!(lost(), 3);
    let reasons = of(&removed).into_iter().filter_map(LockGuard::lost_reason);
    assert_eq!(reasons.collect::<Vec<_>>(), [LostReason::Removed]);
}

#[tokio::test]
async fn p4_a_batched_renewal_reports_removed_shared_locks_without_extra_requests() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let key = unique_key();
    let guards = hold(&locker, |locker, _| locker.reader(&key)).await;
    // The first renewals may be sent individually.
    let all = GUARDS as u64;
    eventually("the first renewals of all leases have run", || {
        server.calls("zadd") >= 3 * all
    })
    .await;
    let () = server.command(&["DEL", &key]);
    let sent = scripts(&server);
    eventually("every guard reports that its lease is lost", || {
        guards.iter().all(LockGuard::is_lost)
    })
    .await;
    let sent = scripts(&server) - sent;
    assert!(
        sent < all / 2,
        "expected fewer than one request per two guards, got {sent} for {all}"
    );
}

#[tokio::test]
async fn locks_over_a_quorum_are_renewed_in_few_requests() {
    let servers = Servers::start(3);
    let locker = Locker::quorum(servers.urls()).await.unwrap();
    let key = unique_key();
    let lock = |locker: &Locker, number| locker.mutex(format!("{key}:{number}"));
    assert_renewals_are_batched(&servers.0[0], &locker, lock, "pexpire").await;
}

#[tokio::test]
async fn p7_a_batched_quorum_renewal_repairs_a_minority_loss_and_reports_a_majority_loss() {
    let servers = Servers::start(3);
    let locker = Locker::quorum(servers.urls()).await.unwrap();
    let key = unique_key();
    let lock = |locker: &Locker, number| locker.mutex(format!("{key}:{number}"));
    let guards = hold(&locker, lock).await;
    let (missed, lost) = (guards[7].key(), guards[9].key());
    eventually("all three servers have both keys", || {
        servers.with_key(missed) + servers.with_key(lost) == 6
    })
    .await;
    let deleted: u64 = servers.0[1].command(&["DEL", missed]);
    assert_eq!(deleted, 1);
    // A deleted key could be repaired before the second server loses it.
    let () = servers.0[1].command(&["SET", lost, "thief"]);
    let deleted: u64 = servers.0[2].command(&["DEL", lost]);
    assert_eq!(deleted, 1);
    tokio::time::timeout(DEADLINE, guards[9].lost().cancelled_owned())
        .await
        .expect("the lost token should fire once a majority has lost the key");
    eventually(
        "the key that only one server lost is restored there",
        || servers.with_key(missed) == 3,
    )
    .await;
    assert_eq!(guards.iter().filter(|guard| guard.is_lost()).count(), 1);
}
