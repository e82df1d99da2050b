//! What a process leaves in Redis when it ends, orderly or not.
//!
//! This program runs itself again as such a process: see [`child`].

#![cfg(unix)]

mod common;

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use redlease::{LockGuard, Locker};
use rustix::process::{Pid, Signal, kill_process};
use testkit::{DEADLINE, Server};
use tokio::signal::unix::{SignalKind, signal};

use crate::common::child::child_process;

const URL: &str = "REDLEASE_TEST_URL";
const PART: &str = "REDLEASE_TEST_PART";
/// Longer than the test takes: a key that is gone was released.
const TTL: Duration = Duration::from_secs(600);

/// A locker that no code drops.
static LOCKER: OnceLock<Locker> = OnceLock::new();

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the main of a child process"]
async fn child() {
    let (Ok(url), Ok(part)) = (std::env::var(URL), std::env::var(PART)) else {
        return;
    };
    let mut terminate =
        (part != "unhandled signal").then(|| signal(SignalKind::terminate()).unwrap());
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.connect(url).await.unwrap();
    let guard = locker.mutex("child").ttl(TTL).lock().await.unwrap();
    println!("\nheld");
    match (part.as_str(), &mut terminate) {
        ("exit", _) => std::process::exit(0),
        ("close and exit", _) => {
            locker.close(DEADLINE).await.unwrap();
            std::process::exit(0);
        }
        ("static", _) => {
            let locker = LOCKER.get_or_init(|| locker);
            drop(guard);
            locker.close(DEADLINE).await.unwrap();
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

/// A process that holds the lock `child`.
fn start(server: &Server, part: &str) -> Child {
    let mut child = child_process(module_path!())
        .env(URL, server.url())
        .env(PART, part)
        .stdout(Stdio::piped())
        .spawn()
        .expect("this program runs");
    let mut said = BufReader::new(child.stdout.as_mut().expect("a pipe"));
    let mut line = String::new();
    while line != "held\n" {
        line.clear();
        assert_ne!(said.read_line(&mut line).unwrap(), 0, "{part}: it ended");
    }
    child
}

fn end(mut child: Child) -> ExitStatus {
    // Until it has ended: what it prints has to go somewhere.
    let mut rest = Vec::new();
    let mut said = child.stdout.take().expect("a pipe");
    said.read_to_end(&mut rest).unwrap();
    child.wait().unwrap()
}

fn terminate(child: &Child) {
    kill_process(Pid::from_child(child), Signal::TERM).unwrap();
}

#[test]
fn exit_leaves_the_key_to_its_ttl_and_after_close_it_is_free() {
    let server = Server::start();
    assert!(end(start(&server, "close and exit")).success());
    assert!(!server.exists("child"));
    assert!(end(start(&server, "exit")).success());
    assert!(server.exists("child"));
}

#[test]
fn a_locker_in_a_static_is_flushed_by_close() {
    let server = Server::start();
    assert!(end(start(&server, "static")).success());
    assert!(!server.exists("child"));
}

#[test]
fn a_signal_that_is_handled_frees_the_key_and_one_that_is_not_leaves_it() {
    let server = Server::start();
    let handles = start(&server, "signal");
    terminate(&handles);
    assert!(end(handles).success());
    assert!(!server.exists("child"));
    let dies = start(&server, "unhandled signal");
    terminate(&dies);
    assert!(!end(dies).success());
    assert!(server.exists("child"));
}
