//! Runs each recipe and checks that it does what its documentation says.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use testkit::{DEADLINE, Proxy, Server, eventually_blocking};

/// A running program. Dropping it kills the program and any processes it started.
struct Program {
    child: Child,
    /// The file that receives its stdout and stderr.
    output: PathBuf,
}

impl Program {
    fn start(path: &str, server: &Server, arguments: &[&str]) -> Self {
        Self::start_at(path, server, &server.url(), arguments)
    }

    /// Like [`start`](Self::start), but the program reaches the server at `url`.
    fn start_at(path: &str, server: &Server, url: &str, arguments: &[&str]) -> Self {
        static STARTED: AtomicU32 = AtomicU32::new(0);
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let output = server.folder().join(format!("output-{number}"));
        let file = File::create(&output).unwrap();
        let mut command = Command::new(path);
        command.args(arguments).process_group(0);
        command
            .env("REDIS_URL", testkit::bare(url))
            .env("RUST_BACKTRACE", "0");
        command.stdout(file.try_clone().unwrap()).stderr(file);
        let child = command.spawn().unwrap();
        Self { child, output }
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    /// Waits for the program to exit.
    fn end(&mut self) -> ExitStatus {
        let mut status = None;
        eventually_blocking("the program exits", || {
            status = self.child.try_wait().unwrap();
            status.is_some()
        });
        status.unwrap()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            let _ = kill_process_group(self.pid(), Signal::KILL);
            let _ = self.child.wait();
        }
    }
}

/// Runs a demo to completion, and checks that its last line contains `result`.
fn demonstrate(path: &str, result: &str) {
    let server = Server::start();
    let mut program = Program::start(path, &server, &[]);
    let status = program.end();
    let output = program.output();
    assert!(status.success(), "{output}");
    let last = output.lines().last().unwrap_or_default();
    assert!(
        last.starts_with("Done: ") && last.contains(result),
        "{output}"
    );
}

#[test]
fn axum_service_answers_duplicates_and_finishes_its_requests() {
    let result = "a duplicate got the first receipt, and shutdown let a waiting request finish";
    demonstrate(env!("CARGO_BIN_EXE_axum_service"), result);
}

#[test]
fn cron_on_many_hosts_runs_each_job_once() {
    let path = env!("CARGO_BIN_EXE_cron_on_many_hosts");
    demonstrate(path, "all 4 runs happened exactly once");
}

/// Simulates a host that was suspended for so long that the locks of its missed runs have expired.
#[test]
fn cron_on_many_hosts_does_not_catch_up_on_old_runs() {
    let server = Server::start();
    let path = env!("CARGO_BIN_EXE_cron_on_many_hosts");
    let mut program = Program::start(path, &server, &["1000", "1000", "0"]);
    assert!(program.end().success());
    assert_eq!(program.output(), "skipping run 1000: too late\n");
}

#[test]
fn fenced_sqlite_refuses_the_late_write() {
    let path = env!("CARGO_BIN_EXE_fenced_sqlite");
    demonstrate(path, "the stale write was rejected");
}

#[test]
fn leader_fails_over_to_another_process() {
    let path = env!("CARGO_BIN_EXE_leader");
    demonstrate(path, "another process took over both times");
}

#[test]
fn long_job_outlives_its_ttl() {
    let path = env!("CARGO_BIN_EXE_long_job");
    demonstrate(path, "the lock was held for");
}

#[test]
fn worker_threads_lose_no_booking() {
    let path = env!("CARGO_BIN_EXE_worker_threads");
    demonstrate(path, "all 800 bookings were recorded");
}

/// Starts `long_job`, and waits until it holds its lock.
fn long_job(server: &Server) -> Program {
    let program = Program::start(env!("CARGO_BIN_EXE_long_job"), server, &[]);
    eventually_blocking("the job has its lock", || {
        server.exists("lock:recipes:import")
    });
    program
}

