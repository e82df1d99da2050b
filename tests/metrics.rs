//! Tests for the metrics, as they are exported to Prometheus.

#![cfg(feature = "metrics")]

mod common;

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use redlease::{InMemory, Locker, blocking};
use testkit::*;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{sleep, timeout};

use crate::common::waiters::*;

const RENEWED: &str = "redlease_renewals_total{outcome=\"renewed\"}";
const UNANSWERED: &str = "redlease_renewals_total{outcome=\"unanswered\"}";

static PROMETHEUS: LazyLock<PrometheusHandle> = LazyLock::new(|| {
    let builder = PrometheusBuilder::new().set_buckets(&[0.1, 1.0]).unwrap();
    builder.install_recorder().unwrap()
});

/// Metrics are global to the process, so the tests run one at a time.
async fn serial() -> MutexGuard<'static, ()> {
    static SERIAL: Mutex<()> = Mutex::const_new(());
    LazyLock::force(&PROMETHEUS);
    SERIAL.lock().await
}

/// Returns the value of the metric with this name and these labels, or zero if it does not exist
/// yet.
fn metric_value(name: &str) -> f64 {
    value_in(&PROMETHEUS, name).unwrap_or(0.0)
}

fn value_in(metrics: &PrometheusHandle, name: &str) -> Option<f64> {
    let text = metrics.render();
    let mut lines = text.lines().filter_map(|line| line.rsplit_once(' '));
    let (_, value) = lines.find(|(known, _)| *known == name)?;
    Some(value.parse().unwrap())
}

/// Waits until a metric has increased from `before` by `by`.
async fn until_increased(name: &str, before: f64, by: f64) {
    let expected = before + by;
    let what = format!("{name} is {expected}");
    eventually(&what, || metric_value(name) == expected).await;
}

/// Returns a locker that has series for its servers. It never connects to them.
fn unconnected_quorum() -> Locker {
    let urls = [1, 2, 3].map(|port| format!("redis://user:secret@127.0.0.1:{port}/"));
    Locker::builder().quorum_lazily(urls).unwrap()
}

/// Returns the name of the series that counts the failures of the server on this port.
fn server_failures(port: u16) -> String {
    format!("redlease_server_failures_total{{server=\"127.0.0.1:{port}\"}}")
}

/// Checks a lock's metrics from the acquire to the release. Both APIs must report the same values.
async fn check_lifecycle_metrics(locker: &Locker) {
    const NAMES: [&str; 5] = [
        "redlease_acquired_total{kind=\"mutex\"}",
        "redlease_wait_seconds_count{kind=\"mutex\"}",
        "redlease_hold_seconds_count{kind=\"mutex\"}",
        "redlease_refused_total{kind=\"mutex\"}",
        "redlease_failed_total{kind=\"mutex\"}",
    ];
    const HELD: &str = "redlease_held{kind=\"mutex\"}";
    const WAITING: &str = "redlease_waiting{kind=\"mutex\"}";
    let before = NAMES.map(metric_value);
    let increased_by = |by: [f64; 5]| {
        let after: Vec<f64> = before
            .iter()
            .zip(by)
            .map(|(before, by)| before + by)
            .collect();
        eventually("the counters have the expected values", move || {
            NAMES.map(metric_value) == *after
        })
    };
    let lock = locker.mutex(unique_key());
    let guard = lock.lock().await.unwrap();
    increased_by([1.0, 1.0, 0.0, 0.0, 0.0]).await;
    until_increased(HELD, 0.0, 1.0).await;
    assert!(lock.try_lock().await.unwrap().is_none());
    let waiter = wait_for(&lock);
    until_increased(WAITING, 0.0, 1.0).await;
    waiter.abort();
    until_increased(WAITING, 0.0, 0.0).await;
    drop(guard);
    until_increased(HELD, 0.0, 0.0).await;
    increased_by([1.0, 1.0, 1.0, 1.0, 0.0]).await;

    let twin = blocking::Locker::from(locker.clone()).mutex(unique_key());
    let cycle = move || {
        let guard = twin.lock().unwrap();
        assert!(twin.try_lock().unwrap().is_none());
        guard.unlock().unwrap();
        assert!(twin.clone().ttl(Duration::ZERO).lock().is_err());
    };
    tokio::task::spawn_blocking(cycle).await.unwrap();
    increased_by([2.0, 2.0, 2.0, 2.0, 1.0]).await;
    until_increased(HELD, 0.0, 0.0).await;
    until_increased(WAITING, 0.0, 0.0).await;
}

