//! Runs Prometheus, and queries it with `promtool`.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs::{self, File};
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tempfile::TempDir;
use testkit::{DEADLINE, eventually_blocking};

use crate::service::Service;

/// A Prometheus on a free loopback port. It is killed on drop.
pub(crate) struct Prometheus {
    child: Child,
    url: String,
    targets: usize,
    folder: TempDir,
}

impl Prometheus {
    /// Starts a Prometheus that evaluates the rule file and scrapes the services.
    pub(crate) fn start(rules: &str, services: &[Service]) -> Self {
        let rules = fs::canonicalize(rules).unwrap();
        let mut settings = format!(
            "global: {{scrape_interval: 5s, evaluation_interval: 1s}}\n\
             rule_files: [{rules:?}]\n\
             scrape_configs:\n- job_name: services\n  static_configs:\n"
        );
        for Service { address, name, .. } in services {
            let target = format!("{{targets: ['{address}'], labels: {{scenario: '{name}'}}}}");
            writeln!(settings, "  - {target}").unwrap();
        }
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("prometheus.yml"), settings).unwrap();
        let child = Command::new("prometheus")
            .arg("--config.file=prometheus.yml")
            .arg("--storage.tsdb.path=data")
            .arg("--web.listen-address=127.0.0.1:0")
            .current_dir(&folder)
            .stderr(File::create(folder.path().join("log")).unwrap())
            .spawn();
        let mut prometheus = Self {
            child: child.expect("prometheus must be on the PATH"),
            url: String::new(),
            targets: services.len(),
            folder,
        };
        eventually_blocking("Prometheus is ready", || {
            let log = prometheus.log();
            let status = prometheus.child.try_wait().unwrap();
            assert!(status.is_none(), "Prometheus has exited:\n{log}");
            log.contains("Server is ready") && log.contains("Listening on")
        });
        let log = prometheus.log();
        let (_, rest) = log.split_once("\"Listening on\" address=").expect(&log);
        prometheus.url = format!("http://{}", rest.split_whitespace().next().unwrap());
        prometheus
    }

    /// Waits until every service has been scraped successfully after `time`.
    pub(crate) fn wait_for_scrapes_after(&self, time: SystemTime) {
        let time = time.duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        let scraped = format!("up == 1 and timestamp(up) > {time}");
        let deadline = Instant::now() + 2 * DEADLINE;
        while self.query(&scraped).len() < self.targets {
            let is_in_time = Instant::now() < deadline;
            assert!(
                is_in_time,
                "Prometheus should scrape every service, but these are down: {:?}",
                self.query("up == 0")
            );
            thread::sleep(Duration::from_secs(1));
        }
    }

    /// Returns the scenario and the name of every alert that has fired at any time.
    pub(crate) fn alerts_so_far(&self) -> BTreeSet<(String, String)> {
        let label = |series: &str, name: &str| {
            let (_, rest) = series.split_once(&format!("{name}=\"")).expect(series);
            rest.split('"').next().unwrap().to_owned()
        };
        let alerts = self.query(r#"max_over_time(ALERTS{alertstate="firing"}[1h])"#);
        let names = |series: &String| (label(series, "scenario"), label(series, "alertname"));
        alerts.iter().map(names).collect()
    }

    /// Returns a line for each series in the result.
    pub(crate) fn query(&self, expression: &str) -> Vec<String> {
        let output = Command::new("promtool")
            .args(["query", "instant", &self.url, expression])
            .output()
            .expect("promtool must be on the PATH");
        assert!(output.status.success(), "{output:?}");
        let text = String::from_utf8(output.stdout).unwrap();
        let series = text.lines().filter(|line| line.contains(" => "));
        series.map(str::to_owned).collect()
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap()
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
