//! Tests for what a process leaves in Redis when it exits, whether gracefully or not.
//!
//! The process under test is a second instance of this test binary. See [`child`].

#![cfg(unix)]

mod common;

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use redlease::{LockGuard, Locker, blocking};
use rustix::process::{Pid, Signal, kill_process};
use testkit::{DEADLINE, Mode, Proxy, Server};
use tokio::signal::unix::{SignalKind, signal};

use crate::common::child::child_process;

const URL: &str = "REDLEASE_TEST_URL";
const SCENARIO: &str = "REDLEASE_TEST_PART";
/// Longer than the test takes, so a key that is gone must have been released.
const TTL: Duration = Duration::from_secs(600);

/// A locker that is never dropped.
static LOCKER: OnceLock<Locker> = OnceLock::new();

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the main of a child process"]
async fn child() {
    let (Ok(url), Ok(scenario)) = (std::env::var(URL), std::env::var(SCENARIO)) else {
        return;
    };
    let mut terminate =
        (scenario != "unhandled signal").then(|| signal(SignalKind::terminate()).unwrap());
    let builder = Locker::builder().command_timeout(DEADLINE);
    let builder = builder.flush_timeout(DEADLINE);
    let locker = builder.connect(url).await.unwrap();
    let guard = locker.mutex("child").ttl(TTL).lock().await.unwrap();
    println!("\nheld");
    match (scenario.as_str(), &mut terminate) {
        ("exit", _) => std::process::exit(0),
        ("close and exit", _) => {
            locker.close(DEADLINE).await.unwrap();
            std::process::exit(0);
        }
        ("drop and exit", _) => {
            drop(guard);
            std::process::exit(0);
        }
        ("static", _) => {
            LOCKER.get_or_init(|| locker);
        }
        ("last handle in a thread", _) => {
            drop(guard);
            thread::spawn(move || drop(locker));
            // Long enough for the thread to start waiting, but shorter than the release takes.
            thread::sleep(Duration::from_millis(20));
        }
        ("thread", _) => {
            let lock = locker.mutex("leader").ttl(TTL);
            let campaign = lock.campaign();
            campaign.elected().await.unwrap();
            let mut watch = blocking::Locker::from(locker).mutex("leader").watch();
            thread::spawn(move || while watch.changed().is_ok() {});
        }
        ("signal", Some(terminate)) => {
            tokio::select! {
                () = work(guard) => {}
                _ = terminate.recv() => {}
            }
            locker.close(DEADLINE).await.unwrap();
        }
        _ => work(guard).await,
    }
}

async fn work(_guard: LockGuard) {
    std::future::pending().await
}

/// Starts a process that holds the lock `child`.
fn start(url: String, scenario: &str) -> Child {
    let mut child = child_process(module_path!())
        .env(URL, url)
        .env(SCENARIO, scenario)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdout_pipe = BufReader::new(child.stdout.as_mut().unwrap());
    let mut line = String::new();
    while line != "held\n" {
        line.clear();
        assert_ne!(
            stdout_pipe.read_line(&mut line).unwrap(),
            0,
            "{scenario}: the child exited before it held the lock"
        );
    }
    child
}

fn wait_for_exit(mut child: Child) -> ExitStatus {
    // Keep reading until the process exits, because its output has to go somewhere.
    let mut rest = Vec::new();
    let mut stdout_pipe = child.stdout.take().unwrap();
    stdout_pipe.read_to_end(&mut rest).unwrap();
    child.wait().unwrap()
}

fn terminate(child: &Child) {
    kill_process(Pid::from_child(child), Signal::TERM).unwrap();
}

#[test]
fn process_exit_leaves_a_held_key_unless_the_locker_was_closed() {
    let server = Server::start();
    assert!(wait_for_exit(start(server.url(), "close and exit")).success());
    assert!(!server.exists("child"));
    assert!(wait_for_exit(start(server.url(), "exit")).success());
    assert!(server.exists("child"));
}

