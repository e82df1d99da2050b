//! Observes the keys on a server, over a direct connection that bypasses the proxies and their
//! faults.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::history::{MS, key, now};
use crate::primitive::{Keys, LIMIT, MAX_WEIGHT, Primitive, scaled};
use crate::server::connect;

const POLL_INTERVAL: Duration = Duration::from_millis(4);
/// If a busy machine makes two observations further apart than this, the state between them is
/// unknown.
pub const LONGEST_GAP: u64 = 25 * MS;

/// Consecutive observations that found the same value in a key.
#[derive(Clone, Debug)]
pub struct ValueRun {
    /// For a mutex, its value, or `None` if the key does not exist. For a shared lock, `None` if
    /// any waiter would fit.
    pub value: Option<String>,
    /// The value of each holder of a shared lock, and its lease's expiry, computed like `expires`.
    pub shared: Vec<(String, u64)>,
    /// Timestamps taken before and after the first observation.
    pub first: (u64, u64),
    /// A timestamp taken before the last observation.
    pub last: u64,
    /// The latest time at which the key can expire, as of the last observation.
    pub expires: u64,
    /// Whether the preceding observation succeeded, was recent, and saw a different value.
    pub is_change: bool,
}

impl ValueRun {
    /// Returns `true` if the key contained `value`.
    pub fn has(&self, value: &str) -> bool {
        self.value.as_deref() == Some(value) || self.shared.iter().any(|(one, _)| one == value)
    }
}

/// The state of the keys at one instant.
pub struct Snapshot {
    pub seen: Vec<Seen>,
    /// Whether the previous snapshot came from another server, in which case a difference may not
    /// be a recent change.
    pub server_changed: bool,
}

/// A source of snapshots for some keys.
pub trait View: Send + 'static {
    /// Returns the contents of the keys, or `None` if they could not be read.
    fn snapshot(&mut self) -> Option<Snapshot>;
}

/// Watches one server or one key, so that a frozen server only blocks its own observer.
pub struct Observer {
    runs: Arc<Mutex<Vec<Vec<ValueRun>>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Observer {
    /// Watches all keys on whichever server `port` currently refers to.
    pub fn of_server(port: Arc<AtomicU16>, keys: Keys) -> Self {
        Self::start(OneServer {
            port,
            keys,
            connection: None,
            connected_to: 0,
        })
    }

    pub fn start(mut view: impl View) -> Self {
        let runs = Arc::new(Mutex::new(Vec::new()));
        let stop = Arc::new(AtomicBool::new(false));
        let (all, stopped) = (Arc::clone(&runs), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            let mut is_blind = true;
            let mut previous = 0;
            while !stopped.load(Ordering::Relaxed) {
                std::thread::sleep(POLL_INTERVAL);
                let before = now();
                let snapshot = view.snapshot();
                let after = now();
                is_blind |= after - previous > LONGEST_GAP;
                previous = before;
                match (snapshot, all.lock()) {
                    (
                        Some(Snapshot {
                            seen,
                            server_changed,
                        }),
                        Ok(mut runs),
                    ) => {
                        is_blind |= server_changed;
                        runs.resize(seen.len(), Vec::new());
                        for (runs, seen) in runs.iter_mut().zip(seen) {
                            record_snapshot(runs, seen, (before, after), is_blind);
                        }
                        is_blind = false;
                    }
                    _ => is_blind = true,
                }
            }
        });
        Self {
            runs,
            stop,
            thread: Some(thread),
        }
    }

    /// Stops observing, and returns the runs of each watched key.
    pub fn finish(mut self) -> Vec<Vec<ValueRun>> {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        self.runs
            .lock()
            .map(|runs| runs.clone())
            .unwrap_or_default()
    }
}

/// The observed contents of a key.
pub enum Seen {
    /// The value of a mutex, and its TTL in milliseconds.
    Plain(Option<Vec<u8>>, i64),
    /// The value, remaining lease time and weight of each holder of a shared lock.
    Shared(Vec<(String, i64, u64)>),
}

/// Returns the commands that read a key of this primitive. For a shared lock, they must run
/// atomically.
pub fn read_commands(primitive: Primitive, index: usize) -> Vec<Vec<String>> {
    let key = key(index);
    let words = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect();
    match primitive.is_shared() {
        false => vec![words(&["GET", &key]), words(&["PTTL", &key])],
        true => vec![
            words(&["TIME"]),
            words(&["ZRANGE", &key, "0", "-1", "WITHSCORES"]),
            words(&["HGETALL", &format!("{{{key}}}:lock-weights")]),
        ],
    }
}

impl Seen {
    /// Parses the replies to `read_commands`.
    pub fn read(primitive: Primitive, answers: &[redis::Value]) -> redis::RedisResult<Self> {
        let answers = answers.to_vec();
        if !primitive.is_shared() {
            let (value, ttl) = redis::from_redis_value(redis::Value::Array(answers))?;
            return Ok(Self::Plain(value, ttl));
        }
        type Answers = ((i64, i64), Vec<(String, f64)>, HashMap<String, u64>);
        let ((seconds, micros), members, weights): Answers =
            redis::from_redis_value(redis::Value::Array(answers))?;
        let now = seconds * 1000 + micros / 1000;
        let holders = members.into_iter().map(|(value, end)| {
            let more = weights.get(&value).copied().unwrap_or(0);
            (value, end as i64 - now, 1 + more)
        });
        // An expired lease does not count as a holder, even if it has not been removed yet.
        Ok(Self::Shared(
            holders.filter(|&(_, left, _)| left > 0).collect(),
        ))
    }

