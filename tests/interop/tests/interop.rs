//! Tests our mutexes against other lock libraries on the same keys, calling each library as its
//! users would. The Python and Node.js libraries are installed into the target directory on first
//! use.

#[path = "../peer.rs"]
mod peer;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::slice;
use std::sync::LazyLock;

use peer::*;
use redlease::Locker;
use testkit::{Server, Servers, eventually, unique_key};

const PACKAGES: &str = include_str!("../peers/package.json");
const REQUIREMENTS: &str = include_str!("../peers/requirements.txt");
const NODE: &str = include_str!("../peers/peers.js");

/// The directory in which the Python and Node.js libraries are installed, at the versions listed in
/// `requirements.txt` and `package.json`.
static INSTALLED: LazyLock<PathBuf> = LazyLock::new(|| {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let folder = target.join("peers");
    let versions = format!("{PACKAGES}{REQUIREMENTS}");
    let done = folder.join("versions");
    if fs::read_to_string(&done).is_ok_and(|installed| installed == versions) {
        return folder;
    }
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder).expect("creating the peers' directory should succeed");
    fs::write(folder.join("package.json"), PACKAGES)
        .expect("writing to the peers' directory should succeed");
    fs::write(folder.join("requirements.txt"), REQUIREMENTS)
        .expect("writing to the peers' directory should succeed");
    run(
        Command::new("npm")
            .args(["install", "--ignore-scripts", "--no-audit", "--no-fund"])
            .current_dir(&folder),
        "apt-get install -y nodejs npm",
    );
    run(
        Command::new("python3")
            .args(["-m", "pip", "install", "--quiet", "--target", "python"])
            .args(["--requirement", "requirements.txt"])
            .current_dir(&folder),
        "apt-get install -y python3-pip",
    );
    fs::write(done, versions).expect("writing to the peers' directory should succeed");
    folder
});

fn run(command: &mut Command, install: &str) {
    match command.output() {
        Ok(Output { status, .. }) if status.success() => {}
        other => panic!("{command:?} failed: {other:?}; if it is not installed, run: {install}"),
    }
}

/// Starts the peer process for a library, connected to the given servers.
type Start = fn(&str, &[Server]) -> Peer;

fn rust(library: &str, servers: &[Server]) -> Peer {
    Peer::start(Command::new(env!("CARGO_BIN_EXE_interop")).args([library, &ports(servers)]))
}

fn python(library: &str, servers: &[Server]) -> Peer {
    Peer::start(
        Command::new("python3")
            .args(["-c", PYTHON, library, &ports(servers)])
            .env("PYTHONPATH", INSTALLED.join("python")),
    )
}

fn node(library: &str, servers: &[Server]) -> Peer {
    let script = INSTALLED.join("peers.js");
    fs::write(&script, NODE).expect("writing to the peers' directory should succeed");
    Peer::start(
        Command::new("node")
            .arg(script)
            .args([library, &ports(servers)]),
    )
}

fn ports(servers: &[Server]) -> String {
    let ports: Vec<_> = servers
        .iter()
        .map(|server| server.port.to_string())
        .collect();
    ports.join(",")
}

/// `prefix` is the string that the library prepends to a lock's name.
async fn shares_locks_with_us(start: Start, library: &str, prefix: &str) {
    let servers = [Server::start()];
    let builder = Locker::builder().prefix(prefix);
    let locker = builder.connect(servers[0].url()).await.unwrap();
    let mut peer = start(library, &servers);
    let key = unique_key();
    assert_mutual_exclusion(&locker.mutex(&key), &key, &mut peer).await;
    assert_release_wakes_us(&locker.mutex(&key), &key, &mut peer).await;
}

/// Checks that the locks also exclude each other on a quorum of three servers.
async fn shares_a_quorum_with_us(start: Start, library: &str, prefix: &str) {
    let servers = Servers::start(3);
    let builder = Locker::builder().prefix(prefix);
    let locker = builder.quorum(servers.urls()).await.unwrap();
    let mut peer = start(library, &servers.0);
    let key = unique_key();
    assert_mutual_exclusion(&locker.mutex(&key), &key, &mut peer).await;
}

#[tokio::test]
async fn rslock_shares_locks_with_us() {
    shares_locks_with_us(rust, "rslock", "").await;
    shares_a_quorum_with_us(rust, "rslock", "").await;
}

#[tokio::test]
async fn async_redis_lock_shares_locks_with_us() {
    shares_locks_with_us(rust, "async-redis-lock", "").await;
}

#[tokio::test]
async fn redis_py_shares_locks_with_us() {
    shares_locks_with_us(python, "redis-py", "").await;
}

#[tokio::test]
async fn pottery_shares_locks_with_us_under_its_prefix() {
    shares_locks_with_us(python, "pottery", "redlock:").await;
    shares_a_quorum_with_us(python, "pottery", "redlock:").await;
}

#[tokio::test]
async fn node_redlock_shares_locks_with_us() {
    shares_locks_with_us(node, "redlock-4", "").await;
    shares_locks_with_us(node, "redlock-5", "").await;
    // Version 5 is skipped on a quorum, because it mistakes the keys that it got in its previous
    // attempt for another holder's.
    shares_a_quorum_with_us(node, "redlock-4", "").await;
}

#[tokio::test]
async fn redis_semaphores_mutex_shares_locks_with_us_under_its_prefix() {
    shares_locks_with_us(node, "redis-semaphore", "mutex:").await;
}

/// python-redis-lock waits for its own signal, which our release does not send. An application can
/// send that signal itself.
#[tokio::test]
async fn python_redis_lock_shares_locks_with_us_but_is_not_woken() {
    let server = Server::start();
    let builder = Locker::builder().prefix("lock:");
    let locker = builder.connect(server.url()).await.unwrap();
    let mut peer = python("python-redis-lock", slice::from_ref(&server));
    let key = unique_key();
    let lock = locker.mutex(&key);

    let guard = lock.lock().await.unwrap();
    assert!(
        !peer.request("try", &key),
        "P1: the peer must not get {key} while we hold it"
    );
    peer.send("lock", &key);
    eventually("the peer is blocked waiting for the lock", || {
        blocked_clients(&server) == 1
    })
    .await;
    guard.unlock().await.unwrap();
    assert_eq!(
        blocked_clients(&server),
        1,
        "the peer should stay blocked, because our release sends it no signal"
    );
    let _: u64 = server.command(&["LPUSH", &format!("lock-signal:{key}"), "1"]);
    assert!(
        peer.read_reply(),
        "the peer should get the lock after the signal"
    );
    assert!(
        lock.try_lock().await.unwrap().is_none(),
        "P1: we must not get {key} while the peer holds it"
    );
    assert!(peer.request("release", &key));
    assert_release_wakes_us(&lock, &key, &mut peer).await;
}

fn blocked_clients(server: &Server) -> u32 {
    let clients: String = server.command(&["INFO", "clients"]);
    let count = clients
        .lines()
        .find_map(|line| line.strip_prefix("blocked_clients:"));
    count
        .expect("INFO should report blocked_clients")
        .parse()
        .expect("blocked_clients should be a number")
}
