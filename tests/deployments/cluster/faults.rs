//! Redis Cluster with nodes that crash, hang or are resharded under load.

use std::assert_matches;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlease::{Error, LockGuard, Locker, LostReason};
use testkit::{Cluster, ClusterOptions, DEADLINE, eventually, key_in, slot_of};
use tokio::task::{JoinHandle, JoinSet};

use crate::cluster::{in_time, locker, renewing_locker};
use crate::common::waiters::{poll_pending, until_renewed};

const NODE_TIMEOUT: Duration = Duration::from_secs(1);

fn with_replicas(full_coverage: bool) -> Cluster {
    Cluster::with(&ClusterOptions {
        node_timeout: NODE_TIMEOUT,
        full_coverage,
        ..ClusterOptions::default()
    })
}

/// Starts three masters that keep serving their own slots while another master is down.
fn without_replicas() -> Cluster {
    Cluster::with(&ClusterOptions {
        full_coverage: false,
        ..ClusterOptions::three_masters()
    })
}

/// Acquires a key in each of `count` slots of a master.
async fn guards_at(
    cluster: &Cluster,
    locker: &Locker,
    master: usize,
    count: usize,
    ttl: Duration,
) -> Vec<LockGuard> {
    let slots = cluster.slots_of(master);
    let mut guards = Vec::new();
    for slot in slots.iter().take(count) {
        let lock = locker.mutex(key_in(*slot)).ttl(ttl);
        guards.push(
            in_time("the free lock is acquired", lock.lock())
                .await
                .unwrap(),
        );
    }
    guards
}

fn assert_held(guards: &[LockGuard]) {
    for guard in guards {
        assert!(!guard.is_lost(), "{:?}", guard.lost_reason());
    }
}

/// A task that acquires and releases a lock in a loop. It reports the duration of the longest
/// cycle, and counts errors.
struct Cycles {
    stop: Arc<AtomicBool>,
    task: JoinHandle<(Duration, u64, u64)>,
}

impl Cycles {
    fn start(locker: &Locker, key: String) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, locker) = (Arc::clone(&stop), locker.clone());
        let task = tokio::spawn(async move {
            let (mut longest, mut done, mut failed) = (Duration::ZERO, 0, 0);
            while !stopped.load(Ordering::Relaxed) {
                let start = Instant::now();
                match locker.mutex(&key).lock().await {
                    Ok(guard) => match guard.unlock().await {
                        Ok(_) => done += 1,
                        Err(_) => failed += 1,
                    },
                    Err(_) => failed += 1,
                }
                longest = longest.max(start.elapsed());
            }
            (longest, done, failed)
        });
        Self { stop, task }
    }

    async fn stop(self) -> (Duration, u64, u64) {
        self.stop.store(true, Ordering::Relaxed);
        in_time("the last lock cycle has finished", self.task)
            .await
            .unwrap()
    }
}

/// Uses `redis-cli --cluster reshard`, as an operator would.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p13_no_guard_is_lost_by_a_reshard() {
    let cluster = without_replicas();
    let locker = renewing_locker(&cluster).await;
    let ttl = DEADLINE;
    let guards = guards_at(&cluster, &locker, 0, 30, ttl).await;
    let cycles = Cycles::start(&locker, key_in(cluster.slots_of(0)[5]));
    cluster.reshard(0, 1, 50).await;
    until_renewed(&guards, ttl).await;
    let (longest, done, failed) = cycles.stop().await;
    println!("{done} cycles meanwhile, the longest {longest:?}, {failed} failed");
    assert_eq!(failed, 0);
    for guard in guards {
        guard.unlock().await.unwrap();
    }
}

