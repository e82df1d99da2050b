//! Translates each `Measurement` into calls to the user's recorder. The metric names are listed in
//! `docs/observing.md`.

use std::cell::RefCell;
use std::sync::atomic::{AtomicI64, Ordering};

use metrics::{
    LabelSet, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge,
    histogram, labels,
};

use crate::error::LostReason;
use crate::telemetry::events::{Forwarder, run_or_forward};
use crate::telemetry::metrics::measurement::{HandoverPath, Measurement, MissingReplicas, Problem};
use crate::types::kind::Kind;
use crate::util::panic::catch_panic;

const ACQUIRED: &str = "redlease_acquired_total";
const REFUSED: &str = "redlease_refused_total";
const FAILED: &str = "redlease_failed_total";
const PROBLEMS: &str = "redlease_acquire_problems_total";
const WAITING: &str = "redlease_waiting";
const WAIT: &str = "redlease_wait_seconds";
const HELD: &str = "redlease_held";
const HOLD: &str = "redlease_hold_seconds";
const HANDOVERS: &str = "redlease_handovers_total";
const RENEWALS: &str = "redlease_renewals_total";
const RENEWAL: &str = "redlease_renewal_seconds";
const LOST: &str = "redlease_lost_total";
const SHORTFALLS: &str = "redlease_replica_shortfalls_total";
const UNREPLICATED: &str = "redlease_unreplicated_total";
const SERVER_FAILURES: &str = "redlease_server_failures_total";

thread_local! {
    static FORWARDER: RefCell<Option<Forwarder>> = const { RefCell::new(None) };
}

pub(super) fn forward() {
    FORWARDER.set(Some(Forwarder::new("redlease-meters")));
}

pub(super) fn record(measurement: Measurement) {
    // Update the gauge values before forwarding, because a forwarded measurement may be dropped.
    match measurement {
        Measurement::CallBegan(kind) => CALLS.add(kind, 1),
        Measurement::CallEnded(kind) => CALLS.add(kind, -1),
        Measurement::Held(kind) => GUARDS.add(kind, 1),
        Measurement::Released { kind, .. } => GUARDS.add(kind, -1),
        _ => {}
    }
    run_or_forward(&FORWARDER, move || emit(measurement));
}

pub(super) fn register() {
    describe();
    catch_panic(create_series);
}

pub(super) fn register_server(server: &str) {
    catch_panic(|| counter!(SERVER_FAILURES, "server" => server.to_owned()).increment(0));
}

/// Creates a series for every label value. Prometheus only sees an increase between two samples,
/// so it would miss the first event of a counter that first appears with the value 1.
fn create_series() {
    use LostReason::{Closed, Expired, MaxHold, Removed, Stolen};

    let permits = Kind::Permits { count: 1, limit: 1 };
    for kind in [Kind::Mutex, Kind::Reader, Kind::Writer, permits] {
        for name in [ACQUIRED, REFUSED, FAILED] {
            counter!(name, kind_label(kind)).increment(0);
        }
        CALLS.record(WAITING, kind);
        GUARDS.record(HELD, kind);
        let _ = histogram!(WAIT, kind_label(kind));
        let _ = histogram!(HOLD, kind_label(kind));
    }
    for problem in [Problem::Error, Problem::Outage, Problem::LongWait] {
        counter!(PROBLEMS, problem_label(problem)).increment(0);
    }
    for through in [HandoverPath::Process, HandoverPath::Redis] {
        counter!(HANDOVERS, "through" => through.as_str()).increment(0);
    }
    for outcome in ["renewed", "unanswered"] {
        counter!(RENEWALS, "outcome" => outcome).increment(0);
    }
    let _ = histogram!(RENEWAL);
    // The other reasons only appear in errors, and are never counted.
    for reason in [Closed, Expired, MaxHold, Removed, Stolen] {
        counter!(LOST, reason_label(reason)).increment(0);
    }
    counter!(SHORTFALLS).increment(0);
    for replicas in [MissingReplicas::Failing, MissingReplicas::Gone] {
        counter!(UNREPLICATED, "replicas" => replicas.as_str()).increment(0);
    }
}

fn describe() {
    type Text = &'static str;
    let counter = |name: Text, text: Text| describe_counter!(name, Unit::Count, text);
    let gauge = |name: Text, text: Text| describe_gauge!(name, Unit::Count, text);
    let histogram = |name: Text, text: Text| describe_histogram!(name, Unit::Seconds, text);
    catch_panic(|| {
        counter(ACQUIRED, "Locks acquired, by kind of lock");
        counter(
            REFUSED,
            "Attempts that gave up because the lock was taken, by kind of lock",
        );
        counter(
            FAILED,
            "Attempts that failed for any other reason, by kind of lock",
        );
        counter(
            PROBLEMS,
            "Errors, outages and long waits that kept calls from acquiring a lock",
        );
        gauge(
            WAITING,
            "Calls currently trying to acquire a lock, by kind of lock",
        );
        histogram(WAIT, "Time taken to acquire a lock, by kind of lock");
        gauge(HELD, "Guards that currently exist, by kind of lock");
        histogram(HOLD, "Time for which a guard was held, by kind of lock");
        counter(
            HANDOVERS,
            "Locks handed directly to the next holder, within the process or through Redis",
        );
        counter(RENEWALS, "Renewals by the background thread, by outcome");
        histogram(RENEWAL, "Round-trip time of renewals");
        counter(LOST, "Leases lost, by reason");
        counter(SHORTFALLS, "Writes confirmed by too few replicas");
        counter(
            UNREPLICATED,
            "Seconds in which locks continued without a replica, by the state of the replicas",
        );
        counter(
            SERVER_FAILURES,
            "Failed requests to a quorum server or a sentinel that keeps failing, by server",
        );
    });
}

