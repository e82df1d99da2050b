//! Quorum membership: changing the server list, one server under two names, and replicas.

use std::error::Error as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redlease::{Error, LockGuard, Locker, blocking};
use testkit::{DEADLINE, Mode, Proxy, Server, Servers, eventually, unique_key};

use crate::common::descriptors::reserve_descriptors;
use crate::common::lua::source;
use crate::common::waiters::until_queued;

/// Long enough that nothing expires during a test.
const TTL: Duration = Duration::from_secs(600);

/// Returns a proxy in front of each server, and a locker that connects through them.
async fn through_proxies(servers: &[&Server]) -> (Vec<Proxy>, Locker) {
    let ports = servers.iter().map(|server| server.port);
    let proxies: Vec<_> = ports.map(Proxy::in_front_of).collect();
    let locker = connect_with_long_timeout(proxies.iter().map(Proxy::url)).await;
    (proxies, locker)
}

async fn connect_with_long_timeout(urls: impl IntoIterator<Item = String>) -> Locker {
    let builder = Locker::builder().command_timeout(DEADLINE);
    let builder = builder.flush_timeout(Duration::ZERO);
    builder.quorum(urls).await.unwrap()
}

/// Returns whether a holder that uses the first server list excludes a contender that uses the
/// second, for every minimal majority that the holder might reach.
async fn excludes(servers: &Servers, holder: &[usize], contender: &[usize]) -> bool {
    let contender =
        connect_with_long_timeout(contender.iter().map(|&index| servers.0[index].url())).await;
    let listed: Vec<_> = holder.iter().map(|&index| &servers.0[index]).collect();
    let is_majority = |reached: &u32| reached.count_ones() as usize == listed.len() / 2 + 1;
    for reached in (0..1_u32 << listed.len()).filter(is_majority) {
        let (proxies, locker) = through_proxies(&listed).await;
        for (index, proxy) in proxies.iter().enumerate() {
            if reached & (1 << index) == 0 {
                proxy.refuse();
            }
        }
        let key = unique_key();
        let _guard = locker.mutex(&key).ttl(TTL).lock().await.unwrap();
        let lock = contender.mutex(&key).ttl(TTL);
        // Try several times, because an attempt does not wait long for a server that could cast the
        // deciding vote.
        for _ in 0..5 {
            if lock.try_lock().await.unwrap().is_some() {
                return false;
            }
        }
    }
    true
}

#[tokio::test]
async fn p2_lists_that_differ_by_one_added_or_removed_server_exclude_each_other() {
    let _descriptors = reserve_descriptors(170).await;
    let servers = Servers::start(5);
    let steps: [[&[usize]; 2]; 3] = [
        [&[0, 1, 2], &[0, 1, 2, 3]],
        [&[0, 1, 2, 3], &[0, 1, 2, 3, 4]],
        // The second step of replacing a server.
        [&[0, 1, 2, 3], &[0, 1, 3]],
    ];
    for [before, after] in steps {
        assert!(
            excludes(&servers, before, after).await,
            "a holder on {before:?} must exclude a locker on {after:?}"
        );
        assert!(
            excludes(&servers, after, before).await,
            "a holder on {after:?} must exclude a locker on {before:?}"
        );
    }
}

/// This is why the guide says to add or remove only one server at a time.
#[tokio::test]
async fn lists_that_differ_by_two_steps_do_not_exclude_each_other() {
    let servers = Servers::start(5);
    assert!(!excludes(&servers, &[0, 1, 2], &[0, 1, 2, 3, 4]).await);
    assert!(!excludes(&servers, &[0, 1, 2], &[0, 1, 3]).await);
}

/// Asserts that the guard is lost once only one server is left to renew it.
async fn assert_lost_without(link: &Proxy, guard: &LockGuard) {
    link.refuse();
    let lost = tokio::time::timeout(DEADLINE, guard.lost().cancelled()).await;
    lost.expect("the guard should be lost when only one of three servers renews it");
}

async fn hold_briefly(locker: &Locker) -> LockGuard {
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(2));
    lock.lock().await.unwrap()
}

#[tokio::test]
async fn p2_an_aliased_server_counts_once_in_renewals() {
    let Servers(servers) = &Servers::start(2);
    let (links, locker) = through_proxies(&[&servers[0], &servers[1], &servers[0]]).await;
    assert_lost_without(&links[1], &hold_briefly(&locker).await).await;
}

