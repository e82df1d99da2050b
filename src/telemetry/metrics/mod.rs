//! Records metrics through the `metrics` facade.
//!
//! Like a `tracing` subscriber, a recorder is user code, so the rules in `events.rs` apply: we call
//! it directly once the work is done, and catch its panics. Metrics from the watchdog are forwarded
//! to their own thread, separate from events, so that a slow subscriber cannot delay them.

#[cfg(feature = "metrics")]
pub(crate) mod abandoned_waits;
pub(crate) mod measurement;
#[cfg(feature = "metrics")]
mod recorder;

use crate::telemetry::metrics::measurement::Measurement;

/// Whether metrics are enabled. Check this before doing any work to prepare a metric.
pub(crate) const ENABLED: bool = cfg!(feature = "metrics");

/// Records a measurement in the metrics.
pub(crate) fn record(measurement: Measurement) {
    #[cfg(feature = "metrics")]
    recorder::record(measurement);
    #[cfg(not(feature = "metrics"))]
    let _ = measurement;
}

/// Starts forwarding the current thread's metrics to a dedicated thread.
pub(crate) fn forward() {
    #[cfg(feature = "metrics")]
    recorder::forward();
}

/// Registers each metric and its description with the recorder.
pub(crate) fn register() {
    #[cfg(feature = "metrics")]
    recorder::register();
}

/// Registers the series for a quorum server or a sentinel.
pub(crate) fn register_server(server: &str) {
    #[cfg(feature = "metrics")]
    recorder::register_server(server);
    #[cfg(not(feature = "metrics"))]
    let _ = server;
}
