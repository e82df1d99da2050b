//! Several sentinels behind one address, such as a Kubernetes Service.

use std::assert_matches;
use std::collections::HashMap;
use std::slice;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlease::{Builder, Error, Locker};
use testkit::*;
use tokio::time::sleep;

use crate::common::waiters::{until_renewed, within};
use crate::common::watching::DAY;
use crate::sentinel::manual_failover::{MAX_FAILOVER, sentinels_without_timeouts, until_listening};
use crate::sentinel::stale::{locks_on, sentinel_of};
use crate::sentinel::uses_master;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a builder whose subscriptions are not replaced on a busy machine.
pub(super) fn builder() -> Builder {
    let builder = Locker::builder().ttl(DAY).flush_timeout(Duration::ZERO);
    builder.command_timeout(DEADLINE).outage_limit(DEADLINE)
}

pub(super) fn ports(servers: &[Server]) -> impl Iterator<Item = u16> {
    servers.iter().map(|server| server.port)
}

/// Returns the client IDs of the subscriptions that searches have opened to a sentinel.
fn subscriptions(sentinel: &Server) -> Vec<String> {
    let clients: String = sentinel.command(&["CLIENT", "LIST", "TYPE", "PUBSUB"]);
    let found = clients
        .lines()
        .filter(|line| line.contains(" cmd=sentinel"));
    found
        .map(|line| line.split(' ').next().unwrap().to_owned())
        .collect()
}

/// Waits until the searches of `lockers` lockers have found each of the sentinels.
pub(crate) async fn until_found(sentinels: &[Server], lockers: usize) {
    let is_found = |sentinel| subscriptions(sentinel).len() == lockers;
    let are_found = || sentinels.iter().all(is_found);
    eventually("the lockers have subscribed to each sentinel", are_found).await;
}

/// Connects through an address that leads to each of the sentinels in turn.
pub(super) async fn connect(builder: Builder, sentinels: &[Server]) -> (Locker, Proxy) {
    let address = Proxy::in_front_of(sentinels[0].port);
    address.balance(ports(sentinels));
    let locker = builder.sentinel([address.url()], MASTER).await.unwrap();
    until_found(sentinels, 1).await;
    (locker, address)
}

/// Waits until the address has had no new connection for longer than a quick search ever pauses.
async fn until_quiet(address: &Proxy) {
    let mut last = (address.accepted(), Instant::now());
    eventually("the locker stops connecting", || {
        if address.accepted() != last.0 {
            last = (address.accepted(), Instant::now());
        }
        last.1.elapsed() > 2 * SECOND
    })
    .await;
}

pub(super) async fn until_connections(address: &Proxy, count: usize) {
    let expected = address.accepted() + count;
    eventually("the locker keeps connecting", || {
        address.accepted() >= expected
    })
    .await;
}

/// Makes a sentinel switch to `master`, as if another sentinel had led a failover.
pub(super) fn announce(sentinel: &Server, master: &Server, epoch: u32) {
    let (id, port) = ("a".repeat(40), master.port);
    let hello = format!("127.0.0.1,1,{id},{epoch},{MASTER},127.0.0.1,{port},{epoch}");
    sentinel.command::<()>(&["PUBLISH", "__sentinel__:hello", &hello]);
}

/// Starts a master through which sentinels cannot meet, so that they do not learn from each other.
pub(super) fn isolating_master() -> Server {
    Server::with(&["--rename-command", "PUBLISH", ""])
}

#[tokio::test]
async fn p1_acquires_are_held_back_whichever_sentinel_leads_the_failover() {
    let set = sentinels_without_timeouts();
    let address = Proxy::in_front_of(set.sentinels[1].port);
    let locker = builder().sentinel([address.url()], MASTER).await.unwrap();
    until_listening(&set.sentinels[1], 1).await;
    address.balance(ports(&set.sentinels));
    until_found(&set.sentinels, 1).await;
    // This stalls each failover after its announcement.
    for replica in &set.servers[1..] {
        replica.set_user("sentinel", &["-slaveof", "-replicaof"]);
    }
    for leader in &set.sentinels {
        begin_failover(leader).await;
        let is_held_back = async {
            loop {
                let began = Instant::now();
                drop(locker.mutex(unique_key()).lock().await.unwrap());
                if began.elapsed() > MAX_FAILOVER / 4 {
                    break;
                }
                sleep(SECOND / 100).await;
            }
        };
        within(DEADLINE, "an acquire is held back", is_held_back).await;
    }
}

async fn begin_failover(leader: &Server) {
    let begins = || {
        leader
            .query::<()>(&["SENTINEL", "FAILOVER", MASTER])
            .is_ok()
    };
    eventually("a failover begins", begins).await;
}

