//! Runs the `preStop` hook of `docs/kubernetes.md` exactly as it is printed.
//!
//! The page's other advice for the two charts comes from rendering them with Helm, and running their
//! scripts and probes on Redis 8.8 with an imitation of the kubelet, Services and DNS. The values for
//! `parallel-syncs` are based on their source.

use std::collections::HashMap;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;
use std::{env, fs};

use certificates::Authority;
use futures_util::future::join_all;
use redlease::{Lock, Locker};
use testkit::{
    DEADLINE, Launch, MASTER, SentinelOptions, Sentinels, Server, Tls, cli_program, eventually,
};
use tokio::process::Command;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::common::waiters::each_kind;
use crate::sentinel::manual_failover::until_listening;

/// The shortest termination grace period that the page allows.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Longer than any of these tests, so that a busy machine causes no failover and ends no lease.
const LONG: Duration = Duration::from_secs(300);

/// Returns the command that runs the hook in the pod of `server`.
fn hook(server: &Server, sentinel: &Server) -> Command {
    let page = include_str!("../../docs/kubernetes.md");
    let (_, rest) = page.split_once("```sh\n").unwrap();
    let (script, _) = rest.split_once("```").unwrap();

    let mut path = env::var("PATH").unwrap();
    if cli_program() != "redis-cli" {
        let alias = server.folder().join("redis-cli");
        fs::write(&alias, format!("#!/bin/sh\nexec {} \"$@\"", cli_program())).unwrap();
        fs::set_permissions(alias, fs::Permissions::from_mode(0o755)).unwrap();
        path = format!("{path}:{}", server.folder().display());
    }
    let mut command = Command::new("sh");
    command
        .args(["-c", script])
        .env_clear()
        .env("PATH", path)
        .env("SERVER_ARGS", format!("-p {}", server.port))
        .env("SENTINEL_ARGS", format!("-p {}", sentinel.port))
        .kill_on_drop(true);
    command
}

async fn assert_exits_with(code: i32, hook: &mut Command) {
    let output = timeout(GRACE_PERIOD, hook.output()).await;
    let output = output
        .expect("the hook must end within the grace period")
        .unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
}

/// Returns `None` if the server is too old for the hook.
fn start(sentinels: usize, launch: Launch) -> Option<Sentinels> {
    let set = Sentinels::with(&SentinelOptions {
        replicas: 2,
        sentinels,
        down_after: LONG,
        failover_timeout: LONG,
        launch,
    });
    set.servers[0].can_pause_writes().then_some(set)
}

fn has_promoted_replica(set: &Sentinels) -> bool {
    let role = |server: &Server| server.info(&["INFO", "replication"], "role");
    set.servers[1..]
        .iter()
        .filter_map(role)
        .any(|role| role == "master")
}

/// Returns the number of failovers, including one that is still in progress.
fn failovers(sentinel: &Server) -> u32 {
    let master: HashMap<String, String> = sentinel.command(&["SENTINEL", "MASTER", MASTER]);
    let finished: u32 = master["config-epoch"].parse().unwrap();
    finished + u32::from(master["flags"].contains("failover_in_progress"))
}

fn refuse_failovers(sentinel: &Server) {
    let allowed = "+sentinel|get-master-addr-by-name";
    sentinel.command::<()>(&["ACL", "SETUSER", "default", "-sentinel", allowed]);
}

/// Returns a lock whose locker stays on `server`, like one that has not heard of a failover.
async fn pinned_lock(server: &Server, key: &str) -> Lock {
    let builder = Locker::builder().command_timeout(DEADLINE);
    builder.connect(server.url()).await.unwrap().mutex(key)
}

async fn assert_is_not_granted(lock: &Lock) {
    let attempt = timeout(Duration::from_secs(1), lock.try_lock()).await;
    assert!(
        !matches!(attempt, Ok(Ok(Some(_)))),
        "the old master must not grant a lock after the hook has run"
    );
}

