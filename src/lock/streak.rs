//! Counts the calls that return immediately on a thread, and decides which of them yield.

use std::cell::RefCell;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};
use std::time::Instant;

use tokio::task::{self, yield_now};

use crate::lock::coop::Repeatable;

/// How many calls of one task make a round. Once a streak is long, the last call of each round yields.
///
/// This is a prime, so that the calls of a loop take turns. A loop may always cancel one of them.
const ROUND: u32 = 67;

/// How many rounds make a long streak, unless one is enough. That covers a batch of 67,000 items, but
/// an empty loop only needs a fraction of a second.
const MANY_ROUNDS: u32 = 1_000;

/// Without a scheduler, a streak loses this many rounds per second, so only thousands of calls per second
/// add up. A higher rate would miss an empty loop on an overloaded machine.
const ROUNDS_LOST_PER_SECOND: f32 = 100.0;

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
            // A task that makes few calls must not yield because of its neighbours.
            self.task = task;
            self.yielding = Weak::new();
            for streak in &mut self.streaks {
                streak.calls_in_round = 0;
            }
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
/// All tasks of the thread add their rounds. Otherwise, two endless loops would each start over at every
/// turn.
#[derive(Default)]
struct Streak {
    calls_in_round: u32,
    rounds: u32,
    is_long: bool,
    marker: Weak<Marker>,
    /// When the last round without a scheduler ended.
    last_round: Option<Instant>,
}

impl Streak {
    fn end_round(&mut self, result: Repeatable) {
        self.calls_in_round = 0;
        self.rounds = (self.rounds + 1).min(MANY_ROUNDS);
        if self.is_marked() {
            self.is_long = result == Repeatable::Answer || self.rounds == MANY_ROUNDS;
            return;
        }
        self.marker = Marker::defer();
        // The `block_on` of a multi-threaded runtime has no scheduler, but a loop there can still
        // starve the rest of a `join!`, a `timeout` or a `LocalSet`. We can only recognize that loop by
        // its speed. A busy leader can be as fast, so it never yields there.
        if self.is_marked() || result == Repeatable::Term {
            self.rounds = 0;
        } else {
            let now = Instant::now();
            let time = now - self.last_round.replace(now).unwrap_or(now);
            let lost = time.as_secs_f32() * ROUNDS_LOST_PER_SECOND;
            self.rounds = self.rounds.saturating_sub(lost as u32);
        }
        self.is_long = self.rounds == MANY_ROUNDS;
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
