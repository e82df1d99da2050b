//! Multi-key locks.

use std::assert_matches;
use std::error::Error as _;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use redlease::{Error, Lock, LockGuard, Locker, LostReason};
use testkit::*;

use crate::common::short_waits::retry_if_unavailable;
use crate::common::waiters::*;

/// Returns keys that are unique to the test, sorted by name.
fn keys<const COUNT: usize>() -> [String; COUNT] {
    let key = unique_key();
    std::array::from_fn(|number| format!("{key}:{number}"))
}

/// Returns the name of one of a lock's companion keys.
fn companion_key(key: &str, what: &str) -> String {
    match key.contains('{') {
        true => format!("{key}:{{{what}}}"),
        false => format!("{{{key}}}:{what}"),
    }
}

/// The deployment that a test runs on, from which it can create independent lockers.
enum Store {
    One(Server),
    Cluster(Cluster),
    Quorum(Servers),
}

impl Store {
    async fn locker(&self) -> Locker {
        let builder = Locker::builder().command_timeout(DEADLINE);
        let locker = match self {
            Self::One(server) => builder.connect(server.url()).await,
            Self::Cluster(cluster) => builder.cluster(cluster.urls()).await,
            Self::Quorum(servers) => builder.quorum(servers.urls()).await,
        };
        locker.unwrap()
    }

    fn servers(&self, key: &str) -> Vec<&Server> {
        match self {
            Self::One(server) => vec![server],
            Self::Cluster(cluster) => vec![&cluster.nodes[cluster.master_of(key)]],
            Self::Quorum(servers) => servers.0.iter().collect(),
        }
    }

    async fn until_waiting(&self, key: &str) {
        let queue = companion_key(key, "lock-queue");
        let servers = self.servers(key);
        let waits = || servers.iter().any(|server| server.exists(&queue));
        eventually(&format!("a waiter is queued for {key}"), waits).await;
    }

    async fn until_released(&self, keys: impl IntoIterator<Item = &String>) {
        let release = |key: &String| until_released(self.servers(key), [key.clone()]);
        join_all(keys.into_iter().map(release)).await;
    }
}

/// Yields each kind of store with three keys. The cluster appears twice: once with the keys in
/// three slots, and once with all of them in the same slot.
fn stores() -> impl Iterator<Item = (Store, [String; 3])> {
    let in_three_slots = || {
        let cluster = Cluster::three_masters();
        let mut keys = [0, 1, 2].map(|master| cluster.key_at(master));
        keys.sort();
        (Store::Cluster(cluster), keys)
    };
    let in_one_slot = || {
        let tag = unique_key();
        let keys = ["a", "b", "c"].map(|name| format!("{{{tag}}}{name}"));
        (Store::Cluster(Cluster::three_masters()), keys)
    };
    (0..4).map(move |number| match number {
        0 => (Store::One(Server::start()), keys()),
        1 => in_three_slots(),
        2 => in_one_slot(),
        _ => (Store::Quorum(Servers::start(3)), keys()),
    })
}

/// Starts a call that keeps its first key for the rest of the test, because it seems to have waited long
/// for it. `lock` must belong to `locker`.
async fn patient_call(
    locker: &Locker,
    lock: Lock,
) -> Pin<Box<impl Future<Output = LockGuard> + use<>>> {
    let first = locker.mutex(lock.key()).lock().await.unwrap();
    let mut call = Box::pin(async move { lock.lock().await.unwrap() });
    poll_pending(&mut call);
    skip_time(DEADLINE).await;
    first.unlock().await.unwrap();
    call
}

