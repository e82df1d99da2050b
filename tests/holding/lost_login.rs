//! Tests for open connections that lose their login, and for credential providers that briefly lag
//! behind.

use std::assert_matches;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redlease::redis::{Client, cmd};
use redlease::{Credentials, Error, LockGuard, Locker};
use testkit::*;
use tokio::task::JoinHandle;

use crate::common::waiters::*;

const ALL_PERMISSIONS: [&str; 3] = ["~*", "&*", "+@all"];

/// A credentials provider whose user can be changed.
#[derive(Clone)]
struct Provider {
    user: Arc<Mutex<&'static str>>,
    calls: Arc<AtomicUsize>,
}

impl Provider {
    fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }

    fn credentials(&self) -> Credentials {
        self.calls.fetch_add(1, Ordering::SeqCst);
        Credentials::new("pw").user(*self.user.lock())
    }
}

/// Starts a server with the users `ann` and `bob`, and a locker whose provider returns `ann`.
async fn start() -> Option<(Server, Provider, Locker)> {
    let server = Server::with_command("ACL")?;
    server.add_user("ann", &ALL_PERMISSIONS);
    server.add_user("bob", &ALL_PERMISSIONS);
    let provider = Provider {
        user: Arc::new(Mutex::new("ann")),
        calls: Arc::default(),
    };
    let shared = provider.clone();
    let builder = Locker::builder()
        .credentials(move || std::future::ready(Ok::<_, Infallible>(shared.credentials())));
    let locker = builder.connect(server.url()).await.unwrap();
    Some((server, provider, locker))
}

/// Spawns a waiter for a key that another program holds. Returns the key and the waiter.
async fn start_waiter(server: &Server, locker: &Locker) -> (String, JoinHandle<LockGuard>) {
    let key = unique_key();
    server.command::<()>(&["SET", &key, "foreign"]);
    let waiter = wait_for(&locker.mutex(&key));
    until_queued(server, &key, 1).await;
    (key, waiter)
}

