//! Runs every operation on a guard in any order, and cancels it at any point: committing,
//! releasing, releasing after a delay, giving the lease away and adopting it.

use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use redis::pipe;
use redlease::{Error, InMemory, Lock, LockGuard, Locker};
use testkit::*;

use crate::common::waiters::*;

/// Polls a future at most `polls` times, and then drops it.
async fn cancel_after_polls<F: Future>(future: F, polls: u64) -> Option<F::Output> {
    let mut future = Box::pin(future);
    let mut left = polls;
    poll_fn(|context| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if left == 0 => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

fn each_kind(locker: &Locker) -> [Lock; 4] {
    [
        locker.mutex(unique_key()),
        locker.writer(unique_key()),
        locker.reader(unique_key()),
        locker.permits(unique_key(), 2, 3),
    ]
    .map(|lock| lock.ttl(TTL))
}

#[tokio::test]
async fn p10_commit_into_lease_and_adopt_leave_no_key_if_cancelled_at_any_point() {
    let server = Server::start();
    let locker = connect(&server).await;
    for polls in 0..6 {
        for lock in each_kind(&locker) {
            let guard = lock.lock().await.unwrap();
            let _ = cancel_after_polls(guard.commit::<()>(pipe().set("a", 1)), polls).await;
            if let Some(lease) = cancel_after_polls(guard.into_lease(), polls).await {
                let lease = lease.unwrap();
                drop(cancel_after_polls(locker.adopt(&lease), polls).await);
                // Adopt again, in case the cancelled call did not get far enough to take the lease.
                drop(locker.adopt(&lease).await);
            }
            until_released([&server], [lock.key()]).await;
        }
    }
}

#[tokio::test]
async fn p10_closing_the_locker_during_a_lease_transfer_leaves_no_key() {
    let server = Server::start();
    let other = connect(&server).await;
    for (yields, kind) in (0..4).flat_map(|yields| (0..4).map(move |kind| (yields, kind))) {
        let locker = connect(&server).await;
        let lock = &each_kind(&locker)[kind];
        let guard = lock.lock().await.unwrap();
        let passing = async {
            let lease = guard.into_lease().await.ok()?;
            drop(locker.adopt(&lease).await);
            Some(lease)
        };
        let closing = async {
            for _ in 0..yields {
                tokio::task::yield_now().await;
            }
            locker.close(DEADLINE).await.unwrap();
        };
        let (lease, ()) = tokio::join!(passing, closing);
        if let Some(lease) = lease {
            // A lease that was given away outlives its locker.
            drop(other.adopt(&lease).await);
        }
        until_released([&server], [lock.key()]).await;
    }
}

/// The state of the lock, shared between all holders.
#[derive(Default)]
struct CriticalSection {
    is_taken: AtomicBool,
    last_token: AtomicU64,
    holds: AtomicU64,
}

impl CriticalSection {
    async fn work(&self, guard: &LockGuard) {
        assert!(
            !self.is_taken.swap(true, Ordering::SeqCst),
            "P1: only one holder may be in the critical section"
        );
        let token = guard.fencing_token();
        let before = self.last_token.swap(token, Ordering::SeqCst);
        assert!(
            token > before,
            "P8: fencing token {token} must be greater than the previous one, {before}"
        );
        self.holds.fetch_add(1, Ordering::Relaxed);
        tokio::task::yield_now().await;
        self.is_taken.store(false, Ordering::SeqCst);
    }
}

/// A deterministic random number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % end
    }
}

/// Acquires the lock once, unless the call is cancelled first, and ends the guard in a random way.
async fn hold_once(locker: &Locker, lock: &Lock, section: &CriticalSection, rng: &mut Rng) {
    let Some(guard) = cancel_after_polls(lock.lock(), 2 + rng.below(6)).await else {
        return;
    };
    let guard = guard.unwrap();
    section.work(&guard).await;
    let polls = rng.below(4);
    match rng.below(4) {
        0 => drop(guard),
        1 => drop(cancel_after_polls(guard.unlock(), polls).await),
        2 => {
            let time = Duration::from_millis(rng.below(5));
            drop(cancel_after_polls(guard.unlock_after(time), polls).await);
        }
        _ => {
            // The in-memory store rejects commits.
            let _ = cancel_after_polls(guard.commit::<()>(pipe().set("a", 1)), rng.below(4)).await;
            let Some(lease) = cancel_after_polls(guard.into_lease(), polls).await else {
                return;
            };
            let lease = lease.unwrap();
            let adopted = match cancel_after_polls(locker.adopt(&lease), rng.below(4)).await {
                Some(adopted) => adopted,
                None => locker.adopt(&lease).await,
            };
            match adopted {
                Ok(guard) => section.work(&guard).await,
                // The cancelled call had already adopted the lease.
                Err(Error::Lost(_)) => {}
                Err(error) => panic!("{error:?}"),
            }
        }
    }
}

/// Briefly runs three tasks in each of three processes. The lock must be free afterwards.
async fn run_contention(lockers: [Locker; 3], name: fn(&Locker, &str) -> Lock) {
    let (key, section) = (unique_key(), Arc::new(CriticalSection::default()));
    let until = Instant::now() + Duration::from_secs(3);
    let tasks = (0..9).map(|number| {
        let locker = lockers[number % 3].clone();
        let (lock, section) = (name(&locker, &key).ttl(TTL), Arc::clone(&section));
        tokio::spawn(async move {
            let mut rng = Rng(number as u64 + 1);
            while Instant::now() < until {
                hold_once(&locker, &lock, &section, &mut rng).await;
            }
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        done(task).await;
    }
    assert!(section.holds.load(Ordering::Relaxed) > 20);
    let last = name(&lockers[0], &key).ttl(TTL);
    drop(
        within(
            TTL / 3,
            "P9: the lock can be acquired after all tasks have finished",
            last.lock(),
        )
        .await,
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "extended: soak test"]
async fn p1_p8_p9_exclusion_holds_under_a_random_mix_of_releases_and_cancellations() {
    let server = Server::start();
    let memory = InMemory::new();
    for name in [
        |locker: &Locker, key: &str| locker.mutex(key),
        |locker: &Locker, key: &str| locker.writer(key),
    ] {
        let lockers = [
            connect(&server).await,
            connect(&server).await,
            connect(&server).await,
        ];
        run_contention(lockers, name).await;
        run_contention([memory.locker(), memory.locker(), memory.locker()], name).await;
    }
}
