//! Multi-key locks with hundreds or thousands of keys.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use redlease::{Error, Lock, LockGuard, Locker};
use testkit::*;

use crate::common::waiters::until_lost;

const DELAY: Duration = Duration::from_millis(20);
const LIMIT: Duration = Duration::from_millis(100);

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{number:05}")).collect()
}

fn delaying_proxy(server: &Server) -> Proxy {
    let proxy = Proxy::in_front_of(server.port);
    proxy.set(Mode::Delay(DELAY), Mode::Pass);
    proxy
}

/// Returns the result of a `try_lock_for` that took less than `bound`. The call is retried, because
/// a busy machine can slow it down or delay the replies to its last requests for too long.
async fn try_faster_than(bound: Duration, lock: &Lock) -> Option<LockGuard> {
    let end = Instant::now() + DEADLINE;
    loop {
        let began = Instant::now();
        let outcome = lock.try_lock_for(LIMIT).await;
        let took = began.elapsed();
        match outcome {
            Err(Error::Unavailable { .. }) if began < end => report_retry("a wait was unavailable"),
            Ok(guard) if took >= bound => {
                assert!(
                    began < end,
                    "the keys must be requested concurrently, but it took {took:?}"
                );
                report_retry("a wait was slow");
                if let Some(guard) = guard {
                    guard.unlock().await.unwrap();
                }
            }
            outcome => return outcome.unwrap(),
        }
        until_far_holds_nothing(lock).await;
    }
}

/// Waits until the locker whose owner is "far" holds none of the keys.
async fn until_far_holds_nothing(lock: &Lock) {
    let end = Instant::now() + DEADLINE;
    loop {
        let holders = lock.holders().await.unwrap().holders;
        if holders.iter().all(|it| it.owner.as_deref() != Some("far")) {
            return;
        }
        assert!(
            Instant::now() < end,
            "P10: the abandoned acquire must release all of its keys"
        );
    }
}

/// `far` needs one request per key, and each request takes [`DELAY`].
async fn assert_wait_limit_covers_all_keys(far: &Locker, near: &Locker) {
    let keys = keys(200);
    // Sequential requests can never be faster than this, so one faster call proves concurrency.
    let one_after_another = DELAY * 200;
    let lock = far.all(&keys).ttl(10 * DEADLINE);
    let guard = try_faster_than(one_after_another, &lock).await;
    let guard = guard.expect("the lock should be acquired, because all of its keys are free");
    assert!(guard.keys().eq(&keys));
    let token = guard.fencing_token();
    guard.unlock().await.unwrap();

    let holder = near.mutex(&keys[190]).lock().await.unwrap();
    assert!(
        holder.fencing_token() > token,
        "P8: the next holder must get a larger fencing token"
    );
    let guard = try_faster_than(one_after_another, &lock).await;
    assert!(guard.is_none());
    until_far_holds_nothing(&lock).await;
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn the_wait_limit_covers_all_keys_together_on_a_cluster() {
    let cluster = Cluster::with(&ClusterOptions {
        replicas: 0,
        ..ClusterOptions::default()
    });
    let proxies: Vec<_> = cluster.nodes.iter().map(delaying_proxy).collect();
    let nodes = cluster.nodes.iter().map(|node| node.port);
    let ports: HashMap<_, _> = nodes.zip(proxies.iter().map(Proxy::port)).collect();
    let builder = Locker::builder().owner("far");
    let builder = builder.address_map(move |host, port| (host.to_owned(), ports[&port]));
    let far = builder.cluster([proxies[0].url()]).await.unwrap();
    let near = Locker::cluster(cluster.urls()).await.unwrap();
    assert_wait_limit_covers_all_keys(&far, &near).await;
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn the_wait_limit_covers_all_keys_together_on_a_quorum() {
    let servers = Servers::start(3);
    let proxies: Vec<_> = servers.0.iter().map(delaying_proxy).collect();
    let builder = Locker::builder().owner("far");
    let far = builder.quorum(proxies.iter().map(Proxy::url)).await;
    let near = Locker::quorum(servers.urls()).await.unwrap();
    assert_wait_limit_covers_all_keys(&far.unwrap(), &near).await;
}

/// Compares the CPU time of a single thread, which barely depends on the machine's load. The
/// watchdog runs on that thread because the clock is paused.
#[cfg(target_os = "linux")]
#[tokio::test(start_paused = true)]
#[ignore = "extended: scale test"]
async fn the_work_for_each_key_does_not_grow_with_the_number_of_keys() {
    use rustix::time::{ClockId, clock_gettime};
    use tokio::time::{advance, sleep};

    let ttl = Duration::from_secs(10);
    let used = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let work_for_each_key = async |count: u32| {
        let lock = Locker::in_memory().all(keys(count as usize)).ttl(ttl);
        let guard = lock.lock().await.unwrap();
        let began = used();
        sleep(ttl / 10).await;
        let renewed = used();
        guard.renew().await.unwrap();
        let renewed_manually = used();
        advance(ttl).await;
        until_lost(&guard).await;
        [
            renewed - began,
            renewed_manually - renewed,
            used() - renewed_manually,
        ]
        .map(|work| work / count)
    };
    let few = work_for_each_key(200).await;
    let many = work_for_each_key(10_000).await;
    let is_alike = few.iter().zip(many).all(|(few, many)| many < *few * 6);
    assert!(
        is_alike,
        "the work per key (watchdog, `renew`, loss) should be similar for 200 keys ({few:?}) and \
         10,000 ({many:?})"
    );
}
