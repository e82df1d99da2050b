//! After a failover, replies from the old master must not be trusted (P13).
//!
//! The old master is now a replica whose link is down, which reads do not reveal. The locker's
//! first runtime and its watchdog are still connected to it, while new connections reach the new
//! master.

use std::future::Future;
use std::thread;
use std::time::Duration;

use redlease::{Lock, LockGuard, Locker};
use testkit::*;
use tokio::sync::{mpsc, oneshot};

use crate::common::waiters::*;

struct Failover {
    old: Server,
    new: Server,
    proxy: Proxy,
    locker: Locker,
    /// A runtime with a connection to the old master.
    elsewhere: mpsc::UnboundedSender<std::pin::Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl Failover {
    async fn begin() -> Self {
        let (old, new) = (Server::start(), Server::start());
        let proxy = Proxy::in_front_of(old.port);
        let (elsewhere, mut tasks) = mpsc::unbounded_channel();
        let (connected, locker) = oneshot::channel();
        let url = proxy.url();
        thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = { runtime }.enable_all().build().unwrap();
            runtime.block_on(async {
                let _ = connected.send(Locker::connect(url).await.unwrap());
                while let Some(task) = tasks.recv().await {
                    tokio::spawn(task);
                }
            });
        });
        let locker = locker.await.unwrap();
        let this = Self {
            old,
            new,
            proxy,
            locker,
            elsewhere,
        };
        eventually("the watchdog has connected to the old master", || {
            let list: String = this.old.command(&["CLIENT", "LIST", "TYPE", "PUBSUB"]);
            list.lines().count() == 2
        })
        .await;
        this
    }

    /// Makes the new server the master.
    fn switch_master(&self) {
        self.old.command::<()>(&["REPLICAOF", "127.0.0.1", "1"]);
        self.proxy.redirect_to(self.new.port);
    }

    /// Runs a future on the runtime that is connected to the old master.
    async fn elsewhere<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let (sender, receiver) = oneshot::channel();
        let task = Box::pin(async move {
            let _ = sender.send(future.await);
        });
        assert!(self.elsewhere.send(task).is_ok());
        within(
            DEADLINE,
            "the task on the other runtime has finished",
            receiver,
        )
        .await
        .unwrap()
    }

    fn lock(&self) -> Lock {
        self.locker.mutex(unique_key()).ttl(TTL)
    }
}

async fn until_extended(server: &Server, guard: &LockGuard) {
    let () = server.command(&["PEXPIRE", guard.key(), "5000"]);
    eventually("a renewal extends the key's TTL", || {
        server.command::<i64>(&["PTTL", guard.key()]) > 6_000
    })
    .await;
}

#[tokio::test]
async fn p13_a_held_guard_is_renewed_at_the_new_master() {
    let failover = Failover::begin().await;
    failover.switch_master();
    let lock = failover.lock().renew_every(Duration::from_millis(100));
    let guard = lock.lock().await.unwrap();
    assert!(failover.new.exists(guard.key()));
    until_extended(&failover.new, &guard).await;
    assert!(!guard.is_lost(), "{:?}", guard.lost_reason());
}

#[tokio::test]
async fn p13_a_manual_renewal_reaches_the_new_master() {
    let failover = Failover::begin().await;
    failover.switch_master();
    let guard = failover.lock().lock().await.unwrap();
    let (guard, renewed) = failover
        .elsewhere(async move {
            let renewed = guard.renew().await;
            (guard, renewed)
        })
        .await;
    assert!(renewed.is_ok(), "the renewal should succeed: {renewed:?}");
    assert!(!guard.is_lost());
}

#[tokio::test]
async fn p9_a_release_frees_the_key_at_the_new_master() {
    let failover = Failover::begin().await;
    failover.switch_master();
    let guard = failover.lock().lock().await.unwrap();
    let key = guard.key().to_owned();
    let released = failover.elsewhere(guard.unlock()).await;
    released.unwrap();
    assert!(!failover.new.exists(&key));
}

#[tokio::test]
async fn p9_a_dropped_guard_frees_the_key_at_the_new_master() {
    let failover = Failover::begin().await;
    failover.switch_master();
    let guard = failover.lock().lock().await.unwrap();
    let key = guard.key().to_owned();
    drop(guard);
    // The key is freed long before it would expire.
    let freed = until_released([&failover.new], [&key]);
    within(TTL / 2, "the key is deleted from the new master", freed).await;
}

#[tokio::test]
async fn p9_a_lock_whose_release_was_lost_in_a_failover_is_free_after_its_ttl() {
    let failover = Failover::begin().await;
    let lock = failover.lock();
    let guard = failover.elsewhere(async move { lock.lock().await.unwrap() });
    let guard = guard.await;
    let key = guard.key().to_owned();
    // The grant was replicated in time, but the release is not.
    let () = failover
        .new
        .command(&["SET", &key, guard.value(), "PX", "60000"]);
    let released = failover.elsewhere(guard.unlock()).await;
    released.unwrap();
    failover.switch_master();
    let lock = failover.locker.mutex(&key).ttl(TTL);
    assert!(lock.try_lock().await.unwrap().is_none());
    let waiter = wait_for(&lock);
    until_queued(&failover.new, &key, 1).await;
    let () = failover.new.command(&["PEXPIRE", &key, "500"]);
    let next = done(waiter).await;
    next.unlock().await.unwrap();
}

#[tokio::test]
async fn p9_a_lock_is_passed_on_at_the_new_master_when_its_handover_window_ends() {
    let failover = Failover::begin().await;
    failover.switch_master();
    let lock = failover.lock().handover_for(Duration::from_nanos(1));
    let guard = lock.lock().await.unwrap();
    let key = guard.key().to_owned();
    let heir = wait_for(&lock);
    tokio::task::yield_now().await;
    let released = failover.elsewhere(guard.unlock()).await;
    released.unwrap();
    // If the key still belonged to the first holder, this would take its whole TTL.
    let heir = within(TTL / 2, "the next local waiter gets the lock", heir)
        .await
        .unwrap();
    heir.unlock().await.unwrap();
    assert!(!failover.new.exists(&key));
}

#[tokio::test]
async fn p10_a_waiter_that_gives_up_leaves_the_queue_of_the_new_master() {
    let failover = Failover::begin().await;
    failover.switch_master();
    let lock = failover.lock();
    let () = failover
        .new
        .command(&["SET", lock.key(), "foreign", "PX", "60000"]);
    let waiter = wait_for(&lock);
    until_queued(&failover.new, lock.key(), 1).await;
    waiter.abort();
    // The queue lives for 10 s after the last heartbeat.
    let left = until_queued(&failover.new, lock.key(), 0);
    within(
        Duration::from_secs(7),
        "the waiter has left the queue",
        left,
    )
    .await;
}

#[tokio::test]
async fn p1_a_stale_key_on_the_demoted_master_does_not_extend_a_guard() {
    let failover = Failover::begin().await;
    let lock = failover.lock().renew_every(Duration::from_millis(100));
    let guard = failover
        .elsewhere(async move { lock.lock().await.unwrap() })
        .await;
    // Simulate a replica whose clock is behind.
    let () = failover.old.command(&["PEXPIRE", guard.key(), "600000"]);
    failover.switch_master();
    let other = connect(&failover.new).await;
    let second = other.mutex(guard.key()).ttl(TTL).lock().await.unwrap();
    // The failover lost the key. The next renewal reveals who holds it now.
    within(TTL / 2, "the first guard is lost", guard.lost().cancelled()).await;
    assert!(!second.is_lost());
}
