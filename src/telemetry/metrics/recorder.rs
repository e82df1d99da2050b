//! Passes what has happened (a `Fact`) to the user's recorder, as metrics with the names that `docs/observing.md` lists.

use std::cell::RefCell;
use std::sync::atomic::{AtomicI64, Ordering};

use metrics::{
    LabelSet, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge,
    histogram, labels,
};

use crate::error::LostReason;
use crate::telemetry::events::{Forwarder, run_or_forward};
use crate::telemetry::metrics::fact::Fact;
use crate::types::kind::Kind;
use crate::util::panic::catch_panic;

const ACQUIRED: &str = "redlease_acquired_total";
const REFUSED: &str = "redlease_refused_total";
const FAILED: &str = "redlease_failed_total";
const WAITING: &str = "redlease_waiting";
const WAIT: &str = "redlease_wait_seconds";
const HELD: &str = "redlease_held";
const HOLD: &str = "redlease_hold_seconds";
const HANDOVERS: &str = "redlease_handovers_total";
const RENEWALS: &str = "redlease_renewals_total";
const RENEWAL: &str = "redlease_renewal_seconds";
const LOST: &str = "redlease_lost_total";
const SHORTFALLS: &str = "redlease_replica_shortfalls_total";

thread_local! {
    static FORWARDER: RefCell<Option<Forwarder>> = const { RefCell::new(None) };
}

pub(super) fn forward() {
    FORWARDER.set(Some(Forwarder::new("redlease-meters")));
}

pub(super) fn record(fact: Fact) {
    // The gauges are counted here, because a fact that is forwarded to another thread may be dropped.
    match fact {
        Fact::CallBegan(kind) => CALLS.add(kind, 1),
        Fact::CallEnded(kind) => CALLS.add(kind, -1),
        Fact::Held(kind) => GUARDS.add(kind, 1),
        Fact::Released { kind, .. } => GUARDS.add(kind, -1),
        _ => {}
    }
    run_or_forward(&FORWARDER, move || emit(fact));
}

pub(super) fn describe() {
    type Text = &'static str;
    let counter = |name: Text, text: Text| describe_counter!(name, Unit::Count, text);
    let gauge = |name: Text, text: Text| describe_gauge!(name, Unit::Count, text);
    let histogram = |name: Text, text: Text| describe_histogram!(name, Unit::Seconds, text);
    catch_panic(|| {
        counter(ACQUIRED, "Locks acquired, by kind of lock");
        counter(
            REFUSED,
            "Calls that ended without the lock because others had it, by kind of lock",
        );
        counter(
            FAILED,
            "Calls that ended without the lock for another reason, by kind of lock",
        );
        gauge(
            WAITING,
            "Calls that are acquiring a lock now, by kind of lock",
        );
        histogram(WAIT, "Time from the call to the lock, by kind of lock");
        gauge(HELD, "Guards that are alive now, by kind of lock");
        histogram(
            HOLD,
            "Time from the lock to the end of its guard, by kind of lock",
        );
        counter(
            HANDOVERS,
            "Locks that went from one holder to the next, within the process or through Redis",
        );
        counter(RENEWALS, "Renewals by the background thread, by outcome");
        histogram(RENEWAL, "Time from a renewal to its answer");
        counter(LOST, "Leases lost, by reason");
        counter(
            SHORTFALLS,
            "Waits for replicas that too few of them confirmed",
        );
    });
}

/// Passes a fact to the recorder.
fn emit(fact: Fact) {
    match fact {
        Fact::CallBegan(kind) | Fact::CallEnded(kind) => CALLS.record(WAITING, kind),
        Fact::Acquired { kind, waited } => {
            counter!(ACQUIRED, kind_label(kind)).increment(1);
            histogram!(WAIT, kind_label(kind)).record(waited);
        }
        Fact::Refused(kind) => counter!(REFUSED, kind_label(kind)).increment(1),
        Fact::Failed(kind) => counter!(FAILED, kind_label(kind)).increment(1),
        Fact::Held(kind) => GUARDS.record(HELD, kind),
        Fact::Released { kind, held } => {
            GUARDS.record(HELD, kind);
            histogram!(HOLD, kind_label(kind)).record(held);
        }
        Fact::HandedOver(through) => {
            counter!(HANDOVERS, "through" => through.in_words()).increment(1);
        }
        Fact::Renewed { took } => {
            counter!(RENEWALS, "outcome" => "renewed").increment(1);
            histogram!(RENEWAL).record(took);
        }
        Fact::NotRenewed => counter!(RENEWALS, "outcome" => "unanswered").increment(1),
        Fact::Lost(reason) => counter!(LOST, reason_label(reason)).increment(1),
        Fact::TooFewReplicas => counter!(SHORTFALLS).increment(1),
    }
}

/// The values of a gauge: one number for each kind of lock.
struct KindCounts([AtomicI64; 4]);

/// The calls that are acquiring a lock.
static CALLS: KindCounts = KindCounts::new();
/// The guards that are alive.
static GUARDS: KindCounts = KindCounts::new();

impl KindCounts {
    const fn new() -> Self {
        Self([const { AtomicI64::new(0) }; 4])
    }

    fn add(&self, kind: Kind, number: i64) {
        self.0[index_of(kind)].fetch_add(number, Ordering::SeqCst);
    }

    /// Sets the gauge. If several threads do so at the same time, an older number may be set last. So
    /// each thread checks afterwards whether the number has changed, and sets the gauge again.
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

/// The label that names a kind of lock. It is static, so that nothing is allocated.
fn kind_label(kind: Kind) -> LabelSet {
    match kind {
        Kind::Mutex => labels!("kind" => "mutex"),
        Kind::Reader => labels!("kind" => "reader"),
        Kind::Writer => labels!("kind" => "writer"),
        Kind::Permits { .. } => labels!("kind" => "permits"),
    }
}

/// The label that names why a lease was lost.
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

/// The index of a kind of lock in [`KindCounts`].
fn index_of(kind: Kind) -> usize {
    match kind {
        Kind::Mutex => 0,
        Kind::Reader => 1,
        Kind::Writer => 2,
        Kind::Permits { .. } => 3,
    }
}