/// Checks the metrics that the background thread records.
async fn renew_and_lose(server: &Server, locker: &Locker) {
    const REMOVED: &str = "redlease_lost_total{reason=\"removed\"}";
    let (renewed, unanswered, removed) = (
        metric_value(RENEWED),
        metric_value(UNANSWERED),
        metric_value(REMOVED),
    );
    let often = locker
        .mutex(unique_key())
        .renew_every(Duration::from_millis(50));
    let guard = often.lock().await.unwrap();
    eventually("two renewals are counted", || {
        metric_value(RENEWED) >= renewed + 2.0
    })
    .await;
    assert!(metric_value("redlease_renewal_seconds_count") >= 2.0);
    server.freeze();
    eventually("an unanswered renewal is counted", || {
        metric_value(UNANSWERED) > unanswered
    })
    .await;
    server.thaw();
    let () = server.command(&["DEL", often.key()]);
    within(
        DEADLINE,
        "the guard notices the loss",
        guard.lost().cancelled(),
    )
    .await;
    until_increased(REMOVED, removed, 1.0).await;
}

/// Causes a replica shortfall, since the server has no replica.
async fn miss_a_replica(server: &Server) {
    const SHORTFALLS: &str = "redlease_replica_shortfalls_total";
    let before = metric_value(SHORTFALLS);
    let builder = Locker::builder().wait_for_replicas(1);
    let locker = builder.connect(server.url()).await.unwrap();
    let once = locker.mutex(unique_key()).outage_limit(Duration::ZERO);
    once.lock().await.unwrap_err();
    eventually("the shortfall is counted", || {
        metric_value(SHORTFALLS) > before
    })
    .await;
}

async fn remove_a_replica() {
    const GONE: &str = "redlease_unreplicated_total{replicas=\"gone\"}";
    let before = metric_value(GONE);
    let set = testkit::Replicated::start(1);
    let lock = connect(&set.servers[0]).await.mutex(unique_key());
    set.servers[1].promote();
    let is_counted = async {
        while metric_value(GONE) == before {
            lock.run(async |_| ()).await.unwrap();
        }
    };
    within(DEADLINE, "continuing without it is counted", is_counted).await;
}

async fn hand_over(server: &Server, locker: &Locker) {
    const IN_PROCESS: &str = "redlease_handovers_total{through=\"process\"}";
    const BY_REDIS: &str = "redlease_handovers_total{through=\"redis\"}";
    let (in_process, by_redis) = (metric_value(IN_PROCESS), metric_value(BY_REDIS));
    let lock = locker.mutex(unique_key()).handover_for(DEADLINE);
    let guard = lock.lock().await.unwrap();
    let waiter = wait_for(&lock);
    eventually("the second call is counted as waiting", || {
        metric_value("redlease_waiting{kind=\"mutex\"}") == 1.0
    })
    .await;
    drop(guard);
    let guard = done(waiter).await;
    until_increased(IN_PROCESS, in_process, 1.0).await;
    let other = connect(server).await;
    let waiter = wait_for(&other.mutex(lock.key()));
    until_queued(server, lock.key(), 1).await;
    drop(guard);
    drop(done(waiter).await);
    until_increased(BY_REDIS, by_redis, 1.0).await;
    assert_eq!(metric_value(IN_PROCESS), in_process + 1.0);
}

#[tokio::test]
async fn a_lock_is_counted_from_the_call_to_the_release() {
    let _serial = serial().await;
    let server = Server::start();
    check_lifecycle_metrics(&connect(&server).await).await;
    check_lifecycle_metrics(&Locker::in_memory()).await;
}

#[tokio::test]
async fn renewals_losses_and_handovers_are_counted() {
    let _serial = serial().await;
    let server = Server::start();
    let locker = connect(&server).await;
    renew_and_lose(&server, &locker).await;
    hand_over(&server, &locker).await;
}

