//! Events, spans and metrics.

pub(crate) mod events;
pub(crate) mod metrics;
mod span;
pub(crate) mod throttle;

use tracing::level_filters::LevelFilter;

/// Returns `true` if a subscriber might be interested in DEBUG events. Check this before doing any
/// work to prepare one.
pub(crate) fn is_debug() -> bool {
    // This only reads the global maximum level, and does not call into a subscriber.
    LevelFilter::current() >= LevelFilter::DEBUG
}

/// Like [`is_debug`], but for the INFO level.
pub(crate) fn is_info() -> bool {
    LevelFilter::current() >= LevelFilter::INFO
}
