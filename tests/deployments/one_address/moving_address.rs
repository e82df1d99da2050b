//! A master behind an address that moves to the new master in a failover, such as a Kubernetes
//! Service. Existing connections to the old master stay open.

use std::assert_matches;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlease::{Builder, Error, Lock, LockGuard, Locker};
use testkit::{DEADLINE, Proxy, Replicated, Server, eventually};

use crate::common::waiters::{each_kind, wait_for, within};
use crate::common::watching::{DAY, until_owner};

/// Holds one lock of each kind while the master is replaced and left without replicas.
async fn assert_leases_move(builder: Builder, min_replicas: &str) {
    let set = Replicated::start(2);
    let [old, new, replica] = &set.servers[..] else {
        unreachable!()
    };
    old.command::<()>(&["CONFIG", "SET", "min-replicas-to-write", min_replicas]);
    let address = Proxy::in_front_of(old.port);
    let builder = builder.ttl(DAY).renew_every(Duration::from_millis(300));
    let builder = builder.outage_limit(DEADLINE);
    let locker = builder.connect(address.url()).await.unwrap();
    let guards = join_all(each_kind(&locker).iter().map(Lock::lock)).await;
    let guards: Vec<_> = guards.into_iter().map(Result::unwrap).collect();
    set.replicated(0).await;

    new.promote();
    replica.replicate(new);
    // The address moves late, so the first new connections still reach the old master.
    let opened = address.accepted();
    eventually("the locker looks for another master", || {
        address.accepted() > opened
    })
    .await;
    address.redirect_to(new.port);

    // The old master no longer confirms renewals.
    let end_of = |guard: &LockGuard| Instant::now() + guard.remaining();
    let renewed_until = guards.iter().map(end_of).max().unwrap() + Duration::from_millis(500);
    eventually("the new master has renewed every lease", || {
        guards.iter().all(|guard| end_of(guard) > renewed_until)
    })
    .await;
    let _fresh = locker.mutex("fresh").lock().await.unwrap();
    assert!(new.exists("fresh"));
    for guard in guards {
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn p13_leases_move_to_the_new_master_when_no_replica_confirms_the_old_one() {
    assert_leases_move(Locker::builder().wait_for_replicas(1), "0").await;
}

#[tokio::test]
async fn p13_leases_move_to_the_new_master_when_the_old_one_returns_noreplicas() {
    if Server::with_min_replicas_check().is_some() {
        assert_leases_move(Locker::builder(), "1").await;
    }
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn a_master_without_replicas_gets_few_new_connections() {
    let master = Server::with(&["--hz", "100"]);
    let address = Proxy::in_front_of(master.port);
    let builder = Locker::builder().wait_for_replicas(1);
    let builder = builder.outage_limit(Duration::from_secs(3));
    let locker = builder.connect(address.url()).await.unwrap();
    let (began, opened) = (Instant::now(), address.accepted());
    let locks: Vec<_> = (0..50).map(|key| locker.mutex(key.to_string())).collect();
    for outcome in join_all(locks.iter().map(Lock::lock)).await {
        assert!(matches!(outcome, Err(Error::Unavailable { .. })));
    }
    let opened = (address.accepted() - opened) as u64;
    // One per second for each of the two runtimes, and twice that if connection attempts appear to
    // hang.
    assert!(
        opened <= 4 * (began.elapsed().as_secs() + 1),
        "expected at most 4 new connections per second, got {opened} in all"
    );
}

/// An old master that has lost its link to the new master, where a leader has since acquired its
/// locks.
struct Demoted {
    _servers: [Server; 2],
    _address: Proxy,
    _leader: Vec<LockGuard>,
    /// A locker that has only read so far, and is still connected to the old master.
    reader: Locker,
}

impl Demoted {
    async fn start(url_options: &str) -> Self {
        let (old, new) = (Server::start(), Server::start());
        let address = Proxy::in_front_of(old.port);
        let builder = Locker::builder().command_timeout(DEADLINE).ttl(DAY);
        let reader = builder
            .clone()
            .restart_grace(Duration::ZERO)
            .connect(testkit::bare(address.url()) + url_options)
            .await;
        let reader = reader.unwrap();
        old.command::<()>(&["REPLICAOF", "127.0.0.1", "1"]);
        address.redirect_to(new.port);
        let leader = builder.owner("leader").connect(new.url()).await.unwrap();
        let guards = join_all(each_kind(&leader).iter().map(Lock::lock)).await;
        Self {
            _servers: [old, new],
            _address: address,
            _leader: guards.into_iter().map(Result::unwrap).collect(),
            reader,
        }
    }

    /// Returns one lock of each single-key kind, each on its own pair of servers.
    async fn for_each_kind(url_options: &str) -> Vec<(Lock, Self)> {
        let mut cases = Vec::new();
        for kind in 0..4 {
            let demoted = Self::start(url_options).await;
            cases.push((each_kind(&demoted.reader)[kind].clone(), demoted));
        }
        cases
    }
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_holder_leaves_a_demoted_master() {
    for options in ["", "?protocol=resp2"] {
        let check = async |(lock, _demoted): (Lock, Demoted)| {
            assert!(
                lock.holder().await.unwrap().is_some(),
                "{lock:?} should report a holder"
            );
        };
        join_all(Demoted::for_each_kind(options).await.into_iter().map(check)).await;
    }
}

#[tokio::test]
async fn p13_a_watch_leaves_a_demoted_master() {
    let check = async |(lock, _demoted): (Lock, Demoted)| {
        let mut watch = lock.watch();
        let first = within(
            DEADLINE,
            "the watch reports the current holders",
            watch.changed(),
        )
        .await;
        assert_eq!(first.unwrap().holders.len(), 1);
    };
    join_all(Demoted::for_each_kind("").await.into_iter().map(check)).await;
}

#[tokio::test]
async fn p13_list_leaves_a_demoted_master() {
    for options in ["", "?protocol=resp2"] {
        let demoted = Demoted::start(options).await;
        assert_eq!(demoted.reader.list("").await.unwrap().len(), 6);
    }
}

#[tokio::test]
async fn p13_a_replica_reports_holders_only_while_its_master_link_is_up() {
    let mut set = Replicated::start(1);
    let builder = Locker::builder().ttl(DAY).owner("leader");
    let leader = builder.connect(set.servers[0].url()).await.unwrap();
    let _guard = leader.mutex("k").lock().await.unwrap();
    set.replicated(0).await;
    let builder = Locker::builder().command_timeout(DEADLINE);
    let reader = builder.connect(set.servers[1].url()).await.unwrap();
    until_owner(&mut reader.mutex("k").watch(), Some("leader")).await;
    assert!(reader.mutex("k").holder().await.unwrap().is_some());
    assert_eq!(reader.list("").await.unwrap().len(), 1);

    set.servers[0].kill();
    eventually("the replica's link to its master is down", || {
        !set.servers[1].is_replicating()
    })
    .await;
    let errors = [
        reader.mutex("k").holder().await.unwrap_err(),
        reader.list("").await.unwrap_err(),
    ];
    for error in errors {
        assert_matches!(error, Error::Unavailable { .. });
    }
}

#[tokio::test]
async fn connecting_does_not_stall_behind_a_sidecar_that_hangs_up_while_it_starts() {
    let server = Server::start();
    let sidecar = Proxy::in_front_of(server.port);
    // A TLS server would also hang up, so the locker probes for TLS. That probe reaches Redis.
    let first_commands = ["HELLO", "PING"];
    for command in first_commands {
        sidecar.answer(command, "");
    }
    let builder = Locker::builder().command_timeout(2 * DEADLINE);
    let connect = builder.clone().connect(sidecar.url());
    let error = within(DEADLINE / 2, "connecting fails", connect)
        .await
        .unwrap_err();
    assert_matches!(error, Error::Unavailable { .. });

    let builder = builder.outage_limit(2 * DEADLINE);
    let lock = builder.connect_lazily(sidecar.url()).unwrap().mutex("k");
    let (locking, closed) = (wait_for(&lock), sidecar.accepted());
    eventually("the locker has tried to connect three times", || {
        sidecar.accepted() >= closed + 3
    })
    .await;
    for command in first_commands {
        sidecar.unblock_command(command);
    }
    let _guard = within(
        DEADLINE / 2,
        "the lock is acquired once the sidecar is ready",
        locking,
    )
    .await
    .unwrap();
}

/// Returns the commands that the guide recommends for closing the connections to the old master.
fn documented_kill_commands() -> Vec<Vec<&'static str>> {
    let code = include_str!("../../../docs/one_address.md").split('`');
    let kills = code.filter(|code| code.starts_with("CLIENT KILL"));
    kills.map(|kill| kill.split(' ').collect()).collect()
}

/// `CLIENT KILL TYPE` classifies our RESP3 connections as `pubsub`, and our RESP2 connections as
/// `normal`.
#[tokio::test]
async fn p1_the_documented_client_kill_commands_move_lockers_off_the_old_master() {
    for options in ["", "?protocol=resp2"] {
        let (old, new) = (Server::start(), Server::start());
        let address = Proxy::in_front_of(old.port);
        let builder = Locker::builder().command_timeout(DEADLINE).ttl(DAY);
        let earlier = builder
            .clone()
            .connect(testkit::bare(address.url()) + options)
            .await;
        let earlier = earlier.unwrap();
        address.redirect_to(new.port);
        for kill in documented_kill_commands() {
            old.command::<i64>(&kill);
        }

        let later = builder.connect(address.url()).await.unwrap();
        for (held, lock) in each_kind(&later).iter().zip(each_kind(&earlier)) {
            let _guard = held.lock().await.unwrap();
            assert!(
                lock.holder().await.unwrap().is_some(),
                "{lock:?} should report a holder"
            );
        }
        let _guard = later.mutex("k").lock().await.unwrap();
        assert!(earlier.mutex("k").try_lock().await.unwrap().is_none());
    }
}