/// Locks that are due at the same time are renewed by one request.
#[tokio::test]
async fn p2_an_aliased_server_counts_once_in_renewals_without_the_info_permission() {
    let Servers(servers) = &Servers::start(2);
    let () = servers[0].command(&["ACL", "SETUSER", "default", "-info"]);
    let (links, locker) = through_proxies(&[&servers[0], &servers[1], &servers[0]]).await;
    let guards = futures_util::future::join_all((0..8).map(|_| hold_briefly(&locker))).await;
    for guard in &guards {
        assert_lost_without(&links[1], guard).await;
    }
}

/// The second vote comes from the name whose queue the caller has waited in.
#[tokio::test]
async fn p2_an_aliased_server_counts_once_for_a_waiter_without_the_info_permission() {
    let servers = Servers::start(3);
    let aliased = &servers.0[0];
    let () = aliased.command(&["ACL", "SETUSER", "default", "-info"]);
    let links = links_in_name_order(&servers, [0, 1, 0]);
    let locker = connect_with_long_timeout(links.iter().map(Proxy::url)).await;
    let lock = locker.mutex(unique_key()).ttl(TTL);

    let holder = connect_with_long_timeout(servers.urls()).await;
    let held = holder.mutex(lock.key()).ttl(TTL).lock().await.unwrap();
    eventually("every server has the key", || {
        servers.with_key(lock.key()) == 3
    })
    .await;
    let (guard, ()) = tokio::join!(lock.lock(), async {
        until_queued(aliased, lock.key(), 1).await;
        links[0].set(Mode::Hold, Mode::Pass);
        held.unlock().await.unwrap();
    });
    let guard = guard.unwrap();
    links[0].pass();

    links[1].refuse();
    // The second name counts until the reply to its vote has been read.
    let renewing = async { while guard.renew().await.is_ok() {} };
    let failed = tokio::time::timeout(DEADLINE, renewing).await;
    failed.expect("renewing should fail when only one of three servers can be reached");
}

/// Puts a server's fencing counter ahead of the clock, so that its token has to be written back to
/// the other servers.
fn force_write_back(server: &Server, key: &str) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let ahead = (now + TTL).as_micros().to_string();
    let () = server.command(&["SET", &format!("{{{key}}}:fence"), &ahead]);
}

/// Hands a lock to a waiter that reaches its servers through `links`. The first link leads to the
/// queue's server, which needs a second round trip for the vote, but not for the write-back. The
/// server `ahead` grants the largest token.
async fn hand_over_with_a_late_vote(
    servers: &Servers,
    links: &[Proxy],
    ahead: &Server,
) -> LockGuard {
    let queue_server = &servers.0[0];
    let locker = connect_with_long_timeout(links.iter().map(Proxy::url)).await;
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let holder = connect_with_long_timeout(servers.urls()).await;
    let held = holder.mutex(lock.key()).ttl(TTL).lock().await.unwrap();
    eventually("every server has the key", || {
        servers.with_key(lock.key()) == 3
    })
    .await;
    let (guard, ()) = tokio::join!(lock.lock(), async {
        until_queued(queue_server, lock.key(), 1).await;
        let delay = Mode::Delay(Duration::from_millis(60));
        links[0].set(delay, delay);
        let () = queue_server.command(&["SCRIPT", "FLUSH"]);
        let _: String = queue_server.command(&["SCRIPT", "LOAD", &source("raise")]);
        force_write_back(ahead, lock.key());
        held.unlock().await.unwrap();
    });
    guard.unwrap()
}

/// Returns links to the servers at `indices`, in order of name, so that the first has the queue.
fn links_in_name_order(servers: &Servers, indices: [usize; 3]) -> [Proxy; 3] {
    let mut links = [servers.0[0].port; 3].map(Proxy::in_front_of);
    links.sort_by_key(Proxy::server);
    for (link, index) in links.iter().zip(indices) {
        link.redirect_to(servers.0[index].port);
    }
    links
}

#[tokio::test]
async fn p2_a_write_back_does_not_make_a_slow_server_look_like_a_duplicate() {
    let servers = Servers::start(3);
    let links = links_in_name_order(&servers, [0, 1, 2]);
    let guard = hand_over_with_a_late_vote(&servers, &links, &servers.0[1]).await;
    let counter = format!("{{{}}}:fence", guard.key());
    eventually("the slow server has the token", || {
        servers.0[0].get(&counter).unwrap().parse::<u64>().unwrap() >= guard.fencing_token()
    })
    .await;

    links[2].refuse();
    // The first renewals give the reply to the vote time to arrive.
    for _ in 0..3 {
        let renewed = guard.renew().await;
        renewed.expect("two of three servers must be enough to renew the lock");
    }
}

