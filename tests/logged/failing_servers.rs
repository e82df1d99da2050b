//! The events about a quorum server or a sentinel that has failed, while the locker keeps working
//! without it. The sleeps here are part of the workloads.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlease::Locker;
use testkit::*;
use tokio::time::sleep;

use crate::common::logs;

const FAILING: &str = "event=\"server_failing\"";
const RECOVERED: &str = "event=\"server_recovered\"";
const AT_STARTUP: &str = "event=\"connected_without_server\"";
const REFUSES: &str = "event=\"quorum_server_refuses\"";
const EVICTION: &str = "event=\"eviction_possible\"";

const MIN_FAILURE_TIME: Duration = Duration::from_secs(10);
const EVICTING: [&str; 4] = ["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"];

#[derive(Clone, Copy, Debug)]
enum Failure {
    Killed,
    Frozen,
    OutOfMemory,
    /// The server refuses all writes, as it does when it cannot save to disk.
    ReadOnly,
}

#[derive(Clone, Copy, Debug)]
enum Workload {
    ShortLocks,
    Leader,
    /// Enough held locks that they are renewed together.
    ManyLeases,
    Follower,
}

impl Failure {
    fn begin(self, server: &mut Server) {
        match self {
            Self::Killed => server.kill(),
            Self::Frozen => server.freeze(),
            Self::OutOfMemory => server.command(&["CONFIG", "SET", "maxmemory", "1"]),
            Self::ReadOnly => server.command(&["CONFIG", "SET", "min-replicas-to-write", "1"]),
        }
    }

    fn end(self, server: &mut Server) {
        match self {
            Self::Killed => server.restart(),
            Self::Frozen => server.thaw(),
            Self::OutOfMemory => server.command(&["CONFIG", "SET", "maxmemory", "0"]),
            Self::ReadOnly => server.command(&["CONFIG", "SET", "min-replicas-to-write", "0"]),
        }
    }
}

impl Workload {
    /// Runs the workload while `test` runs.
    async fn run_during(self, urls: &[String], locker: &Locker, test: impl Future<Output = ()>) {
        let lock = || {
            locker
                .mutex(unique_key())
                .renew_every(Duration::from_secs(1))
        };
        let hold = async |count| {
            let guards = (0..count).map(async |_| lock().ttl(DEADLINE).lock().await.unwrap());
            join_all(guards).await
        };
        match self {
            Self::ShortLocks => {
                let work = async {
                    loop {
                        let _guard = lock().lock().await.unwrap();
                        sleep(Duration::from_millis(100)).await;
                    }
                };
                tokio::select! {
                    () = test => {}
                    () = work => {}
                }
            }
            Self::Leader => {
                let _guards = hold(1).await;
                test.await;
            }
            Self::ManyLeases => {
                let _guards = hold(20).await;
                test.await;
            }
            Self::Follower => {
                // This leader sends nothing after it has acquired the lock.
                let leader = Locker::builder().ttl(100 * DEADLINE).auto_renew(false);
                let leader = leader.flush_timeout(Duration::ZERO).quorum(urls).await;
                let guard = leader.unwrap().mutex(unique_key()).lock().await.unwrap();
                let _campaign = locker.mutex(guard.key()).campaign();
                test.await;
            }
        }
    }
}

fn address(server: &Server) -> String {
    format!("127.0.0.1:{}", server.port)
}

async fn until_logged(server: &str, event: &str) -> Vec<String> {
    logs::until_lines(&[event, &format!("server={server} ")]).await
}

async fn connect(urls: &[String]) -> Locker {
    logs::capture();
    let builder = Locker::builder().flush_timeout(Duration::ZERO);
    builder.outage_limit(DEADLINE).quorum(urls).await.unwrap()
}

/// Breaks one of the servers, and checks what is logged until it has recovered.
async fn assert_reported(mut servers: Servers, failure: Failure, workload: Workload) {
    // The last server in order of name does not have the queue.
    servers.0.sort_by_key(address);
    let (urls, server) = (servers.urls(), address(&servers.0[2]));
    let locker = connect(&urls).await;
    let case = format!("{failure:?}, {workload:?}");
    let test = async {
        let began = Instant::now();
        failure.begin(&mut servers.0[2]);
        let warnings = until_logged(&server, FAILING).await;
        assert!(began.elapsed() >= MIN_FAILURE_TIME, "{case}");
        assert!(warnings[0].contains("WARN"), "{case}: {warnings:?}");
        assert!(warnings[0].contains("cause="), "{case}: {warnings:?}");
        sleep(Duration::from_secs(2)).await;
        assert_eq!(logs::count(&server, RECOVERED), 0, "{case}");

        failure.end(&mut servers.0[2]);
        let recoveries = until_logged(&server, RECOVERED).await;
        assert!(recoveries[0].contains("INFO"), "{case}: {recoveries:?}");
    };
    workload.run_during(&urls, &locker, test).await;
    let warnings = servers.0.iter().map(address);
    let warnings: Vec<_> = warnings.map(|it| logs::count(&it, FAILING)).collect();
    assert_eq!(warnings, [0, 0, 1], "{case}");
}

