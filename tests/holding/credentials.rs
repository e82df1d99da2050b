//! Tests for credentials that are fetched for every new connection, which is needed for auth tokens
//! that expire.

use std::assert_matches;
use std::error::Error as _;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use redlease::{Builder, Credentials, Error, Locker, blocking};
use testkit::*;

use crate::common::waiters::*;

const SHORT: Duration = Duration::from_secs(1);

/// The current behavior of the token service.
#[derive(Clone)]
enum Behaviour {
    Issue(String),
    Fail,
    Hang,
    Panic,
    Block(Duration),
}

#[derive(Debug, PartialEq)]
struct NoToken;

impl fmt::Display for NoToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the service has no token")
    }
}

impl std::error::Error for NoToken {}

/// A service that issues tokens for the user `ann`.
#[derive(Clone)]
struct TokenService {
    behaviour: Arc<Mutex<Behaviour>>,
    calls: Arc<AtomicUsize>,
}

impl TokenService {
    fn issuing(token: &str) -> Self {
        Self {
            behaviour: Arc::new(Mutex::new(Behaviour::Issue(token.to_owned()))),
            calls: Arc::default(),
        }
    }

    fn set_behaviour(&self, behaviour: Behaviour) {
        *self.behaviour.lock() = behaviour;
    }

    fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }

    fn builder(&self) -> Builder {
        let service = self.clone();
        Locker::builder().credentials(move || service.clone().token())
    }

    async fn token(self) -> Result<Credentials, NoToken> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        // Simulate a delay, which runs on the connection's runtime.
        tokio::time::sleep(Duration::from_millis(1)).await;
        let behaviour = self.behaviour.lock().clone();
        match behaviour {
            Behaviour::Issue(token) => Ok(Credentials::new(token).user("ann")),
            Behaviour::Fail => Err(NoToken),
            Behaviour::Hang => std::future::pending().await,
            Behaviour::Panic => panic_on_purpose(),
            Behaviour::Block(time) => {
                std::thread::sleep(time);
                Err(NoToken)
            }
        }
    }
}

fn set_token(server: &Server, token: &str) {
    let password = format!(">{token}");
    server.set_user("ann", &["on", "resetpass", &password, "~*", "&*", "+@all"]);
}

/// Starts a server on which `ann` needs a token, or returns `None` if the server has no ACL
/// support.
fn server_with(token: &str) -> Option<Server> {
    let server = Server::with_command("ACL")?;
    set_token(&server, token);
    Some(server)
}

fn kill_connections(server: &Server) {
    for kind in ["normal", "pubsub"] {
        server.command::<i64>(&["CLIENT", "KILL", "TYPE", kind]);
    }
}

fn cause(error: &Error) -> &(dyn std::error::Error + 'static) {
    assert_matches!(error, Error::Unavailable { .. });
    error.source().expect("the error should have a source")
}

#[tokio::test]
async fn p13_guards_and_waiters_survive_token_rotation() {
    let (Some(resp3), Some(resp2)) = (server_with("first"), server_with("first")) else {
        return;
    };
    let check = async |server: Server, query: &str| {
        let service = TokenService::issuing("first");
        let url = format!("redis://127.0.0.1:{}/{query}", server.port);
        let locker = service.builder().connect(&url).await.unwrap();
        let ttl = Duration::from_secs(10);
        let lock = |key: String| locker.mutex(key).ttl(ttl).renew_every(ttl / 20);
        let guard = lock(unique_key()).lock().await.unwrap();
        let other = connect(&server).await.mutex(unique_key()).lock().await;
        let other = other.unwrap();
        let waiter = wait_for(&lock(other.key().to_owned()));
        until_queued(&server, other.key(), 1).await;
        for token in ["second", "third"] {
            let before = service.calls();
            set_token(&server, token);
            service.set_behaviour(Behaviour::Issue(token.to_owned()));
            kill_connections(&server);
            eventually("both runtimes fetch credentials again", || {
                service.calls() >= before + 2
            })
            .await;
            until_renewed([&guard], ttl).await;
            assert!(!guard.lost().is_cancelled(), "{token}{query}");
        }
        other.unlock().await.unwrap();
        let granted = within(ttl, "the waiter gets the released lock", waiter)
            .await
            .unwrap();
        for guard in [guard, granted] {
            guard.unlock().await.unwrap();
        }
    };
    tokio::join!(check(resp3, ""), check(resp2, "?protocol=2"));
}