/// Resharding tools move a node's lowest slots first, one at a time.
#[tokio::test]
async fn a_reshard_keeps_the_connections_to_its_source_open() {
    let cluster = without_replicas();
    let locker = locker(&cluster).await;
    let source = &cluster.nodes[0];
    let subscribers = || {
        let clients: String = source.command(&["CLIENT", "LIST", "TYPE", "pubsub"]);
        let id = |client: &str| client.split(' ').next().map(str::to_owned);
        let mut ids: Vec<_> = clients.lines().filter_map(id).collect();
        ids.sort();
        ids
    };
    let slots = cluster.slots_of(0);
    // An abandoned connection attempt may briefly show up at any time.
    let mut before = Vec::new();
    eventually(
        "exactly two connections are subscribed (caller and watchdog)",
        || {
            before = subscribers();
            before.len() == 2
        },
    )
    .await;
    for slot in &slots[..20] {
        cluster.move_slot(*slot, 1).run();
        let lock = locker.mutex(key_in(slots[30]));
        let guard = in_time("the free lock is acquired", lock.lock())
            .await
            .unwrap();
        guard.unlock().await.unwrap();
    }
    let after = subscribers();
    assert!(before.iter().all(|id| after.contains(id)), "{after:?}");
}

/// Valkey 9 and later can migrate a slot with all of its keys atomically.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_guard_is_lost_by_an_atomic_slot_migration() {
    let cluster = without_replicas();
    let known = ["COMMAND", "INFO", "CLUSTER|MIGRATESLOTS"];
    let known: Vec<redis::Value> = cluster.nodes[0].command(&known);
    if known == [redis::Value::Nil] {
        return testkit::report_skip("the server does not move whole slots");
    }
    let locker = renewing_locker(&cluster).await;
    let ttl = DEADLINE;
    let guards = guards_at(&cluster, &locker, 0, 30, ttl).await;
    let slots = cluster.slots_of(0);
    let (first, last) = (slots[0], slots[149]);
    let cycles = Cycles::start(&locker, key_in(slots[5]));
    let to: String = cluster.nodes[1].command(&["CLUSTER", "MYID"]);
    let range = [first.to_string(), last.to_string()];
    cluster.nodes[0].command::<()>(&[
        "CLUSTER",
        "MIGRATESLOTS",
        "SLOTSRANGE",
        &range[0],
        &range[1],
        "NODE",
        &to,
    ]);
    eventually("the slots have moved to the other master", || {
        cluster.slots_of(1).contains(&last)
    })
    .await;
    until_renewed(&guards, ttl).await;
    let (longest, done, failed) = cycles.stop().await;
    println!("{done} cycles meanwhile, the longest {longest:?}, {failed} failed");
    assert_eq!(failed, 0);
    for guard in guards {
        guard.unlock().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_guard_is_lost_by_a_manual_failover() {
    // A busy machine must not cause an automatic failover as well.
    let cluster = Cluster::with(&ClusterOptions {
        node_timeout: DEADLINE,
        ..ClusterOptions::default()
    });
    let locker = renewing_locker(&cluster).await;
    let ttl = DEADLINE;
    let guards = guards_at(&cluster, &locker, 0, 20, ttl).await;
    let replica = cluster.replicas_of(0)[0];
    cluster.replicated(0).await;
    let cycles = Cycles::start(&locker, cluster.key_at(0));
    cluster.failover(replica).await;
    until_renewed(&guards, ttl).await;
    let (longest, done, failed) = cycles.stop().await;
    println!("{done} cycles meanwhile, the longest {longest:?}, {failed} failed");
    for guard in guards {
        guard.unlock().await.unwrap();
    }
}

/// Without `cluster-require-full-coverage`, the other masters keep serving during the election.
/// Guards survive with either setting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_crash_loses_no_guard_whose_ttl_outlasts_the_election() {
    let cases = [true, false].map(|full_coverage| (full_coverage, with_replicas(full_coverage)));
    let check = async |(full_coverage, mut cluster): (bool, Cluster)| {
        let locker = renewing_locker(&cluster).await;
        let ttl = 2 * DEADLINE;
        let mut guards = Vec::new();
        for master in 0..3 {
            guards.extend(guards_at(&cluster, &locker, master, 10, ttl).await);
        }
        cluster.replicated(0).await;
        let slot = slot_of(&cluster.key_at(0));
        let other = Cycles::start(&locker, cluster.key_at(1));
        cluster.nodes[0].kill();
        let killed = Instant::now();
        let switch = cluster.switched(slot, 0).await;
        let lock = locker.mutex(key_in(slot));
        drop(
            in_time("a lock is acquired at the new master", lock.lock())
                .await
                .unwrap(),
        );
        println!(
            "full coverage {full_coverage}: new master after {:?}, acquired {:?} later",
            switch.at - killed,
            switch.at.elapsed()
        );
        until_renewed(&guards, ttl).await;
        let (longest, done, failed) = other.stop().await;
        println!("{done} cycles elsewhere, the longest {longest:?}, {failed} failed");
        for guard in guards {
            guard.unlock().await.unwrap();
        }
    };
    join_all(cases.map(check)).await;
}

