//! What the crate tells operators: events, spans and metrics.

pub(crate) mod events;
pub(crate) mod metrics;
mod span;
pub(crate) mod throttle;

use tracing::level_filters::LevelFilter;

/// Whether a subscriber may want events of the level DEBUG. Check this before doing work for such an
/// event.
pub(crate) fn is_debug() -> bool {
    // Reads a number that subscribers have set, and calls no subscriber.
    LevelFilter::current() >= LevelFilter::DEBUG
}

/// Like [`is_debug`], for the level INFO.
pub(crate) fn is_info() -> bool {
    LevelFilter::current() >= LevelFilter::INFO
}
