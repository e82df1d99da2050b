//! A program that has a `log` logger instead of a `tracing` subscriber. It runs as a child process,
//! because `tracing` stops writing to `log` once any subscriber has been installed.

use std::collections::BTreeSet;
use std::time::Duration;
use std::{env, thread};

use log::{Log, Metadata, Record};
use redis::Value;
use redlease::{Locker, blocking};
use testkit::{DEADLINE, Server, eventually};
use tokio::time::timeout;

use crate::common::child::child_process;

/// Long enough for `still_waiting`, which is due within a heartbeat or two after 5 s.
const LONG_WAIT: Duration = Duration::from_secs(8);
const ON_WATCHDOG: &str = "the logger was called on the watchdog's thread";

const WARN: &str = "lease_lost";
const INFO: &str = "lease_lost still_waiting";
const DEBUG: &str = "lease_lost still_waiting waiting connection_opened lock_acquired lock_refused \
                     lease_renewed lock_released";

/// The lines that the child has logged.
static LINES: parking_lot::Mutex<String> = parking_lot::Mutex::new(String::new());

/// Wraps `env_logger` to see what it logs, and on which threads it is called.
struct Observed(env_logger::Logger);

impl Log for Observed {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        if metadata.target() == "redlease" && thread::current().name() == Some("redlease") {
            eprintln!("{ON_WATCHDOG}");
        }
        self.0.enabled(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        self.0.log(record);
        *LINES.lock() += &format!("{}\n", record.args());
    }

    fn flush(&self) {}
}

fn events_in(log: &str) -> BTreeSet<&str> {
    let fields = log.split(" event=\"").skip(1);
    fields.filter_map(|rest| rest.split('"').next()).collect()
}

#[tokio::test]
#[ignore = "the main of a child process"]
async fn child() {
    let [Ok(url), Ok(key), Ok(api), Ok(events)] = ["URL", "KEY", "API", "EVENTS"].map(env::var)
    else {
        return;
    };
    let logger = env_logger::Logger::from_default_env();
    log::set_max_level(logger.filter());
    log::set_boxed_logger(Box::new(Observed(logger))).unwrap();

    let builder = || Locker::builder().command_timeout(DEADLINE);
    let locker = builder().connect(&url).await.unwrap();
    let lock = locker.mutex(&key);
    // Only one call may wait for `key`, because any wait of 50 ms can cause a lookup.
    let guard = lock.try_lock().await.unwrap().unwrap();
    let other = builder().connect(&url).await.unwrap();
    assert!(other.mutex(&key).try_lock().await.unwrap().is_none());
    // The outcome is ignored, because the last request of a wait can time out on a busy machine.
    if api == "blocking" {
        let lock = blocking::Locker::from(other).mutex(&key);
        let waiting = tokio::task::spawn_blocking(move || lock.try_lock_for(LONG_WAIT));
        drop(waiting.await.unwrap());
    } else {
        drop(other.mutex(&key).try_lock_for(LONG_WAIT).await);
    }
    lock.force_release().await.unwrap();
    timeout(DEADLINE, guard.lost().cancelled()).await.unwrap();
    drop(guard);
    let free = locker.mutex(format!("{key}:free"));
    free.lock().await.unwrap().unlock().await.unwrap();

    let expected = events.split_whitespace().collect();
    eventually("the expected events are logged", || {
        events_in(&LINES.lock()).is_superset(&expected)
    })
    .await;
}

/// Counts the requests for the holder of `key`. No other script reads the whole queue.
fn holder_lookups(server: &Server, key: &str) -> usize {
    // The number of fields in an entry depends on the version.
    let entries: Vec<Vec<Value>> = server.command(&["SLOWLOG", "GET", "100000"]);
    let words = |entry: &Vec<Value>| redis::from_redis_value_ref::<Vec<String>>(&entry[3]).unwrap();
    let lookup = ["ZRANGE", &format!("{{{key}}}:lock-queue"), "0", "-1"];
    entries.iter().filter(|it| words(it) == lookup).count()
}

#[test]
fn env_logger_gets_the_events_in_its_filter_and_the_others_cost_no_request() {
    let server = Server::with(&[
        "--slowlog-log-slower-than",
        "0",
        "--slowlog-max-len",
        "100000",
    ]);
    let check = |api: &str, filter: &str, events: &str, lookups: usize| {
        // The line break must be escaped for a logger too.
        let key = format!("{api}\n{filter}");
        let output = child_process(module_path!())
            .envs([("URL", &*server.url()), ("KEY", &key), ("API", api)])
            .envs([("RUST_LOG", filter), ("EVENTS", events)])
            .output()
            .unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{key:?}: {log}");
        assert!(!log.contains(ON_WATCHDOG), "P4: {key:?}: {ON_WATCHDOG}");
        assert!(
            log.lines().all(|line| events_in(line).len() == 1),
            "{key:?}: each line should be one event: {log}"
        );
        assert_eq!(
            holder_lookups(&server, &key),
            lookups,
            "lookups for {key:?}"
        );
    };
    thread::scope(|scope| {
        for api in ["async", "blocking"] {
            scope.spawn(|| check(api, "redlease=debug", DEBUG, 2));
            scope.spawn(|| check(api, "info,myapp=debug", INFO, 1));
            scope.spawn(|| check(api, "warn,myapp=debug", WARN, 0));
            scope.spawn(|| check(api, "myapp=debug", "", 0));
        }
    });
}