#[tokio::test]
async fn timeouts_keep_being_counted_while_a_slow_server_renews_the_lease() {
    let _serial = serial().await;
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let (short, ttl) = (Duration::from_millis(200), 2 * DEADLINE);
    let builder = Locker::builder().command_timeout(short).renew_every(short);
    let locker = builder.connect(link.url()).await.unwrap();
    let guard = locker.reader("k").ttl(ttl).lock().await.unwrap();
    link.set(Mode::Pass, Mode::Delay(4 * short));
    until_renewed([&guard], ttl).await;
    let (renewed, unanswered) = (metric_value(RENEWED), metric_value(UNANSWERED));
    eventually("further timeouts are counted", || {
        metric_value(UNANSWERED) >= unanswered + 2.0
    })
    .await;
    eventually("the slow renewals are counted too", || {
        metric_value(RENEWED) > renewed
    })
    .await;
    assert!(!guard.is_lost());
    link.pass();
}

#[tokio::test]
async fn a_failed_check_is_counted_as_an_unanswered_renewal() {
    let _serial = serial().await;
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let locker = Locker::connect(link.url()).await.unwrap();
    let lock = locker.mutex("k").ttl(2 * DEADLINE).auto_renew(false);
    let _guard = lock.lock().await.unwrap();
    let before = metric_value(UNANSWERED);
    // If the first check has already run, losing its connection causes another.
    link.refuse();
    eventually("the check is counted", || metric_value(UNANSWERED) > before).await;
    link.pass();
}

#[tokio::test]
async fn each_kind_of_lock_has_its_label() {
    let _serial = serial().await;
    let locker = Locker::in_memory();
    for (lock, kind) in [
        (locker.mutex("m"), "mutex"),
        (locker.reader("rw"), "reader"),
        (locker.writer("rw"), "writer"),
        (locker.permits("s", 2, 3), "permits"),
        (locker.all(["a", "b"]), "mutex"),
    ] {
        let name = format!("redlease_acquired_total{{kind=\"{kind}\"}}");
        let before = metric_value(&name);
        drop(lock.lock().await.unwrap());
        assert_eq!(metric_value(&name), before + 1.0, "{name} must increase");
    }
}

/// The type, labels and description that are exported to Prometheus must match the guide.
#[tokio::test]
async fn each_metric_has_its_documented_type_and_label() {
    let _serial = serial().await;
    let server = Server::start();
    let locker = connect(&server).await;
    check_lifecycle_metrics(&locker).await;
    renew_and_lose(&server, &locker).await;
    hand_over(&server, &locker).await;
    miss_a_replica(&server).await;
    remove_a_replica().await;
    let _quorum = unconnected_quorum();
    let text = PROMETHEUS.render();
    let rows = include_str!("../docs/observing.md").lines();
    let mut count = 0;
    for row in rows.filter(|row| row.starts_with("| `redlease_")) {
        let cells: Vec<&str> = row
            .split('|')
            .map(|cell| cell.trim().trim_matches('`'))
            .collect();
        let (name, kind, label) = (cells[1], cells[2], cells[3]);
        assert!(
            text.contains(&format!("# TYPE {name} {kind}\n")),
            "{name} must be exported as a {kind}:\n{text}"
        );
        assert!(
            text.contains(&format!("# HELP {name} ")),
            "{name} must have a description:\n{text}"
        );
        let labels = match label {
            "" if kind == "histogram" => format!("\n{name}_count "),
            "" => format!("\n{name} "),
            label if kind == "histogram" => format!("\n{name}_count{{{label}=\""),
            label => format!("\n{name}{{{label}=\""),
        };
        assert!(
            text.contains(&labels),
            "{name} must have the label {label:?}:\n{text}"
        );
        count += 1;
    }
    assert!(count > 5, "the guide must have a table of metrics");
}

struct PanickingRecorder;

impl Recorder for PanickingRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        panic_on_purpose();
    }
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        panic_on_purpose();
    }
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        panic_on_purpose();
    }
    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        panic_on_purpose();
    }
    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        panic_on_purpose();
    }
    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        panic_on_purpose();
    }
}

#[tokio::test]
async fn p12_locks_keep_working_if_the_recorder_panics() {
    let _serial = serial().await;
    let _recorder = metrics::set_default_local_recorder(&PanickingRecorder);
    let locker = Locker::in_memory();
    let lock = locker.mutex("k");
    let guard = lock.lock().await.unwrap();
    assert!(lock.try_lock().await.unwrap().is_none());
    drop(guard);
    let guard = lock.lock().await.unwrap();
    guard.unlock().await.unwrap();
}

