//! The alert about a quorum server or a sentinel that keeps failing. It takes minutes to fire and to
//! clear, so it has a test of its own. The sleeps here are part of the simulated incidents.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use testkit::{MASTER, Sentinels, Server, Servers};

use crate::RULES;
use crate::prometheus::Prometheus;
use crate::scenarios::{QUORUM, Redis, Scenario, Workload};
use crate::service::Service;

const SERVER_FAILING: &str = "RedleaseServerFailing";

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

pub(crate) fn scenarios() -> [Scenario; 5] {
    let scenario = |name: &str, every, stop_after, alert| Scenario {
        name: name.to_owned(),
        workload: Workload::LockRegularly { every, stop_after },
        target: QUORUM,
        redis: Redis::Killed,
        is_held_elsewhere: false,
        alert,
    };
    [
        scenario("recovers", SECOND, HOUR, Some(SERVER_FAILING)),
        scenario("locks rarely", MINUTE, HOUR, Some(SERVER_FAILING)),
        scenario("goes idle", SECOND, 6 * MINUTE, Some(SERVER_FAILING)),
        scenario("sentinel", SECOND, HOUR, Some(SERVER_FAILING)),
        scenario("rolling restart", SECOND, HOUR, None),
    ]
}

#[test]
#[ignore = "needs Prometheus: run `.ci/full alerts`"]
fn a_failing_server_raises_an_alert_until_it_recovers_or_its_locker_goes_idle() {
    let [mut recovering, mut down, mut restarted] = [(); 3].map(|()| Servers::start(3));
    let mut set = Sentinels::start();
    let urls = [
        recovering.urls(),
        recovering.urls(),
        down.urls(),
        sentinel_url(&set),
        restarted.urls(),
    ];
    let scenarios = scenarios();
    let services = scenarios.iter().zip(&urls);
    let services: Vec<_> = services
        .map(|(it, urls)| Service::start(it, urls))
        .collect();
    let prometheus = Prometheus::start(RULES, &services);
    prometheus.wait_for_scrapes_after(SystemTime::now());

    let began = Instant::now();
    for server in [&mut recovering.0[0], &mut down.0[0], &mut set.sentinels[0]] {
        server.kill();
    }
    // Each server stays down for as long as a host takes to reboot.
    for server in &mut restarted.0 {
        server.shut_down();
        sleep(MINUTE);
        server.restart();
        sleep(12 * SECOND);
    }
    for (scenario, server) in [
        ("recovers", &recovering.0[0]),
        ("goes idle", &down.0[0]),
        ("sentinel", &set.sentinels[0]),
        ("locks rarely", &recovering.0[0]),
    ] {
        let labels = format!(r#"scenario="{scenario}", server="{}""#, address(server));
        wait_for_alerts(&prometheus, &labels, 1);
        println!("{scenario}: firing after {:.0?}", began.elapsed());
    }
    wait_for_alerts(&prometheus, "", 4);

    let began = Instant::now();
    recovering.0[0].restart();
    set.sentinels[0].restart();
    wait_for_alerts(&prometheus, "", 0);
    println!("all cleared after {:.0?}", began.elapsed());
    let expected = |it: Scenario| Some((it.name, it.alert?.to_owned()));
    let expected: BTreeSet<_> = scenarios.into_iter().filter_map(expected).collect();
    assert_eq!(prometheus.alerts_so_far(), expected);
}

pub(crate) fn sentinel_url(set: &Sentinels) -> Vec<String> {
    let hosts: Vec<_> = set.sentinels.iter().map(address).collect();
    vec![format!("redis+sentinel://{}/{MASTER}", hosts.join(","))]
}

fn address(server: &Server) -> String {
    format!("127.0.0.1:{}", server.port)
}

/// Waits until exactly `count` alerts with these labels are firing.
pub(crate) fn wait_for_alerts(prometheus: &Prometheus, labels: &str, count: usize) {
    let query = format!(r#"ALERTS{{alertstate="firing", {labels}}}"#);
    let deadline = Instant::now() + 6 * MINUTE;
    loop {
        let firing = prometheus.query(&query);
        if firing.len() == count {
            return;
        }
        let is_in_time = Instant::now() < deadline;
        assert!(is_in_time, "expected {count} of {query}, got {firing:?}");
        sleep(2 * SECOND);
    }
}
