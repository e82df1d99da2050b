//! The smaller examples. Except for `export`, each has more tests elsewhere, which also check that it is
//! the one in the guide.

use std::cell::RefCell;
use std::collections::HashSet;

use tokio::time::sleep;

use super::{KEY, SECOND, SEEDS, serve_impatient_clients};

thread_local! {
    static IN_USE: RefCell<HashSet<u32>> = RefCell::default();
}

/// Uses a resource for a while, and panics if it is already in use.
async fn use_resource(number: u32) {
    let is_free = IN_USE.with_borrow_mut(|used| used.insert(number));
    assert!(
        is_free,
        "P1: resource {number} must have one user at a time"
    );
    let _in_use = std::mem::DropGuard::new((), |()| {
        IN_USE.with_borrow_mut(|used| used.remove(&number));
    });
    sleep(SECOND / 10).await;
}

mod work_that_outlives_its_future {
    use redlease::{Lock, LockGuard, Locker};

    use super::*;

    type Error = Box<dyn std::error::Error + Send + Sync>;

    include!("../../../guide/save.rs");
    include!("../../../guide/export.rs");

    /// Like a real `COMMIT`, this continues if its future is dropped.
    async fn write_to_database() {
        tokio::spawn(use_resource(0)).await.unwrap();
    }

    fn write_to_file(guard: &LockGuard) -> Result<(), Error> {
        Ok(guard.ensure_held()?)
    }

    #[tokio::test(start_paused = true)]
    async fn saves_never_overlap() {
        for seed in SEEDS {
            let handler = |locker: Locker| save(locker.mutex(KEY));
            for response in serve_impatient_clients(seed, handler).await {
                assert!(response.is_ok(), "seed {seed}: {response:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn exports_succeed() {
        assert!(
            include_str!("../../../../docs/pitfalls.md")
                .contains(include_str!("../../../guide/export.rs")),
            "copy `export` from docs/pitfalls.md to tests/guide/export.rs"
        );
        for seed in SEEDS {
            let handler = |locker: Locker| export(locker.mutex(KEY));
            for response in serve_impatient_clients(seed, handler).await {
                assert!(response.is_ok(), "seed {seed}: {response:?}");
            }
        }
    }
}

mod streamed_response {
    use futures_util::StreamExt;

    use super::*;

    include!("../../../guide/with_guard.rs");

    #[tokio::test(start_paused = true)]
    async fn bodies_never_overlap() {
        for seed in SEEDS {
            let responses = serve_impatient_clients(seed, async |locker| {
                let rows = stream::iter([0, 0]).then(use_resource).map(Ok::<_, Error>);
                let body = with_guard(rows, locker.mutex(KEY).lock().await.unwrap());
                body.count().await
            });
            assert!(responses.await.iter().all(|&rows| rows == 2), "seed {seed}");
        }
    }
}

mod taking_over {
    use std::time::Duration;

    use redlease::{Error, LockGuard, Locker};

    use super::*;

    include!("../../../guide/take_over.rs");

    async fn generate(text: &mut String) {
        use_resource(0).await;
        text.push_str("whole");
    }

    async fn save(_text: String, _fencing_token: u64) {
        use_resource(0).await;
    }

    #[tokio::test(start_paused = true)]
    async fn runs_never_overlap() {
        for seed in SEEDS {
            let handler = async |locker: Locker| answer(&locker, KEY).await;
            for response in serve_impatient_clients(seed, handler).await {
                assert!(response.is_ok(), "seed {seed}: {response:?}");
            }
        }
    }
}

mod any_resource {
    use redlease::{Error, LockGuard, Locker};
    use tokio::task::JoinSet;

    use super::*;

    include!("../../../guide/any_gpu.rs");

    #[tokio::test(start_paused = true)]
    async fn each_client_that_stays_gets_a_resource_to_itself() {
        for seed in SEEDS {
            serve_impatient_clients(seed, async |locker| {
                let (gpu, _guard) = any_gpu(locker).await.unwrap();
                use_resource(gpu).await;
            })
            .await;
        }
    }
}

mod few_waiters {
    use std::sync::Arc;

    use redlease::{Error, Lock, LockGuard, Locker};
    use tokio::sync::Semaphore;

    use super::*;

    include!("../../../guide/limit_waiters.rs");

    #[tokio::test(start_paused = true)]
    async fn each_client_that_stays_is_served() {
        let waiters = Arc::new(Semaphore::new(4));
        let handler = |locker: Locker| {
            let (lock, waiters) = (locker.permit(KEY, 2), Arc::clone(&waiters));
            async move {
                let _guard = lock_with_few_waiters(&lock, &waiters).await.unwrap();
                sleep(SECOND / 10).await;
            }
        };
        for seed in SEEDS {
            serve_impatient_clients(seed, handler).await;
        }
    }
}

/// These only try the lock, so they fail during the outage. They must not let two requests through.
mod without_a_guard {
    use std::time::Duration;

    use redlease::{Error, Lock, Locker};

    use super::*;

    include!("../../../guide/acquire_by_name.rs");
    include!("../../../guide/may_send.rs");

    #[tokio::test(start_paused = true)]
    async fn the_throttle_lets_at_most_one_request_through() {
        for seed in SEEDS {
            let handler = async |locker: Locker| may_send(&locker.mutex(KEY)).await;
            let responses = serve_impatient_clients(seed, handler).await;
            let sent = responses.iter().filter(|it| matches!(it, Ok(true)));
            assert!(sent.count() <= 1, "seed {seed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn holders_by_name_never_overlap() {
        for seed in SEEDS {
            serve_impatient_clients(seed, async |locker| {
                let token = fastrand::u64(..).to_string();
                if acquire(&locker, KEY, &token).await? {
                    use_resource(0).await;
                    release(&locker, KEY, &token).await?;
                }
                Ok::<_, Error>(())
            })
            .await;
        }
    }
}
