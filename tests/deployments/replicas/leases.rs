//! A lease only starts or is extended once the replica has confirmed the write.

use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Error, Lock, LostReason};
use testkit::{DEADLINE, Proxy, eventually};

use super::{DAY, Pair, assert_unconfirmed, builder, each_kind, impatient};
use crate::common::lua;
use crate::common::waiters::{
    done, poll_pending, until_only_fences_are_left, until_queued, within,
};

#[tokio::test]
async fn p14_the_replica_has_each_kind_of_lock_when_it_is_returned() {
    let pair = Pair::start();
    let locker = pair.locker().await;
    for lock in each_kind(&locker) {
        let guard = lock.lock().await.unwrap();
        assert!(
            lock.keys().all(|key| pair.replica.exists(key)),
            "the replica must have every key of {lock:?}"
        );
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn p14_p10_an_unconfirmed_acquire_fails_and_is_undone() {
    let pair = Pair::start();
    let locker = pair.locker().await;
    // Enough locks that some are sent in batches.
    let mutexes = (0..20).map(|number| locker.mutex(format!("batch:{number}")));
    let locks: Vec<_> = mutexes.chain(each_kind(&locker)).collect();
    // Load the scripts first, because the server cannot run a batch without them.
    for guard in join_all(locks.iter().map(Lock::lock)).await {
        guard.unwrap().unlock().await.unwrap();
    }
    pair.replica.freeze();
    let locks: Vec<_> = locks.into_iter().map(impatient).collect();
    for outcome in join_all(locks.iter().map(Lock::lock)).await {
        assert_unconfirmed(outcome);
    }
    until_only_fences_are_left(&pair.master).await;
}

#[tokio::test]
async fn p13_the_next_attempt_does_not_find_the_lock_taken_by_the_unconfirmed_one() {
    let pair = Pair::start();
    let builder = builder().outage_limit(Duration::ZERO);
    let locker = builder.connect(pair.master.url()).await.unwrap();
    pair.replica.freeze();
    let attempts = each_kind(&locker).map(async |lock| {
        for _ in 0..4 {
            assert_unconfirmed(lock.try_lock().await);
        }
    });
    join_all(attempts).await;
}

/// Since Redis 7.2, `WAIT` returns immediately on a connection that has not written anything.
#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p14_an_acquire_that_finds_its_own_value_on_a_new_connection_is_not_confirmed() {
    // Each kind of lock has its own master, because one lock's write would cover the others.
    let pairs = [(); 5].map(|()| Pair::start());
    let check = async |(kind, pair): (usize, &Pair)| {
        let proxy = Proxy::in_front_of(pair.master.port);
        let builder = builder().outage_limit(Duration::from_secs(2));
        let locker = builder.connect(proxy.url()).await.unwrap();
        pair.replica.freeze();
        let lock = each_kind(&locker)[kind].clone();
        let key = lock.key().to_owned();
        let acquire = tokio::spawn(async move { lock.lock().await });
        eventually("the key is set", || pair.master.exists(&key)).await;
        proxy.cut();
        assert_unconfirmed(done(acquire).await);
    };
    join_all(pairs.iter().enumerate().map(check)).await;
}

#[tokio::test]
async fn p14_a_repeated_fencing_counter_update_is_not_confirmed() {
    let pair = Pair::start();
    let mut client = pair.master.client();
    let mut raise = redis::cmd("EVAL");
    raise.arg(lua::text("raise_all"));
    raise.arg(2).arg("k").arg("{k}:fence").arg(7).arg("value");
    pair.replica.freeze();
    pair.master.command::<()>(&["SET", "k", "value"]);
    pair.master.command::<()>(&["SET", "{k}:fence", "7"]);
    assert_eq!(raise.query(&mut client), Ok(1));
    assert_eq!(redis::cmd("WAIT").arg(1).arg(50).query(&mut client), Ok(0));
}

#[tokio::test]
async fn p14_fencing_counter_updates_wait_for_replicas() {
    let pair = Pair::start();
    let (locker, other) = (pair.locker().await, pair.plain_locker().await);
    let holder = other.mutex("second").lock().await.unwrap();
    let lock = locker.all(["first", "second"]);
    let acquire = tokio::spawn(async move { lock.lock().await });
    until_queued(&pair.master, "second", 1).await;
    let waits = pair.master.calls("wait");
    holder.unlock().await.unwrap();
    let guard = done(acquire).await.unwrap();
    // One for the second key, and one for the counter of the first.
    assert!(pair.master.calls("wait") >= waits + 2);
    let token = guard.fencing_token().to_string();
    assert_eq!(pair.replica.get("{first}:fence"), Some(token));
}

#[tokio::test]
async fn p14_an_unconfirmed_renewal_does_not_move_the_deadline() {
    let pair = Pair::start();
    let locker = pair.locker().await;
    let locks = each_kind(&locker).map(|lock| lock.outage_limit(Duration::from_secs(2)));
    let guards = join_all(locks.iter().map(Lock::lock)).await;
    // A renewal must write even if it would not extend the key's TTL.
    let longer = (2 * DAY).as_millis().to_string();
    pair.master.command::<()>(&["PEXPIRE", "mutex", &longer]);
    pair.replica.freeze();
    // Run these concurrently, because each call retries until its `outage_limit`.
    let renewals = guards.iter().flatten().map(async |guard| {
        let before = guard.remaining();
        assert_unconfirmed(guard.renew().await);
        assert!(guard.remaining() < before && !guard.is_lost(), "{guard:?}");
    });
    let writer = guards[2].as_ref().unwrap();
    let downgrade = async {
        let before = writer.remaining();
        assert_unconfirmed(writer.downgrade().await);
        assert!(writer.remaining() < before);
    };
    tokio::join!(join_all(renewals), downgrade);
}

#[tokio::test]
async fn p14_unconfirmed_leases_expire_although_the_master_renews_them() {
    let pair = Pair::start();
    let builder = builder().ttl(Duration::from_secs(2));
    let locker = builder.connect(pair.master.url()).await.unwrap();
    // Locks that are acquired together are renewed in one request.
    let mutexes = (0..4).map(|number| locker.mutex(format!("mutex:{number}")));
    let readers = (0..4).map(|number| locker.reader(format!("reader:{number}")));
    let locks: Vec<_> = mutexes.chain(readers).chain(each_kind(&locker)).collect();
    let guards = join_all(locks.iter().map(Lock::lock)).await;
    pair.replica.freeze();
    // A change by another client triggers a push, followed by a check that finds a long TTL.
    pair.master.command::<()>(&["PEXPIRE", "mutex", "600000"]);
    let mut before = pair.master.command::<i64>(&["PTTL", "mutex:0"]);
    eventually("the master renews a key", || {
        let ttl = pair.master.command(&["PTTL", "mutex:0"]);
        ttl > std::mem::replace(&mut before, ttl)
    })
    .await;
    for guard in guards {
        let guard = guard.unwrap();
        within(DEADLINE, "the lease ends", guard.lost().cancelled()).await;
        assert_eq!(guard.lost_reason(), Some(LostReason::Expired));
    }
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p14_a_grant_from_a_process_without_the_option_waits_for_replicas() {
    let pair = Pair::start();
    let other = pair.plain_locker().await;
    let without_pushes = format!("{}?protocol=resp2", testkit::bare(pair.master.url()));
    for url in [pair.master.url(), without_pushes] {
        let locker = builder().connect(url).await.unwrap();
        let cases = [
            (other.mutex("a"), locker.mutex("a")),
            (other.writer("b"), locker.reader("b")),
            (other.reader("c"), locker.writer("c")),
            (other.permits("d", 3, 3), locker.permits("d", 2, 3)),
        ];
        for (held, wanted) in &cases {
            let hand_over = async |wanted: Lock| {
                let holder = held.lock().await.unwrap();
                let waiter = tokio::spawn(async move { wanted.lock().await });
                until_queued(&pair.master, held.key(), 1).await;
                holder.unlock().await.unwrap();
                done(waiter).await
            };
            pair.replica.freeze();
            assert_unconfirmed(hand_over(impatient(wanted.clone())).await);
            pair.replica.thaw();
            let guard = hand_over(wanted.clone()).await.unwrap();
            assert!(guard.remaining() > DAY / 2);
            guard.unlock().await.unwrap();
        }
    }
    until_only_fences_are_left(&pair.master).await;
}

#[tokio::test]
async fn p14_a_new_handover_window_waits_for_replicas() {
    let pair = Pair::start();
    let lock = pair.locker().await.mutex("k");
    // This guard reserved no tokens for other waiters, so its release asks Redis whether to keep
    // the lock.
    let first = lock.lock().await.unwrap();
    let lock = impatient(lock);
    let mut second = Box::pin(lock.lock());
    poll_pending(&mut second);
    pair.replica.freeze();
    first.unlock().await.unwrap();
    assert_unconfirmed(second.await);
    until_only_fences_are_left(&pair.master).await;
}

#[tokio::test]
async fn p14_into_lease_and_adopt_wait_for_replicas() {
    let pair = Pair::start();
    let builder = builder().outage_limit(Duration::from_secs(1));
    let locker = builder.connect(pair.master.url()).await.unwrap();
    let mut cases = Vec::new();
    for (kept, given) in [
        (locker.mutex("a"), locker.mutex("b")),
        (locker.writer("c"), locker.writer("d")),
    ] {
        let lease = given.lock().await.unwrap().into_lease().await.unwrap();
        cases.push((kept.lock().await.unwrap(), lease));
    }
    pair.replica.freeze();
    for (guard, lease) in cases {
        assert_unconfirmed(guard.into_lease().await);
        assert_unconfirmed(locker.adopt(lease).await);
    }
    until_only_fences_are_left(&pair.master).await;
}

#[tokio::test]
async fn p14_a_delayed_release_waits_for_replicas_and_a_plain_release_does_not() {
    let pair = Pair::start();
    let locker = pair.locker().await;
    let mutex = locker.mutex("a").lock().await.unwrap();
    let permit = locker.permit("b", 2).hold_at_least(2 * DAY);
    let permit = permit.lock().await.unwrap();
    let released = locker.mutex("c").lock().await.unwrap();
    pair.replica.freeze();
    released.unlock().await.unwrap();
    assert_unconfirmed(mutex.unlock_after(2 * DAY).await);
    assert_unconfirmed(permit.unlock().await);
    assert!(pair.master.exists("a") && pair.master.exists("b"));
}

#[tokio::test]
async fn p14_an_unconfirmed_commit_is_in_doubt_and_not_repeated() {
    let pair = Pair::start();
    let proxy = Proxy::in_front_of(pair.master.port);
    let locker = builder().connect(proxy.url()).await.unwrap();
    let guard = locker.mutex("k").lock().await.unwrap();
    let count = redis::pipe().incr("count", 1).clone();
    pair.replica.freeze();
    assert_unconfirmed(guard.commit::<()>(&count).await);
    assert_eq!(pair.master.get("count").as_deref(), Some("1"));

    // `Refused` would imply that nothing was written, and a demoted master's error would imply that
    // a retry is safe.
    for error in ["NOPERM no 'wait'", "READONLY a replica"] {
        proxy.answer("WAIT", error);
        let error = guard.commit::<()>(&count).await.unwrap_err();
        assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    }
    assert_eq!(pair.master.get("count").as_deref(), Some("3"));
    assert!(!guard.is_lost());
}

/// Since Redis 7.2, `WAIT` returns immediately on a connection that has not written anything.
#[tokio::test]
async fn p14_a_repeated_commit_that_changes_nothing_is_not_confirmed() {
    let pair = Pair::start();
    let proxy = Proxy::in_front_of(pair.master.port);
    // Over RESP3, a new connection publishes a test message, which would give `WAIT` a write.
    proxy.refuse_hello();
    let locker = builder().connect(proxy.url()).await.unwrap();
    let guards = [
        locker.mutex("mutex").lock().await.unwrap(),
        locker.writer("writer").lock().await.unwrap(),
    ];
    pair.replica.freeze();
    for guard in &guards {
        let add = redis::pipe().sadd("done", guard.key()).clone();
        assert_unconfirmed(guard.commit::<()>(&add).await);
        proxy.cut();
        let changes = || pair.master.info(&["INFO"], "rdb_changes_since_last_save");
        let before = changes();
        // A call may fail before it reaches the server. Older servers also wait without a write, so
        // only a change shows that the commit has given `WAIT` one.
        let repeat = async {
            while changes() == before {
                assert_unconfirmed(guard.commit::<()>(&add).await);
            }
        };
        within(DEADLINE, "the commit has written something", repeat).await;
        assert!(pair.master.exists(guard.key()) && !guard.is_lost());
    }
}

#[tokio::test]
async fn a_commit_does_not_change_the_ttl_of_its_lock() {
    let pair = Pair::start();
    let guard = pair.locker().await.mutex("k").lock().await.unwrap();
    let count = redis::pipe().incr("count", 1).clone();
    let ttl = || pair.master.command::<i64>(&["TTL", "k"]);
    pair.master.command::<()>(&["EXPIRE", "k", "200000"]);
    guard.commit::<()>(&count).await.unwrap();
    assert!(
        (199_000..=200_000).contains(&ttl()),
        "the commit must not change the TTL of 200 s, but PTTL is {}",
        ttl()
    );
    pair.master.command::<()>(&["PERSIST", "k"]);
    guard.commit::<()>(&count).await.unwrap();
    assert!(pair.master.exists("k"));
}