#[tokio::test]
async fn an_uncontended_cycle_of_eight_keys_is_two_requests() {
    const CYCLES: u64 = 50;
    let (server, cluster) = (Server::start(), Cluster::three_masters());
    let node = &cluster.nodes[cluster.master_of("{tag}")];
    let on_cluster = Locker::cluster(cluster.urls()).await.unwrap();
    for (locker, prefix, server) in [
        (connect(&server).await, "", &server),
        (on_cluster, "{tag}", node),
    ] {
        let cycle = async |is_dropped: bool| {
            // Reusing the keys would contend with a release whose reply has not arrived yet.
            let keys = keys::<8>().map(|key| format!("{prefix}{key}"));
            let guard = locker.all(&keys).ttl(TTL).lock().await.unwrap();
            assert_eq!(guard.keys().len(), 8);
            if is_dropped {
                drop(guard);
            } else {
                guard.unlock().await.unwrap();
            }
            until_released([server], &keys).await;
        };
        for is_dropped in [false, true] {
            // Load the scripts.
            cycle(is_dropped).await;
            let (before, mut slow_cycles) = (scripts(server), 0);
            for _ in 0..CYCLES {
                let began = Instant::now();
                cycle(is_dropped).await;
                // If a slow machine stretches a cycle beyond 50 ms, the lease is renewed once.
                slow_cycles += u64::from(began.elapsed() >= Duration::from_millis(50));
            }
            let requests = scripts(server) - before;
            let usual = 2 * CYCLES..=2 * CYCLES + CYCLES / 10 + slow_cycles;
            assert!(
                usual.contains(&requests),
                "expected {usual:?} requests, got {requests}"
            );
        }
        until_all_released(server, |key| !key.contains("fence")).await;
        assert_eq!(server.command::<u64>(&["DBSIZE"]), 8 * 2 * (CYCLES + 1));
    }
}

/// The keys need three requests, so the call holds some of them while it waits for a reply.
#[tokio::test]
async fn free_keys_are_not_given_back_over_a_slow_link() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let builder = Locker::builder().command_timeout(DEADLINE).ttl(TTL);
    let all = builder
        .connect(link.url())
        .await
        .unwrap()
        .all(keys::<129>());
    link.set(Mode::Delay(Duration::from_millis(200)), Mode::Pass);
    let deletions = server.calls("del");
    let _guard = within(DEADLINE, "the keys are acquired", all.lock())
        .await
        .unwrap();
    assert_eq!(server.calls("del"), deletions);
    link.pass();
}

#[tokio::test]
async fn a_busy_key_does_not_block_the_other_keys_of_a_waiting_call() {
    for (store, keys) in stores() {
        let (locker, other) = (store.locker().await, store.locker().await);
        let busy = other.mutex(&keys[1]).ttl(TTL).lock().await.unwrap();
        let waiting = wait_for(&locker.all(&keys).ttl(TTL));
        store.until_waiting(&keys[1]).await;
        let unrelated = wait_for(&other.all([&keys[0], &keys[2]]).ttl(TTL));
        let unrelated = done(unrelated).await;
        let earlier = unrelated.fencing_token().max(busy.fencing_token());
        drop((busy, unrelated));
        let guard = done(waiting).await;
        assert!(guard.keys().eq(&keys));
        assert!(guard.fencing_token() > earlier);
        drop(guard);
        store.until_released(&keys).await;
    }
}

/// The call would otherwise keep its first key for longer than the test waits.
#[tokio::test]
async fn a_call_gives_its_keys_back_if_another_process_has_long_been_waiting_for_the_next() {
    for (store, keys) in stores() {
        let (locker, other) = (store.locker().await, store.locker().await);
        let _busy = other.mutex(&keys[1]).ttl(TTL).lock().await.unwrap();
        for server in store.servers(&keys[1]) {
            eventually("the server has the key", || server.exists(&keys[1])).await;
            // This waiter arrived in 1970, and its last heartbeat is far in the future.
            let [queue, waiters] =
                ["lock-queue", "lock-waiters"].map(|it| companion_key(&keys[1], it));
            let record = "9000000000000 3000 3000 1 1 redlease:c";
            server.command::<()>(&["ZADD", &queue, "1", "earlier"]);
            server.command::<()>(&["HSET", &waiters, "earlier", record]);
        }
        let call = tokio::spawn(patient_call(&locker, locker.all(&keys).ttl(TTL)).await);
        // This queues behind the call, because both belong to the same locker.
        drop(done(wait_for(&locker.mutex(&keys[0]).ttl(TTL))).await);
        call.abort();
    }
}

