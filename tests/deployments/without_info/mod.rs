//! The default protections for a user with the common rule `+@all -@dangerous`, which forbids `INFO` and
//! `ROLE`.

mod hidden_interpreter;

use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Builder, Locker};
use testkit::*;

use crate::common::overlaps::{hold, overlaps, rivals};
use crate::common::waiters::{each_kind, skip_time, within};

const DAY: Duration = Duration::from_hours(24);
const WITH_CHANNELS: &str = "user ann on >pw ~* &* +@all -@dangerous";
const WITHOUT_CHANNELS: &str = "user ann on >pw ~* resetchannels +@all -@dangerous";

fn as_ann(url: String) -> String {
    url.replace("redis://", "redis://ann:pw@")
}

fn launch(user: &str) -> Option<Launch> {
    let has_users = Server::start().has_channel_acls();
    has_users.then(|| Launch::default().configuration(user))
}

async fn assert_a_failover_gives_no_second_holder(user: &str, imitate: fn(&Proxy)) {
    let Some(launch) = launch(user) else {
        return;
    };
    let set = Replicated::with(1, launch);
    set.servers[0].until_confirming("ready");
    let address = Proxy::in_front_of(set.servers[0].port);
    imitate(&address);
    let builder = Locker::builder().ttl(DAY).command_timeout(DEADLINE);
    let builder = builder.renew_every(Duration::from_secs(1));
    let holder = builder.connect(as_ann(address.url())).await.unwrap();
    let guards = hold(each_kind(&holder)).await;

    // The witness vouches for as long as the address stays.
    set.servers[1].promote();
    let accepted = address.accepted();
    guards[0].renew().await.unwrap();
    assert!(address.accepted() > accepted, "the witness should be asked");

    address.redirect_to(set.servers[1].port);
    set.servers[1].command::<()>(&["FLUSHALL"]);
    let lost = join_all(guards.iter().map(|it| it.lost().cancelled_owned()));
    within(DEADLINE, "the holder leaves the old master", lost).await;
}

#[tokio::test]
async fn p1_a_holder_leaves_the_old_master_after_a_failover() {
    assert_a_failover_gives_no_second_holder(WITH_CHANNELS, |_| ()).await;
}

#[tokio::test]
async fn p1_a_holder_without_channels_leaves_the_old_master_after_a_failover() {
    assert_a_failover_gives_no_second_holder(WITHOUT_CHANNELS, |_| ()).await;
}

#[tokio::test]
async fn p13_on_a_cluster_the_replica_is_awaited_and_locks_work_while_it_is_down() {
    // Before Redis 7, all of `CLUSTER` counts as dangerous.
    let Some(launch) = launch(&format!("{WITH_CHANNELS} +cluster|slots")) else {
        return;
    };
    let mut cluster = Cluster::with(&ClusterOptions {
        launch,
        ..ClusterOptions::default()
    });
    cluster.nodes[0].until_confirming(&cluster.key_at(0));
    let urls = cluster.urls().into_iter().map(as_ann);
    let locker = Locker::builder().ttl(DAY).cluster(urls).await.unwrap();
    let lock = || locker.mutex(cluster.key_at(0));
    let (lock, other) = (lock(), lock());
    let waits = cluster.nodes[0].calls("wait");
    let guard = lock.lock().await.unwrap();
    assert!(cluster.nodes[0].calls("wait") > waits);

    let replica = cluster.replicas_of(0)[0];
    cluster.nodes[replica].kill();
    guard.renew().await.unwrap();
    other.run(async |_| ()).await.unwrap();
}

/// Returns `true` if the first acquire of the locker waits for the replica, rather than probing for it.
async fn is_awaited(locker: &Locker, link: &Proxy) -> bool {
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    let requests = link.requests_from(guard.key());
    requests.iter().any(|request| request == "WAIT 1 250")
}

#[tokio::test]
async fn p14_a_replica_that_stalls_during_the_first_probe_is_awaited_soon() {
    let Some(launch) = launch(WITH_CHANNELS) else {
        return;
    };
    let set = Replicated::with(1, launch);
    let link = Proxy::in_front_of(set.servers[0].port);
    link.record_requests();
    set.servers[1].freeze();
    let locker = Locker::connect(as_ann(link.url())).await.unwrap();
    set.servers[1].thaw();
    set.servers[0].until_confirming("ready");
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(is_awaited(&locker, &link).await);
}