#[tokio::test]
async fn an_adopted_lease_is_counted_as_acquired() {
    const NAMES: [&str; 4] = [
        "redlease_acquired_total{kind=\"writer\"}",
        "redlease_refused_total{kind=\"writer\"}",
        "redlease_failed_total{kind=\"writer\"}",
        "redlease_held{kind=\"writer\"}",
    ];
    let _serial = serial().await;
    let locker = Locker::in_memory();
    let guard = locker.writer(unique_key()).lock().await.unwrap();
    let before = NAMES.map(metric_value);
    let lease = guard.into_lease().await.unwrap();
    let _guard = locker.adopt(&lease).await.unwrap();
    assert!(locker.adopt(&lease).await.is_err());
    let after = [before[0] + 1.0, before[1] + 1.0, before[2], before[3]];
    assert_eq!(NAMES.map(metric_value), after);
}

/// With a paused clock, the locker has no thread of its own that could describe the metrics.
#[tokio::test(start_paused = true)]
async fn metrics_are_described_even_with_a_paused_clock() {
    with_new_recorder(async |metrics| {
        drop(Locker::in_memory().mutex("k").lock().await.unwrap());
        let text = metrics.render();
        assert!(text.contains("# HELP redlease_acquired_total"), "{text}");
    })
    .await;
}

/// Runs a test with a recorder that only sees the current thread. With a paused clock, that
/// includes the watchdog.
#[expect(clippy::future_not_send, reason = "the recorder is local to a thread")]
async fn with_new_recorder(test: impl AsyncFnOnce(&PrometheusHandle)) {
    let _serial = serial().await;
    let recorder = PrometheusBuilder::new().build_recorder();
    let _local = metrics::set_default_local_recorder(&recorder);
    test(&recorder.handle()).await;
}

/// Returns the problems that have been counted at least once.
fn problems(metrics: &PrometheusHandle) -> Vec<&'static str> {
    let is_counted = |problem: &&str| {
        let name = format!("redlease_acquire_problems_total{{problem=\"{problem}\"}}");
        value_in(metrics, &name).is_some_and(|count| count > 0.0)
    };
    let all = ["error", "outage", "long_wait"];
    all.into_iter().filter(is_counted).collect()
}

