//! Every operation on every kind of lock, at every stage of a slot migration.
//!
//! During a migration, a script may only access keys that exist, so a script that deletes a key
//! must not use that key afterwards.

use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Error, Lock, LockGuard, Locker};
use testkit::{Cluster, ClusterOptions, DEADLINE, Move, eventually, slot_of, until_all_released};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::common::stores::without_node_failures;
use crate::common::waiters::{done, wait_for, within};
use crate::common::watching::DAY;

const KINDS: [&str; 5] = ["mutex", "reader", "writer", "all permits", "some permits"];

#[derive(Clone, Copy, Debug)]
enum Operation {
    Unlock,
    Drop,
    UnlockAfter,
    /// Unlocks while a task in the same process is waiting, after the handover window has closed.
    PassOn,
    Renew,
    Downgrade,
    Transfer,
    Commit,
    Holders,
    ForceRelease,
    ForceReleaseOwner,
    /// Another waiter gives up.
    Leave,
}

const OPERATIONS: [Operation; 12] = {
    use Operation::*;
    [
        Unlock,
        Drop,
        UnlockAfter,
        PassOn,
        Renew,
        Downgrade,
        Transfer,
        Commit,
        Holders,
        ForceRelease,
        ForceReleaseOwner,
        Leave,
    ]
};

/// Returns the holder's lock, and a lock that conflicts with it.
fn locks(holder: &Locker, waiter: &Locker, kind: &str, key: &str) -> (Lock, Lock) {
    match kind {
        "mutex" => (holder.mutex(key), waiter.mutex(key)),
        "reader" => (holder.reader(key), waiter.writer(key)),
        "writer" => (holder.writer(key), waiter.reader(key)),
        "all permits" => (holder.permits(key, 3, 3), waiter.permit(key, 3)),
        _ => (holder.permits(key, 2, 3), waiter.permits(key, 2, 3)),
    }
}

/// A held lock that another process is waiting for in Redis.
struct Case {
    operation: Operation,
    locker: Locker,
    lock: Lock,
    guard: LockGuard,
    waiter: JoinHandle<LockGuard>,
    rival: Lock,
}

