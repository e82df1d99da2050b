//! Runs blocking work on a new thread.
//!
//! Tokio's `spawn_blocking`, which `lookup_host` also uses, panics if the process cannot start
//! another thread. This module returns an error instead.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread;

use tokio::sync::oneshot;

/// The operating system refused to start a thread.
#[derive(Debug, thiserror::Error)]
#[error("cannot start a thread to {purpose}: {error}")]
pub(crate) struct NoThread {
    purpose: &'static str,
    error: io::Error,
}

/// Wraps `error` in a [`NoThread`]. `purpose` completes the phrase "a thread to".
pub(crate) fn no_thread(purpose: &'static str, error: io::Error) -> io::Error {
    io::Error::other(NoThread { purpose, error })
}

/// Runs `work` on a new thread and returns its result. `purpose` completes the phrase "a thread
/// to".
///
/// Fails with a [`NoThread`] inside the I/O error if the thread cannot be started, and with the
/// panic's message if `work` panics. Dropping the future does not stop the thread.
pub(crate) async fn run_on_thread<T: Send + 'static>(
    purpose: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = oneshot::channel();
    let run = move || {
        let result = catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
            let message = panic_message(&*panic);
            io::Error::other(format!("the thread to {purpose} panicked: {message}"))
        });
        let _ = sender.send(result);
    };
    let builder = thread::Builder::new().name("redlease-task".to_owned());
    if let Err(error) = builder.spawn(run) {
        return Err(no_thread(purpose, error));
    }
    receiver.await.map_err(io::Error::other)?
}

fn panic_message(panic: &dyn Any) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let literal = panic.downcast_ref::<&str>().copied();
    formatted.or(literal).unwrap_or("no message")
}
