//! `Locker::list` alongside application data, with restricted permissions, and during failures and
//! slot migrations. Also covers holder timestamps, and `Lock::force_release_owner` with several
//! owners.

use std::assert_matches;
use std::pin::Pin;
use std::time::{Duration, SystemTime};

use redlease::{Error, InMemory, LockGuard, Locker};
use testkit::*;

use crate::common::rules;
use crate::common::waiters::*;
use crate::common::watching::DAY;

const UUID: &str = "1b4e28ba-2fa1-41d2-883f-0016d3cca427";
const MINUTE: &str = "60000";

async fn names(locker: &Locker, prefix: &str) -> Vec<String> {
    let locks = locker.list(prefix).await.unwrap();
    locks.into_iter().map(|lock| lock.name).collect()
}

async fn hold(locker: &Locker, name: &str) -> LockGuard {
    locker.mutex(name).ttl(TTL).lock().await.unwrap()
}

fn fill(server: &Server, count: u32) {
    let script = "for i = 1, ARGV[1] do redis.call('SET', 'data:' .. i, 'x') end";
    server.command::<()>(&["EVAL", script, "0", &count.to_string()]);
}

fn sent_bytes(server: &Server) -> u64 {
    let stats: redis::InfoDict = server.command(&["INFO", "stats"]);
    stats.get("total_net_output_bytes").unwrap()
}

#[tokio::test]
async fn application_data_is_neither_listed_nor_read_in_full() {
    let server = Server::start();
    let locker = connect(&server).await;
    // With a short TTL, a check that is answered late triggers a renewal, which is one more `GET`.
    let _guard = locker.mutex("lock").ttl(DAY).lock().await.unwrap();
    let (value, reader) = (format!("{UUID}:x"), format!("reader:{UUID}:x"));
    let many = "for i = 1, 20000 do redis.call('ZADD', 'scores', 9e12 + i, 'reader:' .. i) end";
    for command in [
        &["SET", "huge", &value, "PX", MINUTE][..],
        &["SETRANGE", "huge", "5000000", "x"],
        &["EVAL", many, "0"],
        &["SET", "without-ttl", &value],
        &["SET", "of-another-library", UUID, "PX", MINUTE],
        &["ZADD", "mixed", "9e12", "somebody", "9.1e12", &reader],
        &["PEXPIRE", "mixed", MINUTE],
        &["HSET", "hash", "a", &value],
        &["SET", "{free}:fence-owner", &value, "PX", MINUTE],
        &["ZADD", "{free}:lock-queue", "1.7e15", &reader],
        &["PEXPIRE", "{free}:lock-queue", MINUTE],
        &[
            "EVAL",
            "redis.call('SET', '\\255', ARGV[1], 'PX', 60000)",
            "0",
            &value,
        ],
    ] {
        server.command::<redis::Value>(command);
    }
    let (sent, gets) = (sent_bytes(&server), server.calls("get"));
    assert_eq!(names(&locker, "").await, ["lock"]);
    assert!(sent_bytes(&server) - sent < 50_000);
    // One each for the replica probe, the lock and its counter, and possibly the watchdog's check
    // of the lock.
    assert!(server.calls("get") - gets <= 4);
    let scripts_before = scripts(&server);
    assert!(names(&locker, "scores").await.is_empty() && names(&locker, "huge").await.is_empty());
    // Only the two probes and that check, which is sent by digest first and then as source.
    assert!(scripts(&server) - scripts_before <= 4);
}

#[tokio::test]
async fn locks_that_are_old_or_oddly_named_are_listed() {
    let server = Server::start();
    let locker = connect(&server).await;
    let held = ["a", "old", "persisted", "{a}:fence-owner", "{a}:lock-queue"];
    let mut guards = Vec::new();
    // The last name collides with the first lock's queue key.
    for name in held {
        guards.push(hold(&locker, name).await);
    }
    server.command::<u64>(&["DEL", "{old}:fence"]);
    server.command::<u64>(&["PERSIST", "persisted"]);
    assert_eq!(names(&locker, "").await, held);
}

#[tokio::test]
async fn the_locker_prefix_is_matched_literally_and_stripped_from_names() {
    let server = Server::start();
    let plain = connect(&server).await;
    let builder = Locker::builder().prefix("a*:");
    let locker = builder.connect(server.url()).await.unwrap();
    let _guards = [
        hold(&locker, "x").await,
        hold(&plain, "ab:y").await,
        hold(&plain, "a*:").await,
    ];
    assert_eq!(names(&locker, "").await, ["x"]);
}

