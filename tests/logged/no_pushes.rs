//! Locks still work with heartbeats alone, when Redis sends no pushes or a proxy drops them.

use std::time::{Duration, Instant};

use redlease::Locker;
use testkit::*;
use tokio::time::sleep;

use crate::common::logs;
use crate::common::rules::{
    KEY, is_before_redis_7, refused_for_missing_right, rule, set_acl_rule, url_of_ann,
};
use crate::common::waiters::*;

/// Longer than the heartbeat interval of a waiter that expects pushes, but much shorter than the
/// renewal interval.
const A_HEARTBEAT: Duration = Duration::from_secs(3);

/// Returns the number of "no pushes" warnings that have been logged for a server.
fn no_push_warnings(server: &str) -> usize {
    logs::count(server, "no pushes")
}

/// Passes a lock back and forth between two lockers, and then waits for a foreign client to release
/// it.
async fn take_turns(server: &Server, url: &str, name: &str) {
    let a = Locker::connect(url).await.unwrap();
    let b = Locker::connect(url).await.unwrap();
    let before = no_push_warnings(name);
    let key = unique_key();
    let mut guard = a.mutex(&key).ttl(TTL).lock().await.unwrap();
    for turn in 0..6 {
        let locker = if turn % 2 == 0 { &b } else { &a };
        let waiter = wait_for(&locker.mutex(&key).ttl(TTL));
        until_queued(server, &key, 1).await;
        guard.unlock().await.unwrap();
        guard = within(A_HEARTBEAT, "the waiter gets the released lock", waiter)
            .await
            .unwrap();
        assert!(!guard.is_lost());
    }
    guard.unlock().await.unwrap();
    let () = server.command(&["SET", &key, "foreign"]);
    let waiter = wait_for(&a.mutex(&key).ttl(TTL));
    until_queued(server, &key, 1).await;
    let () = server.command(&["DEL", &key]);
    let guard = within(
        A_HEARTBEAT,
        "the waiter gets the lock after the foreign key is deleted",
        waiter,
    )
    .await
    .unwrap();
    // Hold the lock for a second without receiving any pushes.
    sleep(Duration::from_secs(1)).await;
    assert!(!guard.is_lost());
    guard.unlock().await.unwrap();
    // Each of the two lockers warns at most once. The warnings in `before` came from earlier
    // lockers.
    assert!(
        no_push_warnings(name) <= before + 2,
        "each locker should log the \"no pushes\" warning at most once"
    );
    drop((a, b));
    until_only_fences_are_left(server).await;
}

#[tokio::test]
async fn waiters_acquire_on_a_resp2_only_server() {
    logs::capture();
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.refuse_hello();
    take_turns(&server, &proxy.url(), &proxy.server()).await;
    assert_eq!(
        no_push_warnings(&proxy.server()),
        2,
        "expected one \"no pushes\" warning per locker: {:?}",
        logs::server_lines(&proxy.server(), "no pushes")
    );
}

#[tokio::test]
async fn waiters_acquire_although_a_proxy_drops_every_push() {
    logs::capture();
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.swallow_pushes();
    take_turns(&server, &proxy.url(), &proxy.server()).await;
    assert_eq!(
        no_push_warnings(&proxy.server()),
        2,
        "expected one \"no pushes\" warning per locker: {:?}",
        logs::server_lines(&proxy.server(), "no pushes")
    );
}

#[tokio::test]
async fn p11_missing_pushes_are_detected() {
    logs::capture();
    let Some(server) = Server::with_command("HELLO") else {
        return;
    };
    let proxy = Proxy::in_front_of(server.port);
    let there = connect(&server).await;
    let here = Locker::connect(proxy.url()).await.unwrap();
    let key = unique_key();
    for round in 0..3 {
        let first = there.mutex(&key).ttl(TTL).lock().await.unwrap();
        let waiter = wait_for(&here.mutex(&key).ttl(TTL));
        until_queued(&server, &key, 1).await;
        if round == 1 {
            proxy.swallow_pushes();
        }
        first.unlock().await.unwrap();
        let second = within(A_HEARTBEAT, "the waiter gets the released lock", waiter)
            .await
            .unwrap();
        second.unlock().await.unwrap();
        assert_eq!(no_push_warnings(&proxy.server()), usize::from(round > 0));
    }
}

