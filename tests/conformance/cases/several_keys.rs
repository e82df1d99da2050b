//! Calls for random sets of keys, which give keys back and then ask for them out of order.

#![expect(clippy::future_not_send, reason = "the callers share one task")]

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use redlease::{Error, LockGuard, Locker};
use testkit::{DEADLINE, rounds, unique_key};
use tokio::time::{sleep, timeout};

use crate::common::stores::Backend;
use crate::common::waiters::{unlock_or_expire, within};

const CALLERS: usize = 6;
const CALLS: usize = 6;
const RIVALS: usize = 2;
/// No key expires during the test, so only a release can end a deadlock or remove a key.
const TTL: Duration = Duration::from_secs(600);

pub async fn random_calls_neither_deadlock_nor_starve_nor_leave_keys(b: Backend) {
    run_random_calls(b, 0).await;
}

pub async fn run_random_calls(b: Backend, seed: u64) {
    let (name, mut rng) = (unique_key(), Rng::with_seed(seed));
    // On a cluster, the last three share a slot, and can therefore share a request.
    let keys = ["a", "b", "{s}c", "{s}d", "{s}e"].map(|key| format!("{name}:{key}"));
    let shop = Shop {
        seed,
        keys: keys.into(),
        tokens: RefCell::default(),
    };
    let lockers = || [&b.one, &b.other].into_iter().cycle();
    let callers = lockers().take(CALLERS);
    let callers = join_all(callers.map(|locker| shop.call_all(locker, rng.fork())));
    // The rivals keep going until every caller is done, so a call that starves never gets a quiet moment.
    let is_done = Cell::new(false);
    let rivals = lockers().take(RIVALS);
    let rivals = join_all(rivals.map(|locker| shop.nest_locks(locker, rng.fork(), &is_done)));
    let callers = async {
        callers.await;
        is_done.set(true);
    };
    tokio::join!(callers, rivals);

    let everything = b.one.all(&shop.keys);
    let unused = async {
        loop {
            let left = everything.holders().await.unwrap();
            if left.holders.is_empty() && left.waiting == 0 {
                break;
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    let what = format!("P10: no key is held or waited for (seed {seed})");
    within(DEADLINE, &what, unused).await;
}

struct Shop {
    seed: u64,
    keys: Vec<String>,
    /// The fencing token of each key's latest holder.
    tokens: RefCell<HashMap<String, u64>>,
}

impl Shop {
    async fn call_all(&self, locker: &Locker, mut rng: Rng) {
        for _ in rounds(CALLS) {
            let count = rng.usize(2..=4);
            let keys = rng.choose_multiple(&self.keys, count);
            let lock = locker.all(keys).ttl(TTL);
            let limit = Duration::from_millis(rng.u64(..250));
            let outcome = match rng.u8(..4) {
                0 => timeout(limit, lock.lock()).await.ok().transpose(),
                1 => match lock.try_lock_for(limit).await {
                    // On a busy machine, the final attempt can time out.
                    Err(Error::Unavailable { .. }) => Ok(None),
                    outcome => outcome,
                },
                _ => self.served(lock.lock()).await.map(Some),
            };
            if let Some(guard) = outcome.unwrap() {
                assert!(guard.keys().eq(lock.keys()));
                self.work(&guard, &mut rng).await;
                if rng.bool() {
                    unlock_or_expire(guard).await;
                }
            }
        }
    }

    /// Locks two keys in sorted order, which is the classic way to avoid deadlocks.
    async fn nest_locks(&self, locker: &Locker, mut rng: Rng, is_done: &Cell<bool>) {
        while !is_done.get() {
            let mut keys = rng.choose_multiple(&self.keys, 2);
            keys.sort();
            let mut guards = Vec::new();
            for key in keys {
                let lock = locker.mutex(key).ttl(TTL);
                let guard = self.served(lock.lock()).await.unwrap();
                self.work(&guard, &mut rng).await;
                guards.push(guard);
            }
        }
    }

    async fn served<T>(&self, call: impl Future<Output = T>) -> T {
        let what = format!("a call without a limit is served (seed {})", self.seed);
        within(DEADLINE, &what, call).await
    }

    /// Holds the lock for long enough that some waiters give keys back, and others do not.
    async fn work(&self, guard: &LockGuard, rng: &mut Rng) {
        let (seed, token) = (self.seed, guard.fencing_token());
        if guard.is_lost() {
            return;
        }
        for key in guard.keys() {
            let earlier = self.tokens.borrow_mut().insert(key.to_owned(), token);
            assert!(
                earlier < Some(token),
                "P8: {token} must be larger than {earlier:?} on {key} (seed {seed})"
            );
        }
        sleep(Duration::from_millis(rng.choice([1, 5, 80]).unwrap())).await;
        assert!(
            guard.keys().all(|key| self.tokens.borrow()[key] == token) || guard.is_lost(),
            "P1: no other holder may use one of the guard's keys (seed {seed})"
        );
    }
}