impl Case {
    async fn prepare(lockers: &[Locker; 2], tag: &str, kind: &str, operation: Operation) -> Self {
        let key = format!("{{{tag}}}:{operation:?}:{kind}");
        let (lock, rival) = locks(&lockers[0], &lockers[1], kind, &key);
        let guard = lock.lock().await.unwrap();
        let waiter = wait_for(&rival);
        let is_queued = async {
            while lock.holders().await.unwrap().waiting == 0 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        within(DEADLINE, "the waiter is in the queue", is_queued).await;
        Self {
            operation,
            locker: lockers[0].clone(),
            lock,
            guard,
            waiter,
            rival,
        }
    }

    /// Runs the operation, releases the lock if the operation did not, and lets the waiter acquire
    /// it.
    async fn run(mut self) -> Result<(), Error> {
        let (lock, guard) = (self.lock, self.guard);
        match self.operation {
            Operation::Unlock => guard.unlock().await?,
            Operation::Drop => drop(guard),
            Operation::UnlockAfter => guard.unlock_after(Duration::from_millis(100)).await?,
            Operation::PassOn => {
                let next = tokio::spawn(async move { lock.lock().await.map(drop) });
                tokio::task::yield_now().await;
                guard.unlock().await?;
                drop(done(self.waiter).await);
                return done(next).await;
            }
            Operation::Renew => {
                guard.renew().await?;
                guard.unlock().await?;
            }
            Operation::Downgrade => {
                if lock.key().ends_with("writer") {
                    guard.downgrade().await?;
                    guard.renew().await?;
                }
                guard.unlock().await?;
            }
            Operation::Transfer => {
                let lease = guard.into_lease().await?;
                self.locker.adopt(lease).await?.unlock().await?;
            }
            Operation::Commit => {
                let data = format!("{}:data", lock.key());
                guard.commit::<()>(redis::pipe().del(data).ignore()).await?;
                guard.unlock().await?;
            }
            Operation::Holders => {
                assert_eq!(lock.holders().await?.holders.len(), 1);
                guard.unlock().await?;
            }
            Operation::ForceRelease => assert!(lock.force_release().await?),
            Operation::ForceReleaseOwner => assert!(lock.force_release_owner("holder").await?),
            Operation::Leave => {
                self.waiter.abort();
                let _ = self.waiter.await;
                self.waiter = wait_for(&self.rival);
                guard.unlock().await?;
            }
        }
        // Drop rather than `unlock`, because a waiter whose heartbeats were delayed may get a very
        // short lease.
        drop(done(self.waiter).await);
        Ok(())
    }
}

/// Runs all cases while the keys for which `has_moved` returns `true` are on the new master and the
/// rest are on the old one, and then completes the migration.
async fn assert_all_operations_work(has_moved: fn(&str) -> bool) {
    let cluster = Cluster::with(&ClusterOptions {
        masters: 2,
        replicas: 0,
        ..ClusterOptions::default()
    });
    let connect = async |owner: &str| {
        let builder = Locker::builder().ttl(DAY).owner(owner);
        let builder = builder.command_timeout(DEADLINE).outage_limit(DEADLINE);
        let builder = builder.handover_for(Duration::from_nanos(1));
        builder.cluster(cluster.urls()).await.unwrap()
    };
    let lockers = [connect("holder").await, connect("waiter").await];
    let tag = cluster.key_at(0);
    let mut cases = Vec::new();
    for kind in KINDS {
        for operation in OPERATIONS {
            cases.push(Case::prepare(&lockers, &tag, kind, operation));
        }
    }
    let cases = join_all(cases).await;

    let moving = cluster.move_slot(slot_of(&tag), 1);
    begin_move(&cluster, &moving, has_moved);
    let run = |case: Case| async move {
        let key = case.lock.key().to_owned();
        case.run()
            .await
            .err()
            .map(|error| format!("{key}: {error:?}"))
    };
    let mut failures = Box::pin(join_all(cases.into_iter().map(run)));
    // Most requests have to wait for the migration to finish. All of them have been sent by the
    // time this expires.
    let early = timeout(Duration::from_secs(1), &mut failures).await;
    moving.move_keys();
    moving.assign();
    let failures = match early {
        Ok(failures) => failures,
        Err(_) => within(DEADLINE, "every operation has finished", failures).await,
    };
    let failures: Vec<_> = failures.into_iter().flatten().collect();
    assert!(failures.is_empty(), "{failures:#?}");
    until_all_released(&cluster.nodes[1], |key| !key.ends_with("{fence}")).await;
}

fn begin_move(cluster: &Cluster, moving: &Move<'_>, has_moved: fn(&str) -> bool) {
    moving.import();
    moving.migrate();
    let keys: Vec<String> = cluster.nodes[moving.from].command(&["KEYS", "*"]);
    let keys = keys.iter().map(String::as_str);
    let moved: Vec<_> = keys.filter(|key| has_moved(key)).collect();
    if !moved.is_empty() {
        moving.migrate_keys(&moved);
    }
}

#[tokio::test]
async fn p13_all_operations_work_before_any_key_has_moved() {
    assert_all_operations_work(|_| false).await;
}

#[tokio::test]
async fn p13_all_operations_work_when_only_the_lock_keys_have_moved() {
    assert_all_operations_work(|key| !key.ends_with('}')).await;
}

#[tokio::test]
async fn p13_all_operations_work_when_only_the_companion_keys_have_moved() {
    assert_all_operations_work(|key| key.ends_with('}')).await;
}

#[tokio::test]
async fn p13_all_operations_work_when_only_the_weights_have_moved() {
    assert_all_operations_work(|key| key.ends_with("{lock-weights}")).await;
}

#[tokio::test]
async fn p13_all_operations_work_when_all_keys_have_moved_but_not_the_slot() {
    assert_all_operations_work(|_| true).await;
}

#[tokio::test]
async fn p13_a_lock_follows_ask_to_a_new_master_without_slots() {
    let mut cluster = Cluster::with(&without_node_failures());
    let builder = Locker::builder().ttl(DAY).command_timeout(DEADLINE);
    let locker = builder.cluster(cluster.urls()).await.unwrap();
    let guard = locker.mutex("k").lock().await.unwrap();
    let added = cluster.add("", None);
    let node = &cluster.nodes[added];
    let state = || node.info(&["CLUSTER", "INFO"], "cluster_state");
    eventually("the new master is up", || state().as_deref() == Some("ok")).await;

    let migration = cluster.move_slot(slot_of("k"), added);
    migration.import();
    migration.migrate();
    migration.move_keys();
    guard.extend(2 * DAY).await.unwrap();
    migration.assign();
    assert!(node.command::<u64>(&["TTL", "k"]) > DAY.as_secs());
    guard.unlock().await.unwrap();
    assert!(!node.exists("k"));
}