#[tokio::test]
async fn scanning_is_incremental_and_skips_keys_with_another_prefix() {
    let server = Server::start();
    fill(&server, 30_000);
    let locker = connect(&server).await;
    let held = Vec::from_iter((100..400).map(|number| format!("job:{number}")));
    let _guard = locker.all(&held).ttl(TTL).lock().await.unwrap();
    assert_eq!(names(&locker, "job:").await, held);
    assert!(
        server.calls("scan") >= 25,
        "expected at least 25 SCAN calls, got {}",
        server.calls("scan")
    );
    assert_eq!(server.calls("type"), 300);
}

#[tokio::test]
async fn a_scan_may_take_longer_than_the_command_timeout_but_a_broken_one_is_an_error() {
    let server = Server::start();
    fill(&server, 30_000);
    let proxy = Proxy::in_front_of(server.port);
    let builder = Locker::builder().command_timeout(Duration::from_secs(1));
    let locker = builder.connect(proxy.url()).await.unwrap();
    let _guard = hold(&locker, "job").await;
    proxy.set(Mode::Delay(Duration::from_millis(50)), Mode::Pass);
    assert_eq!(names(&locker, "job").await, ["job"]);

    let scans = server.calls("scan");
    let cut = async {
        eventually("the scan has begun", || server.calls("scan") > scans).await;
        proxy.cut();
    };
    let (listed, ()) = tokio::join!(locker.list("job"), cut);
    assert_matches!(listed, Err(Error::Unavailable { .. }));
    proxy.pass();
    // `list` does not retry, and may still meet a connection that was opened during the cut.
    let recovered = async {
        while locker.list("job").await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    let recovered = tokio::time::timeout(testkit::DEADLINE, recovered).await;
    recovered.expect("`list` should succeed again after the connection was cut");
    assert_eq!(names(&locker, "job").await, ["job"]);
}

#[tokio::test]
async fn list_respects_key_permissions_and_names_a_missing_command() {
    let server = Server::start();
    let admin = connect(&server).await;
    let _guards = [hold(&admin, rules::KEY).await, hold(&admin, "other").await];
    rules::set_acl_rule(&server, &rules::rule("One server"), "");
    let locker = Locker::connect(rules::url_of_ann(&server)).await.unwrap();
    let holder = locker.mutex(rules::KEY).holder().await.unwrap().unwrap();
    assert!(holder.since.is_some());
    for right in ["+scan", "+type", "+getrange"] {
        let refusal_cause = rules::refusal_cause(&locker.list("").await.unwrap_err());
        assert!(
            refusal_cause.contains(&format!("'{}'", &right[1..])),
            "{refusal_cause}"
        );
        server.command::<()>(&["ACL", "SETUSER", "ann", right]);
    }
    assert_eq!(names(&locker, "").await, [rules::KEY]);
    let lock = locker.mutex(rules::KEY);
    assert!(
        lock.force_release_owner(&holder.owner.unwrap())
            .await
            .unwrap()
    );
}

#[tokio::test]
async fn the_documented_acl_rule_can_list_a_shared_lock_with_waiters() {
    let server = Server::start();
    let admin = connect(&server).await;
    let _guard = admin.reader(rules::KEY).lock().await.unwrap();
    let _waiter = wait_for(&connect(&server).await.writer(rules::KEY));
    until_queued(&server, rules::KEY, 1).await;
    rules::set_acl_rule(&server, &rules::rule("Listing locks"), "");
    let locker = Locker::connect(rules::url_of_ann(&server)).await.unwrap();
    assert_eq!(names(&locker, "").await, [rules::KEY]);
}

#[tokio::test]
async fn list_fails_rather_than_omit_a_lock_that_the_user_cannot_inspect() {
    let server = Server::start();
    let admin = connect(&server).await;
    let _guard = hold(&admin, "job").await;
    // This user cannot access the companion keys, which start with a brace.
    let rights = ["on", ">pw", "~job*", "+@all"];
    server.command::<()>(&[&["ACL", "SETUSER", "ann"], &rights[..]].concat());
    let locker = Locker::connect(rules::url_of_ann(&server)).await.unwrap();
    let refusal_cause = rules::refusal_cause(&locker.list("").await.unwrap_err());
    assert!(refusal_cause.contains("{job}"), "{refusal_cause}");
}

#[tokio::test]
async fn a_sharding_proxy_is_refused_even_by_a_lazy_locker() {
    let servers = [Server::start(), Server::start()];
    let proxy = ShardingProxy::in_front_of(&[servers[0].port, servers[1].port]);
    let locker = Locker::builder().connect_lazily(proxy.url()).unwrap();
    let error = locker.list("").await.unwrap_err();
    assert!(rules::refusal_cause(&error).contains("proxy"), "{error:?}");
}

#[tokio::test]
async fn a_cluster_is_listed_whole_or_not_at_all() {
    let mut cluster = Cluster::with(&ClusterOptions {
        replicas: 0,
        full_coverage: false,
        ..ClusterOptions::default()
    });
    let builder = Locker::builder().command_timeout(Duration::from_secs(1));
    let locker = builder.cluster(cluster.urls()).await.unwrap();
    let mut held = [0, 1, 2].map(|master| cluster.key_at(master));
    let moved = held[2].clone();
    held.sort();
    let _guard = locker.all(&held).ttl(TTL).lock().await.unwrap();
    assert_eq!(names(&locker, "").await, held);

    let one_master = Locker::builder().connect_lazily(cluster.nodes[0].url());
    let listed = one_master.unwrap().list("").await;
    assert_matches!(listed, Err(Error::Refused { .. }));

    let slot_move = cluster.move_slot(slot_of(&moved), 0);
    slot_move.import();
    slot_move.migrate();
    let error = locker.list("").await.unwrap_err();
    assert_matches!(error, Error::Unavailable { .. });
    slot_move.move_keys();
    slot_move.assign();
    cluster.settled().await;
    assert_eq!(names(&locker, "").await, held);

    // Between two steps of a scan, migrate a whole slot to a master that has already been scanned.
    let second = &cluster.nodes[1];
    fill_slot(second, &key_in(*cluster.slots_of(1).last().unwrap()));
    let late = held.iter().find(|key| cluster.master_of(key) == 1).unwrap();
    let mut listing = Box::pin(locker.list(late));
    until_scanning(second, &mut listing).await;
    cluster.move_slot(slot_of(late), 0).run();
    assert_eq!(listing.await.unwrap()[0].name, *late);

    cluster.nodes[2].kill();
    let listed = locker.list("").await;
    assert_matches!(listed, Err(Error::Unavailable { .. }));
}

#[tokio::test]
async fn an_open_slot_is_named_in_the_error_and_its_leftover_key_is_ignored() {
    let cluster = Cluster::three_masters();
    let locker = Locker::cluster(cluster.urls()).await.unwrap();
    let (held, stray) = (cluster.key_at(2), cluster.key_at(1));
    let _guard = hold(&locker, &held).await;
    cluster.nodes[1].command::<()>(&["SET", &stray, "data"]);
    let slot_move = cluster.move_slot(slot_of(&stray), 0);
    slot_move.import();
    slot_move.migrate();
    slot_move.move_keys();
    let error = locker.list("").await.unwrap_err();
    slot_move.abort();
    assert_eq!(names(&locker, "").await, [held]);

    let refusal_cause = std::error::Error::source(&error).unwrap().to_string();
    assert!(
        refusal_cause.contains(&format!("slot {} ", slot_of(&stray))),
        "{refusal_cause}"
    );
    assert!(
        refusal_cause.contains("redis-cli --cluster fix"),
        "{refusal_cause}"
    );
}

#[tokio::test]
async fn a_cluster_is_rescanned_after_a_failover_during_the_scan() {
    let cluster = Cluster::start();
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.cluster(cluster.urls()).await.unwrap();
    let held = cluster.key_at(0);
    let _guard = hold(&locker, &held).await;
    let master = &cluster.nodes[0];
    fill_slot(master, &key_in(*cluster.slots_of(0).last().unwrap()));
    cluster.replicated(0).await;
    let mut listing = Box::pin(locker.list(&held));
    until_scanning(master, &mut listing).await;
    cluster.failover(cluster.replicas_of(0)[0]).await;
    cluster.settled().await;
    assert_eq!(listing.await.unwrap()[0].name, held);
}

#[tokio::test]
async fn a_cluster_of_one_master_is_refused_once_it_has_grown() {
    let [first, second] = [(); 2].map(|()| Server::with(&["--cluster-enabled", "yes"]));
    first.own_all_slots();
    first.command::<()>(&["CLUSTER", "MEET", "127.0.0.1", &second.port.to_string()]);
    let is_up = |node: &Server| node.info(&["CLUSTER", "INFO"], "cluster_state").unwrap() == "ok";
    eventually("both nodes report that the cluster is up", || {
        is_up(&first) && is_up(&second)
    })
    .await;
    rules::set_acl_rule(&first, &rules::rule("Listing locks"), "");
    first.command::<()>(&["ACL", "SETUSER", "ann", "allkeys", "-cluster"]);
    let locker = connect(&first).await;
    let without_the_right = Locker::connect(rules::url_of_ann(&first)).await.unwrap();
    let _guard = hold(&locker, "job").await;
    assert_eq!(names(&locker, "").await, ["job"]);
    assert_eq!(names(&without_the_right, "").await, ["job"]);

    let id: String = second.command(&["CLUSTER", "MYID"]);
    // Without permission to query the slots, only the first, middle and last slots are tried.
    for (slot, locker) in [("77", locker), ("0", without_the_right)] {
        for node in [&second, &first] {
            node.command::<()>(&["CLUSTER", "SETSLOT", slot, "NODE", &id]);
        }
        let refusal_cause = rules::refusal_cause(&locker.list("").await.unwrap_err());
        assert!(
            refusal_cause.contains("redis+cluster://"),
            "{refusal_cause}"
        );
    }
}

/// Polls a listing until it has sent its first `SCAN`. The listing makes no progress while it is
/// not polled.
async fn until_scanning(server: &Server, listing: &mut Pin<Box<impl Future>>) {
    let scans = server.calls("scan");
    while server.calls("scan") == scans {
        poll_pending(listing);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Writes enough keys into the slot of `key` that a scan of its server takes several steps.
fn fill_slot(server: &Server, key: &str) {
    let script = "for i = 1, 5000 do redis.call('SET', '{' .. KEYS[1] .. '}' .. i, 'x') end";
    server.command::<()>(&["EVAL", script, "1", key]);
}

#[tokio::test]
async fn a_quorum_lists_what_a_majority_has() {
    let mut servers = Servers::start(3);
    let locker = Locker::quorum(servers.urls()).await.unwrap();
    let value = format!("{UUID}:x");
    for (name, members) in [("minority", &[0][..]), ("majority", &[0, 1])] {
        for &member in members {
            servers.0[member].command::<()>(&["SET", name, &value, "PX", MINUTE]);
        }
    }
    assert_eq!(names(&locker, "").await, ["majority"]);
    servers.0[2].kill();
    assert_eq!(names(&locker, "maj").await, ["majority"]);
    let undecided = locker.list("min").await;
    assert_matches!(undecided, Err(Error::Unavailable { .. }));
    servers.0[1].kill();
    let listed = locker.list("none").await;
    assert_matches!(listed, Err(Error::Unavailable { .. }));
}

#[tokio::test]
async fn a_degraded_quorum_skips_a_lock_whose_holder_keeps_changing() {
    let mut servers = Servers::start(3);
    let locker = Locker::quorum(servers.urls()).await.unwrap();
    servers.0[2].kill();
    let _guard = hold(&locker, "steady").await;
    // Each holder has reached only one of the two servers.
    let change_hands = async {
        for holder in 0..u64::MAX {
            let value = format!("{UUID}:{holder}");
            servers.0[0].command::<()>(&["SET", "busy", &value, "PX", MINUTE]);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        biased;
        () = change_hands => {}
        listed = names(&locker, "") => assert_eq!(listed, ["steady"]),
    }
}

#[tokio::test]
async fn a_holder_has_no_timestamp_if_the_counter_is_unreliable() {
    let server = Server::start();
    let locker = connect(&server).await;
    let since = async |name: &str| locker.mutex(name).holder().await.unwrap().unwrap().since;
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros();
    let minutes = |count: u128| count * 60_000_000;

    // Simulate a grant from ten minutes ago, first with a counter that followed the clock, and then
    // with one that was ahead of it.
    let _old = hold(&locker, "old").await;
    let set_counter = |number: u128| {
        server.command::<()>(&["SET", "{old}:fence", &number.to_string(), "EX", "3000"]);
    };
    set_counter(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros() - minutes(10));
    let age = since("old").await.unwrap().elapsed().unwrap();
    assert!(
        (599..660).contains(&age.as_secs()),
        "the holder should be about 10 minutes old, but is {age:?}"
    );
    set_counter(now - minutes(5));
    assert_eq!(since("old").await, None);
    server.command::<u64>(&["DEL", "{old}:fence"]);
    assert_eq!(since("old").await, None);

    server.command::<()>(&["SET", "{ahead}:fence", &(now + minutes(5)).to_string()]);
    let _ahead = hold(&locker, "ahead").await;
    assert_eq!(since("ahead").await, None);

    let builder = Locker::builder().fencing_counter_ttl(Duration::from_secs(600));
    let _other = hold(&builder.connect(server.url()).await.unwrap(), "other").await;
    assert_eq!(since("other").await, None);

    hold(&locker, "foreign").await.unlock().await.unwrap();
    server.command::<()>(&["SET", "foreign", "theirs"]);
    assert_eq!(since("foreign").await, None);
}

#[tokio::test]
async fn adoption_updates_the_holder_timestamp_but_reserving_tokens_does_not() {
    let server = Server::start();
    let slack = Duration::from_millis(100);
    for locker in [connect(&server).await, Locker::in_memory()] {
        let lock = locker.mutex("k").handover_for(Duration::from_secs(1));
        let since = async || lock.holder().await.unwrap().unwrap().since.unwrap();
        // With a waiter behind it, the second guard opens a handover window and reserves a second's
        // worth of tokens.
        let first = lock.lock().await.unwrap();
        let (second, third) = (wait_for(&lock), wait_for(&lock));
        tokio::task::yield_now().await;
        drop(first);
        let second = done(second).await;
        let granted = SystemTime::now();
        tokio::time::sleep(3 * slack).await;
        assert!(since().await <= granted + slack);
        drop(second);

        let lease = done(third).await.into_lease().await.unwrap();
        tokio::time::sleep(3 * slack).await;
        let adopted = SystemTime::now();
        let _guard = locker.adopt(lease).await.unwrap();
        assert!(since().await >= adopted - slack);
    }
}

#[tokio::test]
async fn force_release_owner_frees_only_that_owners_shares() {
    let (server, store) = (Server::start(), InMemory::new());
    let builder = |owner: &str| Locker::builder().owner(owner).ttl(TTL);
    let owners = ["a", "a:b", "c"];
    for [a, b, c] in [
        owners.map(|owner| builder(owner).connect_lazily(server.url()).unwrap()),
        owners.map(|owner| builder(owner).in_memory_on(&store).unwrap()),
    ] {
        let permits = |locker: &Locker, count| locker.permits("permits", count, 5);
        let two = permits(&a, 2).lock().await.unwrap();
        let one = permits(&a, 1).lock().await.unwrap();
        let kept = permits(&b, 2).lock().await.unwrap();
        let waiter = wait_for(&permits(&c, 3));
        assert!(permits(&a, 1).force_release_owner("a").await.unwrap());
        assert!(two.is_lost() && one.is_lost());
        let _next = done(waiter).await;
        kept.renew().await.unwrap();
        assert!(permits(&a, 1).try_lock().await.unwrap().is_none());

        let lost = a.reader("readers").lock().await.unwrap();
        let kept = b.reader("readers").lock().await.unwrap();
        assert!(b.reader("readers").force_release_owner("a").await.unwrap());
        assert!(lost.renew().await.is_err());
        kept.renew().await.unwrap();
        let other_kind = b.mutex("readers").force_release_owner("a:b").await;
        assert_matches!(other_kind, Err(Error::Refused { .. }));
    }
}

/// The call returns once a majority has replied. The holder then knows of its loss, and its own
/// release can reach the last server first, which leaves no holder to mark there.
#[tokio::test]
async fn force_release_owner_on_a_quorum_marks_the_holder_as_revoked() {
    let servers = Servers::start(3);
    let locker = Locker::builder().owner("a").quorum(servers.urls());
    let locker = locker.await.unwrap();
    let guard = hold(&locker, "k").await;
    eventually("every server has the key", || servers.with_key("k") == 3).await;
    assert!(locker.mutex("k").force_release_owner("a").await.unwrap());
    let marked = count_revoked(&servers, guard.value());
    assert!(marked >= 2, "a majority should be marked, not {marked}");
    until_released(&servers.0, ["k"]).await;
}

#[tokio::test]
async fn force_release_owner_on_a_quorum_also_reaches_a_server_that_is_slower_than_the_majority() {
    let servers = Servers::start(3);
    let links = servers.links_from(0, Duration::ZERO);
    let locker = Locker::builder().quorum(links.iter().map(Proxy::url));
    let locker = locker.await.unwrap();
    // This holder has crashed, so only the forced release can remove its keys.
    let value = format!("{UUID}:a");
    for server in &servers.0 {
        server.command::<()>(&["SET", "k", &value]);
    }
    links[2].hold();
    assert!(locker.mutex("k").force_release_owner("a").await.unwrap());
    links[2].pass();
    eventually("every server marks the holder as revoked", || {
        count_revoked(&servers, &value) == 3
    })
    .await;
    assert_eq!(servers.with_key("k"), 0);
}

/// Returns how many servers have marked `value` as revoked for the key `k`.
fn count_revoked(servers: &Servers, value: &str) -> usize {
    let mark = Some(format!("revoked:{value}"));
    let marks = servers.values("{k}:fence-owner");
    marks.iter().filter(|other| **other == mark).count()
}