#[test]
fn long_job_releases_immediately_when_interrupted() {
    let server = Server::start();
    let mut program = long_job(&server);
    kill_process(program.pid(), Signal::INT).unwrap();
    let status = program.end();
    let output = program.output();
    assert!(
        !status.success() && output.contains("interrupted"),
        "{output}"
    );
    assert!(!server.exists("lock:recipes:import"));
    // The key was deleted by a release, not by its TTL.
    let stats: String = server.command(&["INFO", "stats"]);
    assert!(stats.contains("expired_keys:0\r\n"), "{stats}");
}

#[test]
fn long_job_stops_when_its_lock_is_deleted() {
    let server = Server::start();
    let mut program = long_job(&server);
    server.command::<()>(&["DEL", "lock:recipes:import"]);
    let status = program.end();
    let output = program.output();
    assert!(!status.success(), "{output}");
    assert!(output.contains("Error: stopped after "), "{output}");
    assert!(
        output.contains("the key was removed from redis"),
        "{output}"
    );
}

/// Starts `axum_service`, and returns it with the address it listens on.
fn axum_service(server: &Server) -> (Program, String) {
    axum_service_at(server, &server.url())
}

fn axum_service_at(server: &Server, url: &str) -> (Program, String) {
    let path = env!("CARGO_BIN_EXE_axum_service");
    let program = Program::start_at(path, server, url, &["127.0.0.1:0"]);
    let mut address = None;
    eventually_blocking("the service listens", || {
        let output = program.output();
        let line = output
            .lines()
            .find_map(|line| line.strip_prefix("listening on "));
        address = line.map(str::to_owned);
        address.is_some()
    });
    (
        program,
        address.expect("the service should print its address"),
    )
}

/// Each of the `headers` must end with a line break.
fn send_request(method: &str, address: &str, path: &str, headers: &str) -> TcpStream {
    let mut connection = TcpStream::connect(address).unwrap();
    connection.set_read_timeout(Some(DEADLINE)).unwrap();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: {address}\r\n{headers}Connection: close\r\n\r\n"
    );
    connection.write_all(request.as_bytes()).unwrap();
    connection
}

/// Sends a request, and returns the whole response.
fn request(method: &str, address: &str, path: &str) -> String {
    response(send_request(method, address, path, ""))
}

fn response(mut connection: TcpStream) -> String {
    let mut answer = String::new();
    connection.read_to_string(&mut answer).unwrap();
    answer
}

fn status(response: &str) -> String {
    response
        .split(' ')
        .nth(1)
        .expect("the response should have a status code")
        .to_owned()
}

/// Asks `axum_service` to charge a customer. Every customer uses the same idempotency key.
fn send_charge(address: &str, customer: u32) -> TcpStream {
    let path = format!("/charge/{customer}?wait=60");
    send_request("POST", address, &path, "Idempotency-Key: order\r\n")
}

/// Returns the body of a response, and panics unless it is a success.
fn receipt(connection: TcpStream) -> String {
    let response = response(connection);
    assert_eq!(status(&response), "200", "{response}");
    response.lines().last().unwrap().to_owned()
}

/// Requests a charge, and returns once the provider is working on it.
fn begin_charge(program: &Program, address: &str, customer: u32) -> TcpStream {
    let connection = send_charge(address, customer);
    let asked = format!("asked to charge {customer}:order\n");
    eventually_blocking("the charge starts", || program.output().contains(&asked));
    connection
}

#[test]
fn axum_service_rejects_a_request_without_a_usable_key() {
    let server = Server::start();
    let (_program, address) = axum_service(&server);
    let too_long = format!("Idempotency-Key: {}\r\n", "x".repeat(44));
    for headers in ["", "Idempotency-Key: \r\n", &too_long] {
        let connection = send_request("POST", &address, "/charge/7", headers);
        assert_eq!(status(&response(connection)), "400");
    }
}

