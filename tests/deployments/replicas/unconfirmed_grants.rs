//! A call that keeps retrying releases a grant that the replicas do not confirm. Otherwise, it would
//! block other processes without ever holding the lock.

use futures_util::future::join_all;
use redlease::Locker;
use testkit::{DEADLINE, Proxy, Server, eventually, until_released};

use super::{DAY, builder, each_kind};
use crate::common::descriptors::reserve_descriptors;
use crate::common::waiters::{done, until_queued, wait_for};

/// Stands in for `WAIT`, because a real replica cannot be frozen exactly between two requests.
///
/// While the lock's key exists, it confirms nothing and sets a marker. Otherwise, it replies with its
/// argument.
const SCRIPTED_WAIT: &str = "
    if redis.call('EXISTS', KEYS[1]) == 0 then return tonumber(ARGV[1]) end
    redis.call('SET', KEYS[2], '')
    return 0";

#[derive(Clone, Copy, Debug)]
enum Way {
    Direct,
    Queue,
}

async fn assert_grants_are_released(server: &Server, kind: usize, way: Way) {
    let prefix = format!("{way:?}:");
    let proxy = Proxy::in_front_of(server.port);
    let builder = builder().prefix(&prefix).command_timeout(DEADLINE);
    let locker = builder.outage_limit(DAY).connect(proxy.url()).await;
    let lock = &each_kind(&locker.unwrap())[kind];
    let key = lock.key();
    let marker = format!("unconfirmed:{key}");
    let script_wait = |while_free| {
        proxy.replace(
            "WAIT",
            &["EVAL", SCRIPTED_WAIT, "2", key, &marker, while_free],
        );
    };

    script_wait("0");
    let waiter = match way {
        Way::Direct => wait_for(lock),
        Way::Queue => {
            let other = Locker::builder().ttl(DAY).outage_limit(DEADLINE);
            let other = other.command_timeout(DEADLINE).connect(server.url()).await;
            let other = other.unwrap();
            let rivals = [
                other.mutex(key),
                other.writer(key),
                other.writer(key),
                other.permits(key, 3, 3),
                other.mutex(key),
            ];
            let holder = rivals[kind].lock().await.unwrap();
            let waiter = wait_for(lock);
            until_queued(server, key, 1).await;
            holder.unlock().await.unwrap();
            waiter
        }
    };
    eventually("the grant is not confirmed", || server.exists(&marker)).await;
    until_released([server], lock.keys()).await;

    // The replicas return, but fall behind again as soon as the lock is granted.
    server.command::<()>(&["DEL", &marker]);
    script_wait("1");
    eventually("the next grant is not confirmed", || server.exists(&marker)).await;
    script_wait("0");
    until_released([server], lock.keys()).await;

    assert!(!waiter.is_finished(), "P14: {lock:?} was never confirmed");
    proxy.replace("WAIT", &["EVAL", "return 1", "0"]);
    done(waiter).await.unlock().await.unwrap();
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p10_every_way_of_acquiring_releases_each_unconfirmed_grant_while_it_retries() {
    let _descriptors = reserve_descriptors(160).await;
    let server = Server::start();
    let cases = [Way::Direct, Way::Queue].map(|way| (0..5).map(move |kind| (kind, way)));
    let cases = cases.into_iter().flatten();
    join_all(cases.map(|(kind, way)| assert_grants_are_released(&server, kind, way))).await;
}