#[tokio::test]
async fn credentials_are_fetched_once_per_connection() {
    let Some(server) = server_with("token") else {
        return;
    };
    let service = TokenService::issuing("token");
    let locker = service.builder().connect(server.url()).await.unwrap();
    assert_eq!(
        service.calls(),
        2,
        "expected one fetch for the caller's connection and one for the watchdog's"
    );
    for _ in 0..10 {
        drop(locker.mutex(unique_key()).lock().await.unwrap());
    }
    assert_eq!(service.calls(), 2);
    let proxy = Proxy::in_front_of(server.port);
    proxy.refuse_hello();
    service.builder().connect(proxy.url()).await.unwrap();
    assert_eq!(
        service.calls(),
        4,
        "falling back to RESP2 must not fetch the credentials again"
    );
}

#[tokio::test]
async fn credentials_from_the_provider_override_the_url() {
    let Some(server) = server_with("token") else {
        return;
    };
    server.command::<()>(&["ACL", "SETUSER", "default", "resetpass", ">secret"]);
    let service = TokenService::issuing("token");
    for query in ["", "?protocol=2"] {
        let url = format!("redis://bob:wrong@127.0.0.1:{}/3{query}", server.port);
        let locker = service.builder().connect(&url).await.unwrap();
        drop(locker.mutex(unique_key()).lock().await.unwrap());
        let builder = Locker::builder();
        let builder = builder.credentials(async || Ok::<_, NoToken>(Credentials::new("secret")));
        builder
            .connect(&url)
            .await
            .expect("a password without a user name should log in as the default user");
        let builder = Locker::builder();
        let builder = builder.credentials(async || Ok::<_, NoToken>(Credentials::new("wrong")));
        let error = builder
            .connect(&url)
            .await
            .expect_err("a wrong password from the provider should be rejected");
        assert_matches!(error, Error::Refused { .. });
    }
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_a_provider_that_fails_panics_or_hangs_is_an_outage() {
    let Some(server) = server_with("token") else {
        return;
    };
    let cases = [
        (Behaviour::Fail, "the service has no token"),
        (Behaviour::Panic, "on purpose"),
        (Behaviour::Hang, "in time"),
    ];
    let check = async |(behaviour, expected): (Behaviour, &str)| {
        let service = TokenService::issuing("token");
        service.set_behaviour(behaviour);
        let builder = || service.builder().command_timeout(SHORT);
        let error = builder()
            .connect(server.url())
            .await
            .expect_err(&format!("the call should fail with {expected:?}"));
        let text = cause(&error).to_string();
        assert!(text.contains(expected), "{text}");
        let of_the_service = cause(&error).downcast_ref::<NoToken>();
        assert_eq!(
            of_the_service.is_some(),
            expected == "the service has no token"
        );
        let locker = builder().connect_lazily(server.url()).unwrap();
        let lock = locker.mutex(unique_key()).outage_limit(SHORT);
        let error = lock
            .lock()
            .await
            .expect_err(&format!("the call should fail with {expected:?}"));
        cause(&error);
        let waiter = wait_for(&locker.mutex(unique_key()).outage_limit(DEADLINE));
        let before = service.calls();
        eventually("the credentials provider is called again", || {
            service.calls() > before + 1
        })
        .await;
        service.set_behaviour(Behaviour::Issue("token".to_owned()));
        done(waiter).await.unlock().await.unwrap();
    };
    join_all(cases.map(check)).await;
}

#[tokio::test]
async fn p4_a_blocking_provider_delays_neither_renewals_nor_the_lost_token() {
    let Some(server) = server_with("token") else {
        return;
    };
    let service = TokenService::issuing("token");
    let locker = service.builder().connect(server.url()).await.unwrap();
    let ttl = Duration::from_secs(3);
    let renewed = locker.mutex(unique_key()).ttl(ttl).lock().await.unwrap();
    let lock = locker.mutex(unique_key()).ttl(ttl / 2).auto_renew(false);
    let expiring = lock.lock().await.unwrap();
    service.set_behaviour(Behaviour::Block(ttl * 2));
    let before = service.calls();
    kill_connections(&server);
    eventually(
        "the blocking credentials provider is called for a new connection",
        || service.calls() > before,
    )
    .await;
    eventually("the guard's lease expires", || expiring.is_lost()).await;
    let over = Instant::now();
    eventually("the lost token fires after the lease expires", || {
        expiring.lost().is_cancelled()
    })
    .await;
    assert!(over.elapsed() < ttl / 4, "{:?}", over.elapsed());
    service.set_behaviour(Behaviour::Issue("token".to_owned()));
    let renewal = Instant::now();
    eventually("more than one TTL has elapsed", || renewal.elapsed() > ttl).await;
    assert!(!renewed.is_lost(), "{:?}", renewed.lost_reason());
}

#[tokio::test]
async fn credentials_are_used_for_every_server_of_a_quorum() {
    let servers = Servers::start(3);
    if Server::with_command("ACL").is_none() {
        return;
    }
    let service = TokenService::issuing("token");
    for server in &servers.0 {
        set_token(server, "token");
        server.command::<()>(&["ACL", "SETUSER", "default", "resetpass", ">secret"]);
    }
    let locker = service.builder().quorum(servers.urls()).await.unwrap();
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    for server in &servers.0 {
        let mut client = server.client();
        let login = redis::cmd("AUTH").arg("secret").exec(&mut client);
        login.unwrap();
        let exists = redis::cmd("EXISTS").arg(guard.key()).take();
        eventually("each server of the quorum has the key", || {
            exists.query(&mut client).unwrap()
        })
        .await;
    }
    guard.unlock().await.unwrap();
}

#[test]
fn the_blocking_api_takes_a_provider_that_blocks() {
    let Some(server) = server_with("token") else {
        return;
    };
    let builder = blocking::Locker::builder().credentials(async || {
        std::thread::sleep(Duration::from_millis(20));
        Ok::<_, NoToken>(Credentials::new("token").user("ann"))
    });
    let locker = builder.connect(server.url()).unwrap();
    let guard = locker.mutex(unique_key()).lock().unwrap();
    guard.unlock().unwrap();
}

#[tokio::test]
async fn a_hanging_provider_does_not_block_runtime_shutdown() {
    let Some(server) = server_with("token") else {
        return;
    };
    let service = TokenService::issuing("token");
    let builder = service.builder().command_timeout(Duration::from_secs(3600));
    let locker = builder.connect_lazily(server.url()).unwrap();
    service.set_behaviour(Behaviour::Hang);
    let observed = service.clone();
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let lock = locker.mutex(unique_key());
        runtime.spawn(async move { lock.lock().await.map(drop) });
        eventually_blocking("the hanging credentials provider is called", || {
            observed.calls() > 0
        });
        drop(runtime);
    });
    eventually("the runtime has shut down", || thread.is_finished()).await;
}

#[test]
fn debug_output_hides_the_password() {
    let credentials = Credentials::new("hidden").user("ann");
    let builder = Locker::builder().credentials(async || Err::<Credentials, _>("no"));
    let twin = blocking::Builder::from(builder.clone());
    let shown = format!("{credentials:?} {builder:?} {twin:?}");
    assert!(shown.contains("ann"), "{shown}");
    assert!(!shown.contains("hidden"), "{shown}");
}
