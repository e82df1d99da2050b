//! Takes part in tokio's cooperative scheduling, so that a loop of calls that return immediately
//! cannot keep the other tasks from running.
//!
//! tokio's `cooperative` yields before it polls a call. That suits `Watch::changed` and
//! `Campaign::elected`, whose result must not be lost if they are cancelled. Every other call yields
//! afterwards, so that its first poll always starts it, and an acquire reserves its place (P11).

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::task::coop::poll_proceed;

/// Runs `call`, and consumes a unit of the task's budget if it completes in its first poll. The
/// result of a call that had to wait is never held back.
pub(crate) fn budgeted<F: Future>(call: F) -> Budgeted<F> {
    Budgeted {
        call,
        has_waited: false,
        output: None,
    }
}

pin_project_lite::pin_project! {
    /// The future that [`budgeted`] returns.
    pub(crate) struct Budgeted<F: Future> {
        #[pin]
        call: F,
        has_waited: bool,
        output: Option<F::Output>,
    }
}

impl<F: Future> Future for Budgeted<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        if this.output.is_none() {
            let poll = this.call.poll(context);
            *this.has_waited |= poll.is_pending();
            *this.output = Some(ready!(poll));
        }
        if !*this.has_waited {
            ready!(poll_proceed(context)).made_progress();
        }
        Poll::Ready(this.output.take().expect("the call has completed"))
    }
}
