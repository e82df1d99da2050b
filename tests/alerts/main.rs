//! Loads `docs/alerts.yml` into a real Prometheus, which scrapes one process for each incident and
//! each healthy case. This needs `prometheus` and `promtool`, so only `.ci/full alerts` runs it.

#[path = "../common/mod.rs"]
mod common;
mod failing_servers;
mod missing_replicas;
mod prometheus;
mod scenarios;
mod scrape_intervals;
mod service;

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use testkit::{Server, Servers};

use crate::prometheus::Prometheus;
use crate::scenarios::{Redis, Scenario, scenarios};
use crate::service::{Service, connect};

/// Cargo runs tests in the package's directory.
const RULES: &str = "docs/alerts.yml";
/// How long Prometheus keeps scraping after the workloads end, so that it evaluates a final scrape.
const SETTLING_TIME: Duration = Duration::from_secs(6);

fn all_scenarios() -> impl Iterator<Item = Scenario> {
    scenarios()
        .into_iter()
        .chain(failing_servers::scenarios())
        .chain(missing_replicas::scenarios())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Prometheus: run `.ci/full alerts`"]
async fn each_incident_raises_its_alert_and_no_healthy_process_raises_any() {
    let scenarios = scenarios();
    let (mut killed, frozen) = (Servers::start(3), Servers::start(3));
    let mut dedicated = Vec::new();
    let (mut guards, mut services) = (Vec::new(), Vec::new());
    for scenario in &scenarios {
        let mut urls = match scenario.redis {
            // These are not shared, because on an overloaded machine, a server with dozens of
            // clients can take seconds to reply.
            Redis::Healthy => {
                dedicated.push(Servers::start(scenario.target.servers));
                dedicated.last().unwrap().urls()
            }
            Redis::Killed => killed.urls(),
            Redis::Frozen => frozen.urls(),
        };
        urls.truncate(scenario.target.servers);
        if scenario.is_held_elsewhere {
            let rival = scenario
                .target
                .rival(&connect(scenario, &urls).await, &scenario.name);
            guards.push(rival.lock().await.unwrap());
        }
        services.push(Service::start(scenario, &urls));
    }
    let prometheus = Prometheus::start(RULES, &services);
    prometheus.wait_for_scrapes_after(SystemTime::now());

    // The quorums lose their majority, but keep their last server.
    killed.0[..2].iter_mut().for_each(Server::kill);
    frozen.0[..2].iter().for_each(Server::freeze);
    services.iter_mut().for_each(Service::begin_workload);
    services.iter_mut().for_each(Service::wait_for_workload);
    prometheus.wait_for_scrapes_after(SystemTime::now() + SETTLING_TIME);

    let fired = prometheus.alerts_so_far();
    let mut wrong = Vec::new();
    for scenario in &scenarios {
        let own = fired.iter().filter(|(name, _)| *name == scenario.name);
        let own: Vec<_> = own.map(|(_, alert)| alert.as_str()).collect();
        println!("{:<44} {}", scenario.name, own.join(", "));
        if !scenario
            .alert
            .map_or(own.is_empty(), |it| own.contains(&it))
        {
            let (name, expected) = (&scenario.name, scenario.alert);
            wrong.push(format!("{name}: expected {expected:?}, got {own:?}"));
            wrong.extend(prometheus.query(&format!(
                r#"{{__name__=~"redlease_.*_total", scenario="{name}"}} > 0"#
            )));
        }
    }
    assert!(
        wrong.is_empty(),
        "each incident must raise its alert, and a healthy case must raise none:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn each_rule_has_a_scenario_and_is_listed_in_the_guide() {
    let rules = std::fs::read_to_string(RULES).unwrap();
    let names = rules
        .lines()
        .filter_map(|line| line.split_once("- alert: "));
    let names: BTreeSet<_> = names.map(|(_, name)| name).collect();
    let tested = all_scenarios().filter_map(|it| it.alert);
    assert_eq!(names, tested.collect());
    let simulated = scrape_intervals::cases();
    assert_eq!(names, simulated.iter().map(|it| it.alert).collect());
    let guide = include_str!("../../docs/observing.md").lines();
    let rows = guide.filter(|row| row.starts_with("| `Redlease"));
    assert_eq!(
        names,
        rows.filter_map(|row| row.split('`').nth(1)).collect()
    );
}
