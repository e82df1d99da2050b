//! A patient reply from a master that has been replaced neither extends nor ends a lease.

use tokio::time::{Instant, sleep};

use super::*;

/// How long to watch for the effect of a reply that must have none.
const QUIET_TIME: Duration = Duration::from_millis(300);

/// Keeps any later renewal from succeeding, which would discard the old master's replies too.
fn refuse_scripts(link: &Proxy) {
    for command in ["EVAL", "EVALSHA"] {
        link.answer(command, "LOADING Redis is loading the dataset in memory");
    }
}

/// Lets the `old` server confirm one lease and deny another, and delivers both replies after the
/// locker has learned that `failover` promoted the `new` server. It gets the link to the old one.
async fn assert_replies_are_discarded(
    servers: &[Server],
    (old, new): (usize, usize),
    connect: impl AsyncFnOnce(Builder) -> Locker,
    failover: impl AsyncFnOnce(&Proxy),
) {
    let links = Links::to(servers);
    let [withholding, refusing] = [(); 2].map(|()| Proxy::in_front_of(servers[old].port));
    links.proxies[old].redirect_to(withholding.port());
    let locker = connect(links.route(scaled_down())).await;
    let confirmed = hold(locker.mutex("{k}:confirmed")).await;
    let denied = hold(locker.reader("{k}:denied")).await;
    refuse_scripts(&refusing);
    refuse_scripts(&links.proxies[new]);

    let delete = || servers[old].command(&["DEL", denied.key()]);
    withhold_replies(&withholding, &servers[old], 2, delete).await;
    // A failover only abandons the current connection, so have that replaced first.
    links.proxies[old].redirect_to(refusing.port());
    // Wait for both leases, so that neither has an ordinary request to the old master in flight.
    let keys = [confirmed.key(), denied.key()];
    let is_asked = |link: &Proxy| keys.iter().all(|key| link.refused(key) > 0);
    eventually("the connection is replaced", || is_asked(&refusing)).await;
    failover(&refusing).await;
    eventually("the new master is asked", || is_asked(&links.proxies[new])).await;

    let (remaining, began) = (confirmed.remaining(), Instant::now());
    withholding.pass();
    sleep(QUIET_TIME).await;
    let span = began.elapsed() + confirmed.remaining();
    assert!(span < remaining + QUIET_TIME / 3, "the lease must not grow");
    assert_eq!(denied.lost_reason(), None);
}

#[tokio::test]
async fn p1_a_patient_reply_is_discarded_once_sentinel_names_another_master() {
    let set = sentinels();
    let old = set.master();
    let connect = async |builder: Builder| builder.sentinel(set.urls(), MASTER).await.unwrap();
    let failover = async |_: &Proxy| _ = set.failover(old).await;
    assert_replies_are_discarded(&set.servers, (old, 1 - old), connect, failover).await;
}

#[tokio::test]
async fn p1_a_patient_reply_is_discarded_once_the_slot_map_names_another_master() {
    let cluster = Cluster::with(&ClusterOptions {
        masters: 1,
        replicas: 1,
        ..without_node_failures()
    });
    let old = cluster.master_of("k");
    // The address map does not apply to a seed, so give the seed an address of its own.
    let seed = Proxy::in_front_of(cluster.nodes[old].port);
    // With RESP3, the old master would also end our subscription, which discards all replies.
    let seed = testkit::bare(seed.url()) + "?protocol=resp2";
    let connect = async |builder: Builder| builder.cluster([seed]).await.unwrap();
    let failover = async |old_link: &Proxy| {
        cluster.failover(1 - old).await;
        let port = cluster.nodes[1 - old].port;
        old_link.answer(
            "EVALSHA",
            &format!("MOVED {} 127.0.0.1:{port}", slot_of("k")),
        );
    };
    assert_replies_are_discarded(&cluster.nodes, (old, 1 - old), connect, failover).await;
}

#[tokio::test]
async fn p13_a_patient_reply_is_discarded_once_a_moved_host_has_renewed_the_lease() {
    let (old, new) = (Server::start(), Server::start());
    let withholding = Proxy::in_front_of(old.port);
    let host = Proxy::in_front_of(withholding.port());
    // Without RESP3, the locker cannot tell that the host name has moved.
    let url = testkit::bare(host.url()) + "?protocol=resp2";
    let locker = scaled_down().connect(url).await.unwrap();
    let guard = hold(locker.mutex("k")).await;
    let () = new.command(&["SET", "k", guard.value(), "EX", "60"]);
    withhold_replies(&withholding, &old, 1, || old.command(&["DEL", "k"])).await;
    host.redirect_to(new.port);
    until_renewed([&guard], TTL).await;
    withholding.pass();
    sleep(QUIET_TIME).await;
    assert_eq!(guard.lost_reason(), None);
}