#[tokio::test]
async fn eight_idle_keys_are_renewed_by_one_request() {
    const RENEWALS: u64 = 5;
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.all(keys::<8>()).ttl(TTL);
    let lock = lock.renew_every(Duration::from_millis(300));
    let guard = lock.lock().await.unwrap();
    eventually("the first two renewals have loaded the scripts", || {
        server.calls("pexpire") >= 16
    })
    .await;
    let (before, sent) = (server.calls("pexpire"), scripts(&server));
    eventually("all eight keys have been renewed five more times", || {
        server.calls("pexpire") >= before + 8 * RENEWALS
    })
    .await;
    let sent = scripts(&server) - sent;
    // If the server reports our own writes, each renewal is followed by a check.
    assert!(
        sent < 3 * RENEWALS,
        "expected fewer than 3 requests per renewal, got {sent} for {RENEWALS}"
    );
    let before = (server.calls("pexpire"), scripts(&server));
    guard.renew().await.unwrap();
    assert!(server.calls("pexpire") >= before.0 + 8);
    assert!(guard.remaining() > TTL / 2);
    assert_eq!(guard.lost_reason(), None);
}

#[tokio::test]
async fn try_lock_takes_all_or_none() {
    for (store, keys) in stores() {
        let (locker, other) = (store.locker().await, store.locker().await);
        let all = locker.all(&keys).ttl(TTL);
        for taken in 0..3 {
            let one = other.mutex(&keys[taken]).ttl(TTL).lock().await.unwrap();
            let none = all.try_lock().await.unwrap();
            assert!(none.is_none());
            let limit = Duration::from_millis(20);
            let outcome = retry_if_unavailable(limit, || all.try_lock_for(limit)).await;
            assert!(outcome.unwrap().is_none());
            let others = keys.iter().filter(|&key| *key != keys[taken]);
            store.until_released(others).await;
            one.unlock().await.unwrap();
        }
        // The local turns end slightly after the keys are freed, so this may have to wait.
        let guard = all.try_lock_for(DEADLINE).await.unwrap();
        let guard = guard.expect("the lock should be acquired once all of its keys are free");
        for key in &keys {
            assert!(other.mutex(key).try_lock().await.unwrap().is_none());
            assert!(locker.mutex(key).try_lock().await.unwrap().is_none());
        }
        assert_eq!(all.holders().await.unwrap().holders.len(), 3);
        assert!(guard.keys().eq(keys.iter().map(String::as_str)));
        guard.unlock().await.unwrap();
        store.until_released(&keys).await;
        assert_eq!(all.holder().await.unwrap(), None);
    }
}

#[tokio::test]
async fn a_single_key_lock_and_a_multi_key_lock_wait_for_each_other() {
    for (store, keys) in stores() {
        let (locker, other) = (store.locker().await, store.locker().await);
        let all = locker.all(&keys).ttl(TTL);
        for key in &keys {
            let one = other.mutex(key).ttl(TTL);
            let guard = one.lock().await.unwrap();
            let waiting = wait_for(&all);
            store.until_waiting(key).await;
            guard.unlock().await.unwrap();
            let guard = done(waiting).await;
            assert!(!guard.is_lost());
            let waiting = wait_for(&one);
            store.until_waiting(key).await;
            guard.unlock().await.unwrap();
            done(waiting).await.unlock().await.unwrap();
        }
    }
}

/// The foreign lock works like redis-py's. It uses `SET` with `NX` and `PX`, and a script that only
/// deletes its own value.
#[tokio::test]
async fn a_multi_key_lock_and_foreign_set_nx_locks_exclude_each_other() {
    const RELEASE_SCRIPT: &str =
        "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1])";
    let server = Server::start();
    let locker = connect(&server).await;
    let keys = keys::<3>();
    let all = locker.all(&keys).ttl(TTL);
    let take = |key: &str| -> bool {
        let set: Option<String> = server.command(&["SET", key, "theirs", "NX", "PX", "600000"]);
        set.is_some()
    };
    for key in &keys {
        assert!(take(key));
        assert!(all.try_lock().await.unwrap().is_none());
        let waiting = wait_for(&all);
        until_queued(&server, key, 1).await;
        assert_eq!(
            server.command::<i64>(&["EVAL", RELEASE_SCRIPT, "1", key, "theirs"]),
            1
        );
        let guard = done(waiting).await;
        assert!(
            keys.iter().all(|key| !take(key)),
            "P1: a foreign SET NX must fail on every key of the held lock"
        );
        guard.unlock().await.unwrap();
    }
    assert_eq!(until_only_fences_are_left(&server).await, 3);
}