#[test]
fn p12_exit_waits_for_releases_even_if_a_locker_handle_is_still_alive() {
    let server = Server::start();
    // Delay requests, so that a process that does not wait exits before its release gets through.
    let link = Proxy::in_front_of(server.port);
    link.set(Mode::Delay(Duration::from_millis(100)), Mode::Pass);
    for scenario in [
        "thread",
        "last handle in a thread",
        "static",
        "drop and exit",
    ] {
        assert!(
            wait_for_exit(start(link.url(), scenario)).success(),
            "{scenario}"
        );
        let keys = ["child", "leader"];
        assert!(!keys.iter().any(|key| server.exists(key)), "{scenario}");
    }
}

#[test]
fn a_handled_signal_frees_the_key_and_an_unhandled_one_does_not() {
    let server = Server::start();
    let handles = start(server.url(), "signal");
    terminate(&handles);
    assert!(wait_for_exit(handles).success());
    assert!(!server.exists("child"));
    let dies = start(server.url(), "unhandled signal");
    terminate(&dies);
    assert!(!wait_for_exit(dies).success());
    assert!(server.exists("child"));
}

/// Runs the example in `docs/shutting_down.md`.
mod guide {
    use redlease::InMemory;
    use testkit::{eventually, eventually_blocking};
    use tokio::time::sleep;

    use super::{Child, ExitStatus, Pid, Server, Signal, Stdio, child_process, kill_process};

    include!("guide/graceful_shutdown.rs");

    #[test]
    #[ignore = "the main of a child process"]
    fn child() {
        if std::env::var_os(super::SCENARIO).is_some() {
            main().unwrap();
        }
    }

    /// The example's process. Dropping it kills the process, which would otherwise retry forever.
    struct Example(Child);

    impl Example {
        /// Starts the example, and waits until it has run a few jobs.
        fn start(server: &Server) -> Self {
            let mut command = child_process(module_path!());
            command.env(super::SCENARIO, "guide");
            command.env("REDIS_URL", server.url());
            command.stdout(Stdio::null()).stderr(Stdio::null());
            let example = Self(command.spawn().unwrap());
            eventually_blocking("the worker runs jobs", || server.calls("evalsha") > 50);
            example
        }

        fn wait_for_exit(&mut self) -> ExitStatus {
            eventually_blocking("the example exits", || self.0.try_wait().unwrap().is_some());
            self.0.wait().unwrap()
        }
    }

    impl Drop for Example {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    #[test]
    fn the_tested_example_is_the_one_in_the_guide() {
        let example = include_str!("guide/graceful_shutdown.rs");
        let block = format!("```rust,no_run\n{example}```");
        assert!(
            include_str!("../docs/shutting_down.md").contains(&block),
            "copy the example in docs/shutting_down.md to tests/guide/graceful_shutdown.rs"
        );
    }

    #[test]
    fn the_example_exits_cleanly_on_ctrl_c() {
        let server = Server::start();
        let mut example = Example::start(&server);
        kill_process(Pid::from_child(&example.0), Signal::INT).unwrap();
        assert!(example.wait_for_exit().success());
        assert!(!server.exists("lock:outbox"));
    }

    #[test]
    fn the_example_exits_with_an_error_if_redis_refuses_the_lock() {
        let server = Server::start();
        let mut example = Example::start(&server);
        server.command::<()>(&["HSET", "data", "field", "value"]);
        server.command::<()>(&["RENAME", "data", "lock:outbox"]);
        assert!(!example.wait_for_exit().success());
    }

    #[tokio::test(start_paused = true)]
    async fn the_worker_resumes_after_an_outage_that_outlasts_the_outage_limit() {
        let store = InMemory::new();
        let lock = store.locker().mutex("lock:outbox");
        // The example's job is empty, so the worker would keep the paused clock from advancing if
        // it could acquire the lock.
        store.steal("lock:outbox");
        let stop = CancellationToken::new();
        let worker = tokio::spawn(worker(lock.clone(), stop.clone()));
        for is_available in [true, false, true] {
            store.set_available(is_available);
            sleep(Duration::from_secs(60)).await;
        }
        let waiting = lock.holders().await.unwrap().waiting;
        assert_eq!(waiting, 1, "the worker must be waiting for the lock again");
        stop.cancel();
        eventually("the worker stops", || worker.is_finished()).await;
        worker.await.unwrap().unwrap();
    }
}
