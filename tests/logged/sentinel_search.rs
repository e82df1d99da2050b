//! The warning that a locker cannot search its one address for the other sentinels.

use redlease::Locker;
use testkit::*;

use crate::common::logs;

const WARNING: &str = "event=\"sentinel_search_refused\"";

fn sentinels(count: usize) -> Sentinels {
    logs::capture();
    Sentinels::with(&SentinelOptions {
        replicas: 0,
        sentinels: count,
        ..SentinelOptions::default()
    })
}

async fn connect(urls: &[String]) -> Locker {
    let builder = Locker::builder().command_timeout(DEADLINE);
    builder.sentinel(urls, MASTER).await.unwrap()
}

/// Waits for the first `PING` on each subscription, which comes a second after a search would start.
async fn until_pinged(sentinel: &Server, subscriptions: usize) {
    eventually("the subscriptions have been pinged", || {
        let clients: String = sentinel.command(&["CLIENT", "LIST", "TYPE", "PUBSUB"]);
        clients.matches(" cmd=ping ").count() == subscriptions
    })
    .await;
}

async fn until_warning(address: &Proxy) -> String {
    let warnings = || logs::server_lines(&address.server(), WARNING);
    eventually("the locker warns", || !warnings().is_empty()).await;
    warnings().remove(0)
}

#[tokio::test]
async fn a_sentinel_without_resp3_is_reported_once() {
    let set = sentinels(2);
    let address = Proxy::in_front_of(set.sentinels[0].port);
    address.refuse_hello();
    let _locker = connect(&[address.url()]).await;
    let warning = until_warning(&address).await;
    assert!(warning.contains("WARN"), "{warning}");
    assert!(warning.contains("HELLO"), "{warning}");
    address.cut();
    until_pinged(&set.sentinels[0], 1).await;
    assert_eq!(logs::count(&address.server(), WARNING), 1);
}

#[tokio::test]
async fn a_missing_permission_is_named() {
    let set = sentinels(2);
    let sentinel = &set.sentinels[0];
    if !sentinel.has_users() {
        return report_skip("the sentinels have no users");
    }
    let queries = "-@all +sentinel|get-master-addr-by-name +sentinel|master";
    for (user, rule, cause) in [
        ("a", "&* +subscribe +sentinel|ckquorum", "'info'"),
        ("b", "&* +subscribe +info", "'sentinel"),
        ("c", "&* +sentinel|ckquorum +info", "'subscribe'"),
        ("d", "+subscribe +sentinel|ckquorum +info", "channel"),
    ] {
        let rule = format!("resetchannels {queries} {rule}");
        sentinel.add_user(user, &Vec::from_iter(rule.split(' ')));
        let address = Proxy::in_front_of(sentinel.port);
        let _locker = connect(&[format!("redis://{user}:pw@{}/", address.server())]).await;
        let warning = until_warning(&address).await;
        assert!(warning.contains(cause), "{warning}");
    }
}

#[tokio::test]
async fn a_search_that_works_or_never_starts_is_not_reported() {
    let (pair, single) = (sentinels(2), sentinels(1));
    let link = |set: &Sentinels| Proxy::in_front_of(set.sentinels[0].port);
    let links = [&pair, &pair, &pair, &single].map(link);
    let [working, listed, without_epochs, alone] = &links;
    links[1..].iter().for_each(Proxy::refuse_hello);
    without_epochs.rewrite_replies("config-epoch", "hidden-field");
    let _lockers = [
        connect(&[working.url()]).await,
        connect(&[listed.url(), pair.sentinels[1].url()]).await,
        connect(&[without_epochs.url()]).await,
        connect(&[alone.url()]).await,
    ];
    until_pinged(&pair.sentinels[0], 3).await;
    until_pinged(&single.sentinels[0], 1).await;
    for link in &links {
        assert_eq!(logs::server_lines(&link.server(), WARNING), [""; 0]);
    }
}