#[tokio::test]
async fn a_killed_server_is_reported_until_it_recovers() {
    assert_reported(Servers::start(3), Failure::Killed, Workload::ShortLocks).await;
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn each_kind_of_failure_is_reported_by_each_workload_that_it_affects() {
    use Failure::*;
    use Workload::*;

    let mut cases = vec![
        (Frozen, ShortLocks),
        (OutOfMemory, ShortLocks),
        (Killed, Leader),
        (Frozen, Leader),
        (Frozen, ManyLeases),
        (Frozen, Follower),
    ];
    if Server::with_min_replicas_check().is_some() {
        cases.extend([ShortLocks, Leader, ManyLeases].map(|workload| (ReadOnly, workload)));
    }
    let cases: Vec<_> = cases.iter().map(|case| (Servers::start(3), case)).collect();
    let run = |(servers, &(failure, workload))| assert_reported(servers, failure, workload);
    join_all(cases.into_iter().map(run)).await;
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn a_distant_server_and_one_in_its_restart_grace_are_not_reported() {
    logs::capture();
    let mut servers = Servers::start(3);
    let link = Proxy::in_front_of(servers.0[0].port);
    let delay = Mode::Delay(Duration::from_millis(150));
    link.set(delay, delay);
    let urls = [link.url(), servers.0[1].url(), servers.0[2].url()].map(testkit::bare);
    let builder = Locker::builder().outage_limit(DEADLINE);
    let builder = builder.restart_grace(MIN_FAILURE_TIME);
    let locker = builder.quorum(&urls).await.unwrap();
    drop(locker.mutex(unique_key()).lock().await.unwrap());

    servers.0[2].kill();
    servers.0[2].restart();
    let waiting = sleep(MIN_FAILURE_TIME + Duration::from_secs(4));
    Workload::ShortLocks
        .run_during(&urls, &locker, waiting)
        .await;
    for server in [link.server(), address(&servers.0[2])] {
        assert_eq!(logs::server_lines(&server, "WARN"), [""; 0]);
    }
}

#[tokio::test]
async fn a_server_that_is_down_at_the_start_is_reported_once() {
    let mut servers = Servers::start(3);
    servers.0[2].kill();
    let server = address(&servers.0[2]);
    let locker = connect(&servers.urls()).await;
    let warnings = until_logged(&server, AT_STARTUP).await;
    assert!(warnings[0].contains("refused"), "{warnings:?}");

    servers.0[2].restart();
    let recovery = async { drop(until_logged(&server, RECOVERED).await) };
    Workload::ShortLocks
        .run_during(&[], &locker, recovery)
        .await;
    assert_eq!(logs::count(&server, AT_STARTUP), 1);
}

#[tokio::test]
async fn a_failed_connect_returns_its_errors_instead_of_logging_them() {
    logs::capture();
    let mut servers = Servers::start(3);
    servers.0[1..].iter_mut().for_each(Server::kill);
    Locker::quorum(servers.urls()).await.unwrap_err();
    assert_eq!(logs::count(&address(&servers.0[2]), AT_STARTUP), 0);
}

#[tokio::test]
async fn a_refusal_is_reported_again_for_a_new_incident() {
    let servers = Servers::start(3);
    let (refusing, server) = (&servers.0[2], address(&servers.0[2]));
    let locker = connect(&servers.urls()).await;
    let test = async {
        for incident in 1..=2 {
            let () = refusing.command(&["ACL", "SETUSER", "default", "-evalsha", "-eval"]);
            eventually("the refusal is logged", || {
                logs::count(&server, REFUSES) == incident
            })
            .await;
            let () = refusing.command(&["ACL", "SETUSER", "default", "+@all"]);
            let writes = refusing.calls("set");
            eventually("the server votes again", || {
                refusing.calls("set") > writes + 10
            })
            .await;
        }
    };
    Workload::ShortLocks.run_during(&[], &locker, test).await;
    assert_eq!(logs::count(&server, REFUSES), 2);
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn a_key_of_the_wrong_type_is_reported_once_and_is_not_a_failing_server() {
    let servers = Servers::start(3);
    let locker = connect(&servers.urls()).await;
    let lock = locker.mutex(unique_key());
    for server in &servers.0 {
        let () = server.command(&["LPUSH", lock.key(), "item"]);
    }
    let began = Instant::now();
    while began.elapsed() < MIN_FAILURE_TIME + Duration::from_secs(1) {
        lock.try_lock().await.unwrap_err();
        sleep(Duration::from_millis(100)).await;
    }
    for server in servers.0.iter().map(address) {
        assert_eq!(logs::count(&server, FAILING), 0);
        assert!(logs::count(&server, REFUSES) <= 1);
    }
}

#[tokio::test]
async fn eviction_is_reported_for_a_server_that_was_down_at_the_start() {
    let (servers, mut late) = (Servers::start(2), Server::with(&EVICTING));
    late.kill();
    let locker = connect(&[servers.urls(), vec![late.url()]].concat()).await;
    late.restart();
    let warning = async { drop(until_logged(&address(&late), EVICTION).await) };
    Workload::ShortLocks.run_during(&[], &locker, warning).await;
}

#[tokio::test]
async fn eviction_is_reported_for_a_replaced_server_but_not_for_each_new_connection() {
    let (servers, replacement) = (Servers::start(3), Server::with(&EVICTING));
    let link = Proxy::in_front_of(servers.0[2].port);
    let locker = connect(&[servers.0[0].url(), servers.0[1].url(), link.url()]).await;
    let until_it_votes = async |server: &Server| {
        let writes = server.calls("set");
        eventually("the server votes", || server.calls("set") > writes + 10).await;
    };
    let test = async {
        until_it_votes(&servers.0[2]).await;
        link.redirect_to(replacement.port);
        link.cut();
        until_logged(&link.server(), EVICTION).await;
        link.cut();
        until_it_votes(&replacement).await;
    };
    Workload::ShortLocks.run_during(&[], &locker, test).await;
    assert_eq!(logs::count(&link.server(), EVICTION), 1);
}

#[tokio::test]
async fn a_wrong_sentinel_address_is_reported_on_connecting() {
    logs::capture();
    let (set, mut closed, no_sentinel) = (Sentinels::start(), Server::start(), Server::start());
    closed.kill();
    let urls = [set.sentinels[0].url(), closed.url(), no_sentinel.url()];
    let _locker = Locker::sentinel(urls, MASTER).await.unwrap();
    for server in [&closed, &no_sentinel] {
        assert_eq!(until_logged(&address(server), AT_STARTUP).await.len(), 1);
    }
    assert_eq!(logs::count(&address(&set.sentinels[0]), "WARN"), 0);
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn a_failing_sentinel_is_reported_until_it_recovers() {
    logs::capture();
    let set = Sentinels::start();
    let link = || Proxy::in_front_of(set.sentinels[0].port);
    let [closed, silent, refusing, without_subscribe] = [(); 4].map(|()| link());
    refusing.answer("SENTINEL", "NOPERM this user has no permissions");
    let urls = [&closed, &silent, &refusing].map(Proxy::url);
    let urls = [&urls[..], &[set.sentinels[1].url()]].concat();
    let _locker = Locker::sentinel(urls, MASTER).await.unwrap();
    without_subscribe.answer("SUBSCRIBE", "NOPERM this user has no permissions");
    let polling = Locker::sentinel([without_subscribe.url()], MASTER);
    let _polling = polling.await.unwrap();

    closed.refuse();
    silent.hold();
    for link in [&closed, &silent, &refusing] {
        until_logged(&link.server(), FAILING).await;
    }
    refusing.unblock_command("SENTINEL");
    for link in [&closed, &silent, &refusing] {
        link.pass();
        until_logged(&link.server(), RECOVERED).await;
        assert_eq!(logs::count(&link.server(), FAILING), 1);
    }
    let healthy = address(&set.sentinels[1]);
    assert_eq!(logs::server_lines(&healthy, "WARN"), [""; 0]);
    let mut warnings = logs::server_lines(&without_subscribe.server(), "WARN");
    warnings.retain(|line| !line.contains("sentinel_search_refused"));
    assert_eq!(warnings, [""; 0]);
}
