//! Runs a third-party lock library in a separate process, and checks how its locks interact with
//! ours on the same key.

#![allow(dead_code, unreachable_pub, reason = "each test file uses its part")]

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use redlease::Lock;
use testkit::DEADLINE;
use tokio::time::timeout;

/// The peer script for the Python libraries: redis-py, python-redis-lock and pottery.
pub const PYTHON: &str = include_str!("peers.py");

/// How many times to measure the delay between a peer's release and our waiter acquiring the lock.
const ROUNDS: usize = 5;

/// Shorter than the delay for a waiter that Redis does not notify of the release, which polls every
/// 200 ms.
const MAX_WAKE_DELAY: Duration = Duration::from_millis(100);

/// A child process that reads one command per line, consisting of `try`, `lock` or `release` and a
/// key, and replies with `true` or `false`. It is killed on drop.
pub struct Peer {
    child: Child,
    commands: ChildStdin,
    replies: BufReader<ChildStdout>,
}

impl Peer {
    pub fn start(command: &mut Command) -> Self {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("{command:?}: {error}"));
        Self {
            commands: child.stdin.take().unwrap(),
            replies: BufReader::new(child.stdout.take().unwrap()),
            child,
        }
    }

    pub fn send(&mut self, word: &str, key: &str) {
        writeln!(self.commands, "{word} {key}")
            .expect("writing a command to the peer should succeed");
    }

    pub fn read_reply(&mut self) -> bool {
        let mut line = String::new();
        self.replies
            .read_line(&mut line)
            .expect("reading the peer's reply should succeed");
        match line.trim() {
            "true" => true,
            "false" => false,
            other => panic!("the peer should reply true or false, but may have exited: {other:?}"),
        }
    }

    pub fn request(&mut self, word: &str, key: &str) -> bool {
        self.send(word, key);
        self.read_reply()
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Asserts that our lock and the peer's exclude each other while they are held, and no longer.
pub async fn assert_mutual_exclusion(lock: &Lock, key: &str, peer: &mut Peer) {
    let guard = lock.lock().await.unwrap();
    assert!(
        !peer.request("try", key),
        "P1: the peer must not get {key} while we hold it"
    );
    peer.send("lock", key);
    guard.unlock().await.unwrap();
    assert!(
        peer.read_reply(),
        "the peer should get the lock after our release"
    );
    assert!(
        lock.try_lock().await.unwrap().is_none(),
        "P1: we must not get {key} while the peer holds it"
    );
    assert!(peer.request("release", key));
    // If the release had no effect, the peer's key would not expire for a minute.
    let guard = timeout(DEADLINE, lock.lock()).await;
    let guard = guard
        .expect("we should get the lock after the peer's release")
        .unwrap();
    guard.unlock().await.unwrap();
}

/// Asserts that the peer's release wakes our waiter, so that it does not have to poll.
pub async fn assert_release_wakes_us(lock: &Lock, key: &str, peer: &mut Peer) {
    let mut waits = Vec::new();
    for _ in 0..ROUNDS {
        assert!(
            peer.request("try", key),
            "the peer should get the free lock {key}"
        );
        waits.push(measure_wake_delay(lock, key, peer).await);
    }
    // Use the fastest round, because a busy machine can only make a round slower.
    let fastest = waits.iter().min().unwrap();
    assert!(
        *fastest < MAX_WAKE_DELAY,
        "the peer's release should wake us promptly, but took {waits:?}"
    );
}

/// Has the peer release the key while we are waiting for it, and returns how long it then took us
/// to acquire the lock.
async fn measure_wake_delay(lock: &Lock, key: &str, peer: &mut Peer) -> Duration {
    let waiter = tokio::spawn({
        let lock = lock.clone();
        async move { lock.lock().await }
    });
    let until = Instant::now() + DEADLINE;
    while lock.holders().await.unwrap().waiting == 0 {
        assert!(
            Instant::now() < until,
            "P1: our acquire must queue while the peer holds {key}"
        );
    }
    let start = Instant::now();
    assert!(peer.request("release", key));
    let guard = timeout(DEADLINE, waiter).await;
    let guard = guard
        .expect("we should get the lock after the peer's release")
        .unwrap()
        .unwrap();
    let waited = start.elapsed();
    guard.unlock().await.unwrap();
    waited
}
