//! Events, spans and metrics.

pub(crate) mod events;
pub(crate) mod metrics;
mod span;
pub(crate) mod throttle;

use tokio::sync::oneshot;
use tracing::level_filters::LevelFilter;

use crate::telemetry::events::{TARGET, emit};
use crate::util::panic::catch_panic;

/// Returns `true` if a subscriber or a logger might be interested in DEBUG events. Check this before
/// doing any work to prepare one. It only reads the global maximum levels, and calls no user code.
pub(crate) fn is_debug() -> bool {
    is_subscriber_at_debug() || is_logger_at(log::Level::Debug)
}

/// Returns `true` if an INFO event is worth a request to Redis. The watchdog can call this, because
/// the logger is asked on the thread that receives the events (P4).
pub(crate) async fn wants_info() -> bool {
    if !is_logger_at(log::Level::Info) {
        return LevelFilter::current() >= LevelFilter::INFO;
    }
    let (sender, answer) = oneshot::channel();
    emit(move || _ = sender.send(logger_accepts(log::Level::Info)));
    answer.await.unwrap_or(false)
}

fn is_subscriber_at_debug() -> bool {
    LevelFilter::current() >= LevelFilter::DEBUG
}

/// Returns `true` if events may go to a `log` logger that has `level` enabled for some target. With
/// its `log` feature, `tracing` writes events there as long as there is no subscriber.
fn is_logger_at(level: log::Level) -> bool {
    log::max_level() >= level && LevelFilter::current() == LevelFilter::OFF
}

/// Like [`is_logger_at`], but for our own target. This calls into the logger, which may block.
fn logger_accepts(level: log::Level) -> bool {
    is_logger_at(level) && catch_panic(|| log::log_enabled!(target: TARGET, level)) == Some(true)
}