#[tokio::test]
async fn waiters_acquire_without_the_acl_rights_for_pushes() {
    logs::capture();
    let Some(server) = Server::with_command("ACL") else {
        return;
    };
    let mut users: Vec<(&str, &[&str])> = vec![
        ("nosub", &["&*", "+@all", "-subscribe"]),
        ("nopub", &["&*", "+@all", "-publish"]),
        // Before Redis 7, an ACL cannot deny a single subcommand.
        ("notrack", &["&*", "+@all", "-client"]),
    ];
    if server.has_channel_acls() {
        users.push(("nochannels", &["resetchannels", "+@all"]));
    } else {
        report_skip("a user without a channel: the server has no rights to channels");
    }
    for (user, rights) in users {
        server.add_user(user, &[&["~*"], rights].concat());
        let name = format!("127.0.0.1:{}", server.port);
        let before = no_push_warnings(&name);
        let url = format!("redis://{user}:pw@{name}/");
        take_turns(&server, &url, &name).await;
        let logs = no_push_warnings(&name) - before;
        assert!(
            (1..=2).contains(&logs),
            "{user}: expected 1 or 2 \"no pushes\" warnings, got {logs}"
        );
    }
}

/// Returns a server and the URL of a user that may not enable tracking, or `None` if the server
/// does not support ACLs.
fn server_without_tracking() -> Option<(Server, String)> {
    let server = Server::with_command("ACL")?;
    server.add_user("notrack", &["~*", "&*", "+@all", "-client"]);
    let url = format!("redis://notrack:pw@127.0.0.1:{}/", server.port);
    Some((server, url))
}

#[tokio::test]
async fn without_tracking_waiters_rarely_poll() {
    logs::capture();
    let Some((server, url)) = server_without_tracking() else {
        return;
    };
    let mut lockers = Vec::new();
    for _ in 0..4 {
        lockers.push(Locker::connect(&url).await.unwrap());
    }
    let key = unique_key();
    let mut guard = lockers[0].mutex(&key).ttl(TTL).lock().await.unwrap();
    let mut waiters = Vec::new();
    for (before, locker) in lockers[1..].iter().enumerate() {
        waiters.push(wait_for(&locker.mutex(&key).ttl(TTL)));
        until_queued(&server, &key, before as u64 + 1).await;
    }
    let (began, before) = (Instant::now(), scripts(&server));
    sleep(Duration::from_secs(2)).await;
    // The head waiter polls five times per second, and the other two once per second. Without
    // pushed grants, each of them would poll 20 times per second.
    let sent = scripts(&server) - before;
    let time = began.elapsed();
    assert!(
        sent as f64 <= 12.0 * time.as_secs_f64(),
        "expected at most 12 requests per second from three waiters, got {sent} in {time:?}"
    );
    for waiter in waiters {
        guard.unlock().await.unwrap();
        guard = within(A_HEARTBEAT, "the waiter gets the released lock", waiter)
            .await
            .unwrap();
    }
    let name = format!("127.0.0.1:{}", server.port);
    let warnings = logs::server_lines(&name, "no pushes");
    assert_eq!(
        warnings.len(),
        4,
        "expected one \"no pushes\" warning per locker: {warnings:?}"
    );
    for warning in warnings {
        let words = "a stolen lock is only detected at the next renewal";
        assert!(warning.contains(words), "{warning}");
        assert!(!warning.contains("every 50 ms"), "{warning}");
    }
}