/// One node hangs while slots move between the others. With another client, this delayed every
/// request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hung_shard_delays_no_other() {
    let cluster = without_replicas();
    // A long timeout separates waiting for the hung node from the delays of a busy machine.
    let timeout = Duration::from_secs(10);
    let builder = Locker::builder().command_timeout(timeout);
    let locker = builder.cluster(cluster.urls()).await.unwrap();
    let ttl = Duration::from_secs(5);
    let (hung, elsewhere) = (
        guards_at(&cluster, &locker, 0, 20, Duration::from_secs(2)).await,
        guards_at(&cluster, &locker, 1, 20, ttl).await,
    );
    let slots = cluster.slots_of(1);
    let cycles: Vec<_> = slots[30..34]
        .iter()
        .map(|slot| Cycles::start(&locker, key_in(*slot)))
        .collect();
    cluster.nodes[0].freeze();
    for (slot, to) in slots[30..34].iter().zip([2, 2, 2, 2]) {
        cluster.move_slot(*slot, to).run();
    }
    for guard in &hung {
        in_time(
            "a guard on the hung master is lost",
            guard.lost().cancelled(),
        )
        .await;
        assert_eq!(guard.lost_reason(), Some(LostReason::Expired));
    }
    until_renewed(&elsewhere, ttl).await;
    for cycles in cycles {
        let (longest, done, failed) = cycles.stop().await;
        println!("{done} cycles at the others, the longest {longest:?}");
        assert_eq!(failed, 0);
        assert!(
            longest < timeout / 2,
            "a hung shard must not delay others, but a cycle took {longest:?}"
        );
    }
    cluster.nodes[0].thaw();
    drop(hung);
    assert_held(&elsewhere);
}

