//! Runs each recipe and checks that it does what its documentation says.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::thread;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use testkit::{DEADLINE, Server, eventually_blocking};

/// A running program. Dropping it kills the program and any processes it started.
struct Program {
    child: Child,
    /// The file that receives its stdout and stderr.
    output: PathBuf,
}

impl Program {
    fn start(path: &str, server: &Server, arguments: &[&str]) -> Self {
        let name = Path::new(path).file_name().expect("a program's name");
        let output = server.folder().join(name);
        let file = File::create(&output).expect("a file");
        let mut command = Command::new(path);
        command.args(arguments).process_group(0);
        command
            .env("REDIS_URL", server.url())
            .env("RUST_BACKTRACE", "0");
        command
            .stdout(file.try_clone().expect("a file"))
            .stderr(file);
        let child = command.spawn().expect("a program");
        Self { child, output }
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.output).expect("what it printed")
    }

    /// Waits for the program to exit.
    fn end(&mut self) -> ExitStatus {
        let mut status = None;
        eventually_blocking("the program ends", || {
            status = self.child.try_wait().expect("our own child");
            status.is_some()
        });
        status.expect("it has ended")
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
fn axum_service_refuses_waits_and_finishes_its_requests() {
    let result = "requests for a busy customer failed or waited, and shutdown let them finish";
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
    kill_process(program.pid(), Signal::INT).expect("our own child");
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
    let path = env!("CARGO_BIN_EXE_axum_service");
    let program = Program::start(path, server, &["127.0.0.1:0"]);
    let mut address = None;
    eventually_blocking("the service listens", || {
        let output = program.output();
        let line = output
            .lines()
            .find_map(|line| line.strip_prefix("listening on "));
        address = line.map(str::to_owned);
        address.is_some()
    });
    (program, address.expect("it listens"))
}

fn send_request(address: &str, path: &str) -> TcpStream {
    let mut connection = TcpStream::connect(address).expect("a connection");
    connection
        .set_read_timeout(Some(DEADLINE))
        .expect("a limit");
    let request = format!("POST {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).expect("a request");
    connection
}

/// Sends a request to `axum_service`, and returns the status of the response.
fn charge(address: &str, path: &str) -> String {
    let mut connection = send_request(address, path);
    let mut answer = String::new();
    connection.read_to_string(&mut answer).expect("an answer");
    answer.split(' ').nth(1).expect("a status").to_owned()
}

/// Requests a charge, and closes the connection while the database is committing it.
fn disconnect_during_commit(program: &Program, address: &str, customer: u32) {
    let connection = send_request(address, &format!("/charge/{customer}"));
    let committing = format!("charging customer {customer}\n");
    eventually_blocking("the commit starts", || {
        program.output().contains(&committing)
    });
    drop(connection);
}

#[test]
fn axum_service_charges_once_if_a_client_disconnects_and_retries() {
    let server = Server::start();
    let (program, address) = axum_service(&server);
    for customer in 1..=5 {
        disconnect_during_commit(&program, &address, customer);
        assert_eq!(
            charge(&address, &format!("/charge/{customer}?wait=60")),
            "200"
        );
    }
    let output = program.output();
    assert_eq!(output.matches("charged customer").count(), 5, "{output}");
}

#[test]
fn axum_service_finishes_the_charge_of_a_disconnected_client_before_it_exits() {
    let server = Server::start();
    let (mut program, address) = axum_service(&server);
    disconnect_during_commit(&program, &address, 7);
    kill_process(program.pid(), Signal::TERM).expect("our own child");
    let status = program.end();
    let output = program.output();
    assert!(status.success(), "{output}");
    assert!(output.contains("charged customer 7"), "{output}");
    assert!(!server.exists("lock:recipes:customer:7"));
}

#[test]
fn axum_service_survives_an_outage_and_shuts_down_gracefully() {
    let mut server = Server::start();
    let (mut program, address) = axum_service(&server);
    assert_eq!(charge(&address, "/charge/7"), "200");
    server.kill();
    assert_eq!(charge(&address, "/charge/7"), "503");
    server.restart();
    eventually_blocking("Redis is back", || charge(&address, "/charge/7") == "200");

    // Another process holds the customer's lock when the service receives SIGTERM.
    let key = "lock:recipes:customer:7";
    server.command::<()>(&["SET", key, "somebody else"]);
    let waiting = thread::spawn(move || charge(&address, "/charge/7?wait=60"));
    eventually_blocking("a request waits", || {
        server.exists("{lock:recipes:customer:7}:lock-queue")
    });
    kill_process(program.pid(), Signal::TERM).expect("our own child");
    server.command::<()>(&["DEL", key]);
    assert_eq!(waiting.join().expect("an answer"), "200");
    let status = program.end();
    assert!(status.success(), "{}", program.output());
    assert!(!server.exists(key));
}

/// A copy of a recipe must compile after running the `cargo add` line at its top.
#[test]
fn the_cargo_add_line_lists_the_crates_that_a_program_uses() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/bin");
    for entry in fs::read_dir(folder).expect("the programs") {
        let path = entry.expect("an entry").path();
        let text = fs::read_to_string(&path).expect("a program");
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
