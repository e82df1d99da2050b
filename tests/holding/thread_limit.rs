//! A process that cannot start another thread gets an error that says so, and nothing panics.

#![cfg(target_os = "linux")]

use std::assert_matches;
use std::convert::Infallible;
use std::error::Error as _;
use std::time::Duration;
use std::{env, fs, thread};

use redlease::{Credentials, Error, Locker, blocking};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use testkit::{DEADLINE, Sentinels, Server};

use crate::common::child::child_process;

/// The stack size of the child's threads. `RLIMIT_NPROC` does not apply to root, so the child
/// instead limits its address space until there is no room for another stack.
const STACK: u64 = 1 << 30;

#[test]
fn resolving_a_host_name_without_a_thread_is_an_error() {
    let server = Server::start();
    run_child(&format!("redis://localhost:{}", server.port), "");
}

#[test]
fn resolving_a_sentinel_without_a_thread_is_an_error() {
    let sentinels = Sentinels::start();
    let url = testkit::bare(&sentinels.urls()[0])
        .replace("redis://127.0.0.1", "redis+sentinel://localhost");
    run_child(&format!("{}/mymaster", url.trim_end_matches('/')), "");
}

#[test]
fn calling_a_provider_without_a_thread_is_an_error() {
    let server = Server::with(&["--requirepass", "word"]);
    run_child(&server.url(), "word");
}

#[cfg(feature = "tls")]
#[test]
fn loading_root_certificates_without_a_thread_is_an_error() {
    let server = Server::start();
    run_child(&server.url().replace("redis:", "rediss:"), "");
}

fn run_child(url: &str, password: &str) {
    let mut child = child_process(module_path!());
    child.env("URL", url).env("PASSWORD", password);
    child.env("RUST_MIN_STACK", STACK.to_string());
    let output = child.env("RUST_BACKTRACE", "0").output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    let panics = stderr.matches("panicked at").count();
    assert!(
        output.status.success() && panics == 0,
        "the child should succeed without any panic: {stderr}"
    );
}

#[tokio::test]
#[ignore = "the main function of a child process"]
async fn child() {
    let (url, password) = (env::var("URL").unwrap(), env::var("PASSWORD").unwrap());
    let mut builder = Locker::builder();
    if !password.is_empty() {
        let credentials = Credentials::new(password);
        let provide = move || std::future::ready(Ok::<_, Infallible>(credentials.clone()));
        builder = builder.credentials(provide);
    }
    let unlimited = getrlimit(Resource::As);
    leave_room_for_threads(0);
    assert_no_locker_can_start(&url).await;

    // The watchdog takes this thread.
    leave_room_for_threads(1);
    let lock = builder.connect_lazily(&url).unwrap().mutex("k");
    assert!(thread::Builder::new().spawn(|| ()).is_err());

    let impatient = lock.clone().outage_limit(Duration::from_secs(1));
    let error = impatient
        .lock()
        .await
        .expect_err("connecting should need a thread");
    assert_matches!(error, Error::Unavailable { .. });
    let source = error.source().unwrap().to_string();
    assert!(source.contains("cannot start a thread"), "{source}");
    // The source of an error about sentinels lists a cause for each of them.
    if !url.contains("sentinel") {
        let message = error.to_string();
        assert!(message.contains("cannot start a thread"), "{message}");
    }

    // The server in the TLS case does not support TLS, so that case cannot test recovery.
    if !url.starts_with("rediss") {
        setrlimit(Resource::As, unlimited).unwrap();
        let guard = lock.outage_limit(DEADLINE).lock().await.unwrap();
        guard.unlock().await.unwrap();
    }
}

async fn assert_no_locker_can_start(url: &str) {
    for outcome in [
        Locker::connect(url).await.map(drop),
        Locker::builder().connect_lazily(url).map(drop),
        Locker::builder().in_memory().map(drop),
        blocking::Locker::connect(url).map(drop),
    ] {
        let error = outcome.expect_err("the watchdog should need a thread");
        assert_matches!(error, Error::Unavailable { .. });
        let message = error.to_string();
        assert!(message.contains("cannot start a thread"), "{message}");
    }
}

fn leave_room_for_threads(count: u64) {
    let limit = Rlimit {
        current: Some(address_space_in_use() + STACK * count + STACK * 3 / 4),
        ..getrlimit(Resource::As)
    };
    setrlimit(Resource::As, limit).unwrap();
}

fn address_space_in_use() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let size = status.lines().find_map(|line| line.strip_prefix("VmSize:"));
    let kibibytes = size.unwrap().trim_end_matches("kB").trim();
    kibibytes.parse::<u64>().unwrap() * 1024
}
