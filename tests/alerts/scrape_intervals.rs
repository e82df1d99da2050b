//! Evaluates every rule with `promtool` on simulated counters. Each case runs at the usual scrape
//! intervals, with several offsets between scrapes and events, and with each scrape failing in turn.

use std::fmt::Write;
use std::fs;
use std::process::Command;

use crate::RULES;

// All times are in seconds.
const INTERVALS: [usize; 3] = [15, 30, 60];
/// When most incidents begin.
const START: usize = 300;
const END: usize = 1080;

pub(crate) struct Case {
    name: &'static str,
    pub(crate) alert: &'static str,
    /// The counter's name, and the label that selects its series.
    counter: (&'static str, &'static str),
    /// The times at which the counter increases.
    events: Vec<usize>,
    must_fire: bool,
}

pub(crate) fn cases() -> Vec<Case> {
    let every = |step, until| Vec::from_iter((START..until).step_by(step));
    let mut cases = Vec::new();
    let mut add = |(alert, counter), name, events, must_fire| {
        cases.push(Case {
            name,
            alert,
            counter,
            events,
            must_fire,
        });
    };
    let (lost, problems) = ("redlease_lost_total", "redlease_acquire_problems_total");
    for rule in [
        ("RedleaseLockLost", (lost, r#"reason="expired""#)),
        ("RedleaseJobHangs", (lost, r#"reason="max_hold""#)),
        ("RedleaseCannotAcquire", (problems, r#"problem="outage""#)),
        ("RedleaseWaitsTooLong", (problems, r#"problem="long_wait""#)),
    ] {
        add(rule, "never", vec![], false);
        add(rule, "once", vec![START], true);
        add(rule, "before the first scrape", vec![0], true);
        add(rule, "every 10 s", every(10, END), true);
    }

    let renewals = ("redlease_renewals_total", r#"outcome="unanswered""#);
    let rule = ("RedleaseLeasesAtRisk", renewals);
    add(rule, "5 failures", every(1, START + 5), false);
    add(rule, "15 failures", every(1, START + 15), true);
    add(rule, "every second", every(1, END), true);

    let failures = ("redlease_server_failures_total", r#"server="a""#);
    let unreplicated = ("redlease_unreplicated_total", r#"replicas="failing""#);
    for rule in [
        ("RedleaseServerFailing", failures),
        ("RedleaseNoReplica", unreplicated),
    ] {
        add(
            rule,
            "down for almost 3 minutes",
            every(1, START + 170),
            false,
        );
        add(rule, "a lock every second", every(1, END), true);
        add(rule, "a lock every 90 s", every(90, END), true);
        add(rule, "a lock every 2 minutes", every(120, END), true);
    }
    cases
}

#[test]
#[ignore = "needs Prometheus: run `.ci/full alerts`"]
fn an_incident_raises_its_alert_once_at_each_scrape_interval_even_if_a_scrape_fails() {
    let rules = fs::canonicalize(RULES).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let mut promtool = Command::new("promtool");
    promtool.args(["test", "rules"]);
    for interval in INTERVALS {
        let mut tests =
            format!("rule_files: [{rules:?}]\nevaluation_interval: {interval}s\ntests:\n");
        tests.extend(cases().iter().map(|case| case.to_test(interval)));
        let path = folder.path().join(format!("every_{interval}s.yml"));
        fs::write(&path, tests).unwrap();
        promtool.arg(path);
    }
    let status = promtool.status().expect("promtool must be on the PATH");
    assert!(status.success(), "promtool has printed the failed cases");
}

impl Case {
    /// Returns a test in promtool's format, with an instance for each offset and failed scrape.
    fn to_test(&self, interval: usize) -> String {
        let (name, alert, (counter, label)) = (self.name, self.alert, self.counter);
        let mut test = format!("- name: {alert}, {name}\n  interval: 1s\n  input_series:\n");
        // A scrape never coincides with an evaluation, which would put an extra sample in a window.
        for offset in [1, interval / 2, interval - 1] {
            for failed in (0..END / interval).map(Some).chain([None]) {
                let series = format!(r#"{counter}{{{label}, instance="{offset}s {failed:?}"}}"#);
                let values = self.samples(interval, offset, failed);
                writeln!(test, "  - {{series: '{series}', values: '{values}'}}").unwrap();
            }
        }
        let fired =
            format!(r#"max_over_time(ALERTS{{alertstate="firing", alertname="{alert}"}}[1h])"#);
        let wrong = if self.must_fire {
            // The value of this series is the time at which the alert became active.
            let once = "changes(ALERTS_FOR_STATE[1h]) == 0";
            format!(
                "last_over_time({counter}[1h]) unless on (instance) ({fired} and on (instance) {once})"
            )
        } else {
            fired
        };
        let check = format!(
            "{{expr: 'count by (instance) ({wrong})', eval_time: {END}s, exp_samples: []}}"
        );
        format!("{test}  promql_expr_test: [{check}]\n")
    }

    /// Returns one value per second, where `_xN` stands for N seconds without a sample.
    fn samples(&self, interval: usize, offset: usize, failed: Option<usize>) -> String {
        let sample = |(scrape, time)| {
            if failed == Some(scrape) {
                return "stale".to_owned();
            }
            self.events.partition_point(|at| *at <= time).to_string()
        };
        let samples: Vec<_> = (offset..END)
            .step_by(interval)
            .enumerate()
            .map(sample)
            .collect();
        format!(
            "_x{offset} {}",
            samples.join(&format!(" _x{} ", interval - 1))
        )
    }
}