#[test]
fn axum_service_gives_the_provider_a_key_of_at_most_64_characters() {
    let server = Server::start();
    let (program, address) = axum_service(&server);
    let path = format!("/charge/{}", u64::MAX);
    let longest = format!("Idempotency-Key: {}\r\n", "x".repeat(43));
    receipt(send_request("POST", &address, &path, &longest));
    let output = program.output();
    let (_, rest) = output.split_once("asked to charge ").unwrap();
    assert_eq!(rest.lines().next().unwrap().len(), 64, "{output}");
}

/// The provider would ignore a second attempt, so this counts attempts to show that the lock works.
#[test]
fn axum_service_asks_the_provider_once_if_a_client_disconnects_and_retries() {
    let server = Server::start();
    let (program, address) = axum_service(&server);
    let mut receipts = BTreeSet::new();
    for customer in 1..=3 {
        drop(begin_charge(&program, &address, customer));
        let retries = [(); 3].map(|()| send_charge(&address, customer));
        receipts.extend(retries.map(receipt));
    }
    let output = program.output();
    assert_eq!(output.matches("asked to charge").count(), 3, "{output}");
    assert_eq!(receipts.len(), 3, "{receipts:?}");
}

#[test]
fn axum_service_finishes_a_charge_whose_lock_is_lost() {
    let server = Server::start();
    let (program, address) = axum_service(&server);
    let first = begin_charge(&program, &address, 7);
    server.command::<()>(&["DEL", "lock:recipes:charge:7:order"]);
    let duplicate = send_charge(&address, 7);
    assert_eq!(receipt(first), receipt(duplicate));
    let output = program.output();
    assert_eq!(output.matches("charged 7").count(), 1, "{output}");
}

/// On a busy machine, the outage can last long enough to fail requests or to cost leases. Clients
/// then retry, and must still be charged once.
#[test]
fn axum_service_charges_once_with_impatient_clients_and_a_short_outage() {
    const CUSTOMERS: u32 = 20;
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let (mut program, address) = axum_service_at(&server, &link.url());
    let client = |customer: u32| {
        let mut rng = fastrand::Rng::with_seed(customer.into());
        for _ in 0..3 {
            thread::sleep(Duration::from_millis(rng.u64(..500)));
            let _disconnects = send_charge(&address, customer);
            thread::sleep(Duration::from_millis(rng.u64(..400)));
        }
        eventually_blocking("a retry succeeds", || {
            status(&response(send_charge(&address, customer))) == "200"
        });
    };
    thread::scope(|scope| {
        for customer in 0..CUSTOMERS {
            scope.spawn(move || client(customer));
        }
        eventually_blocking("a charge starts", || program.output().contains("asked"));
        link.refuse();
        thread::sleep(Duration::from_millis(1500));
        link.pass();
    });
    kill_process(program.pid(), Signal::TERM).unwrap();
    let (status, output) = (program.end(), program.output());
    assert!(status.success(), "{output}");
    let charges = output.matches("provider: charged").count();
    assert_eq!(charges, CUSTOMERS as usize, "{output}");
}

#[test]
fn axum_service_finishes_the_charge_of_a_disconnected_client_before_it_exits() {
    let server = Server::start();
    let (mut program, address) = axum_service(&server);
    drop(begin_charge(&program, &address, 7));
    kill_process(program.pid(), Signal::TERM).unwrap();
    let status = program.end();
    let output = program.output();
    assert!(status.success(), "{output}");
    assert!(output.contains("charged 7"), "{output}");
    assert!(!server.exists("lock:recipes:charge:7:order"));
}

#[test]
fn axum_service_survives_an_outage_and_shuts_down_gracefully() {
    let mut server = Server::start();
    let (mut program, address) = axum_service(&server);
    let charge = |customer| status(&response(send_charge(&address, customer)));
    assert_eq!(charge(1), "200");
    server.kill();
    assert_eq!(charge(1), "200", "a stored result needs no lock");
    assert_eq!(charge(2), "503");
    server.restart();
    eventually_blocking("Redis is back", || charge(2) == "200");

    // Another process holds the request's lock when the service receives SIGTERM.
    let key = "lock:recipes:charge:7:order";
    server.command::<()>(&["SET", key, "somebody else"]);
    let waiting = send_charge(&address, 7);
    eventually_blocking("the request is queued for the lock", || {
        server.exists(&format!("{{{key}}}:lock-queue"))
    });
    kill_process(program.pid(), Signal::TERM).unwrap();
    server.command::<()>(&["DEL", key]);
    receipt(waiting);
    let status = program.end();
    assert!(status.success(), "{}", program.output());
    assert!(!server.exists(key));
}

