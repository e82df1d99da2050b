//! Counts the calls that return immediately on a thread, and decides which of them yield.

use std::cell::RefCell;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};

use tokio::task::{self, yield_now};

use crate::lock::coop::Repeatable;

/// How many calls of one task make a round. Once a streak is long, the last call of each round yields.
///
/// This is a prime, so that the calls of a loop take turns. A loop may always cancel one of them.
const ROUND: u32 = 67;

/// How many rounds make a long streak, unless one is enough. That covers a batch of 67,000 items, but
/// an empty loop only needs a fraction of a second.
const MANY_ROUNDS: u32 = 1_000;

thread_local! {
    static CALLS: RefCell<Calls> = RefCell::default();
}

/// Exists while a call yields.
pub(super) struct Yielding {
    _alive: Arc<()>,
}

/// Counts a call with this `result`, and returns `Some` if it is due to yield.
pub(super) fn count_call(result: Repeatable) -> Option<Yielding> {
    // This fails in the destructor of another thread-local.
    let due = CALLS.try_with(|calls| calls.borrow_mut().count(result));
    due.ok().flatten()
}

#[derive(Default)]
struct Calls {
    /// The task that made the last call.
    task: Option<task::Id>,
    /// The latest of that task's calls that yielded. An earlier one may stay unpolled for any length of
    /// time, such as in a buffered stream, and must not make every call yield meanwhile.
    yielding: Weak<()>,
    /// One for each kind of [`Repeatable`], so that no kind makes another one yield early.
    streaks: [Streak; 3],
}

impl Calls {
    fn count(&mut self, result: Repeatable) -> Option<Yielding> {
        let task = task::try_id();
        if self.task != task {
            // A task must not yield because of its neighbours.
            *self = Self {
                task,
                ..Self::default()
            };
        }
        let streak = &mut self.streaks[result as usize];
        streak.calls_in_round += 1;
        let ends_round = streak.calls_in_round == ROUND;
        if ends_round {
            streak.end_round(result);
        }
        // A `select!` between two calls only lets other tasks run if both of them yield. That is rare
        // in a `select_all` that keeps a dozen calls between its turns, since each only yields once.
        let is_due = streak.is_long && (ends_round || self.yielding.strong_count() > 0);
        is_due.then(|| {
            let alive = Arc::new(());
            self.yielding = Arc::downgrade(&alive);
            Yielding { _alive: alive }
        })
    }
}

/// The calls of one kind since tokio's scheduler last checked for I/O and timers. It does so when it
/// runs out of ready tasks, and after a few dozen polls, so a wait on a busy channel may not end a streak.
///
/// The `block_on` of a multi-threaded runtime has no scheduler, so no streak starts there. We could not
/// tell a loop that never waits from one that does.
#[derive(Default)]
struct Streak {
    calls_in_round: u32,
    rounds: u32,
    is_long: bool,
    marker: Weak<Marker>,
}

impl Streak {
    fn end_round(&mut self, result: Repeatable) {
        self.calls_in_round = 0;
        if self.marker.strong_count() > 0 {
            self.rounds = self.rounds.saturating_add(1);
            self.is_long = result == Repeatable::Answer || self.rounds >= MANY_ROUNDS;
        } else {
            self.marker = Marker::defer();
            self.rounds = 0;
            self.is_long = false;
        }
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