#[tokio::test]
async fn p1_the_old_master_is_not_used_while_inquiries_only_reach_a_lagging_sentinel() {
    let (old, new) = (isolating_master(), isolating_master());
    let [leader, lagging] = [(); 2].map(|()| sentinel_of(&old, 0));
    let (locker, address) = connect(builder(), slice::from_ref(&leader)).await;
    until_quiet(&address).await;
    address.redirect_to(lagging.port);
    let before = address.accepted();
    announce(&leader, &new, 1);
    eventually("the locker hears the news", || address.accepted() > before).await;

    let outcome = locker.mutex("k").try_lock_for(4 * SECOND).await;
    assert_matches!(outcome, Err(Error::Unavailable { .. }));
    let inquiries = address.accepted() - before;
    assert!(
        inquiries < 300,
        "inquiries should be paced, but there were {inquiries}"
    );
    address.balance([lagging.port, leader.port]);
    assert!(locks_on(&locker, &new).await);
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p1_a_sentinel_that_never_catches_up_does_not_make_the_old_master_the_fallback() {
    let (old, mut new) = (isolating_master(), isolating_master());
    let [stale, current @ ..] = [(); 3].map(|()| sentinel_of(&old, 0));
    // This adds a sentinel to the count, so the search looks for two.
    current.iter().for_each(|it| announce(it, &old, 0));
    let (locker, address) = connect(builder(), &current).await;
    until_quiet(&address).await;
    current.iter().for_each(|it| announce(it, &new, 1));
    eventually("the locker has switched", || uses_master(&locker, &new)).await;
    address.redirect_to(stale.port);
    new.kill();
    let outcome = locker.mutex("k").try_lock_for(8 * SECOND).await;
    assert_matches!(outcome, Err(Error::Unavailable { .. }));
}

#[tokio::test]
async fn an_address_can_move_to_new_sentinels_while_the_old_ones_keep_running() {
    let mut set = sentinels_without_timeouts();
    for sentinel in &set.sentinels {
        announce(sentinel, &set.servers[0], 6);
    }
    let (locker, address) = connect(builder(), &set.sentinels).await;
    let next = Server::start();
    let sentinel = sentinel_of(&next, 0);
    address.redirect_to(sentinel.port);
    set.servers[0].kill();
    assert!(locks_on(&locker, &next).await);
    until_found(&set.sentinels, 0).await;
    until_found(slice::from_ref(&sentinel), 1).await;
}

#[tokio::test]
async fn the_search_ignores_dead_sentinels_and_resumes_when_they_return() {
    let mut set = Sentinels::with(&SentinelOptions {
        replicas: 0,
        down_after: 2 * SECOND,
        ..SentinelOptions::default()
    });
    let (_locker, address) = connect(builder(), &set.sentinels).await;
    address.redirect_to(set.sentinels[0].port);
    set.sentinels[1..].iter_mut().for_each(Server::kill);
    until_quiet(&address).await;
    assert_eq!(subscriptions(&set.sentinels[0]).len(), 1);

    // Like new pods, they run for a while before the address leads to them.
    set.sentinels[1..].iter_mut().for_each(Server::restart);
    until_connections(&address, 15).await;
    address.balance(ports(&set.sentinels));
    until_found(&set.sentinels, 1).await;
}

#[tokio::test]
async fn the_only_listed_sentinel_is_not_flooded_when_another_one_stops() {
    let mut set = Sentinels::with(&SentinelOptions {
        replicas: 0,
        ..SentinelOptions::default()
    });
    let (_locker, address) = connect(builder(), &set.sentinels[..1]).await;
    set.sentinels[1].kill();
    eventually("the listed sentinel misses the other one", || {
        let reply = set.sentinels[0].query::<String>(&["SENTINEL", "CKQUORUM", MASTER]);
        reply.is_ok_and(|reply| reply.starts_with("OK 2"))
    })
    .await;
    until_quiet(&address).await;
    let count = address.accepted();
    assert!(count < 20, "the locker opened {count} connections");
}

#[tokio::test]
async fn p1_the_search_ignores_a_sentinel_of_another_deployment() {
    let set = sentinels_without_timeouts();
    let other_master = Server::start();
    let other = sentinel_of(&other_master, 9);
    let (locker, address) = connect(builder(), &set.sentinels[..2]).await;
    // Wait for the inquiry that follows the ordinary subscription, because inquiries trust the address.
    until_connections(&address, 15).await;
    address.redirect_to(other.port);
    until_connections(&address, 3).await;

    // If finding the last sentinel caused an inquiry, that inquiry would reach the other deployment.
    address.balance([set.sentinels[2].port, other.port]);
    until_found(&set.sentinels, 1).await;
    until_quiet(&address).await;
    assert!(subscriptions(&other).is_empty());
    assert!(locks_on(&locker, &set.servers[0]).await);
}

#[tokio::test]
async fn p1_a_failover_that_is_announced_just_before_a_subscription_is_followed() {
    let (old, new) = (isolating_master(), isolating_master());
    let [lagging, leader] = [(); 2].map(|()| sentinel_of(&old, 0));
    let (locker, address) = connect(builder(), slice::from_ref(&lagging)).await;
    until_quiet(&address).await;
    let slow = Proxy::in_front_of(leader.port);
    slow.set(Mode::Delay(SECOND / 4), Mode::Delay(SECOND / 4));
    address.redirect_to(slow.port());
    // This adds a sentinel to the count, so the search resumes.
    announce(&lagging, &old, 0);
    eventually("the search has checked the leader's master", || {
        let clients: String = leader.command(&["CLIENT", "LIST"]);
        clients.contains(" cmd=sentinel")
    })
    .await;
    announce(&leader, &new, 1);
    eventually("the locker has switched", || uses_master(&locker, &new)).await;
}

#[tokio::test]
async fn p1_a_missed_failover_is_followed_if_the_search_finds_no_sentinel_that_agrees() {
    let (old, new) = (isolating_master(), isolating_master());
    let (lagging, leader) = (sentinel_of(&old, 0), sentinel_of(&new, 1));
    let (locker, address) = connect(builder(), slice::from_ref(&lagging)).await;
    until_quiet(&address).await;
    address.redirect_to(leader.port);
    // The ordinary subscription stays open, because replacing it would also cause an inquiry.
    let id = subscriptions(&lagging)[0].replace("id=", "");
    lagging.command::<()>(&["CLIENT", "KILL", "ID", &id]);
    eventually("the locker has switched", || uses_master(&locker, &new)).await;
}

#[tokio::test]
async fn p1_without_an_epoch_the_search_does_not_lead_back_to_the_old_master() {
    let (old, new) = (isolating_master(), isolating_master());
    let (lagging, leader) = (sentinel_of(&old, 0), sentinel_of(&new, 1));
    let (locker, address) = connect(builder(), slice::from_ref(&leader)).await;
    until_quiet(&address).await;
    let without_epochs = Proxy::in_front_of(leader.port);
    without_epochs.rewrite_replies("config-epoch", "hidden-field");
    address.redirect_to(without_epochs.port());
    // The inquiry after the new subscription makes the locker forget the epoch.
    leader.command::<()>(&["CLIENT", "KILL", "TYPE", "PUBSUB"]);
    until_found(slice::from_ref(&leader), 1).await;
    until_quiet(&address).await;

    address.redirect_to(lagging.port);
    let id = subscriptions(&leader)[0].replace("id=", "");
    leader.command::<()>(&["CLIENT", "KILL", "ID", &id]);
    let before = address.accepted();
    eventually("the search has met the lagging sentinel repeatedly", || {
        assert!(uses_master(&locker, &new));
        address.accepted() > before + 10
    })
    .await;
}

#[tokio::test]
async fn a_late_subscription_is_kept_until_it_is_replaced() {
    let set = sentinels_without_timeouts();
    let sentinel = &set.sentinels[0];
    let [slow, hanging] = [(); 2].map(|()| Proxy::in_front_of(sentinel.port));
    let address = Proxy::in_front_of(slow.port());
    let builder = builder().command_timeout(SECOND);
    let _locker = builder.sentinel([address.url()], MASTER).await.unwrap();
    until_found(slice::from_ref(sentinel), 1).await;

    hanging.hold();
    address.redirect_to(hanging.port());
    slow.swallow_replies();
    until_connections(&hanging, 6).await;
    let late = subscriptions(sentinel);
    assert_eq!(late.len(), 1);

    address.redirect_to(sentinel.port);
    eventually("only a new subscription is open", || {
        let open = subscriptions(sentinel);
        open.len() == 1 && open != late
    })
    .await;
}

#[tokio::test]
async fn a_locker_with_several_addresses_does_not_search() {
    let set = sentinels_without_timeouts();
    let links = Vec::from_iter(ports(&set.sentinels[..2]).map(Proxy::in_front_of));
    links.iter().for_each(Proxy::refuse_hello);
    let urls = links.iter().map(Proxy::url);
    let _locker = builder().sentinel(urls, MASTER).await.unwrap();
    until_listening(&set.sentinels[0], 1).await;
    assert!(links.iter().all(|link| link.refused("HELLO") == 0));
}

#[tokio::test]
async fn a_sentinel_without_resp3_is_only_asked_once() {
    let set = sentinels_without_timeouts();
    let address = Proxy::in_front_of(set.sentinels[0].port);
    address.refuse_hello();
    let locker = builder().sentinel([address.url()], MASTER).await.unwrap();
    until_listening(&set.sentinels[0], 1).await;
    let new = &set.servers[set.failover(0).await.master];
    eventually("the locker has switched", || uses_master(&locker, new)).await;
    assert_eq!(address.refused("HELLO"), 1);
}

#[tokio::test]
async fn p1_without_epochs_the_inquiries_after_a_failback_are_not_repeated() {
    let (master, other) = (isolating_master(), isolating_master());
    let sentinel = sentinel_of(&master, 0);
    let address = Proxy::in_front_of(sentinel.port);
    address.rewrite_replies("config-epoch", "hidden-field");
    let locker = builder().sentinel([address.url()], MASTER).await.unwrap();
    until_listening(&sentinel, 1).await;
    let before = address.accepted();
    address.hold();
    announce(&sentinel, &other, 1);
    announce(&sentinel, &master, 2);
    address.pass();
    eventually("the locker hears the news", || address.accepted() > before).await;
    until_quiet(&address).await;
    // Each inquiry could reach a sentinel that has missed the failback, and we would follow it.
    let inquiries = address.accepted() - before;
    assert!(inquiries < 10, "there were {inquiries} inquiries");
    assert!(locks_on(&locker, &master).await);
}

#[tokio::test]
async fn the_acl_rule_of_earlier_releases_is_only_denied_once() {
    const RULE: &str = "resetchannels -@all &+switch-master &+promoted-slave &+try-failover \
                        +sentinel|get-master-addr-by-name +sentinel|master +subscribe +ping";
    let set = sentinels_without_timeouts();
    let sentinel = &set.sentinels[0];
    if !sentinel.has_users() {
        return report_skip("the sentinels have no users");
    }
    sentinel.add_user("ann", &Vec::from_iter(RULE.split(' ')));
    let url = format!("redis://ann:pw@127.0.0.1:{}/", sentinel.port);
    let locker = builder().sentinel([url], MASTER).await.unwrap();
    until_listening(sentinel, 1).await;
    let new = &set.servers[set.failover(0).await.master];
    eventually("the locker has switched", || uses_master(&locker, new)).await;
    let log: Vec<HashMap<String, redis::Value>> = sentinel.command(&["ACL", "LOG"]);
    let is_once = |denial: &HashMap<_, _>| match &denial["object"] {
        // The ordinary subscription tries `CLIENT SETINFO`.
        redis::Value::BulkString(name) if name.starts_with(b"client") => true,
        _ => denial["count"] == redis::Value::Int(1),
    };
    assert!(!log.is_empty() && log.iter().all(is_once), "{log:?}");
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p13_a_late_announcement_from_the_only_listed_sentinel_costs_no_short_lease() {
    let (master, other) = (isolating_master(), isolating_master());
    let sentinel = sentinel_of(&master, 0);
    let (locker, address) = connect(builder(), slice::from_ref(&sentinel)).await;
    let guards = join_all((0..6).map(async |number| {
        sleep(SECOND * number / 9).await;
        locker
            .mutex(unique_key())
            .ttl(2 * SECOND)
            .lock()
            .await
            .unwrap()
    }));
    let guards = guards.await;
    until_quiet(&address).await;
    address.hold();
    announce(&sentinel, &other, 1);
    announce(&sentinel, &master, 2);
    address.pass();
    until_renewed(&guards, 5 * SECOND).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: needs a prompt machine"]
async fn p1_a_lock_that_is_acquired_during_a_failover_is_on_the_new_master() {
    for round_trip in [Duration::ZERO, Duration::from_millis(150)] {
        let set = sentinels_without_timeouts();
        let address = Proxy::in_front_of(set.sentinels[1].port);
        address.set(Mode::Delay(round_trip / 2), Mode::Delay(round_trip / 2));
        let locker = Locker::sentinel([address.url()], MASTER).await.unwrap();
        until_listening(&set.sentinels[1], 1).await;
        address.balance(ports(&set.sentinels));
        until_found(&set.sentinels, 1).await;

        begin_failover(&set.sentinels[0]).await;
        let promoted = || set.servers[1..].iter().find(|server| server.is_master());
        eventually("a replica is promoted", || promoted().is_some()).await;
        assert!(
            locks_on(&locker, promoted().unwrap()).await,
            "{round_trip:?}"
        );
    }
}
