//! Blocks the caller's thread on a future that only waits for the watchdog, and so needs no runtime.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use tokio::task::coop::unconstrained;

use crate::types::options::wait_of;

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Returns the output of `future`.
pub(super) fn wait<T>(future: impl Future<Output = T>) -> T {
    wait_for(Duration::MAX, future).expect("an unbounded wait does not end")
}

/// Returns the output of `future`, or `None` if it is still pending after `limit`.
pub(super) fn wait_for<T>(limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    let deadline = Instant::now() + wait_of(limit);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut context = Context::from_waker(&waker);
    // Inside a tokio task that has used up its budget, the future would wait for that task to yield.
    let mut future = pin!(unconstrained(future));
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
            return Some(output);
        }
        thread::park_timeout(deadline.checked_duration_since(Instant::now())?);
    }
}
