//! Lets a unit test capture its own events while other tests run in parallel.

use std::sync::LazyLock;

use tracing::subscriber::{self, DefaultGuard, NoSubscriber};
use tracing::{Dispatch, Subscriber};

/// Sends this thread's events to `subscriber` until the guard is dropped.
pub(crate) fn set_default(subscriber: impl Subscriber + Send + Sync) -> DefaultGuard {
    // While there is only one subscriber, tracing disables an event for all threads if the first
    // thread to reach it has no subscriber.
    static SECOND: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::new()));
    LazyLock::force(&SECOND);
    subscriber::set_default(subscriber)
}