#[tokio::test]
async fn p8_the_token_is_between_the_earlier_and_later_tokens_of_every_key() {
    for (store, keys) in stores() {
        let (locker, other) = (store.locker().await, store.locker().await);
        for (ahead, key) in keys.iter().enumerate() {
            // Set the fencing counter a few hours ahead of the clock.
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
            let hours = Duration::from_secs(3600 * (ahead as u64 + 1));
            let number = (now + hours).as_micros() as u64;
            for server in store.servers(key) {
                let () =
                    server.command(&["SET", &companion_key(key, "fence"), &number.to_string()]);
            }
            let before = other.mutex(key).lock().await.unwrap();
            let smallest = before.fencing_token();
            before.unlock().await.unwrap();
            assert!(smallest > number);
            // Test once with all keys free, and once with a key that has to be waited for.
            for waited_for in [None, Some(&keys[1])] {
                let mut first = None;
                if let Some(key) = waited_for {
                    first = Some(other.mutex(key).ttl(TTL).lock().await.unwrap());
                }
                let waiting = wait_for(&locker.all(&keys).ttl(TTL));
                if let Some(key) = waited_for {
                    store.until_waiting(key).await;
                }
                drop(first);
                let guard = done(waiting).await;
                let token = guard.fencing_token();
                assert!(
                    token > smallest,
                    "P8: fencing token {token} must be greater than the earlier token {smallest}"
                );
                guard.unlock().await.unwrap();
                for key in &keys {
                    let after = other.mutex(key).lock().await.unwrap();
                    assert!(after.fencing_token() > token, "{key}");
                    after.unlock().await.unwrap();
                }
            }
        }
    }
}

/// The early keys are raised to the last key's token, which fails if a counter has moved past it.
#[tokio::test]
async fn p8_an_acquire_starts_over_if_it_cannot_raise_a_counter() {
    for (store, keys) in stores() {
        let (ours, theirs) = (store.locker().await, store.locker().await);
        for early in &keys[..2] {
            let holder = theirs.mutex(&keys[2]).lock().await.unwrap();
            let waiter = tokio::spawn(patient_call(&ours, ours.all(&keys)).await);
            store.until_waiting(&keys[2]).await;
            let ahead = holder.fencing_token() + 3_600_000_000;
            // The last key's token has to be the largest of the three.
            for (key, counter) in [(&keys[2], ahead - 1_000_000), (early, ahead)] {
                for server in store.servers(key) {
                    server.command::<()>(&[
                        "SET",
                        &companion_key(key, "fence"),
                        &counter.to_string(),
                    ]);
                }
            }
            drop(holder);
            let guard = done(waiter).await;
            assert!(
                guard.fencing_token() > ahead,
                "the token must exceed the counter of {early}"
            );
            drop(guard);
            store.until_released(&keys).await;
        }
    }
}

#[tokio::test]
async fn p4_removing_one_key_loses_the_lease_and_a_drop_frees_the_others() {
    for (store, keys) in stores() {
        let locker = store.locker().await;
        for key in &keys {
            // On a quorum, a renewal between two deletions would repair the first.
            let lock = locker.all(&keys).ttl(TTL).auto_renew(false);
            let guard = lock.lock().await.unwrap();
            let lost = guard.lost();
            guard.renew().await.unwrap();
            for server in store.servers(key) {
                server.command::<i64>(&["DEL", key]);
            }
            assert!(matches!(guard.renew().await, Err(Error::Lost(_))));
            assert!(lost.is_cancelled() && guard.is_lost());
            assert_eq!(guard.lost_reason(), Some(LostReason::Removed));
            drop(guard);
            store.until_released(&keys).await;
        }
        // The locker has no work pending for these keys.
        let next = locker.all(&keys).try_lock_for(DEADLINE).await.unwrap();
        let next = next.expect("the lock should be acquired once all of its keys are free");
        next.unlock().await.unwrap();
    }
}

