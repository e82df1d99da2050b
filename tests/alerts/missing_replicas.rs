//! The alert about locks that no replica confirms. It takes minutes to fire, so it has a test of its own.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use testkit::{Replicated, SentinelOptions, Sentinels, Server};

use crate::RULES;
use crate::failing_servers::{sentinel_url, wait_for_alerts};
use crate::prometheus::Prometheus;
use crate::scenarios::{MUTEX, Redis, Scenario, Workload};
use crate::service::Service;

const NO_REPLICA: &str = "RedleaseNoReplica";

pub(crate) fn scenarios() -> [Scenario; 3] {
    [
        ("replicas down", Some(NO_REPLICA)),
        ("planned failover", None),
        ("replica removed", None),
    ]
    .map(|(name, alert)| Scenario {
        name: name.to_owned(),
        workload: Workload::LockRegularly {
            every: Duration::from_secs(1),
            stop_after: Duration::from_secs(3600),
        },
        target: MUTEX,
        redis: Redis::Healthy,
        is_held_elsewhere: false,
        alert,
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Prometheus: run `.ci/full alerts`"]
async fn only_replicas_that_stay_down_raise_an_alert() {
    let (mut down, removed) = (Sentinels::start(), Replicated::start(1));
    // With a single replica, the new master has none until the old one has rejoined.
    let planned = Sentinels::with(&SentinelOptions {
        replicas: 1,
        ..SentinelOptions::default()
    });
    let urls = [
        sentinel_url(&down),
        sentinel_url(&planned),
        vec![removed.servers[0].url()],
    ];
    let scenarios = scenarios();
    let services = scenarios.iter().zip(&urls);
    let services: Vec<_> = services
        .map(|(it, urls)| Service::start(it, urls))
        .collect();
    let prometheus = Prometheus::start(RULES, &services);
    prometheus.wait_for_scrapes_after(SystemTime::now());

    removed.servers[1].promote();
    planned.servers[0].command::<()>(&["CLIENT", "PAUSE", "5000", "WRITE"]);
    planned.failover(0).await;
    // This comes last, so that a false alert would fire first.
    down.servers[1..].iter_mut().for_each(Server::kill);
    tokio::time::sleep(Duration::from_secs(4 * 60)).await;
    wait_for_alerts(&prometheus, r#"scenario="replicas down""#, 1);
    let expected = ("replicas down".to_owned(), NO_REPLICA.to_owned());
    assert_eq!(prometheus.alerts_so_far(), BTreeSet::from([expected]));
}
