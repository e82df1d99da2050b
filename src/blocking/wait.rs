//! A minimal `block_on` for futures that only wait for the watchdog, and therefore need no runtime.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use tokio::task::coop::unconstrained;

use crate::types::options::clamp_timeout;

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks until `future` completes and returns its output.
pub(super) fn wait<T>(future: impl Future<Output = T>) -> T {
    wait_for(Duration::MAX, future).expect("an unbounded wait does not end")
}

/// Blocks until `future` completes, or returns `None` if it is still pending after `limit`.
pub(super) fn wait_for<T>(limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    let deadline = Instant::now() + clamp_timeout(limit);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut context = Context::from_waker(&waker);
    // Opt out of tokio's cooperative scheduling. If the calling task had used up its budget, the
    // future would stay pending until that task yields, which it cannot do while we block it.
    let mut future = pin!(unconstrained(future));
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
            return Some(output);
        }
        thread::park_timeout(deadline.checked_duration_since(Instant::now())?);
    }
}
