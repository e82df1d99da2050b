//! Takes part in tokio's cooperative scheduling, so that a loop of calls that return immediately
//! cannot keep the other tasks from running. Such a call yields once the task's budget is used up.
//!
//! Calls that consume a guard, such as `unlock`, do not take part, because no loop can repeat them
//! without acquiring the lock again.
//!
//! Unlike tokio's primitives, no call ever waits for the budget to be refilled. That never happens
//! while another executor's `block_on` blocks the task. A call therefore yields only once, wakes
//! itself, and does its own waiting inside [`unconstrained`].

use std::future::ready;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use tokio::task::coop::{has_budget_remaining, poll_proceed, unconstrained};

use crate::util::precompiled::Precompiled;

/// Runs `call`, and consumes a unit of the task's budget if it completes in its first poll. That poll
/// always starts the call.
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

/// Like [`budgeted`], but yields before it starts `call`, so that cancelling it loses nothing.
pub(crate) async fn budgeted_upfront<F: Future>(call: F) -> F::Output {
    if !has_budget_remaining() {
        consume_budget().await;
    }
    let output = unconstrained(call).await;
    if has_budget_remaining() {
        consume_budget().await;
    }
    output
}

/// Consumes a unit of the task's budget, or yields once if there is none.
#[inline(never)]
pub(crate) fn consume_budget() -> impl Future<Output = ()> + Send {
    Precompiled::new(budgeted(ready(())))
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
        if let Some(output) = this.held_back.take() {
            return Poll::Ready(*output);
        }
        let poll = pin!(unconstrained(this.call)).poll(context);
        *this.has_waited |= poll.is_pending();
        let output = ready!(poll);
        if *this.has_waited || !must_yield(context) {
            return Poll::Ready(output);
        }
        *this.held_back = Some(Box::new(output));
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

/// Consumes a unit of the task's budget, or returns `true` if there is none.
fn must_yield(context: &mut Context<'_>) -> bool {
    // A no-op waker, such as that of `now_or_never`, has no data. Its caller would not let another
    // task run if we yielded, and would only lose the result.
    if context.waker().data().is_null() {
        return false;
    }
    // Check first, because `poll_proceed` would schedule a second wake-up.
    !has_budget_remaining()
        || poll_proceed(context)
            .map(|unit| unit.made_progress())
            .is_pending()
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn a_call_that_has_waited_uses_no_budget() {
        let mut call = pin!(budgeted(yield_now()));
        let mut poll = async || poll_fn(|context| Poll::Ready(call.as_mut().poll(context))).await;
        assert!(poll().await.is_pending());
        while has_budget_remaining() {
            consume_budget().await;
        }
        assert!(poll().await.is_ready());
    }
}
