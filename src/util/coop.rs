//! Takes part in tokio's cooperative scheduling, so that a loop of calls that return immediately
//! cannot keep the other tasks from running. Such a call yields when the task's budget runs low.
//!
//! Calls on a guard or a term do not take part. If they yielded before they reported a loss,
//! `try_join!` or `select_biased!` would poll the job's next step.
//!
//! Unlike tokio's primitives, no call ever waits for the budget to be refilled. That never happens
//! while another executor's `block_on` blocks the task. A call therefore yields only once, wakes
//! itself, and does its own waiting inside [`unconstrained`].

use std::future::ready;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU16, Ordering};
use std::task::{Context, Poll, ready};

use tokio::task::coop::{RestoreOnPending, has_budget_remaining, poll_proceed, unconstrained};

use crate::util::precompiled::Precompiled;

/// How many of a task's 128 units of budget a loop that polls a lock leaves to the rest of the task,
/// such as a holder in the same `join!`. Without any, none of tokio's primitives makes progress.
///
/// A refused acquire leaves the reserve, but any other error and a term do not. A biased
/// `tokio::select!` goes on to its next branch while a call yields, unless the budget is used up, so it
/// might never see that result.
const RESERVE: u8 = 64;

/// Runs `call`, and consumes a unit of the task's budget if it completes in its first poll. If it
/// succeeds, it leaves the [`RESERVE`].
///
/// The call runs before it yields, so its output is lost if it is cancelled then. Don't use this for a
/// call that returns a guard or a job's output.
pub(crate) fn budgeted<T, E>(
    call: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T, E>> {
    Budgeted::new(call, |output| {
        Some(if output.is_ok() { RESERVE } else { 0 })
    })
}

/// Like [`budgeted`], but leaves no reserve, and uses no budget for an output that `is_exempt`.
pub(crate) fn budgeted_unless<F: Future>(
    call: F,
    is_exempt: impl Fn(&F::Output) -> bool,
) -> impl Future<Output = F::Output> {
    Budgeted::new(call, move |output| (!is_exempt(output)).then_some(0))
}

/// Consumes a unit of the task's budget, or yields once if there is none.
#[inline(never)]
pub(crate) fn consume_budget() -> impl Future<Output = ()> + Send {
    Precompiled::new(Budgeted::new(ready(()), |()| Some(0)))
}

/// Like [`consume_budget`], but already yields when only the [`RESERVE`] is left.
#[inline(never)]
pub(crate) fn consume_budget_with_reserve() -> impl Future<Output = ()> + Send {
    Precompiled::new(Budgeted::new(ready(()), |()| Some(RESERVE)))
}

/// Exempts the first 65,535 calls of some kind from the budget.
///
/// A leader whose `elected` yields looks like a follower to `select_biased!`. The allowance covers a
/// large batch, but an empty loop uses it up in a fraction of a second.
#[derive(Debug, Default)]
pub(crate) struct Allowance {
    used: AtomicU16,
}

impl Allowance {
    /// Counts a call, and returns `true` if it is still exempt.
    pub(crate) fn exempt_call(&self) -> bool {
        let order = Ordering::Relaxed;
        let counted = self
            .used
            .fetch_update(order, order, |used| used.checked_add(1));
        counted.is_ok()
    }
}

pin_project_lite::pin_project! {
    struct Budgeted<F: Future, R> {
        #[pin]
        call: F,
        // Returns how many units to leave for a given output, or `None` to use no budget.
        reserve: R,
        has_waited: bool,
        // Boxed to keep the future small, since most calls never yield here.
        held_back: Option<Box<F::Output>>,
    }
}

impl<F: Future, R: Fn(&F::Output) -> Option<u8>> Budgeted<F, R> {
    fn new(call: F, reserve: R) -> Self {
        Self {
            call,
            reserve,
            has_waited: false,
            held_back: None,
        }
    }
}

impl<F: Future, R: Fn(&F::Output) -> Option<u8>> Future for Budgeted<F, R> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        if let Some(output) = this.held_back.take() {
            return Poll::Ready(*output);
        }
        let poll = pin!(unconstrained(this.call)).poll(context);
        *this.has_waited |= poll.is_pending();
        let output = ready!(poll);
        if *this.has_waited
            || !(this.reserve)(&output).is_some_and(|reserve| must_yield(context, reserve))
        {
            return Poll::Ready(output);
        }
        *this.held_back = Some(Box::new(output));
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

/// Consumes a unit of the task's budget, or returns `true` if no more than `reserve` units are left.
fn must_yield(context: &mut Context<'_>, reserve: u8) -> bool {
    // We take a waker without data for a no-op waker, such as that of `now_or_never`. Its caller
    // would not let another task run if we yielded, and would only lose the result.
    if context.waker().data().is_null() {
        return false;
    }
    // tokio does not tell how much is left, so we take the reserve too. Dropping the first unit that
    // we took restores the budget to what it was.
    let first = take_unit(context);
    let has_spare = first.is_some()
        && (0..reserve).all(|_| {
            take_unit(context)
                .inspect(|unit| unit.made_progress())
                .is_some()
        });
    drop(first);
    if has_spare && let Some(unit) = take_unit(context) {
        unit.made_progress();
    }
    !has_spare
}

fn take_unit(context: &mut Context<'_>) -> Option<RestoreOnPending> {
    // Check first, because `poll_proceed` would schedule a second wake-up.
    match has_budget_remaining().then(|| poll_proceed(context))? {
        Poll::Ready(unit) => Some(unit),
        Poll::Pending => None,
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn a_call_that_has_waited_does_not_yield_again() {
        let mut call = pin!(budgeted_unless(yield_now(), |()| false));
        let mut poll = async || poll_fn(|context| Poll::Ready(call.as_mut().poll(context))).await;
        assert!(poll().await.is_pending());
        while has_budget_remaining() {
            consume_budget().await;
        }
        assert!(poll().await.is_ready());
    }
}