#[test]
fn cron_on_many_hosts_resumes_after_a_long_outage() {
    let mut server = Server::start();
    server.kill();
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let times = [now, now + 3600, 0].map(|number| number.to_string());
    let path = env!("CARGO_BIN_EXE_cron_on_many_hosts");
    let program = Program::start(path, &server, &times.each_ref().map(String::as_str));
    eventually_blocking("a run fails during the outage", || {
        program.output().contains("failed")
    });
    server.restart();
    eventually_blocking("the job runs again after the outage", || {
        let is_run = |line: &str| line.parse::<u64>().is_ok();
        program.output().lines().any(is_run)
    });
}

#[test]
fn long_job_exits_with_an_error_in_a_long_outage() {
    let mut server = Server::start();
    let mut program = long_job(&server);
    server.kill();
    assert!(!program.end().success(), "{}", program.output());
}

#[test]
fn a_long_outage_makes_worker_threads_exit_with_an_error() {
    let mut server = Server::start();
    // Keep the job from finishing before the outage begins.
    server.command::<()>(&["SET", "lock:recipes:account:0", "another process"]);
    let folder = server.folder().to_str().unwrap().to_owned();
    for account in 0..4 {
        fs::write(format!("{folder}/account-{account}"), "0").unwrap();
    }
    let path = env!("CARGO_BIN_EXE_worker_threads");
    let mut program = Program::start(path, &server, &[&folder]);
    eventually_blocking("a worker thread is queued for the lock", || {
        server.exists("{lock:recipes:account:0}:lock-queue")
    });
    server.kill();
    assert!(!program.end().success(), "{}", program.output());
}

/// A process of the `leader` recipe.
struct Pod {
    program: Program,
    address: String,
}

impl Pod {
    fn start(server: &Server) -> Self {
        let program = Program::start(env!("CARGO_BIN_EXE_leader"), server, &["candidate"]);
        eventually_blocking("the pod prints its address", || {
            program.output().contains('\n')
        });
        let output = program.output();
        let address = output.lines().next().unwrap().to_owned();
        Self { program, address }
    }

    fn status(&self, path: &str) -> String {
        status(&request("GET", &self.address, path))
    }

    fn stop(mut self) {
        kill_process(self.program.pid(), Signal::TERM).unwrap();
        assert!(self.program.end().success(), "{}", self.program.output());
    }
}

/// Waits until one pod is the leader, and all others are candidates that redirect requests to it.
/// From then on, no probe changes its result until a pod starts or stops.
fn wait_for_election<'a>(server: &Server, pods: impl IntoIterator<Item = &'a Pod>) {
    let pods: Vec<_> = pods.into_iter().collect();
    eventually_blocking("all pods agree on a leader", || {
        let Some(leader) = pods.iter().find(|pod| pod.status("/leader") == "200") else {
            return false;
        };
        let redirect = format!("location: http://{}/jobs?id=7\r\n", leader.address);
        let responses = pods
            .iter()
            .map(|pod| request("POST", &pod.address, "/jobs?id=7"));
        let redirects = responses.filter(|response| response.contains(&redirect));
        let queued: usize = server.command(&["ZCARD", "{lock:recipes:leader}:lock-queue"]);
        redirects.count() == pods.len() - 1 && queued == pods.len() - 1
    });
}