#[tokio::test]
async fn p13_a_connection_that_was_logged_out_is_replaced() {
    let Some(server) = Server::with_command("RESET") else {
        return;
    };
    server.command::<()>(&["CONFIG", "SET", "requirepass", "pw"]);
    let admin = Client::open(format!("redis://:pw@127.0.0.1:{}/", server.port));
    let mut admin = admin.unwrap().get_connection().unwrap();
    for query in ["", "?protocol=2"] {
        let proxy = Proxy::in_front_of(server.port);
        let url = format!("redis://:pw@{}/{query}", proxy.server());
        let locker = Locker::connect(url).await.unwrap();
        let lock = locker.mutex(unique_key());
        cmd("CONFIG").arg("RESETSTAT").exec(&mut admin).unwrap();
        // `force_release` starts with a `PING`, so it is the call that runs into the lost login.
        proxy.replace("PING", &["RESET"]);
        // So does a new RESP2 connection, which must not be logged out too.
        let new_connections = proxy.accepted()..proxy.accepted() + 10;
        (new_connections.clone()).for_each(|number| proxy.hold_connection(number));
        let restore = async {
            eventually("a connection is logged out, causing NOAUTH", || {
                let errors = cmd("INFO").arg("errorstats").query::<String>(&mut admin);
                errors.unwrap().contains("NOAUTH")
            })
            .await;
            proxy.unblock_command("PING");
            new_connections.for_each(|number| proxy.resume_connection(number));
        };
        let _ = tokio::join!(lock.force_release(), restore);
        let guard = lock
            .lock()
            .await
            .expect("`lock` should succeed on a new connection that logs in again");
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn p13_connections_switch_to_new_credentials_when_the_user_is_disabled() {
    let Some((server, provider, locker)) = start().await else {
        return;
    };
    let ttl = Duration::from_secs(3);
    let guard = locker.mutex(unique_key()).ttl(ttl).lock().await.unwrap();
    let (key, waiter) = start_waiter(&server, &locker).await;
    *provider.user.lock() = "bob";
    server.command::<()>(&["ACL", "SETUSER", "ann", "off", "-@all"]);
    let switched_off = Instant::now();
    eventually("more than one TTL has elapsed", || {
        switched_off.elapsed() > ttl
    })
    .await;
    assert!(!guard.is_lost(), "{:?}", guard.lost_reason());
    server.command::<()>(&["DEL", &key]);
    done(waiter).await.unlock().await.unwrap();
    guard.unlock().await.unwrap();
}

#[tokio::test]
async fn p13_connections_switch_to_new_credentials_when_the_user_loses_a_permission() {
    async fn case(lost_permission: &str, with_waiter: bool) {
        let Some((server, provider, locker)) = start().await else {
            return;
        };
        let ttl = Duration::from_secs(4);
        let guard = locker.mutex(unique_key()).ttl(ttl).lock().await.unwrap();
        let mut waiting = None;
        if with_waiter {
            waiting = Some(start_waiter(&server, &locker).await);
        }
        // A connection that has only just logged in does not log in again.
        let logged_in = Instant::now();
        eventually("one second has elapsed since the login", || {
            logged_in.elapsed().as_secs() >= 1
        })
        .await;
        *provider.user.lock() = "bob";
        server.command::<()>(&["ACL", "SETUSER", "ann", lost_permission]);
        let lost_at = Instant::now();
        eventually("more than one TTL has elapsed", || lost_at.elapsed() > ttl).await;
        assert!(
            !guard.is_lost(),
            "{lost_permission}: {:?}",
            guard.lost_reason()
        );
        if let Some((key, waiter)) = waiting {
            server.command::<()>(&["DEL", &key]);
            done(waiter).await.unlock().await.unwrap();
        }
    }
    // A script that is denied a command has already partly run, so its waiter would be refused.
    tokio::join!(case("resetkeys", true), case("-pexpire", false));
}

#[tokio::test]
async fn a_forbidden_key_is_refused_and_reconnects_are_rate_limited() {
    let Some((server, provider, locker)) = start().await else {
        return;
    };
    server.command::<()>(&["ACL", "SETUSER", "ann", "resetkeys", "~*allowed*"]);
    let guard = locker.mutex("allowed").lock().await.unwrap();
    let (began, before) = (Instant::now(), provider.calls());
    while began.elapsed() < Duration::from_millis(2500) {
        let error = locker
            .mutex("other")
            .lock()
            .await
            .expect_err("locking a key that the ACL forbids should fail");
        assert_matches!(error, Error::Refused { .. });
    }
    let openings = (provider.calls() - before) as u64;
    // Each of the two runtimes may reconnect once per second.
    let allowed = 2 * (began.elapsed().as_secs() + 1);
    assert!(
        openings <= allowed,
        "expected at most {allowed} reconnects, got {openings} in {:?}",
        began.elapsed()
    );
    guard.unlock().await.unwrap();
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_a_forbidden_key_does_not_affect_other_leases_while_the_provider_is_down() {
    let Some(server) = Server::with_command("ACL") else {
        return;
    };
    server.add_user("ann", &["~*allowed*", "&*", "+@all"]);
    let is_down = Arc::new(AtomicBool::new(false));
    let seen_down = Arc::clone(&is_down);
    let provider = move || {
        let credentials = Credentials::new("pw").user("ann");
        let is_down = seen_down.load(Ordering::SeqCst);
        async move {
            (!is_down)
                .then_some(credentials)
                .ok_or("the credentials provider is down")
        }
    };
    let builder = Locker::builder().credentials(provider);
    let locker = builder.connect(server.url()).await.unwrap();
    let ttl = Duration::from_secs(4);
    let guard = locker.mutex("allowed").ttl(ttl).lock().await.unwrap();
    is_down.store(true, Ordering::SeqCst);
    // A campaign shares the connection that is used for renewals, and is refused once per second.
    let _campaign = locker.mutex("other").campaign();
    let began = Instant::now();
    eventually("more than two TTLs have elapsed", || {
        began.elapsed() > 2 * ttl
    })
    .await;
    assert_eq!(guard.lost_reason(), None);
}

#[tokio::test]
async fn p13_waiters_survive_a_provider_that_briefly_returns_stale_credentials() {
    let deleted = ["ACL", "DELUSER", "ann"].as_slice();
    let switched_off = ["ACL", "SETUSER", "ann", "off", "-@all"].as_slice();
    for command in [deleted, switched_off] {
        let Some((server, provider, locker)) = start().await else {
            return;
        };
        let (key, waiter) = start_waiter(&server, &locker).await;
        let before = provider.calls();
        server.command::<redis::Value>(command);
        let was_refused = || provider.calls() > before + 1 || waiter.is_finished();
        eventually(
            "the locker fetches credentials again after the old user is refused",
            was_refused,
        )
        .await;
        *provider.user.lock() = "bob";
        server.command::<()>(&["DEL", &key]);
        done(waiter).await.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn a_user_without_permissions_is_eventually_refused_and_reconnects_back_off() {
    let Some((server, provider, locker)) = start().await else {
        return;
    };
    server.command::<()>(&["ACL", "SETUSER", "ann", "-evalsha", "-eval"]);
    let lock = locker.mutex(unique_key()).outage_limit(DEADLINE);
    let began = Instant::now();
    let before = provider.calls();
    for _ in 0..3 {
        let error = lock
            .lock()
            .await
            .expect_err("`lock` should fail for a user that may not run scripts");
        assert_matches!(error, Error::Refused { .. });
    }
    // Each of the two runtimes backs off from 10 ms to 500 ms.
    let allowed = 20 + 10 * usize::try_from(began.elapsed().as_secs()).unwrap();
    let openings = provider.calls() - before;
    assert!(
        openings <= allowed,
        "expected at most {allowed} reconnects, got {openings} in {:?}",
        began.elapsed()
    );

    *provider.user.lock() = "bob";
    let guard = lock
        .lock()
        .await
        .expect("`lock` should succeed once the provider returns a user with permissions");
    guard.unlock().await.unwrap();
}