/// No renewal is due for a while, so only a push can reveal the theft.
#[tokio::test]
async fn p4_a_stolen_key_is_reported_immediately() {
    let server = Server::start();
    let locker = connect(&server).await;
    let keys = keys::<3>();
    let guard = locker.all(&keys).ttl(TTL).lock().await.unwrap();
    eventually("the first renewal has run", || server.calls("pexpire") >= 3).await;
    let () = server.command(&["SET", &keys[1], "thief"]);
    within(
        TTL / 6,
        "the guard reports that its lease is lost",
        guard.lost().cancelled_owned(),
    )
    .await;
    assert_eq!(guard.lost_reason(), Some(LostReason::Stolen));
    // The local turns for the other keys have ended, so a new waiter goes straight to Redis.
    let waiting = wait_for(&locker.mutex(&keys[0]).ttl(TTL));
    until_queued(&server, &keys[0], 1).await;
    assert!(matches!(guard.unlock().await, Err(Error::Lost(_))));
    done(waiting).await.unlock().await.unwrap();
    assert_eq!(server.get(&keys[1]).as_deref(), Some("thief"));
    assert!(!server.exists(&keys[2]));
}

#[test]
fn acquired_keys_are_renewed_while_waiting_for_the_rest() {
    // Each store has its own runtime, because `patient_call` moves the clock.
    #[tokio::main(flavor = "current_thread")]
    async fn check(store: Store, keys: [String; 3]) {
        let ttl = Duration::from_secs(3);
        let (locker, other) = (store.locker().await, store.locker().await);
        let last = other.mutex(&keys[2]).ttl(TTL).lock().await.unwrap();
        let first = other.mutex(&keys[0]);
        for renews in [true, false] {
            let all = locker.all(&keys).ttl(ttl).auto_renew(renews);
            let waiting = tokio::spawn(patient_call(&locker, all).await);
            store.until_waiting(&keys[2]).await;
            let before = first
                .holder()
                .await
                .unwrap()
                .expect("the acquire should hold the first key while it waits for the last");
            let renewed = async {
                let mut least = before.ttl;
                loop {
                    let now = first.holder().await.unwrap().expect(
                        "the acquire should keep the first key while it waits for the last",
                    );
                    assert_eq!(now.value, before.value);
                    if now.ttl > least {
                        return;
                    }
                    least = now.ttl;
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            within(DEADLINE, "the first key is renewed", renewed).await;
            waiting.abort();
            store.until_released([&keys[0]]).await;
            // The next round must not mistake the cancelled call's place in the queue for its own.
            let queue = companion_key(&keys[2], "lock-queue");
            let has_left = || !store.servers(&keys[2]).iter().any(|it| it.exists(&queue));
            eventually("the cancelled call has left the queue", has_left).await;
        }
        last.unlock().await.unwrap();
    }
    std::thread::scope(|scope| {
        for (store, keys) in stores() {
            scope.spawn(|| check(store, keys));
        }
    });
}

#[tokio::test]
async fn without_auto_renew_the_ttl_starts_when_the_last_key_is_acquired() {
    let server = Server::start();
    let (locker, other) = (connect(&server).await, connect(&server).await);
    let (keys, ttl) = (keys::<3>(), Duration::from_secs(3));
    let last = other.mutex(&keys[2]).ttl(TTL).lock().await.unwrap();
    let waiting = wait_for(&locker.all(&keys).ttl(ttl).auto_renew(false));
    until_queued(&server, &keys[2], 1).await;
    tokio::time::sleep(ttl / 2).await;
    last.unlock().await.unwrap();
    let guard = done(waiting).await;
    let remaining = guard.remaining();
    assert!(remaining > ttl / 2, "{remaining:?}");
    within(
        DEADLINE,
        "the lost token fires when the unrenewed lease expires",
        guard.lost().cancelled_owned(),
    )
    .await;
    assert_eq!(guard.lost_reason(), Some(LostReason::Expired));
}

#[tokio::test]
async fn a_key_lost_while_waiting_for_the_rest_is_reacquired() {
    let server = Server::start();
    let (locker, other) = (connect(&server).await, connect(&server).await);
    let keys = keys::<3>();
    let last = other.mutex(&keys[2]).ttl(TTL).lock().await.unwrap();
    let all = locker.all(&keys).ttl(Duration::from_secs(3));
    let waiting = tokio::spawn(patient_call(&locker, all).await);
    until_queued(&server, &keys[2], 1).await;
    let before = server
        .get(&keys[0])
        .expect("the acquire should hold the first key while it waits for the last");
    server.command::<i64>(&["DEL", &keys[0]]);
    eventually("the waiting acquire takes the deleted key again", || {
        server.get(&keys[0]).is_some_and(|value| value != before)
    })
    .await;
    last.unlock().await.unwrap();
    done(waiting).await.unlock().await.unwrap();
    assert_eq!(until_only_fences_are_left(&server).await, 3);
}

/// The server responds the whole time, so the long wait must not count as an outage.
#[tokio::test]
async fn p13_a_key_lost_after_waiting_longer_than_the_outage_limit_is_reacquired() {
    let server = Server::start();
    let (locker, other) = (connect(&server).await, connect(&server).await);
    let (keys, limit) = (keys::<2>(), Duration::from_millis(500));
    let last = other.mutex(&keys[1]).ttl(TTL).lock().await.unwrap();
    let all = locker.all(&keys).ttl(TTL).outage_limit(limit);
    let waiting = tokio::spawn(patient_call(&locker, all).await);
    until_queued(&server, &keys[1], 1).await;
    tokio::time::sleep(2 * limit).await;
    let before = server
        .get(&keys[0])
        .expect("the acquire should hold the first key while it waits for the last");
    server.command::<i64>(&["DEL", &keys[0]]);
    eventually("the waiting acquire takes the deleted key again", || {
        waiting.is_finished() || server.get(&keys[0]).is_some_and(|value| value != before)
    })
    .await;
    last.unlock().await.unwrap();
    assert!(!done(waiting).await.is_lost());
}

#[tokio::test]
async fn a_key_of_another_kind_is_refused_and_named_in_the_error() {
    let server = Server::start();
    let (locker, other) = (connect(&server).await, connect(&server).await);
    let keys = keys::<3>();
    let reader = other.reader(&keys[1]).ttl(TTL).lock().await.unwrap();
    let all = locker.all(&keys).ttl(TTL);
    for outcome in [all.try_lock().await, all.lock().await.map(Some)] {
        let error =
            outcome.expect_err("the acquire should fail because a reader holds one of the keys");
        assert_matches!(error, Error::Refused { .. });
        let told = error
            .source()
            .expect("the error should have the server's reply as its source")
            .to_string();
        assert!(told.contains(&keys[1]) && told.contains("holds"), "{told}");
    }
    until_released([&server], &[keys[0].clone(), keys[2].clone()]).await;
    reader.unlock().await.unwrap();
}

#[tokio::test]
async fn p9_an_unpolled_acquire_does_not_keep_its_keys() {
    let server = Server::start();
    let (locker, other) = (connect(&server).await, connect(&server).await);
    let keys = keys::<2>();
    let last = other.mutex(&keys[1]).ttl(TTL).lock().await.unwrap();
    let all = locker.all(&keys).ttl(Duration::from_secs(1));
    let mut waiting = patient_call(&locker, all).await;
    while queued(&server, &keys[1]) == 0 {
        let polled = poll_fn(|context| Poll::Ready(waiting.as_mut().poll(context))).await;
        assert!(polled.is_pending());
        tokio::task::yield_now().await;
    }
    assert!(server.exists(&keys[0]));
    // From here on, `waiting` is neither polled nor dropped.
    let first = other.mutex(&keys[0]).ttl(TTL);
    let first = within(
        DEADLINE,
        "another locker gets the unpolled acquire's first key",
        first.lock(),
    )
    .await
    .unwrap();
    first.unlock().await.unwrap();
    last.unlock().await.unwrap();
    let guard = within(
        DEADLINE,
        "the unpolled acquire gets the lock once it is polled again",
        waiting,
    )
    .await;
    guard.unlock().await.unwrap();
}

/// The first renewal falls due while the acquire is not being polled, and no renewals are sent
/// during that time.
#[tokio::test]
async fn renewal_resumes_if_an_acquire_is_polled_again_in_time() {
    let server = Server::start();
    let (locker, other) = (connect(&server).await, connect(&server).await);
    let (keys, ttl) = (keys::<2>(), Duration::from_secs(6));
    let last = other.mutex(&keys[1]).ttl(TTL).lock().await.unwrap();
    let all = locker.all(&keys).ttl(ttl);
    let mut waiting = patient_call(&locker, all).await;
    while queued(&server, &keys[1]) == 0 {
        let polled = poll_fn(|context| Poll::Ready(waiting.as_mut().poll(context))).await;
        assert!(polled.is_pending());
        tokio::task::yield_now().await;
    }
    tokio::time::sleep(ttl / 3 + Duration::from_millis(500)).await;
    last.unlock().await.unwrap();
    let guard = within(
        DEADLINE,
        "the unpolled acquire gets the lock once it is polled again",
        waiting,
    )
    .await;
    eventually("the first key is renewed", || {
        let left: i64 = server.command(&["PTTL", &keys[0]]);
        left > 4500
    })
    .await;
    guard.unlock().await.unwrap();
}

#[tokio::test]
async fn p10_an_acquire_dropped_at_any_await_point_leaks_no_key() {
    for (store, keys) in stores() {
        for foreign in [None, Some(&keys[1])] {
            for times in 0.. {
                let locker = store.locker().await;
                if let Some(key) = foreign {
                    for server in store.servers(key) {
                        let () = server.command(&["SET", key, "theirs", "PX", "30"]);
                    }
                }
                let all = locker.all(&keys).ttl(Duration::from_secs(600));
                let outcome = poll_times(all.lock(), times).await;
                let is_done = outcome.is_some();
                assert!(outcome.is_none_or(|outcome| outcome.is_ok()));
                let closed = locker.close(DEADLINE).await;
                assert!(
                    closed.is_ok(),
                    "`close` should succeed after the acquire is dropped at poll {times}: \
                     {closed:?}"
                );
                // If a key were ours, it would stay for ten minutes.
                for key in &keys {
                    for server in store.servers(key) {
                        eventually("our keys are deleted, and the foreign key expires", || {
                            !server.exists(key)
                        })
                        .await;
                    }
                }
                if is_done {
                    assert!(times > 1, "the acquire should need more than one poll");
                    break;
                }
            }
        }
    }
}

#[tokio::test]
async fn p10_an_acquire_whose_reply_is_lost_leaks_no_key() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let all = locker.all(keys::<3>()).ttl(Duration::from_secs(600));
    all.lock().await.unwrap().unlock().await.unwrap();
    let before = scripts(&server);
    proxy.swallow_replies();
    let short = all.clone().outage_limit(Duration::from_millis(300));
    let outcome = within(
        DEADLINE,
        "`lock` gives up after the outage limit",
        short.lock(),
    )
    .await;
    assert_matches!(outcome, Err(Error::Unavailable { .. }));
    assert!(
        scripts(&server) > before,
        "the acquire request should have reached the server"
    );
    // The cleanup takes effect even though its reply is lost.
    assert_eq!(until_only_fences_are_left(&server).await, 3);
    proxy.pass();
}

#[tokio::test]
async fn p10_keys_from_a_lost_reply_are_released_if_the_retry_is_refused() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let builder = Locker::builder().ttl(100 * TTL).outage_limit(DEADLINE);
    let keys = keys::<3>();
    let all = builder.connect(proxy.url()).await.unwrap().all(&keys);
    all.lock().await.unwrap().unlock().await.unwrap();
    proxy.set(Mode::Pass, Mode::Hold);
    let steal = async {
        eventually("the request has run", || server.exists(&keys[0])).await;
        server.command::<()>(&["SET", &keys[0], "theirs"]);
        proxy.cut();
        proxy.pass();
    };
    assert!(tokio::join!(all.try_lock(), steal).0.unwrap().is_none());
    until_released([&server], &keys[1..]).await;
}

