//! The settings of a `Builder` reach the servers of each deployment, whichever method connects to it.

use std::time::Duration;

use redlease::{Builder, Credentials, Error, Locker};
use testkit::{DEADLINE, MASTER, SentinelOptions, Sentinels, Server, Servers, bare, eventually};

use crate::common::settings::*;
use crate::common::stores::without_failovers;
use crate::restart_grace::assert_in_grace;

#[track_caller]
fn assert_ttl(server: &Server, key: &str, ttl: Duration) {
    let left = Duration::from_millis(server.command(&["PTTL", key]));
    assert!(
        left.abs_diff(ttl) < 2 * DEADLINE,
        "{key} should expire in about {ttl:?}, not in {left:?}"
    );
}

/// Checks the settings that can be seen on `masters`, which have just started.
async fn assert_settings_apply(
    masters: &[Server],
    connect: impl AsyncFn(Builder) -> Result<Locker, Error>,
) {
    for master in masters {
        master.add_user("ann", &["~*", "&*", "+@all"]);
    }
    let login = async || Ok::<_, String>(Credentials::new("pw").user("ann"));
    let locker = connect(distinct_settings().credentials(login)).await;
    let _guard = locker.unwrap().mutex("k").lock().await.unwrap();
    let key = format!("{PREFIX}k");
    for master in masters {
        eventually("the key is set with the prefix", || master.exists(&key)).await;
        let value = master.get(&key).unwrap();
        assert!(value.ends_with(&format!(":{OWNER}")), "{value}");
        assert_ttl(master, &key, TTL);
        assert_ttl(master, &format!("{{{key}}}:fence"), COUNTER_TTL);
        let clients: String = master.command(&["CLIENT", "LIST"]);
        assert!(
            clients.contains("user=ann"),
            "the locker should log in with the provider's credentials: {clients}"
        );
    }

    let locker = connect(distinct_settings().restart_grace(RESTART_GRACE)).await;
    let left = assert_in_grace(locker.unwrap().mutex("other").try_lock().await);
    assert!(
        left >= RESTART_GRACE.as_secs(),
        "P15: the grace period should last for restart_grace, but only {left} s are left"
    );
}

#[tokio::test]
async fn the_settings_apply_to_one_server() {
    let servers = [Server::start()];
    let url = bare(servers[0].url());
    assert_settings_apply(&servers, async |builder| builder.connect(&url).await).await;
}

#[tokio::test]
async fn the_settings_apply_to_a_client() {
    let servers = [Server::start()];
    let client = redis::Client::open(servers[0].url()).unwrap();
    let connect = async |builder: Builder| builder.connect_client(client.clone()).await;
    assert_settings_apply(&servers, connect).await;
}

#[tokio::test]
async fn the_settings_apply_to_a_quorum() {
    let servers = Servers::start(3);
    let urls: Vec<_> = servers.urls().iter().map(bare).collect();
    assert_settings_apply(&servers.0, async |builder| builder.quorum(&urls).await).await;
}

#[tokio::test]
async fn the_settings_apply_to_a_cluster() {
    let nodes = [Server::with(&["--cluster-enabled", "yes"])];
    nodes[0].own_all_slots();
    let urls = [bare(nodes[0].url())];
    assert_settings_apply(&nodes, async |builder| builder.cluster(&urls).await).await;
}

#[tokio::test]
async fn the_settings_apply_to_the_master_behind_sentinels() {
    let set = Sentinels::with(&SentinelOptions {
        replicas: 1,
        sentinels: 1,
        ..without_failovers()
    });
    let urls = [bare(set.sentinels[0].url())];
    let connect = async |builder: Builder| builder.sentinel(&urls, MASTER).await;
    assert_settings_apply(&set.servers[..1], connect).await;
}
