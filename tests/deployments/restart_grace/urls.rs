//! `restart_grace` and `wait_for_replicas` as options in a URL.

use std::assert_matches;
use std::time::Duration;

use redlease::{Builder, Error, Locker};
use testkit::{Cluster, MASTER, Sentinels, Server, Servers, bare};

use super::assert_in_grace;
use crate::common::stores::hosts;

#[tokio::test]
async fn restart_grace_applies_in_the_url_of_each_deployment() {
    let (server, servers) = (Server::start(), Servers::start(3));
    let (set, cluster) = (Sentinels::start(), Cluster::three_masters());
    for url in [
        bare(server.url()),
        format!("unix://{}", server.socket().display()),
        format!("redis+quorum://{}", hosts(&servers.urls())),
        format!("redis+sentinel://{}/{MASTER}", hosts(&set.urls())),
        format!("redis+cluster://{}", hosts(&cluster.urls())),
    ] {
        let locker = Locker::connect(format!("{url}?restart_grace=1h"))
            .await
            .unwrap();
        let left = assert_in_grace(locker.mutex("k").try_lock().await);
        assert!((3000..3700).contains(&left), "{url}: {left}");
    }
}

#[tokio::test]
async fn names_and_durations_can_be_written_in_several_ways() {
    let server = Server::start();
    for option in [
        "restart_grace=3600",
        "restartGrace=60M",
        "RESTART-GRACE=0.5h%2030min",
    ] {
        let builder = Locker::builder().restart_grace(Duration::from_secs(3600));
        let url = format!("{}?{option}", bare(server.url()));
        builder.connect_lazily(url).expect(option);
    }
}

#[tokio::test]
async fn p14_wait_for_replicas_applies_in_a_url() {
    let server = Server::start();
    let locker = Locker::connect(format!("{}&wait_for_replicas=1", server.url()))
        .await
        .unwrap();
    let lock = locker.mutex("k").outage_limit(Duration::ZERO);
    assert_matches!(lock.lock().await, Err(Error::Unavailable { .. }));
}

#[test]
fn bad_and_contradictory_values_are_invalid() {
    let assert_invalid = |locker: Result<Locker, Error>, option: &str| {
        let error = locker.expect_err(option);
        assert_matches!(error, Error::Invalid { .. });
        let text = error.to_string();
        assert!(text.contains(option) && !text.contains("secret"), "{text}");
    };
    let lazily =
        |builder: Builder, query: &str| builder.connect_lazily(format!("redis://a/?{query}"));
    for (option, values) in [
        ("restart_grace", ["", "secret", "-1s", "400d", "5s"]),
        (
            "wait_for_replicas",
            ["", "secret", "-1", "1.5", "4294967296"],
        ),
    ] {
        for value in values {
            assert_invalid(
                lazily(Locker::builder(), &format!("{option}={value}")),
                option,
            );
        }
        let (one, other) = (format!("{option}=20"), format!("{option}=0"));
        assert_invalid(lazily(Locker::builder(), &format!("{one}&{other}")), option);
        let urls = [format!("redis://a/?{one}"), format!("redis://b/?{other}")];
        assert_invalid(Locker::builder().cluster_lazily(&urls), option);
        assert_invalid(
            Locker::builder().sentinel_lazily(&urls[..1], &urls[1]),
            option,
        );
        let builder = Locker::builder()
            .wait_for_replicas(0)
            .restart_grace(Duration::ZERO);
        assert_invalid(lazily(builder, &one), option);
    }
    for value in ["18446744073709551615s1000ms", "1%2030s", "1h%201%2030s"] {
        let query = format!("restart_grace={value}");
        assert_invalid(lazily(Locker::builder(), &query), "restart_grace");
    }
    let quorum = "redis+quorum://a,b,c?wait_for_replicas=1";
    assert_invalid(
        Locker::builder().connect_lazily(quorum),
        "wait_for_replicas",
    );
}
