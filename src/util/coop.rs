//! Takes part in tokio's cooperative scheduling, so that a loop of calls that return immediately
//! cannot keep the other tasks from running. Such a call yields once the task's budget is used up.
//!
//! tokio's `cooperative` checks the budget before it polls a call. That suits `Watch::changed` and
//! `Campaign::elected`, which must lose nothing if they are cancelled. The other calls check it
//! afterwards, so that their first poll always starts them, and an acquire reserves its place (P11).
//!
//! Calls that consume a guard, such as `unlock`, do not take part, because no loop can repeat them
//! without acquiring the lock again.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::task::coop::{self, poll_proceed};

use crate::util::precompiled::Precompiled;

/// Runs `call`, and consumes a unit of the task's budget if it completes in its first poll.
///
/// The output is lost if the call is cancelled while it yields. A call that returns a guard or a
/// job's output therefore uses [`consume_budget`] instead, and only if it has none to return.
pub(crate) fn budgeted<F: Future>(call: F) -> Budgeted<F> {
    Budgeted {
        call,
        has_waited: false,
        held_back: None,
    }
}

/// Consumes a unit of the task's budget. Unlike tokio's function, this is not compiled again in the
/// user's crate.
#[inline(never)]
pub(crate) fn consume_budget() -> impl Future<Output = ()> + Send {
    Precompiled::new(coop::consume_budget())
}

pin_project_lite::pin_project! {
    /// The future that [`budgeted`] returns.
    pub(crate) struct Budgeted<F: Future> {
        #[pin]
        call: F,
        has_waited: bool,
        // Boxed to keep the future small, since most calls never yield here.
        held_back: Option<Box<F::Output>>,
    }
}

impl<F: Future> Future for Budgeted<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let output = match this.held_back.take() {
            Some(output) => *output,
            None => {
                let poll = this.call.poll(context);
                *this.has_waited |= poll.is_pending();
                ready!(poll)
            }
        };
        if *this.has_waited {
            return Poll::Ready(output);
        }
        if let Poll::Ready(unit) = poll_proceed(context) {
            unit.made_progress();
            return Poll::Ready(output);
        }
        *this.held_back = Some(Box::new(output));
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn a_call_that_has_waited_returns_without_budget() {
        let mut call = pin!(budgeted(yield_now()));
        assert!(call.as_mut().now_or_never().is_none());
        while coop::has_budget_remaining() {
            coop::consume_budget().await;
        }
        assert!(call.now_or_never().is_some());
    }
}