#[tokio::test]
async fn p2_an_aliased_server_counts_once_after_a_write_back_without_the_info_permission() {
    let servers = Servers::start(3);
    let () = servers.0[0].command(&["ACL", "SETUSER", "default", "-info"]);
    let links = links_in_name_order(&servers, [0, 1, 0]);
    let guard = hand_over_with_a_late_vote(&servers, &links, &servers.0[1]).await;

    links[1].refuse();
    // The second name counts until the reply to its vote has been read.
    let renewing = async { while guard.renew().await.is_ok() {} };
    let failed = tokio::time::timeout(DEADLINE, renewing).await;
    failed.expect("renewing should fail when only one of three servers can be reached");
}

#[tokio::test]
async fn p2_a_name_that_moves_to_another_server_of_the_quorum_no_longer_counts() {
    let servers = Servers::start(3);
    let (links, locker) = through_proxies(&Vec::from_iter(&servers.0)).await;
    let guard = hold_briefly(&locker).await;
    eventually("every server has the key", || {
        servers.with_key(guard.key()) == 3
    })
    .await;
    links[2].redirect_to(servers.0[0].port);
    links[2].cut();
    assert_lost_without(&links[1], &guard).await;

    // Both names count again once they point to different servers.
    links[2].redirect_to(servers.0[2].port);
    links[2].cut();
    links[0].cut();
    let lock = locker.mutex(unique_key()).outage_limit(DEADLINE);
    let lock = lock.ttl(TTL);
    let until = tokio::time::Instant::now() + DEADLINE;
    while let Err(error) = lock.lock().await {
        assert!(
            tokio::time::Instant::now() < until,
            "locking should work again once the names differ, last got: {error}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn p2_an_aliased_server_is_not_a_majority_for_holder() {
    let Servers(servers) = &Servers::start(2);
    let (_links, locker) = through_proxies(&[&servers[0], &servers[1], &servers[0]]).await;
    let lock = locker.mutex(unique_key()).outage_limit(Duration::ZERO);
    let () = servers[0].command(&["SET", lock.key(), "a minority"]);
    let holder = lock.holder().await;
    assert!(!matches!(holder, Ok(Some(_))), "{holder:?}");
}

fn replica_of(master: &Server) -> Server {
    Server::with(&["--replicaof", "127.0.0.1", &master.port.to_string()])
}

fn assert_names_a_replica(error: &Error) {
    assert!(matches!(error, Error::Refused { .. }), "{error}");
    let cause = error.source().unwrap().to_string();
    assert!(cause.contains("it is a replica"), "{cause}");
}

#[tokio::test]
async fn a_master_and_its_replicas_are_refused_on_connecting() {
    let master = Server::start();
    let replicas = [replica_of(&master), replica_of(&master)];
    let urls = [master.url(), replicas[0].url(), replicas[1].url()];
    let builder = Locker::builder().command_timeout(DEADLINE);
    assert_names_a_replica(&builder.clone().quorum(&urls).await.unwrap_err());
    let lazy = builder.quorum_lazily(&urls).unwrap();
    assert_names_a_replica(&lazy.mutex("k").try_lock().await.unwrap_err());

    // A single replica is only a minority.
    let () = replicas[0].command(&["REPLICAOF", "NO", "ONE"]);
    drop(
        connect_with_long_timeout(urls)
            .await
            .mutex("k")
            .lock()
            .await
            .unwrap(),
    );
}

#[test]
fn replicas_are_detected_without_the_info_and_role_permissions() {
    let master = Server::start();
    let replicas = [replica_of(&master), replica_of(&master)];
    for replica in &replicas {
        let rule = ["-info", "-role", "resetkeys", "~k", "~{k}:*"];
        let () = replica.command(&[&["ACL", "SETUSER", "default"], &rule[..]].concat());
    }
    let urls = [master.url(), replicas[0].url(), replicas[1].url()];
    let builder = blocking::Locker::builder().command_timeout(DEADLINE);
    assert_names_a_replica(&builder.quorum(urls).unwrap_err());
}