/// With `io-threads`, Redis 8.6 and later leave a replica's acknowledgement until their next tick.
#[tokio::test]
async fn p14_the_first_probe_keeps_the_server_awake() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    link.answer("INFO", "ERR unknown command 'INFO'");
    link.replace("WAIT", &["BLPOP", "never", "0"]);
    link.record_requests();
    let _connecting = tokio::spawn(Locker::connect(link.url()));
    // Any `WAIT` gets up to nine pings after its timeout.
    eventually("pings are sent while the probe waits", || {
        let requests = link.requests_from("WAIT");
        requests.iter().filter(|it| *it == "PING").count() > 15
    })
    .await;
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p14_every_new_locker_finds_the_replica_of_a_quiet_server_with_io_threads() {
    let Some(launch) = launch(WITH_CHANNELS) else {
        return;
    };
    let set = Replicated::with(1, launch.and(&["--io-threads", "2"]));
    set.servers[0].until_confirming("ready");
    let link = Proxy::in_front_of(set.servers[0].port);
    link.record_requests();
    let mut missed = 0;
    for _ in 0..40 {
        let locker = Locker::connect(as_ann(link.url())).await.unwrap();
        missed += u32::from(!is_awaited(&locker, &link).await);
    }
    // Another test can stall a probe.
    assert!(missed <= 2, "{missed} of 40 lockers missed the replica");
}

#[tokio::test]
async fn p1_a_writable_replica_grants_nothing() {
    let Some(launch) = launch(WITH_CHANNELS) else {
        return;
    };
    let set = Replicated::with(1, launch.and(&["--replica-read-only", "no"]));
    let locker = Locker::connect(as_ann(set.servers[1].url())).await.unwrap();
    let lock = locker.mutex("k").outage_limit(Duration::ZERO);
    assert!(lock.lock().await.is_err());
}

/// `url` leads to the server through the proxy, for a user or a server that hides its start.
async fn assert_an_empty_restart_gives_no_second_holder(
    mut server: Server,
    url: fn(&Proxy) -> String,
) {
    let [holders, others] = [(); 2].map(|()| Proxy::in_front_of(server.port));
    let connect = async |builder: Builder, url| builder.ttl(DAY).connect(url).await.unwrap();
    let holder = connect(Locker::builder(), url(&holders)).await;
    let guards = hold(each_kind(&holder)).await;
    let rival = connect(Locker::builder(), bare(url(&others))).await;

    // The rival is idle, so it only sees its connections close. The holder is a little slower.
    holders.hold();
    server.restart();
    let reconnect = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        holders.pass();
    };
    assert_eq!(
        tokio::join!(overlaps(&guards, rivals(&rival)), reconnect).0,
        0
    );
}

#[tokio::test]
async fn p1_an_empty_restart_gives_no_second_holder() {
    let Some(launch) = launch(WITH_CHANNELS) else {
        return;
    };
    let server = launch.start().unwrap();
    assert_an_empty_restart_gives_no_second_holder(server, |link| as_ann(link.url())).await;
}

#[tokio::test]
async fn p1_an_empty_restart_of_a_server_without_a_run_id_gives_no_second_holder() {
    assert_an_empty_restart_gives_no_second_holder(Server::start(), |link| {
        let script = "return (redis.call('INFO'):gsub('run_id:', 'hidden:'))";
        link.replace("INFO", &["EVAL", script, "0"]);
        link.url()
    })
    .await;
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p13_the_look_before_a_grant_does_not_fail_a_call_on_a_slow_link() {
    let Some(launch) = launch(WITH_CHANNELS) else {
        return;
    };
    let server = launch.start().unwrap();
    for login in [as_ann, |url| url] {
        let link = Proxy::in_front_of(server.port);
        let locker = Locker::connect(login(link.url())).await.unwrap();
        locker.mutex("first").run(async |_| ()).await.unwrap();
        link.set(Mode::Pass, Mode::Delay(Duration::from_millis(600)));
        skip_time(Duration::from_secs(61)).await;
        let lock = locker.mutex(unique_key());
        let guard = lock.try_lock_for(Duration::from_secs(1)).await;
        assert!(guard.unwrap().is_some());
    }
}
