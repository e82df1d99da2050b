//! Servers and proxies that react to the first commands of a connection differently than Redis
//! does.

use std::error::Error as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use redlease::{Error, Locker};
use testkit::*;

use crate::common::waiters::*;

/// A reply that makes the proxy close the connection.
const HANG_UP: &str = "";

/// Has one locker wait for a lock that the other holds, and then acquire it.
async fn hand_over(server: &Server, [a, b]: &[Locker; 2]) {
    let key = unique_key();
    let guard = a.mutex(&key).ttl(TTL).lock().await.unwrap();
    let waiter = queue(server, &b.mutex(&key).ttl(TTL), 1).await;
    guard.unlock().await.unwrap();
    done(waiter).await.unlock().await.unwrap();
}

async fn two_lockers(url: &str) -> [Locker; 2] {
    let connect = async || Locker::connect(url).await.unwrap();
    [connect().await, connect().await]
}

/// Garnet before 2.1 also confirms a subscription with an array instead of a push.
#[tokio::test]
async fn waiters_poll_on_a_garnet_like_server_and_do_not_subscribe_again() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.answer("PUBLISH", HANG_UP);
    proxy.rewrite_replies(">3\r\n$9\r\nsubscribe", "*3\r\n$9\r\nsubscribe");
    let lockers = two_lockers(&proxy.url()).await;
    hand_over(&server, &lockers).await;
    let subscriptions = server.calls("subscribe");
    proxy.cut();
    hand_over(&server, &lockers).await;
    assert_eq!(server.calls("subscribe"), subscriptions);
}

#[tokio::test]
async fn waiters_poll_if_the_server_disconnects_on_publish_or_subscribe() {
    let server = Server::start();
    for command in ["PUBLISH", "SUBSCRIBE"] {
        let proxy = Proxy::in_front_of(server.port);
        proxy.answer(command, HANG_UP);
        hand_over(&server, &two_lockers(&proxy.url()).await).await;
    }
}

#[tokio::test]
async fn pushes_stay_enabled_if_a_connection_breaks_once_while_subscribing() {
    static HAS_BROKEN: AtomicBool = AtomicBool::new(false);
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.set_filter(|words| {
        let breaks = words[0] == "PUBLISH" && !HAS_BROKEN.swap(true, Ordering::SeqCst);
        breaks.then(|| HANG_UP.to_owned())
    });
    let _locker = Locker::connect(proxy.url()).await.unwrap();
    eventually("both connections of the locker are subscribed", || {
        let channels: Vec<String> = server.command(&["PUBSUB", "CHANNELS"]);
        channels.len() == 2
    })
    .await;
}

/// Older versions of Envoy accept no command but `AUTH` before the login.
#[tokio::test]
async fn the_password_is_sent_with_auth_if_a_proxy_answers_hello_with_noauth() {
    let server = Server::start();
    server.add_user("ann", &["~*", "&*", "+@all"]);
    server.command::<()>(&["CONFIG", "SET", "requirepass", "secret"]);
    let proxy = Proxy::in_front_of(server.port);
    proxy.answer("HELLO", "NOAUTH Authentication required.");
    let connect = |login: &str| Locker::connect(format!("redis://{login}{}/", proxy.server()));
    for login in [":secret@", "ann:pw@"] {
        let lock = connect(login).await.unwrap().mutex(unique_key());
        lock.lock().await.unwrap().unlock().await.unwrap();
    }
    for (login, expects_hint) in [(":wrong@", false), ("", true)] {
        let error = connect(login).await.unwrap_err();
        assert!(matches!(error, Error::Refused { .. }), "{error:?}");
        let has_hint = error.to_string().contains("no password was given");
        assert_eq!(has_hint, expects_hint, "{error}");
    }
}

/// Acquires a lock, and returns `true` if no script has come over RESP2, which never subscribes.
async fn speaks_resp3(server: &Server, locker: &Locker) -> bool {
    let _guard = locker.mutex(unique_key()).lock().await.unwrap();
    let clients: String = server.command(&["CLIENT", "LIST"]);
    let mut ours = clients.lines().filter(|it| it.contains(" cmd=eval"));
    ours.clone().count() > 0 && ours.all(|client| client.contains(" sub=1 "))
}