/// Passes a measurement to the recorder.
fn emit(measurement: Measurement) {
    match measurement {
        Measurement::CallBegan(kind) | Measurement::CallEnded(kind) => CALLS.record(WAITING, kind),
        Measurement::Acquired { kind, waited } => {
            counter!(ACQUIRED, kind_label(kind)).increment(1);
            histogram!(WAIT, kind_label(kind)).record(waited);
        }
        Measurement::Refused(kind) => counter!(REFUSED, kind_label(kind)).increment(1),
        Measurement::Failed(kind) => counter!(FAILED, kind_label(kind)).increment(1),
        Measurement::Problem(problem) => counter!(PROBLEMS, problem_label(problem)).increment(1),
        Measurement::Held(kind) => GUARDS.record(HELD, kind),
        Measurement::Released { kind, held } => {
            GUARDS.record(HELD, kind);
            histogram!(HOLD, kind_label(kind)).record(held);
        }
        Measurement::HandedOver(through) => {
            counter!(HANDOVERS, "through" => through.as_str()).increment(1);
        }
        Measurement::Renewed { took } => {
            counter!(RENEWALS, "outcome" => "renewed").increment(1);
            histogram!(RENEWAL).record(took);
        }
        Measurement::NotRenewed => counter!(RENEWALS, "outcome" => "unanswered").increment(1),
        Measurement::Lost(reason) => counter!(LOST, reason_label(reason)).increment(1),
        Measurement::TooFewReplicas => counter!(SHORTFALLS).increment(1),
        Measurement::Unreplicated(replicas) => {
            counter!(UNREPLICATED, "replicas" => replicas.as_str()).increment(1);
        }
        Measurement::ServerFailed(server) => {
            counter!(SERVER_FAILURES, "server" => server.to_string()).increment(1);
        }
    }
}

/// The current values of a gauge, one per kind of lock.
struct KindCounts([AtomicI64; 4]);

/// The number of calls that are currently acquiring a lock.
static CALLS: KindCounts = KindCounts::new();
/// The number of guards that currently exist.
static GUARDS: KindCounts = KindCounts::new();

impl KindCounts {
    const fn new() -> Self {
        Self([const { AtomicI64::new(0) }; 4])
    }

    fn add(&self, kind: Kind, number: i64) {
        self.0[index_of(kind)].fetch_add(number, Ordering::SeqCst);
    }

    /// Sets the gauge to the current count. If several threads race, a stale count could be written
    /// last, so each thread rereads the count afterwards and retries if it has changed.
    fn record(&self, name: &'static str, kind: Kind) {
        let number = &self.0[index_of(kind)];
        let gauge = gauge!(name, kind_label(kind));
        let mut recorded = number.load(Ordering::SeqCst);
        loop {
            gauge.set(recorded as f64);
            let current = number.load(Ordering::SeqCst);
            if current == recorded {
                return;
            }
            recorded = current;
        }
    }
}

/// Returns the `kind` label. The labels are static to avoid allocating.
fn kind_label(kind: Kind) -> LabelSet {
    match kind {
        Kind::Mutex => labels!("kind" => "mutex"),
        Kind::Reader => labels!("kind" => "reader"),
        Kind::Writer => labels!("kind" => "writer"),
        Kind::Permits { .. } => labels!("kind" => "permits"),
    }
}

fn problem_label(problem: Problem) -> LabelSet {
    match problem {
        Problem::Error => labels!("problem" => "error"),
        Problem::Outage => labels!("problem" => "outage"),
        Problem::LongWait => labels!("problem" => "long_wait"),
    }
}

/// Returns the `reason` label for a lost lease.
fn reason_label(reason: LostReason) -> LabelSet {
    match reason {
        LostReason::Closed => labels!("reason" => "closed"),
        LostReason::Expired => labels!("reason" => "expired"),
        LostReason::Forked => labels!("reason" => "forked"),
        LostReason::Released => labels!("reason" => "released"),
        LostReason::MaxHold => labels!("reason" => "max_hold"),
        LostReason::Removed => labels!("reason" => "removed"),
        LostReason::Stolen => labels!("reason" => "stolen"),
    }
}

/// Returns the index for `kind` in [`KindCounts`].
fn index_of(kind: Kind) -> usize {
    match kind {
        Kind::Mutex => 0,
        Kind::Reader => 1,
        Kind::Writer => 2,
        Kind::Permits { .. } => 3,
    }
}