    /// Returns the `value`, `shared` and `expires` fields for a run.
    fn summary(self, after: u64) -> (Option<String>, Vec<(String, u64)>, u64) {
        let expires = |ttl: i64| after + (ttl.max(0) as u64 + 1) * MS;
        match self {
            Self::Plain(value, ttl) => {
                let value = value.map(|value| String::from_utf8_lossy(&value).into_owned());
                (value, Vec::new(), expires(ttl))
            }
            Self::Shared(holders) => {
                let used: u64 = holders.iter().map(|&(_, _, weight)| weight).sum();
                let is_semaphore = holders
                    .iter()
                    .any(|(value, ..)| value.starts_with("permit:"));
                let is_free =
                    used == 0 || is_semaphore && used + scaled(MAX_WEIGHT) <= scaled(LIMIT);
                let shared = holders.into_iter();
                let mut shared: Vec<_> = shared.map(|(v, left, _)| (v, expires(left))).collect();
                shared.sort_unstable();
                ((!is_free).then(String::new), shared, 0)
            }
        }
    }
}

struct OneServer {
    port: Arc<AtomicU16>,
    keys: Keys,
    connection: Option<redis::Connection>,
    connected_to: u16,
}

impl View for OneServer {
    fn snapshot(&mut self) -> Option<Snapshot> {
        let target = self.port.load(Ordering::SeqCst);
        let server_changed = self.connected_to != target;
        if server_changed {
            self.connection = None;
        }
        if self.connection.is_none() {
            self.connected_to = target;
            self.connection = connect(target).ok();
        }
        match snapshot(self.connection.as_mut()?, &self.keys) {
            Ok(seen) => Some(Snapshot {
                seen,
                server_changed,
            }),
            Err(_) => {
                self.connection = None;
                None
            }
        }
    }
}

fn snapshot(connection: &mut redis::Connection, keys: &Keys) -> redis::RedisResult<Vec<Seen>> {
    let mut pipe = redis::pipe();
    pipe.atomic();
    let mut counts = Vec::new();
    for (index, &primitive) in keys.iter().enumerate() {
        let read_commands = read_commands(primitive, index);
        counts.push((primitive, read_commands.len()));
        for words in read_commands {
            pipe.cmd(&words[0]).arg(&words[1..]);
        }
    }
    let answers: Vec<redis::Value> = pipe.query(connection)?;
    let mut rest = &answers[..];
    let mut seen = Vec::new();
    for (primitive, count) in counts {
        let (answers, others) = rest.split_at(count);
        seen.push(Seen::read(primitive, answers)?);
        rest = others;
    }
    Ok(seen)
}

fn record_snapshot(
    runs: &mut Vec<ValueRun>,
    seen: Seen,
    (before, after): (u64, u64),
    was_blind: bool,
) {
    let (value, shared, expires) = seen.summary(after);
    let is_same = |run: &ValueRun| {
        let (old, new) = (run.shared.iter(), shared.iter());
        run.value == value && old.map(|(value, _)| value).eq(new.map(|(value, _)| value))
    };
    if let Some(run) = runs.last_mut()
        && is_same(run)
        && !was_blind
    {
        run.last = before;
        run.expires = expires;
        run.shared = shared;
        return;
    }
    runs.push(ValueRun {
        value,
        shared,
        first: (before, after),
        last: before,
        expires,
        is_change: !was_blind,
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> redis::Value {
        redis::Value::BulkString(text.as_bytes().to_vec())
    }

    fn texts(all: &[&str]) -> redis::Value {
        redis::Value::Array(all.iter().map(|one| text(one)).collect())
    }

    /// Takes the snapshot at 5.7 s on the server's clock.
    fn summary(members: &[&str], weights: &[&str]) -> (bool, Vec<(String, u64)>) {
        let answers = [texts(&["5", "700999"]), texts(members), texts(weights)];
        let seen = Seen::read(Primitive::Permits, &answers).unwrap();
        let (value, shared, _) = seen.summary(100 * MS);
        (value.is_none(), shared)
    }

    #[test]
    fn shared_holders_are_observed_with_their_expiry_times() {
        let (is_free, shared) = summary(&["reader:b", "5900", "reader:a", "5800"], &[]);
        let ends = [("reader:a", 201 * MS), ("reader:b", 301 * MS)];
        assert_eq!(shared, ends.map(|(value, end)| (value.to_owned(), end)));
        assert!(!is_free);
    }

    #[test]
    fn an_expired_lease_does_not_count_as_a_holder() {
        assert_eq!(summary(&["reader:a", "5700"], &[]), (true, Vec::new()));
        assert_eq!(summary(&[], &[]), (true, Vec::new()));
    }

    #[test]
    fn a_semaphore_counts_as_free_if_the_largest_request_fits() {
        let one = ["permit:a", "5800"];
        assert!(summary(&one, &[]).0);
        assert!(!summary(&one, &["permit:a", "1", "", "1"]).0);
        // The weight of a holder that has left does not count.
        assert!(summary(&one, &["permit:b", "2", "", "2"]).0);
    }

    #[test]
    fn a_mutex_is_observed_with_its_value_and_expiry() {
        let answers = [text("v"), redis::Value::Int(30)];
        let seen = Seen::read(Primitive::Mutex, &answers).unwrap();
        let summary = seen.summary(100 * MS);
        assert_eq!(summary, (Some("v".to_owned()), Vec::new(), 131 * MS));
    }
}