/// Runs short jobs under a shared key. The last one starts after `stop` has been cancelled.
async fn run_jobs(locker: &Locker, resource: &Mutex<()>, stop: &CancellationToken) {
    let mut is_last = false;
    while !is_last {
        is_last = stop.is_cancelled();
        let guard = locker.mutex("job").try_lock_for(DEADLINE).await.unwrap();
        let guard = guard.expect("the job should get its turn");
        let _in_use = resource.try_lock().expect("the lock must have one holder");
        sleep(Duration::from_millis(50)).await;
        assert!(!guard.is_lost());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_the_masters_pod_keeps_one_holder_and_every_lease() {
    let Some(mut set) = start(3, Launch::default()) else {
        return;
    };
    let connect = async |_| {
        // Without `wait_for_replicas`, a waiter starts with a lease that a slow failover outlasts.
        let builder = Locker::builder().wait_for_replicas(1);
        let builder = builder.ttl(LONG).outage_limit(DEADLINE);
        builder.sentinel(set.urls(), MASTER).await.unwrap()
    };
    let lockers = join_all((0..3).map(connect)).await;
    let held = join_all(each_kind(&lockers[0]).iter().map(Lock::lock)).await;
    let rival = pinned_lock(&set.servers[0], "late").await;
    until_listening(&set.sentinels[0], lockers.len()).await;
    set.replicated().await;

    let (resource, stop) = (Mutex::new(()), CancellationToken::new());
    let jobs = lockers
        .iter()
        .map(|locker| run_jobs(locker, &resource, &stop));
    tokio::join!(join_all(jobs), async {
        assert_exits_with(0, &mut hook(&set.servers[0], &set.sentinels[0])).await;
        assert!(has_promoted_replica(&set));
        let _late = lockers[1].mutex("late").lock().await.unwrap();
        assert_is_not_granted(&rival).await;
        set.servers[0].shut_down();
        stop.cancel();
    });

    for guard in held.into_iter().map(Result::unwrap) {
        guard.renew().await.unwrap();
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn the_hook_does_nothing_on_a_replica() {
    let Some(set) = start(1, Launch::default()) else {
        return;
    };
    assert_exits_with(0, &mut hook(&set.servers[1], &set.sentinels[0])).await;
    assert_eq!(failovers(&set.sentinels[0]), 0);
    // The replicas are writable, so this only times out on a paused server.
    for server in &set.servers {
        server.command::<()>(&["SET", "key", "value"]);
    }
}

#[tokio::test]
async fn the_hook_does_not_fail_over_if_it_cannot_pause_writes() {
    let Some(set) = start(1, Launch::default()) else {
        return;
    };
    set.servers[0].set_user("default", &["-client"]);
    assert_exits_with(1, &mut hook(&set.servers[0], &set.sentinels[0])).await;
    assert_eq!(failovers(&set.sentinels[0]), 0);
}

#[tokio::test]
async fn the_hook_does_not_fail_over_again_on_a_replaced_master() {
    let Some(set) = start(1, Launch::default()) else {
        return;
    };
    // Like an old master before its demotion, this master has no replicas.
    let replaced = Server::start();
    replaced.command::<()>(&["CONFIG", "SET", "requirepass", "pw"]);
    let mut hook = hook(&replaced, &set.sentinels[0]);
    assert_exits_with(0, hook.env("REDIS_PASSWORD", "pw")).await;
    assert_eq!(failovers(&set.sentinels[0]), 0);
}

#[tokio::test]
async fn the_hook_pauses_writes_and_exits_if_the_sentinel_is_in_tilt_mode() {
    let Some(set) = start(1, Launch::default()) else {
        return;
    };
    let sentinel = &set.sentinels[0];
    let rival = pinned_lock(&set.servers[0], "late").await;
    sentinel.freeze();
    // The stall has to exceed 2 s.
    sleep(Duration::from_millis(2200)).await;
    sentinel.thaw();
    eventually("the sentinel is in TILT mode", || {
        sentinel.info(&["INFO", "sentinel"], "sentinel_tilt") == Some("1".into())
    })
    .await;

    assert_exits_with(1, &mut hook(&set.servers[0], sentinel)).await;
    assert_eq!(
        failovers(sentinel),
        0,
        "the hook must not wait for a failover that cannot start"
    );
    assert_is_not_granted(&rival).await;
}

#[tokio::test]
async fn the_hook_fails_over_if_it_may_not_check_for_tilt_mode() {
    let Some(set) = start(1, Launch::default()) else {
        return;
    };
    set.sentinels[0].command::<()>(&["ACL", "SETUSER", "default", "-info"]);
    assert_exits_with(0, &mut hook(&set.servers[0], &set.sentinels[0])).await;
    assert!(has_promoted_replica(&set));
}

#[tokio::test]
async fn the_hook_works_with_tls_and_separate_passwords() {
    let authority = Authority::new();
    let tls = Tls::new(&authority, authority.server()).with_client_auth();
    let Some(set) = Launch::with_tls(tls).and_then(|launch| start(1, launch)) else {
        return;
    };
    let (master, sentinel) = (&set.servers[0], &set.sentinels[0]);
    master.command::<()>(&["CONFIG", "SET", "requirepass", "two $words *"]);
    sentinel.command::<()>(&["ACL", "SETUSER", "default", ">other"]);
    let client = authority.client();
    let options = |server: &Server| {
        format!(
            "-p {} --tls --cacert {} --cert {} --key {}",
            server.tls_port(),
            authority.root_file().display(),
            client.certificate.display(),
            client.key.display()
        )
    };
    let mut hook = hook(master, sentinel);
    hook.env("SERVER_ARGS", options(master))
        .env("SENTINEL_ARGS", options(sentinel))
        .env("SENTINELAUTH", "other");

    assert_exits_with(1, hook.env("AUTH", "wrong")).await;
    assert_exits_with(0, hook.env("AUTH", "two $words *")).await;
    assert!(has_promoted_replica(&set));
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn the_paused_master_is_replaced_even_if_the_failover_is_refused() {
    let Some(set) = start(1, Launch::default()) else {
        return;
    };
    let sentinel = &set.sentinels[0];
    sentinel.command::<()>(&["SENTINEL", "SET", MASTER, "down-after-milliseconds", "2000"]);
    refuse_failovers(sentinel);
    assert_exits_with(0, &mut hook(&set.servers[0], sentinel)).await;
    assert!(has_promoted_replica(&set));
}

#[tokio::test]
#[ignore = "extended: waits 25 s for the hook to give up"]
async fn the_hook_gives_up_on_a_refusing_or_frozen_sentinel_and_leaves_writes_paused() {
    let Some(set) = start(1, Launch::default()) else {
        return;
    };
    let rival = pinned_lock(&set.servers[0], "late").await;
    refuse_failovers(&set.sentinels[0]);
    assert_exits_with(1, &mut hook(&set.servers[0], &set.sentinels[0])).await;
    set.sentinels[0].freeze();
    assert_exits_with(1, &mut hook(&set.servers[0], &set.sentinels[0])).await;
    assert_is_not_granted(&rival).await;
}
