//! `wait_for_replicas` (P14): shared helpers, and the checks made when connecting.

mod automatic;
mod failover;
mod fake_wait;
mod leases;
mod pipelined;
mod shortfall;
mod side_effects;
mod unconfirmed_grants;

use std::assert_matches;
use std::error::Error as _;
use std::fmt::Debug;
use std::time::Duration;

use redlease::{Builder, Error, Lock, Locker, blocking};
use testkit::{Launch, Proxy, Replicated, Server, Twemproxy, eventually_blocking};

use crate::common::rules::{refusal_cause, url_of_ann};
use crate::common::waiters::each_kind;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A master and its only replica. While the replica is frozen, it confirms nothing.
struct Pair {
    master: Server,
    replica: Server,
}

impl Pair {
    fn start() -> Self {
        // With this `hz`, `WAIT` times out promptly.
        let servers = Replicated::with(1, Launch::with(&["--hz", "100"])).servers;
        let [master, replica] = servers.try_into().unwrap();
        // A replica that has just synchronised can take a second to confirm its first write.
        let client = redis::Client::open(master.url()).unwrap();
        let mut write = redis::pipe();
        write.set("ready", 1).ignore().del("ready").ignore();
        write.cmd("WAIT").arg(1).arg(20_000);
        let confirmed = write.query(&mut client.get_connection().unwrap());
        assert_eq!(confirmed.ok(), Some((1,)));
        Self { master, replica }
    }

    /// Returns a locker that waits for the replica.
    async fn locker(&self) -> Locker {
        builder().connect(self.master.url()).await.unwrap()
    }

    /// Returns a locker that does not wait for the replica.
    async fn plain_locker(&self) -> Locker {
        let builder = builder().wait_for_replicas(0);
        builder.connect(self.master.url()).await.unwrap()
    }
}

/// With this TTL, the watchdog renews nothing during a test.
fn builder() -> Builder {
    Locker::builder().wait_for_replicas(1).ttl(DAY)
}

/// Makes a lock give up after a few attempts.
fn impatient(lock: Lock) -> Lock {
    lock.outage_limit(Duration::from_millis(700))
}

/// The cause is not checked: on a busy machine, the last attempt can run out of time before its
/// `WAIT`.
#[track_caller]
fn assert_unconfirmed<T: Debug>(outcome: Result<T, Error>) {
    let error = outcome.expect_err("the call should fail, because no replica has confirmed it");
    assert_matches!(error, Error::Unavailable { .. });
}

#[tokio::test]
async fn without_a_replica_no_wait_is_sent_by_default_or_with_a_count_of_0() {
    let server = Server::start();
    for builder in [Locker::builder(), builder().wait_for_replicas(0)] {
        let locker = builder.connect(server.url()).await.unwrap();
        for lock in each_kind(&locker) {
            let guard = lock.lock().await.unwrap();
            guard.renew().await.unwrap();
            guard.unlock().await.unwrap();
        }
    }
    assert_eq!(server.calls("wait"), 0);
}

#[tokio::test]
async fn a_quorum_is_invalid_and_memory_ignores_the_option() {
    let servers = [Server::start(), Server::start(), Server::start()];
    let error = builder().quorum(servers.iter().map(Server::url)).await;
    let error = error.unwrap_err();
    assert_matches!(error, Error::Invalid { .. });
    assert!(error.to_string().contains("wait_for_replicas"), "{error}");

    let locker = builder().in_memory().unwrap();
    for lock in each_kind(&locker) {
        lock.lock().await.unwrap().unlock().await.unwrap();
    }
}

#[tokio::test]
async fn a_server_that_rejects_wait_is_refused_by_eager_and_lazy_lockers() {
    let server = Server::start();
    server.add_user("ann", &["~*", "&*", "+@all", "-wait"]);
    let renamed = Server::with(&["--rename-command", "WAIT", ""]);
    let service = Proxy::in_front_of(server.port);
    service.answer("WAIT", "ERR unsupported command 'WAIT'");
    assert_wait_is_refused(&server, url_of_ann(&server)).await;
    assert_wait_is_refused(&renamed, renamed.url()).await;
    assert_wait_is_refused(&server, service.url()).await;
}

#[tokio::test]
#[ignore = "extended: needs twemproxy"]
async fn a_proxy_that_hangs_up_on_wait_is_refused_by_eager_and_lazy_lockers() {
    let server = Server::start();
    let twemproxy = Twemproxy::in_front_of(&[server.port]);
    assert_wait_is_refused(&server, twemproxy.url()).await;
}

async fn assert_wait_is_refused(server: &Server, url: String) {
    let on_connecting = builder().connect(&url).await.unwrap_err();
    let lazy = builder().connect_lazily(&url).unwrap();
    let on_locking = lazy.mutex("k").lock().await.unwrap_err();
    for cause in [refusal_cause(&on_connecting), refusal_cause(&on_locking)] {
        assert!(cause.contains("wait_for_replicas needs"), "{url}: {cause}");
    }
    assert!(!server.exists("k"));
    Locker::connect(&url)
        .await
        .expect("connecting without wait_for_replicas should succeed");
}

#[tokio::test]
async fn p13_an_unknown_error_from_wait_makes_connecting_fail_with_unavailable() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.answer("WAIT", "ERR upstream failure");
    let error = builder().connect(proxy.url()).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { .. });
}

#[tokio::test]
async fn connecting_succeeds_with_too_few_replicas() {
    let master = Server::with(&["--repl-diskless-sync-delay", "0"]);
    let locker = builder().connect(master.url()).await.unwrap();
    assert_unconfirmed(impatient(locker.mutex("k")).lock().await);

    let _replica = Server::with(&["--replicaof", "127.0.0.1", &master.port.to_string()]);
    let lock = locker.mutex("k").outage_limit(testkit::DEADLINE);
    let _guard = lock.lock().await.unwrap();
}

#[test]
fn the_blocking_api_waits_too_and_the_error_counts_the_replicas() {
    let pair = Pair::start();
    let connect = |count| {
        let builder = blocking::Locker::builder().wait_for_replicas(count);
        builder.connect(pair.master.url()).unwrap()
    };
    let one = connect(1);
    let _guard = one.mutex("k").lock().unwrap();
    assert!(pair.replica.exists("k"));

    let lock = connect(2).mutex("other").outage_limit(Duration::ZERO);
    eventually_blocking("the error reports how many replicas confirmed", || {
        let cause = lock.lock().unwrap_err().source().unwrap().to_string();
        cause.contains("only 1 of 2 replicas")
    });
}

#[tokio::test]
async fn connecting_does_not_wait_for_zero_replicas_which_kvrocks_rejects() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.set_filter(|words| {
        let refusal = "ERR numreplicas should be a positive integer";
        matches!(words, ["WAIT", "0", ..]).then(|| refusal.to_owned())
    });
    builder().connect(proxy.url()).await.unwrap();
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn a_server_that_rarely_ticks_still_reports_its_missing_replicas() {
    let server = Server::with(&["--hz", "1"]);
    let locker = builder().connect(server.url()).await.unwrap();
    for number in 0..8 {
        let lock = locker
            .mutex(format!("k{number}"))
            .outage_limit(Duration::ZERO);
        let cause = lock.lock().await.unwrap_err().source().unwrap().to_string();
        assert!(cause.contains("only 0 of 1 replicas"), "{cause}");
    }
}