/// The thread that refreshes the slot map rarely uses its connections, so the ones to healthy nodes
/// may have been closed by the time another node hangs.
#[tokio::test]
async fn a_hung_master_fails_over_after_idle_connections_to_the_others_closed() {
    let cluster = with_replicas(false);
    let locker = locker(&cluster).await;
    let slot = cluster.slots_of(0)[0];
    for healthy in &cluster.nodes[1..3] {
        healthy.command::<()>(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    }
    cluster.nodes[0].freeze();
    cluster.switched(slot, 0).await;
    let lock = locker.mutex(key_in(slot));
    let guard = in_time("the free lock is acquired", lock.lock())
        .await
        .unwrap();
    guard.unlock().await.unwrap();
    cluster.nodes[0].thaw();
}

/// Over RESP2, we only find out that a connection was closed when a request fails on it.
#[tokio::test]
async fn p13_a_redirected_request_is_retried_if_the_new_master_has_closed_its_connection() {
    let cluster = without_replicas();
    for (query, slot) in ["", "&protocol=resp2"].into_iter().zip(cluster.slots_of(0)) {
        let urls = cluster.urls().into_iter().map(|url| url + query);
        let locker = Locker::cluster(urls).await.unwrap();
        for master in [0, 1] {
            let lock = locker.mutex(cluster.key_at(master));
            lock.holder().await.unwrap();
        }
        cluster.move_slot(slot, 1).run();
        for kind in ["normal", "pubsub"] {
            cluster.nodes[1].command::<i64>(&["CLIENT", "KILL", "TYPE", kind]);
        }
        let holder = locker.mutex(key_in(slot)).holder().await;
        assert!(matches!(holder, Ok(None)), "{query}: {holder:?}");
    }
}

/// A locker that is created while one of three nodes hangs can use the other two.
#[tokio::test]
async fn a_hung_shard_does_not_prevent_connecting() {
    let cluster = without_replicas();
    let key = cluster.key_at(1);
    cluster.nodes[0].freeze();
    let mut connecting = JoinSet::new();
    for _ in 0..12 {
        let urls = cluster.urls().split_off(1);
        let key = key.clone();
        connecting.spawn(async move {
            let locker = Locker::builder()
                .command_timeout(DEADLINE / 2)
                .cluster(&urls)
                .await
                .expect("connecting should succeed");
            let guard = locker.mutex(key).lock().await.unwrap();
            guard.unlock().await.unwrap();
        });
    }
    while let Some(connected) = in_time("the locker has connected", connecting.join_next()).await {
        connected.unwrap();
    }
    cluster.nodes[0].thaw();
}

/// The call is still connecting to the hung master, so no error or redirection reveals the
/// failover.
#[tokio::test]
async fn a_call_blocked_on_a_hung_master_continues_on_the_new_master() {
    let cluster = with_replicas(false);
    let long = Duration::from_secs(120);
    let locker = Locker::builder().command_timeout(long);
    let locker = locker
        .cluster(cluster.urls())
        .await
        .expect("connecting should succeed");
    let slot = cluster.slots_of(0)[0];
    let subscribers = ["CLIENT", "KILL", "TYPE", "pubsub"];
    cluster.nodes[0].command::<()>(&subscribers);
    cluster.nodes[0].freeze();
    let lock = locker.mutex(key_in(slot)).outage_limit(long);
    let guard = in_time("the free lock is acquired", lock.lock())
        .await
        .unwrap();
    guard.unlock().await.unwrap();
    cluster.nodes[0].thaw();
}

/// After the connection to one of three nodes is lost, only the leases on that node are checked.
#[tokio::test]
async fn a_lost_connection_triggers_checks_of_its_own_leases_only() {
    let cluster = without_replicas();
    let locker = locker(&cluster).await;
    let ttl = Duration::from_secs(60);
    let scripts = |node: usize| cluster.nodes[node].calls("evalsha");
    let mut guards = Vec::new();
    for master in 0..3 {
        guards.extend(guards_at(&cluster, &locker, master, 10, ttl).await);
        // Each lease is checked once, shortly after it is acquired. Counting scripts would be
        // unreliable, because a script that the server has not cached yet is sent twice.
        let tracked = || cluster.nodes[master].info(&["INFO", "stats"], "tracking_total_keys");
        eventually("the server tracks all ten keys", || {
            tracked().as_deref() == Some("10")
        })
        .await;
    }
    // Redis classifies our connections as `pubsub`.
    let before = [scripts(0), scripts(1), scripts(2)];
    cluster.nodes[1].command::<()>(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    eventually("the leases on the disconnected master are checked", || {
        scripts(1) >= before[1] + 10
    })
    .await;
    assert_eq!([scripts(0), scripts(2)], [before[0], before[2]]);
    assert_held(&guards);
}

/// When the slot of a subscribed channel moves, the server sends a message that looks like a reply.
/// Taking it for one would shift every later reply. The test triggers this with many renewals in
/// flight, some for keys that were just stolen. Only those guards must be reported as lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p13_replies_out_of_sync_reach_no_caller() {
    let cluster = without_replicas();
    if !cluster.nodes[0].can_pause_writes() {
        return;
    }
    let locker = locker(&cluster).await;
    let (from, to) = (&cluster.nodes[0], &cluster.nodes[2]);
    let slots = cluster.slots_of(0);
    // The channel is in the node's last slot.
    let last = *slots.last().unwrap();
    let ttl = Duration::from_secs(20);
    let guards = guards_at(&cluster, &locker, 0, 81, ttl).await;
    let mut guards: Vec<_> = guards.into_iter().skip(1).collect();
    let others = guards.split_off(20);
    let stolen = guards;
    let moving = cluster.move_slot(last, 2);
    moving.import();
    moving.migrate();
    moving.move_keys();

    // This loads the renewal script on the server.
    stolen[0].renew().await.unwrap();
    // Queue the thefts first and the renewals behind them. None of them runs yet.
    from.command::<()>(&["CLIENT", "PAUSE", "60000", "WRITE"]);
    let mut thefts = JoinSet::new();
    for guard in &stolen {
        let (mut thief, key) = (from.client(), guard.key().to_owned());
        thefts.spawn_blocking(move || redis::Cmd::set(key, "another's").exec(&mut thief));
    }
    let waiting = |command: &str| {
        let clients: String = from.command(&["CLIENT", "LIST"]);
        let waits = |client: &&str| {
            let mut words = client.split(' ');
            let is_blocked = words.any(|word| word.starts_with("flags=") && word.contains('b'));
            is_blocked && client.contains(&format!("cmd={command} "))
        };
        clients.lines().filter(waits).count()
    };
    eventually("the SET commands that steal the keys are blocked", || {
        waiting("set") == stolen.len()
    })
    .await;
    let renewals = renew_all(stolen.iter().chain(&others));
    let renewals = in_time("the renewals have finished", renewals);
    let setting = async {
        eventually("the renewals are blocked on the paused node", || {
            waiting("evalsha") > 0
        })
        .await;
        let owner: String = to.command(&["CLUSTER", "MYID"]);
        // Let the old master find out from the new one. Valkey treats `SETSLOT` as a write, which
        // would wait for the end of the pause.
        to.command::<()>(&["CLUSTER", "SETSLOT", &last.to_string(), "NODE", &owner]);
        eventually("the old master has given up the slot", || {
            !cluster.slots_of(0).contains(&last)
        })
        .await;
        from.command::<()>(&["CLIENT", "UNPAUSE"]);
    };
    tokio::join!(renewals, setting);
    for theft in in_time(
        "the SET commands that steal the keys have finished",
        thefts.join_all(),
    )
    .await
    {
        theft.unwrap();
    }
    for guard in &stolen {
        in_time(
            "the guard of a stolen key is lost",
            guard.lost().cancelled(),
        )
        .await;
        assert_eq!(guard.lost_reason(), Some(LostReason::Stolen));
    }
    until_renewed(&others, ttl).await;
}

/// Renews all guards concurrently.
async fn renew_all(guards: impl Iterator<Item = &LockGuard>) {
    let mut renewals: Vec<_> = guards.map(|guard| Box::pin(guard.renew())).collect();
    poll_fn(|context| {
        renewals.retain_mut(|renewal| renewal.as_mut().poll(context).is_pending());
        if renewals.is_empty() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

/// A slot without a master counts as an outage.
#[tokio::test]
async fn an_unassigned_slot_is_unavailable_until_it_is_assigned() {
    let cluster = without_replicas();
    let locker = locker(&cluster).await;
    let slot = cluster.slots_of(0)[7];
    let words = slot.to_string();
    for node in &cluster.nodes {
        node.command::<()>(&["CLUSTER", "DELSLOTS", &words]);
    }
    let lock = locker.mutex(key_in(slot));
    let impatient = lock.clone().outage_limit(Duration::from_secs(1));
    let error = in_time("try_lock returns", impatient.try_lock())
        .await
        .unwrap_err();
    assert_matches!(error, Error::Unavailable { .. });
    let waiter = tokio::spawn(async move { lock.lock().await });
    cluster.nodes[0].command::<()>(&["CLUSTER", "ADDSLOTS", &words]);
    drop(
        in_time("the waiter gets the lock once the slot is assigned", waiter)
            .await
            .unwrap()
            .unwrap(),
    );
}

#[tokio::test]
async fn p13_a_key_pending_on_a_silent_master_is_unavailable_rather_than_taken() {
    let cluster = Cluster::with(&ClusterOptions {
        replicas: 0,
        node_timeout: DEADLINE,
        ..ClusterOptions::default()
    });
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.cluster(cluster.urls()).await.unwrap();
    let mut keys = [0, 1].map(|master| (cluster.key_at(master), master));
    keys.sort();
    let [(first, _), (last, silent)] = keys;
    let both = locker.all([&first, &last]);
    both.lock().await.unwrap().unlock().await.unwrap();
    cluster.nodes[silent].freeze();
    let last = locker.mutex(last);
    let mut other_call = Box::pin(last.lock());
    poll_pending(&mut other_call);
    let outcome = both.try_lock_for(Duration::ZERO).await;
    assert_matches!(outcome, Err(Error::Unavailable { .. }));
}
