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

use std::cell::RefCell;
use std::future::ready;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker, ready};

use tokio::task::coop::{RestoreOnPending, has_budget_remaining, poll_proceed};
use tokio::task::yield_now;

use crate::error::Error;
use crate::util::precompiled::Precompiled;

/// A loop that has started to yield does so once in this many calls.
const YIELD_EVERY: u64 = 64;

/// So many calls cover a large batch, but an empty loop makes them in a fraction of a second.
const LONG_STREAK: u64 = 65_536;

/// A result that a loop can get again and again without waiting.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Repeatable {
    /// A refusal, the answer to a query, or an error other than [`Error::Closed`].
    Answer,
    /// [`Error::Closed`]. A job may race it against its next step, so it only yields in a
    /// [`LONG_STREAK`].
    Closed,
    /// The leader's term. While `elected` yields, the leader looks like a follower to a biased
    /// `select!`, so it also only yields in a [`LONG_STREAK`].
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
        held_back: Option<Box<F::Output>>,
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
        if let Some(output) = this.held_back.take() {
            return Poll::Ready(*output);
        }
        let poll = this.call.poll(context);
        *this.has_waited |= poll.is_pending();
        let output = ready!(poll);
        if *this.has_waited
            || !(this.classify)(&output).is_some_and(|result| must_yield(context, result))
        {
            return Poll::Ready(output);
        }
        *this.held_back = Some(Box::new(output));
        // Unlike `yield_now`, this also works while another executor's `block_on` blocks the task.
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

fn must_yield(context: &mut Context<'_>, result: Repeatable) -> bool {
    // We take a waker without data for a no-op waker, such as that of `now_or_never`. Its caller
    // would not let another task run if we yielded, and would only lose the result.
    if context.waker().data().is_null() {
        return false;
    }
    // This fails in the destructor of another thread-local.
    let is_due = STREAK.try_with(|streak| streak.borrow_mut().count(result));
    is_due == Ok(true) && !is_unconstrained(context)
}

thread_local! {
    static STREAK: RefCell<Streak> = RefCell::default();
}

/// The calls that have returned immediately on this thread since tokio's scheduler last checked for
/// I/O and timers. It does so when it runs out of ready tasks, and after a few dozen polls.
#[derive(Default)]
struct Streak {
    calls: u64,
    marker: Weak<Marker>,
}

impl Streak {
    /// Counts a call, and returns `true` if it is due to yield.
    fn count(&mut self, result: Repeatable) -> bool {
        self.calls += 1;
        if !self.calls.is_multiple_of(YIELD_EVERY) {
            return false;
        }
        if self.is_marked() {
            return result == Repeatable::Answer || self.calls >= LONG_STREAK;
        }
        self.marker = Marker::defer();
        // The `block_on` of a multi-threaded runtime has no scheduler, so we cannot tell where a
        // streak ends. Its loop can still starve the rest of a `join!`, a `timeout` or a `LocalSet`,
        // so we keep counting. That would make any leader yield eventually, so a term starts over.
        if self.is_marked() || result == Repeatable::Term {
            self.calls = 0;
        }
        self.calls >= LONG_STREAK
    }

    fn is_marked(&self) -> bool {
        self.marker.strong_count() > 0
    }
}

/// A waker that the scheduler holds until it next checks for I/O and timers.
struct Marker;

impl Marker {
    /// Hands a marker to this thread's scheduler. If there is none, it is dropped immediately.
    fn defer() -> Weak<Self> {
        let marker = Arc::new(Self);
        let weak = Arc::downgrade(&marker);
        let _ = pin!(yield_now()).poll(&mut Context::from_waker(&Waker::from(marker)));
        weak
    }
}

impl Wake for Marker {
    fn wake(self: Arc<Self>) {}
}

/// Returns `true` outside of tokio, and in `tokio::task::coop::unconstrained`.
fn is_unconstrained(context: &mut Context<'_>) -> bool {
    // tokio does not tell us, so we try to take more units than any budget has. Dropping the first
    // one restores the budget to what it was.
    let Some(_first) = take_unit(context) else {
        return false;
    };
    (0..u8::MAX).all(|_| {
        take_unit(context)
            .inspect(|unit| unit.made_progress())
            .is_some()
    })
}

fn take_unit(context: &mut Context<'_>) -> Option<RestoreOnPending> {
    // Check first, because `poll_proceed` would schedule a second wake-up.
    match has_budget_remaining().then(|| poll_proceed(context))? {
        Poll::Ready(unit) => Some(unit),
        Poll::Pending => None,
    }
}
