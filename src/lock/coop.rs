//! Makes a loop of calls that return immediately yield now and then, so that it cannot keep the
//! other tasks from running.
//!
//! Calls on a guard or a term do not take part. If they yielded before they reported a loss,
//! `try_join!` or `select_biased!` would poll the job's next step.
//!
//! We count the calls ourselves instead of using the task's tokio budget, which has two problems.
//! The task's other work also uses it up, so even a single call could yield. And it is never
//! refilled while another executor's `block_on` blocks the task, so whatever we took could make the
//! program's own tokio primitives hang.

use std::future::ready;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use crate::error::Error;
use crate::lock::streak::{Yielding, count_call};
use crate::util::precompiled::Precompiled;

/// A result that a loop can get again and again without waiting.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Repeatable {
    /// A refusal, the answer to a query, or an error other than [`Error::Closed`].
    Answer,
    /// [`Error::Closed`]. A job may race it against its next step, so it only yields once
    /// the task has made tens of thousands of such calls.
    Closed,
    /// The leader's term. While `elected` yields, the leader looks like a follower to a biased
    /// `select!`, so it takes at least as many calls.
    Term,
}

impl Repeatable {
    pub(crate) fn of<T>(result: &Result<T, Error>) -> Self {
        match result {
            Err(Error::Closed { .. }) => Self::Closed,
            _ => Self::Answer,
        }
    }
}

/// Runs `call`, and counts it if it completes in its first poll. It may then yield once.
///
/// The call runs before it yields, so its output is lost if it is cancelled then. Use
/// [`cooperative_unless`] if some outputs are only returned once.
pub(crate) fn cooperative<T>(
    call: impl Future<Output = Result<T, Error>>,
) -> impl Future<Output = Result<T, Error>> {
    cooperative_unless(call, |_| false)
}

/// Like [`cooperative`], but never holds back an output that `is_exempt`.
pub(crate) fn cooperative_unless<T>(
    call: impl Future<Output = Result<T, Error>>,
    is_exempt: impl Fn(&Result<T, Error>) -> bool,
) -> impl Future<Output = Result<T, Error>> {
    Cooperative::new(call, move |output| {
        (!is_exempt(output)).then(|| Repeatable::of(output))
    })
}

/// Counts a call that has `result`, and yields once if that is due.
#[inline(never)]
pub(crate) fn cooperate(result: Repeatable) -> impl Future<Output = ()> + Send {
    Precompiled::new(Cooperative::new(ready(()), move |()| Some(result)))
}

pin_project_lite::pin_project! {
    struct Cooperative<F: Future, C> {
        #[pin]
        call: F,
        // Returns `None` for an output that is exempt.
        classify: C,
        has_waited: bool,
        // Boxed to keep the future small, since most calls never yield here.
        held_back: Option<Box<(F::Output, Yielding)>>,
    }
}

impl<F: Future, C: Fn(&F::Output) -> Option<Repeatable>> Cooperative<F, C> {
    fn new(call: F, classify: C) -> Self {
        Self {
            call,
            classify,
            has_waited: false,
            held_back: None,
        }
    }
}

impl<F: Future, C: Fn(&F::Output) -> Option<Repeatable>> Future for Cooperative<F, C> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        if let Some(held_back) = this.held_back.take() {
            return Poll::Ready(held_back.0);
        }
        let poll = this.call.poll(context);
        *this.has_waited |= poll.is_pending();
        let output = ready!(poll);
        let counted = (this.classify)(&output).filter(|_| !*this.has_waited);
        let Some(yielding) = counted.and_then(|result| must_yield(context, result)) else {
            return Poll::Ready(output);
        };
        *this.held_back = Some(Box::new((output, yielding)));
        // Unlike `yield_now`, this also works while another executor's `block_on` blocks the task.
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

fn must_yield(context: &mut Context<'_>, result: Repeatable) -> Option<Yielding> {
    // We take a waker without data for a no-op waker, such as that of `now_or_never`. Its caller
    // would not let another task run if we yielded, and would only lose the result.
    if context.waker().data().is_null() {
        return None;
    }
    count_call(context, result)
}