/// Imitates the rolling update of a Kubernetes Deployment with the default strategy, and `probe` as
/// the readiness probe. Returns whether every old pod was replaced.
fn roll_out(replicas: usize, probe: &str) -> bool {
    // `maxSurge` is 25 % rounded up, and `maxUnavailable` is 25 % rounded down.
    let (max_pods, min_ready) = (replicas + replicas.div_ceil(4), replicas - replicas / 4);
    let server = Server::start();
    let mut old: Vec<_> = (0..replicas).map(|_| Pod::start(&server)).collect();
    let mut new = Vec::new();
    let is_ready = |pod: &Pod| pod.status(probe) == "200";
    loop {
        wait_for_election(&server, old.iter().chain(&new));
        if new.len() < replicas && old.len() + new.len() < max_pods {
            new.push(Pod::start(&server));
            continue;
        }
        // New pods that are not ready use up the budget for stopping old ones.
        let new_ready = new.iter().filter(|pod| is_ready(pod)).count();
        if old.is_empty() || old.len() + new_ready <= min_ready {
            return old.is_empty() && new_ready == replicas;
        }
        // Old pods that are not ready are stopped first.
        let next = old.iter().position(|pod| !is_ready(pod)).unwrap_or(0);
        old.remove(next).stop();
    }
}

#[test]
fn leader_completes_a_rolling_update() {
    for replicas in 1..=4 {
        assert!(
            roll_out(replicas, "/ready"),
            "the rolling update of {replicas} pods must complete"
        );
    }
}

/// This is why the guide warns against using `is_leader` as a readiness probe.
#[test]
fn leader_blocks_a_rolling_update_if_only_the_leader_is_ready() {
    for replicas in 1..=4 {
        let is_complete = roll_out(replicas, "/leader");
        assert!(!is_complete, "expected {replicas} pods to get stuck");
    }
}

#[test]
fn leader_is_elected_again_after_a_long_outage() {
    let mut server = Server::start();
    let pods = [Pod::start(&server), Pod::start(&server)];
    wait_for_election(&server, &pods);
    server.kill();
    // The follower only stops redirecting when its watch has reached the `outage_limit`.
    eventually_blocking("no pod knows a leader", || {
        pods.iter().all(|pod| pod.status("/") == "503")
    });
    assert!(pods.iter().all(|pod| pod.status("/ready") == "200"));
    server.restart();
    wait_for_election(&server, &pods);
    eventually_blocking("the leader's work starts for a second term", || {
        let outputs: String = pods.iter().map(|pod| pod.program.output()).collect();
        outputs.matches("is the leader for term").count() >= 2
    });
}

/// A copy of a recipe must compile after running the `cargo add` line at its top.
#[test]
fn the_cargo_add_line_lists_the_crates_that_a_program_uses() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/bin");
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let text = fs::read_to_string(&path).unwrap();
        let added = text
            .lines()
            .find_map(|line| line.strip_prefix("//! cargo add "));
        let added = added.and_then(|line| line.split(" --features").next());
        let added = added
            .map(|crates| crates.replace('-', "_"))
            .unwrap_or_default();
        let added: BTreeSet<&str> = added.split(' ').collect();
        let used = text.lines().filter_map(|line| line.strip_prefix("use "));
        let used = used.filter_map(|path| path.split("::").next());
        let used: BTreeSet<&str> = used.filter(|&name| name != "std").collect();
        assert_eq!(added, used, "{}", path.display());
    }
}

#[test]
fn no_recipe_falls_back_to_a_server_on_its_own_host() {
    for path in [
        env!("CARGO_BIN_EXE_axum_service"),
        env!("CARGO_BIN_EXE_cron_on_many_hosts"),
        env!("CARGO_BIN_EXE_fenced_sqlite"),
        env!("CARGO_BIN_EXE_leader"),
        env!("CARGO_BIN_EXE_long_job"),
        env!("CARGO_BIN_EXE_worker_threads"),
    ] {
        let output = Command::new(path).env_remove("REDIS_URL").output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{path}");
        assert!(stderr.contains("set REDIS_URL"), "{path}: {stderr}");
    }
}