/// This also holds if the waiter wants a key other than the first one in the request.
#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p13_a_waiter_behind_a_multi_key_acquire_fails_at_its_own_outage_limit() {
    let server = Server::start();
    let builder = Locker::builder().command_timeout(Duration::from_secs(10));
    let locker = builder.connect(server.url()).await.unwrap();
    let (keys, limit) = (keys::<2>(), Duration::from_secs(3));
    let all = locker.all(&keys).outage_limit(limit);
    let second = locker.mutex(&keys[1]).outage_limit(limit);
    server.freeze();
    let began = Instant::now();
    let calls = async { tokio::join!(all.lock(), second.lock()) };
    let (first, behind) = within(DEADLINE, "both calls fail", calls).await;
    let took = began.elapsed();
    server.thaw();
    assert_matches!(first, Err(Error::Unavailable { .. }));
    assert_matches!(behind, Err(Error::Unavailable { .. }));
    assert!(took < limit * 3 / 2, "{took:?}");
}

#[tokio::test]
async fn closing_the_locker_releases_all_keys() {
    for (store, keys) in stores() {
        let (locker, other) = (store.locker().await, store.locker().await);
        let last = other.mutex(&keys[2]).ttl(TTL).lock().await.unwrap();
        let all = locker.all(&keys).ttl(TTL);
        let waiting = tokio::spawn(async move { all.lock().await.map(drop) });
        store.until_waiting(&keys[2]).await;
        locker.close(DEADLINE).await.unwrap();
        assert!(matches!(done(waiting).await, Err(Error::Closed { .. })));
        store.until_released([&keys[0]]).await;
        last.unlock().await.unwrap();
        let guard = other.all(&keys).lock().await.unwrap();
        other.close(DEADLINE).await.unwrap();
        assert_eq!(guard.lost_reason(), Some(LostReason::Closed));
        assert!(matches!(guard.unlock().await, Err(Error::Lost(_))));
        store.until_released(&keys).await;
    }
}

