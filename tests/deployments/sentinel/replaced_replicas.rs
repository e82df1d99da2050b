//! The guide's setup for Sentinel, after replicas have been replaced. Sentinels never forget a replica,
//! and a failover still tries to reconfigure the ones that are gone.

use std::collections::HashMap;
use std::time::Duration;

use redlease::Locker;
use testkit::{DEADLINE, Launch, MASTER, Sentinels, Server, eventually, report_retry};
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::timeout;

use crate::common::descriptors::reserve_descriptors;
use crate::common::waiters::{each_kind, until_renewed, within};

const GUIDE: &str = include_str!("../../../docs/sentinel.md");
/// The default TTL, which the setup is designed for.
const TTL: Duration = Duration::from_secs(10);
/// Longer than promoting a replica takes, unless the sentinels split their vote. It leaves time for a
/// lease that was about to be renewed when the master crashed.
const PROMOTED_WITHIN: Duration = Duration::from_millis(4_500);
/// How many replicas were replaced before the test's own two. Sentinels reconfigure replicas in a
/// random order, so with only two that are gone, `parallel-syncs 1` would pass one run in three.
/// The total must stay below the guide's setting.
const REPLACED_EARLIER: usize = 90;

/// Returns the servers' configuration and the sentinels' settings from the guide.
fn documented_setup() -> (String, Vec<String>) {
    let (_, section) = GUIDE.split_once("## What to set").unwrap();
    let mut blocks = section.split("```text\n").skip(1);
    let mut next_block = || blocks.next().unwrap().split("```").next().unwrap().lines();
    // Redis 6 does not start with this setting, and no server is shut down here.
    let servers = next_block().filter(|line| !line.starts_with("shutdown-timeout"));
    let sentinels = next_block().filter_map(|line| {
        let (name, value) = line.strip_prefix("sentinel ")?.split_once(" mymaster ")?;
        (name != "monitor").then(|| format!("{name} {value}"))
    });
    let configuration = servers.map(|line| format!("{line}\n")).collect();
    (configuration, sentinels.collect())
}

/// Makes a port behave like a host that is gone. The first connection fills the listen queue, and
/// later ones get no reply at all.
fn silent_host(port: u16) -> TcpListener {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], port).into()).unwrap();
    socket.listen(0).unwrap()
}

/// Waits until every sentinel considers exactly `count` replicas, and both other sentinels, healthy.
async fn until_sentinels_see_replicas(set: &Sentinels, count: usize) {
    let healthy = |sentinel: &Server, what: &str, flags: &str| {
        let all: Vec<HashMap<String, String>> = sentinel.command(&["SENTINEL", what, MASTER]);
        all.iter().filter(|one| one["flags"] == flags).count()
    };
    eventually(&format!("the sentinels see {count} replicas"), || {
        set.sentinels.iter().all(|sentinel| {
            healthy(sentinel, "REPLICAS", "slave") == count
                && healthy(sentinel, "SENTINELS", "sentinel") == 2
        })
    })
    .await;
}

/// Returns `false` if the sentinels did not promote a replica, so that nothing was checked.
async fn replace_replicas_and_fail_over() -> bool {
    let (configuration, settings) = documented_setup();
    let settings: Vec<_> = settings.iter().map(String::as_str).collect();
    let mut set = Sentinels::plain(&configuration, &settings);
    let builder = Locker::builder().wait_for_replicas(1);
    let locker = builder.sentinel(set.urls(), MASTER).await.unwrap();
    let mut guards = Vec::new();
    for lock in each_kind(&locker) {
        guards.push(lock.lock().await.unwrap());
    }

    let new = [(); 2].map(|()| Launch::plain(&configuration).start().unwrap());
    for replica in &new {
        replica.replicate(&set.servers[0]);
        eventually("the new replica is connected", || replica.is_replicating()).await;
    }
    let mut gone: Vec<_> = (0..REPLACED_EARLIER).map(|_| silent_host(0)).collect();
    let ports = gone.iter().map(|host| host.local_addr().unwrap().port());
    set.restart_with_known_replicas(&Vec::from_iter(ports));
    until_sentinels_see_replicas(&set, 4).await;
    let mut old: Vec<_> = set.servers.splice(1.., new).collect();
    for replica in &mut old {
        replica.kill();
        gone.push(silent_host(replica.port));
    }
    // A silent host looks healthy again for a moment, while the sentinels are connecting to it, so
    // let `down-after-milliseconds` pass before counting.
    until_renewed(&guards, TTL + Duration::from_secs(2)).await;
    until_sentinels_see_replicas(&set, 2).await;

    set.servers[0].kill();
    let is_promoted = || set.servers[1..].iter().any(Server::is_master);
    let promoted = eventually("a replica is promoted", is_promoted);
    if timeout(PROMOTED_WITHIN, promoted).await.is_err() {
        return false;
    }
    until_renewed(&guards, TTL).await;
    let free = locker.mutex("free");
    let acquired = within(DEADLINE, "a free lock is acquired", free.lock()).await;
    acquired.unwrap().unlock().await.unwrap();
    for guard in guards {
        guard.unlock().await.unwrap();
    }
    true
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p13_leases_survive_a_failover_after_both_replicas_were_replaced() {
    let _descriptors = reserve_descriptors(REPLACED_EARLIER).await;
    // After a split vote, the guide's setup waits minutes for the next election.
    for _ in 0..3 {
        if replace_replicas_and_fail_over().await {
            return;
        }
        report_retry("the sentinels did not promote a replica in time");
    }
    panic!("the sentinels should promote a replica");
}