const NO_PROBLEMS: [&str; 0] = [];
const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn every_documented_series_starts_at_zero() {
    const GUIDE: &str = include_str!("../docs/observing.md");
    let label_values = |label: &str| {
        let (_, rest) = GUIDE.split_once(&format!("* `{label}` is ")).unwrap();
        let sentence = rest.split('.').next().unwrap();
        let values = sentence.split('`').skip(1).step_by(2);
        let labels = values.map(|value| format!("{{{label}=\"{value}\"}}"));
        labels.collect::<Vec<_>>()
    };
    with_new_recorder(async |metrics| {
        let _locker = unconnected_quorum();
        for row in GUIDE.lines().filter(|row| row.starts_with("| `redlease_")) {
            let cells = row.split('|').map(|cell| cell.trim().trim_matches('`'));
            let cells: Vec<_> = cells.collect();
            let suffix = if cells[2] == "histogram" {
                "_count"
            } else {
                ""
            };
            let series = match cells[3] {
                "" => vec![String::new()],
                "server" => vec![r#"{server="127.0.0.1:1"}"#.to_owned()],
                label => label_values(label),
            };
            for labels in series {
                let name = format!("{}{suffix}{labels}", cells[1]);
                assert_eq!(value_in(metrics, &name), Some(0.0), "{name} must be 0");
            }
        }
    })
    .await;
}

#[tokio::test]
async fn each_sentinel_has_a_series_from_the_start() {
    with_new_recorder(async |metrics| {
        let urls = ["redis://127.0.0.1:1/", "redis://127.0.0.1:2/"];
        let _locker = Locker::builder().sentinel_lazily(urls, MASTER).unwrap();
        for port in [1, 2] {
            assert_eq!(value_in(metrics, &server_failures(port)), Some(0.0));
        }
    })
    .await;
}

#[tokio::test]
async fn the_failures_of_a_quorum_server_are_counted_once_they_have_lasted() {
    let _serial = serial().await;
    let mut servers = Servers::start(3);
    let locker = Locker::builder().flush_timeout(Duration::ZERO);
    let locker = locker.quorum(servers.urls()).await.unwrap();
    let lock = locker.mutex(unique_key()).renew_every(SECOND);
    let _guard = lock.lock().await.unwrap();
    let began = Instant::now();
    servers.0[0].kill();
    let failures = |server: &Server| metric_value(&server_failures(server.port));
    eventually("the failures are counted", || failures(&servers.0[0]) > 0.0).await;
    assert!(began.elapsed() >= 10 * SECOND);
    assert_eq!(failures(&servers.0[1]), 0.0);
}

#[tokio::test(start_paused = true)]
async fn creating_another_locker_does_not_reset_the_metrics() {
    with_new_recorder(async |metrics| {
        let _guard = Locker::in_memory().mutex("k").lock().await.unwrap();
        let _other = Locker::in_memory();
        for name in ["redlease_held", "redlease_acquired_total"] {
            let name = format!("{name}{{kind=\"mutex\"}}");
            assert_eq!(value_in(metrics, &name), Some(1.0), "{name} must stay 1");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_a_problem_if_a_call_is_cancelled_before_it_ends() {
    with_new_recorder(async |metrics| {
        let store = InMemory::new();
        let locker = Locker::builder().in_memory_on(&store).unwrap();
        let lock = locker.mutex("k");
        store.fail_next(5);
        lock.lock().await.unwrap().unlock().await.unwrap();
        assert_eq!(problems(metrics), NO_PROBLEMS);
        store.set_available(false);
        timeout(5 * SECOND, lock.lock()).await.unwrap_err();
        assert_eq!(problems(metrics), ["outage"]);
        let failed = value_in(metrics, "redlease_failed_total{kind=\"mutex\"}");
        assert_eq!(
            failed,
            Some(0.0),
            "a cancelled call must not count as failed"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn one_dropped_connection_is_not_an_outage_even_if_the_call_is_cancelled() {
    with_new_recorder(async |metrics| {
        let store = InMemory::new();
        let lock = store.locker().mutex("k");
        store.fail_next(1);
        timeout(SECOND / 1000, lock.lock()).await.unwrap_err();
        assert_eq!(problems(metrics), NO_PROBLEMS);
        store.set_available(false);
        timeout(SECOND / 50, lock.lock()).await.unwrap_err();
        assert_eq!(problems(metrics), ["outage"], "the retry failed too");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn one_unanswered_request_is_an_outage_if_the_call_is_cancelled() {
    with_new_recorder(async |metrics| {
        let store = InMemory::new();
        let lock = store.locker().mutex("k");
        store.hang_next(2);
        timeout(SECOND * 3 / 2, lock.lock()).await.unwrap_err();
        assert_eq!(problems(metrics), ["outage"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_call_on_a_closed_locker_fails_but_is_not_a_problem() {
    with_new_recorder(async |metrics| {
        let locker = Locker::in_memory();
        locker.close(DEADLINE).await.unwrap();
        locker.mutex("k").lock().await.unwrap_err();
        let failed = value_in(metrics, "redlease_failed_total{kind=\"mutex\"}");
        assert_eq!(failed, Some(1.0));
        assert_eq!(problems(metrics), NO_PROBLEMS);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_long_wait_is_counted_while_the_call_is_still_waiting() {
    with_new_recorder(async |metrics| {
        let lock = Locker::in_memory().mutex("k");
        let _guard = lock.lock().await.unwrap();
        let waiter = wait_for(&lock);
        sleep(9 * SECOND).await;
        assert_eq!(problems(metrics), NO_PROBLEMS);
        sleep(2 * SECOND).await;
        assert_eq!(problems(metrics), ["long_wait"]);
        waiter.abort();
        waiter.await.unwrap_err();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_time_for_which_a_lock_is_held_is_not_a_wait() {
    with_new_recorder(async |metrics| {
        let lock = Locker::in_memory().mutex("k");
        let _guard = lock.lock().await.unwrap();
        sleep(11 * SECOND).await;
        timeout(SECOND, lock.lock()).await.unwrap_err();
        assert_eq!(problems(metrics), NO_PROBLEMS, "the call only waited 1 s");
        let _follower = lock.campaign();
        sleep(30 * SECOND).await;
        assert_eq!(problems(metrics), NO_PROBLEMS, "a campaign may wait");
    })
    .await;
}

/// A timer in the waiting call would panic here, and would advance a paused clock.
#[tokio::test]
async fn counting_long_waits_needs_no_timer_in_the_caller() {
    let _serial = serial().await;
    let lock = Locker::in_memory().mutex("k");
    let _guard = lock.lock().await.unwrap();
    let without_timers = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let poll_once = async { futures_util::FutureExt::now_or_never(lock.lock()).is_none() };
        runtime.unwrap().block_on(poll_once)
    });
    assert!(without_timers.join().unwrap(), "the call must wait");
}

#[tokio::test(start_paused = true)]
async fn abandoned_waits_add_up_until_the_lock_is_acquired() {
    with_new_recorder(async |metrics| {
        let locker = Locker::in_memory();
        let (reader, writer) = (locker.reader("k"), locker.writer("k"));
        // Concurrent waits count once, so this adds 6 s.
        let give_up = async || {
            join_all([(); 5].map(|()| timeout(3 * SECOND, writer.lock()))).await;
            assert!(writer.try_lock_for(3 * SECOND).await.unwrap().is_none());
        };
        let guard = reader.lock().await.unwrap();
        give_up().await;
        drop(guard);
        drop(writer.lock().await.unwrap());
        let _guard = reader.lock().await.unwrap();
        give_up().await;
        sleep(61 * SECOND).await;
        give_up().await;
        assert_eq!(problems(metrics), NO_PROBLEMS);
        // A reader's success does not help the writers.
        drop(reader.lock().await.unwrap());
        give_up().await;
        assert_eq!(problems(metrics), ["long_wait"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_hanging_lock_is_noticed_among_many_other_abandoned_waits() {
    with_new_recorder(async |metrics| {
        let locker = Locker::in_memory();
        let hanging = locker.mutex("hanging");
        let _guard = hanging.lock().await.unwrap();
        timeout(6 * SECOND, hanging.lock()).await.unwrap_err();
        for number in 0..1500 {
            let lock = locker.mutex(number.to_string());
            let _guard = lock.lock().await.unwrap();
            timeout(SECOND / 1000, lock.lock()).await.unwrap_err();
        }
        assert_eq!(problems(metrics), NO_PROBLEMS);
        timeout(6 * SECOND, hanging.lock()).await.unwrap_err();
        assert_eq!(problems(metrics), ["long_wait"]);
    })
    .await;
}

#[test]
fn an_abandoned_wait_does_not_keep_the_name_of_its_lock() {
    const NAME_BYTES: usize = 100_000;
    // With a paused clock, the watchdogs run on this thread, whose allocations are counted.
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    let _serial = runtime.block_on(serial());
    let names = || (0..20).map(|number| format!("{number}{}", "x".repeat(NAME_BYTES)));
    let (waiter, _guard) = runtime.block_on(async {
        let store = InMemory::new();
        let locker = || Locker::builder().in_memory_on(&store).unwrap();
        (locker(), locker().all(names()).lock().await.unwrap())
    });
    let allocations = allocation_counter::measure(|| {
        runtime.block_on(async {
            for name in names() {
                let lock = waiter.mutex(name);
                assert!(lock.try_lock_for(SECOND / 100).await.unwrap().is_none());
            }
            // The lock table briefly remembers a contended key.
            sleep(10 * SECOND).await;
        });
    });
    let kept = allocations.bytes_current;
    assert!(kept < 2 * NAME_BYTES as i64, "{kept} bytes were kept");
}

#[tokio::test]
async fn replicas_only_count_as_failing_if_the_master_has_had_one() {
    let _serial = serial().await;
    let series = |replicas| format!("redlease_unreplicated_total{{replicas=\"{replicas}\"}}");
    let cluster = Cluster::three_masters();
    let master = &cluster.nodes[0];
    redis::cmd("SYNC").exec(&mut master.client()).ok();
    for (replicas, other) in [("failing", "gone"), ("gone", "failing")] {
        let before = [replicas, other].map(|it| metric_value(&series(it)));
        let locker = Locker::cluster(cluster.urls()).await.unwrap();
        let lock = locker.mutex(cluster.key_at(0));
        lock.run(async |_| ()).await.unwrap();
        assert!(metric_value(&series(replicas)) > before[0], "{replicas}");
        assert_eq!(metric_value(&series(other)), before[1], "{other}");
        // Like an atomic slot migration, this leaves a backlog but no other trace of a replica.
        master.command::<()>(&["CONFIG", "RESETSTAT"]);
    }
}