#[tokio::test]
async fn keys_are_sorted_and_deduplicated() {
    let locker = Locker::builder().prefix("p:").in_memory().unwrap();
    let lock = locker.all(["b", "a", "b", "A"]);
    assert!(lock.keys().eq(["p:A", "p:a", "p:b"]));
    assert_eq!(lock.key(), "p:A");
    assert!(
        format!("{lock:?}").contains(r#"keys: ["p:A", "p:a", "p:b"]"#),
        "{lock:?}"
    );
    let guard = lock.lock().await.unwrap();
    assert!(guard.keys().eq(["p:A", "p:a", "p:b"]));
    assert!(format!("{guard:?}").contains(r#""p:b""#), "{guard:?}");
    assert!(
        guard
            .value()
            .starts_with(|first: char| first.is_ascii_hexdigit())
    );
    let one = locker.all(["c", "c"]);
    assert!(one.keys().eq(["p:c"]));
    drop(one.lock().await.unwrap());
    assert!(matches!(
        guard.downgrade().await,
        Err(Error::Invalid { .. })
    ));
    let none = locker.all(Vec::<String>::new()).lock().await;
    let problem = none
        .expect_err("locking an empty set of keys should fail")
        .to_string();
    assert!(problem.contains("at least one key"), "{problem}");
    let empty = locker.all(["a", ""]).try_lock().await;
    assert_matches!(empty, Err(Error::Invalid { .. }));
}

#[tokio::test]
async fn a_multi_key_lock_excludes_waits_and_releases_in_memory() {
    let locker = Locker::in_memory();
    let (all, one) = (locker.all(["a", "b", "c"]), locker.mutex("b"));
    let guard = one.lock().await.unwrap();
    assert!(all.try_lock().await.unwrap().is_none());
    let released = locker.mutex("a").try_lock_for(DEADLINE).await.unwrap();
    drop(released.expect("the failed `try_lock` should release the keys that it took"));
    let waiting = wait_for(&all);
    eventually_taken(&locker, "a").await;
    let smaller = guard.fencing_token();
    drop(guard);
    let guard = done(waiting).await;
    assert!(guard.fencing_token() > smaller);
    assert!(one.try_lock().await.unwrap().is_none());
    guard.unlock().await.unwrap();
    assert!(all.force_release().await.is_ok_and(|was_held| !was_held));
    let guard = all.lock().await.unwrap();
    assert!(all.force_release().await.unwrap());
    within(
        DEADLINE,
        "the guard reports that its lease is lost",
        guard.lost().cancelled_owned(),
    )
    .await;
}

async fn eventually_taken(locker: &Locker, key: &str) {
    let lock = locker.mutex(key);
    let taken = async {
        while lock.holder().await.unwrap().is_none() {
            tokio::task::yield_now().await;
        }
    };
    within(
        DEADLINE,
        "the waiting multi-key acquire has taken the free key",
        taken,
    )
    .await;
}

#[test]
fn the_blocking_api_locks_several_keys() {
    let locker = redlease::blocking::Locker::in_memory();
    let lock = locker.all(["b", "a"]);
    assert!(lock.keys().eq(["a", "b"]));
    let guard = lock.lock().unwrap();
    assert!(guard.keys().eq(["a", "b"]));
    guard.renew().unwrap();
    assert!(locker.mutex("a").try_lock().unwrap().is_none());
    guard.unlock().unwrap();
}
