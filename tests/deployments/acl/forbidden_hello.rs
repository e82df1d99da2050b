//! Redis 6.0 needs a permission for `HELLO`, and checks it against the default user even if the
//! command logs in as another user.

use redlease::{Credentials, Error, Locker};
use testkit::{MASTER, Proxy, SentinelOptions, Sentinels, Server, unique_key};

use crate::common::waiters::{TTL, done, until_one_waits, wait_for};

const NO_HELLO: &str =
    "NOPERM this user has no permissions to run the 'hello' command or its subcommand";

/// Creates the user `app`, and takes all permissions away from the default user. Returns a proxy
/// that rejects `HELLO` as Redis 6.0 then does, whatever the server's version.
fn lock_down(server: &Server) -> Proxy {
    server.add_user("app", &["~*", "&*", "+@all"]);
    server.command::<()>(&["ACL", "SETUSER", "default", "off", "-@all"]);
    let proxy = Proxy::in_front_of(server.port);
    proxy.answer("HELLO", NO_HELLO);
    proxy
}

fn url(login: &str, port: u16) -> String {
    format!("redis://{login}127.0.0.1:{port}/")
}

async fn assert_locks(locker: Result<Locker, Error>) {
    let lock = locker.unwrap().mutex(unique_key());
    lock.lock().await.unwrap().unlock().await.unwrap();
}

#[tokio::test]
async fn a_named_user_connects_while_the_default_user_is_off() {
    let server = Server::start();
    let proxy = lock_down(&server);
    for port in [server.port, proxy.port()] {
        assert_locks(Locker::connect(url("app:pw@", port)).await).await;
        assert_locks(Locker::builder().connect_lazily(url("app:pw@", port) + "2")).await;
        let provider = || async { Ok::<_, Error>(Credentials::new("pw").user("app")) };
        let builder = Locker::builder().credentials(provider);
        assert_locks(builder.connect(url("", port)).await).await;
    }
}

#[tokio::test]
async fn a_wrong_or_missing_password_is_not_reported_as_a_missing_permission() {
    let server = Server::start();
    let proxy = lock_down(&server);
    for port in [server.port, proxy.port()] {
        for (login, reason) in [
            ("app:wrong@", "the user or the password is wrong"),
            ("", "no password was given"),
        ] {
            let error = Locker::connect(url(login, port)).await.unwrap_err();
            assert!(error.to_string().ends_with(reason), "{error}");
        }
    }
}

#[tokio::test]
async fn a_named_user_connects_to_a_cluster_while_the_default_user_is_off() {
    let node = Server::with(&["--cluster-enabled", "yes"]);
    node.own_all_slots();
    let proxy = lock_down(&node);
    for port in [node.port, proxy.port()] {
        let builder = Locker::builder().address_map(move |host, _| (host.to_owned(), port));
        assert_locks(builder.cluster([url("app:pw@", port)]).await).await;
    }
}

#[tokio::test]
async fn a_named_user_connects_through_sentinels_while_the_default_user_is_off() {
    let set = Sentinels::with(&SentinelOptions {
        replicas: 1,
        sentinels: 1,
        // The sentinel is locked out too, and must not replace the master because of that.
        down_after: 10 * TTL,
        ..SentinelOptions::default()
    });
    let proxy = lock_down(&set.servers[0]);
    let sentinel = set.sentinels[0].port;
    for port in [set.servers[0].port, proxy.port()] {
        let builder = Locker::builder().address_map(move |host, _| (host.to_owned(), port));
        let url = format!("redis+sentinel://app:pw@127.0.0.1:{sentinel}/{MASTER}");
        assert_locks(builder.connect(url).await).await;
    }
}

/// The `HELLO` that follows `SUBSCRIBE` is checked against the user that has logged in. If the
/// confirmation is dropped, that error must not pass for a refused subscription, because all later
/// replies would be matched to the wrong requests.
#[tokio::test]
async fn p1_dropped_pushes_are_detected_for_a_user_that_may_not_run_hello() {
    let server = Server::start();
    server.add_user("app", &["~*", "&*", "+@all"]);
    let proxy = Proxy::in_front_of(server.port);
    proxy.swallow_pushes();
    proxy.set_filter(|words| (words == ["HELLO", "3"]).then(|| NO_HELLO.to_owned()));

    let connect = async || Locker::connect(url("app:pw@", proxy.port())).await.unwrap();
    let [first, second] = [connect().await, connect().await].map(|it| it.mutex("k").ttl(TTL));
    let guard = first.lock().await.unwrap();
    let waiter = wait_for(&second);
    until_one_waits(&first).await;
    guard.unlock().await.unwrap();
    done(waiter).await.unlock().await.unwrap();
}