#[tokio::test]
async fn without_tracking_a_waiter_gets_its_grant_without_polling() {
    let Some((server, _)) = server_without_tracking() else {
        return;
    };
    let proxy = Proxy::in_front_of(server.port);
    let url = format!("redis://notrack:pw@{}/", proxy.server());
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.connect(url).await.unwrap();
    let holder = connect(&server).await.mutex("k").ttl(TTL);
    let holder = holder.lock().await.unwrap();
    let waiter = queue(&server, &locker.mutex("k").ttl(TTL), 1).await;
    proxy.set(Mode::Hold, Mode::Pass);
    holder.unlock().await.unwrap();
    let guard = done(waiter).await;
    proxy.pass();
    assert_eq!(server.get("k").as_deref(), Some(guard.value()));
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn without_tracking_the_first_waiter_finds_a_key_that_a_foreign_holder_freed() {
    let Some((server, url)) = server_without_tracking() else {
        return;
    };
    let locker = Locker::connect(&url).await.unwrap();
    for round in 0..6 {
        let key = unique_key();
        let () = server.command(&["SET", &key, "foreign"]);
        let waiter = wait_for(&locker.mutex(&key).ttl(TTL));
        until_queued(&server, &key, 1).await;
        sleep(Duration::from_millis(70 * round)).await;
        let () = server.command(&["DEL", &key]);
        let half_a_heartbeat = Duration::from_millis(500);
        let guard = within(
            half_a_heartbeat,
            "the waiter gets the lock after the foreign key is deleted",
            waiter,
        )
        .await;
        guard.unwrap().unlock().await.unwrap();
    }
}

/// The head waiter for permits is sent a hint that says when to ask again. If a hint coincides with
/// a heartbeat whose reply is a grant, that grant must not count as a missed push.
#[tokio::test]
async fn wake_up_hints_do_not_cause_a_false_no_pushes_warning() {
    const LIMIT: u64 = 10;
    const TASKS: usize = 60;
    const ROUNDS: usize = 15;
    logs::capture();
    let server = Server::start();
    let name = format!("127.0.0.1:{}", server.port);
    let key = unique_key();
    let mut tasks = Vec::new();
    for _ in 0..3 {
        let locker = connect(&server).await;
        let permit = locker.permit(&key, LIMIT).ttl(TTL);
        let permit = permit.hold_at_least(Duration::from_millis(30));
        for _ in 0..TASKS / 3 {
            let permit = permit.clone();
            tasks.push(tokio::spawn(async move {
                for _ in rounds(ROUNDS) {
                    unlock_or_expire(permit.lock().await.unwrap()).await;
                }
            }));
        }
    }
    for task in tasks {
        done(task).await;
    }
    assert_eq!(no_push_warnings(&name), 0);
}

#[tokio::test]
async fn a_disconnect_during_hello_is_not_mistaken_for_missing_resp3() {
    logs::capture();
    let server = Server::start();
    if !server.has_hello() {
        return;
    }
    let proxy = Proxy::in_front_of(server.port);
    proxy.hold_connection(0);
    let cut = async {
        eventually("the proxy is holding back HELLO", || proxy.waiting() == 1).await;
        proxy.cut();
    };
    // The cut may also hit the other connection at a later stage of its setup. In that case, the
    // acquire retries.
    let locker = Locker::builder().connect_lazily(proxy.url()).unwrap();
    let lock = locker.mutex(unique_key());
    let (guard, ()) = tokio::join!(lock.lock(), cut);
    guard.unwrap().unlock().await.unwrap();
    assert_eq!(logs::server_lines(&proxy.server(), "no pushes"), [""; 0]);
}

#[tokio::test]
async fn a_channel_that_is_redirected_in_a_failover_causes_no_warning() {
    logs::capture();
    let cluster = Cluster::three_masters();
    if is_before_redis_7(&cluster.nodes[0]) {
        return report_skip("the server has no sharded channels");
    }
    for node in &cluster.nodes {
        set_acl_rule(node, &rule("A server of a cluster"), "");
    }
    let old = cluster.master_of(KEY);
    let link = Proxy::in_front_of(cluster.nodes[old].port);
    let (from, to) = (cluster.nodes[old].port, link.port());
    let map = move |host: &str, port| (host.to_owned(), if port == from { to } else { port });
    // The slot moves between reading the map and subscribing, as it can in a failover.
    link.answer("SPUBLISH", &format!("MOVED 0 127.0.0.1:{from}"));
    let seed = url_of_ann(&cluster.nodes[(old + 1) % 3]);
    let locker = Locker::builder().address_map(map).cluster([seed]).await;
    locker.unwrap().mutex(KEY).run(async |_| ()).await.unwrap();

    let was_denied = refused_for_missing_right(&cluster.nodes[old], "+subscribe");
    assert!(was_denied, "the locker should have tried the fallback");
    assert_eq!(no_push_warnings(&format!("127.0.0.1:{from}")), 0);
}