#[tokio::test]
async fn p1_a_balancer_that_closes_some_connections_does_not_turn_resp3_off() {
    let server = Server::start();
    let dead = Proxy::in_front_of(server.port);
    dead.refuse();
    let (good, bad) = (server.port, dead.port());
    // A locker opens two connections at the same time.
    for ports in [&[bad, good][..], &[bad, bad, good, good], &[bad, bad, good]] {
        let balancer = Proxy::in_front_of(good);
        balancer.balance(ports.iter().copied());
        for _ in rounds(10) {
            let locker = Locker::builder().connect_lazily(balancer.url()).unwrap();
            assert!(speaks_resp3(&server, &locker).await, "{ports:?}");
        }
    }
}

#[tokio::test]
async fn p1_once_resp3_has_worked_an_unknown_error_from_hello_is_an_outage() {
    let server = Server::start();
    for (command, error) in [
        ("HELLO", "ERR no upstream"),
        ("HELLO", HANG_UP),
        ("INFO", HANG_UP),
    ] {
        let proxy = Proxy::in_front_of(server.port);
        let locker = Locker::connect(proxy.url()).await.unwrap();
        proxy.answer(command, error);
        proxy.cut();
        let lock = locker.mutex("k").outage_limit(Duration::from_secs(1));
        let outage = lock.lock().await.unwrap_err();
        assert!(matches!(outage, Error::Unavailable { .. }), "{outage:?}");
        let cause = outage.source().unwrap().to_string();
        assert!(cause.contains(error.trim_start_matches("ERR ")), "{cause}");
        proxy.unblock_command(command);
        drop(lock.outage_limit(DEADLINE).lock().await.unwrap());
        assert!(speaks_resp3(&server, &locker).await);
    }
}

#[tokio::test]
async fn a_server_that_only_refuses_the_credentials_in_hello_is_used_with_resp2() {
    let server = Server::start();
    server.add_user("ann", &["~*", "&*", "+@all"]);
    let proxy = Proxy::in_front_of(server.port);
    proxy.set_filter(|words| {
        let has_login = words[0] == "HELLO" && words.contains(&"AUTH");
        has_login.then(|| "ERR syntax error".to_owned())
    });
    let url = proxy.url().replace("//", "//ann:pw@");
    hand_over(&server, &two_lockers(&url).await).await;
}

#[tokio::test]
async fn a_full_server_is_reported_as_such_if_the_url_names_a_database() {
    let server = Server::start();
    let url = format!("redis://127.0.0.1:{}/3{NO_GRACE}", server.port);
    let lock = Locker::connect(url).await.unwrap().mutex("k");
    let mut admin = server.client();
    let mut fill = redis::pipe();
    fill.cmd("CONFIG").arg(&["SET", "maxclients", "1"]);
    fill.cmd("CLIENT").arg(&["KILL", "TYPE", "pubsub"]);
    fill.exec(&mut admin).unwrap();
    let lock = lock.outage_limit(Duration::ZERO);
    let is_explained = async {
        // The first errors are about the connection that was closed.
        let cause = async || lock.lock().await.unwrap_err().source().unwrap().to_string();
        while !cause().await.contains("max number of clients") {}
    };
    within(DEADLINE, "the error names the cause", is_explained).await;
}

/// An Envoy listener that is set to RESP3 refuses a client that has not said `HELLO`.
#[tokio::test]
async fn p13_a_locker_follows_a_proxy_that_changes_from_resp2_to_resp3() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.answer("HELLO", "NOPROTO unsupported protocol version");
    let locker = Locker::connect(proxy.url()).await.unwrap();
    proxy.unblock_command("HELLO");
    // Only a RESP2 connection starts with this.
    proxy.answer("PING", "NOPROTO unsupported protocol version");
    proxy.cut();
    assert!(speaks_resp3(&server, &locker).await);
}

#[tokio::test]
async fn falling_back_to_resp2_takes_at_most_three_connections() {
    let server = Server::start();
    for (command, error, most) in [
        ("HELLO", "ERR unknown command 'HELLO'", 2),
        ("HELLO", "ERR syntax error", 3),
        ("HELLO", HANG_UP, 3),
        ("SUBSCRIBE", HANG_UP, 3),
        ("CLIENT", HANG_UP, 3),
    ] {
        let proxy = Proxy::in_front_of(server.port);
        proxy.answer(command, error);
        let _locker = Locker::connect(proxy.url()).await.unwrap();
        assert!(proxy.accepted() <= 2 * most, "{command}: {error:?}");
    }
}
