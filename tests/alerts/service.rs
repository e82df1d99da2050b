//! A child process that runs the workload of one scenario and serves its metrics.

use std::env;
use std::io::{BufRead, BufReader, Lines, Write, stdin};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, ChildStdout, Stdio};
use std::thread;
use std::time::Duration;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use redlease::Locker;
use testkit::DEADLINE;

use crate::all_scenarios;
use crate::common::child::child_process;
use crate::common::waiters::within;
use crate::scenarios::{Redis, Scenario, Workload};

const SCENARIO: &str = "REDLEASE_TEST_SCENARIO";
const URLS: &str = "REDLEASE_TEST_URLS";
const SERVING: &str = "serving metrics on ";
const FINISHED: &str = "the workload has finished";

/// The parent's handle to the process, which is killed on drop.
pub(crate) struct Service {
    pub(crate) name: String,
    pub(crate) address: String,
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Service {
    /// Starts the process, and waits until it serves its metrics.
    pub(crate) fn start(scenario: &Scenario, urls: &[String]) -> Self {
        let mut child = child_process(module_path!())
            .env(SCENARIO, &scenario.name)
            .env(URLS, urls.join(" "))
            // Symbolizing a backtrace is slow enough to make the other processes fail too.
            .env("RUST_BACKTRACE", "0")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut service = Self {
            name: scenario.name.clone(),
            address: String::new(),
            output: BufReader::new(child.stdout.take().unwrap()).lines(),
            child,
        };
        service.address = service.read_after(SERVING);
        service
    }

    pub(crate) fn begin_workload(&mut self) {
        writeln!(self.child.stdin.as_ref().unwrap()).unwrap();
        // Spread out the load of dozens of processes.
        thread::sleep(Duration::from_millis(100));
    }

    pub(crate) fn wait_for_workload(&mut self) {
        self.read_after(FINISHED);
    }

    /// Waits for a line that contains `text`, and returns the rest of that line.
    fn read_after(&mut self, text: &str) -> String {
        let mut lines = self.output.by_ref().map(Result::unwrap);
        let rest = lines.find_map(|line| Some(line.split_once(text)?.1.to_owned()));
        rest.unwrap_or_else(|| panic!("{} exited before it printed {text:?}", self.name))
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub(crate) async fn connect(scenario: &Scenario, urls: &[String]) -> Locker {
    let mut builder = Locker::builder();
    if scenario.redis == Redis::Healthy {
        // On an overloaded machine, a slow reply must not look like an outage.
        builder = builder.command_timeout(Duration::from_secs(10));
    }
    match urls {
        [url] => builder.connect(url).await.unwrap(),
        _ => builder.quorum(urls).await.unwrap(),
    }
}

#[tokio::test]
#[ignore = "the main function of a child process"]
async fn child() {
    let name = env::var(SCENARIO).unwrap();
    let scenario = all_scenarios().find(|it| it.name == name).unwrap();
    let urls = env::var(URLS).unwrap();
    let urls: Vec<_> = urls.split(' ').map(str::to_owned).collect();
    let early = match scenario.workload {
        Workload::LateRecorder => Some(connect(&scenario, &urls).await),
        _ => None,
    };
    let buckets = PrometheusBuilder::new().set_buckets(&[0.001, 0.01, 0.1, 1.0, 10.0, 60.0]);
    let metrics = buckets.unwrap().install_recorder().unwrap();
    let locker = match early {
        Some(locker) => locker,
        None => connect(&scenario, &urls).await,
    };
    let _guard = scenario.prepare(&locker).await;

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    println!("{SERVING}{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for scraper in listener.incoming().flatten() {
            respond(&scraper, &metrics);
        }
    });
    read_line().await;
    within(3 * DEADLINE, &name, scenario.run(&locker, &urls[0])).await;
    println!("{FINISHED}");
    read_line().await;
}

/// Waits until the parent writes a line or exits.
async fn read_line() {
    let read = tokio::task::spawn_blocking(|| stdin().read_line(&mut String::new()));
    read.await.unwrap().unwrap();
}

/// Answers one HTTP request. Errors are ignored, because Prometheus reports a failed scrape.
fn respond(mut scraper: &TcpStream, metrics: &PrometheusHandle) {
    let mut request = BufReader::new(scraper).lines().map_while(Result::ok);
    request.find(String::is_empty);
    let header = "HTTP/1.0 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\n\r\n";
    let _ = scraper.write_all((header.to_owned() + &metrics.render()).as_bytes());
}
