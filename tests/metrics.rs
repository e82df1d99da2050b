//! Tests for the metrics, as they are exported to Prometheus.

#![cfg(feature = "metrics")]

mod common;

use std::sync::LazyLock;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use redlease::{Locker, blocking};
use testkit::*;
use tokio::sync::{Mutex, MutexGuard};

use crate::common::waiters::*;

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
    let text = PROMETHEUS.render();
    let mut lines = text.lines().filter_map(|line| line.rsplit_once(' '));
    let metric_value = lines.find(|(known, _)| *known == name);
    metric_value.map_or(0.0, |(_, metric_value)| metric_value.parse().unwrap())
}

/// Waits until a metric has increased from `before` by `by`.
async fn until_increased(name: &str, before: f64, by: f64) {
    eventually(name, || metric_value(name) == before + by).await;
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
        eventually("the figures", move || NAMES.map(metric_value) == *after)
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
    const RENEWED: &str = "redlease_renewals_total{outcome=\"renewed\"}";
    const UNANSWERED: &str = "redlease_renewals_total{outcome=\"unanswered\"}";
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
    eventually(RENEWED, || metric_value(RENEWED) >= renewed + 2.0).await;
    assert!(metric_value("redlease_renewal_seconds_count") >= 2.0);
    server.freeze();
    eventually(UNANSWERED, || metric_value(UNANSWERED) > unanswered).await;
    server.thaw();
    let () = server.command(&["DEL", often.key()]);
    within(DEADLINE, "the loss", guard.lost().cancelled()).await;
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
    eventually(SHORTFALLS, || metric_value(SHORTFALLS) > before).await;
}

async fn hand_over(server: &Server, locker: &Locker) {
    const IN_PROCESS: &str = "redlease_handovers_total{through=\"process\"}";
    const BY_REDIS: &str = "redlease_handovers_total{through=\"redis\"}";
    let (in_process, by_redis) = (metric_value(IN_PROCESS), metric_value(BY_REDIS));
    let lock = locker.mutex(unique_key()).handover_for(DEADLINE);
    let guard = lock.lock().await.unwrap();
    let waiter = wait_for(&lock);
    eventually("it waits", || {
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
        assert_eq!(metric_value(&name), before + 1.0, "{kind}");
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
            "{row}\n{text}"
        );
        assert!(text.contains(&format!("# HELP {name} ")), "{row}\n{text}");
        let labels = match label {
            "" if kind == "histogram" => format!("\n{name}_count "),
            "" => format!("\n{name} "),
            label if kind == "histogram" => format!("\n{name}_count{{{label}=\""),
            label => format!("\n{name}{{{label}=\""),
        };
        assert!(text.contains(&labels), "{row}\n{text}");
        count += 1;
    }
    assert!(count > 5, "the metrics were not found");
}

struct PanickingRecorder;

impl Recorder for PanickingRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        panic!("on purpose");
    }
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        panic!("on purpose");
    }
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        panic!("on purpose");
    }
    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        panic!("on purpose");
    }
    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        panic!("on purpose");
    }
    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        panic!("on purpose");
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

/// With a paused clock, the locker does not start a thread that could describe them.
#[tokio::test(start_paused = true)]
async fn metrics_are_described_even_with_a_paused_clock() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _local = metrics::set_default_local_recorder(&recorder);
    drop(Locker::in_memory().mutex("k").lock().await.unwrap());
    let text = recorder.handle().render();
    assert!(text.contains("# HELP redlease_acquired_total"), "{text}");
}
