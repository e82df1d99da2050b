//! Counts a task's calls that return immediately, and decides which of them yield.
//!
//! Only a task that never waits should yield, but tokio does not tell us when a task waits. So we
//! look for signs of it, and each of them ends the task's streak of calls:
//!
//! * The scheduler has checked for I/O and timers ([`Marker`]). This is cheap to see, and ends almost
//!   all streaks. But a busy scheduler only checks after a few dozen polls.
//! * Another task has made a call on this thread, or our probe has run there ([`spawn_probe`]).
//! * The task's tokio budget has changed. It then uses tokio's primitives, which make it yield.

use std::cell::RefCell;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::coop::{RestoreOnPending, has_budget_remaining, poll_proceed};
use tokio::task::{self, yield_now};

use crate::lock::coop::Repeatable;
use crate::util::task::spawn_boxed_on;

/// How many calls make a round. Once a streak is long, the last call of each round yields.
///
/// This is a prime, so that the calls of a loop take turns. A loop may always cancel one of them.
const ROUND: u32 = 67;

/// How many rounds make a long streak of [`Repeatable::Answer`], after the two that set it up. The
/// probe starts after one of them, so this covers a batch of 200 items.
const FEW_ROUNDS: u32 = 4;

/// How many rounds usually make a long streak of the other kinds. That covers a batch of about 67,000
/// items, but an empty loop gets there in a fraction of a second.
const MANY_ROUNDS: u32 = 1_000;

/// How many times a `LocalSet` polls its tasks before it returns to the scheduler.
const LOCAL_SET_POLLS: u32 = 61;

thread_local! {
    static CALLS: RefCell<Calls> = RefCell::default();
}

/// Exists while a call yields.
pub(super) struct Yielding {
    _alive: Arc<()>,
}

/// Counts a call with this `result`, and returns `Some` if it is due to yield.
pub(super) fn count_call(context: &mut Context<'_>, result: Repeatable) -> Option<Yielding> {
    with_calls(|calls| calls.count(context, result)).flatten()
}

/// Returns `None` if the thread is exiting, and has already dropped its counts.
fn with_calls<T>(f: impl FnOnce(&mut Calls) -> T) -> Option<T> {
    CALLS.try_with(|calls| f(&mut calls.borrow_mut())).ok()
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
    /// The probe that has yet to run. There is at most one, so they cannot pile up in a blocked runtime.
    /// While such a runtime keeps it, the thread gets no other.
    probe: Weak<()>,
}

impl Calls {
    fn count(&mut self, context: &mut Context<'_>, result: Repeatable) -> Option<Yielding> {
        let task = task::try_id();
        if self.task != task {
            // A task must not yield because of its neighbours.
            *self = Self {
                task,
                probe: self.probe.clone(),
                ..Self::default()
            };
        }
        let streak = &mut self.streaks[result as usize];
        streak.calls_in_round += 1;
        let ends_round = streak.calls_in_round == ROUND;
        if ends_round {
            streak.end_round(context, result);
            if streak.rounds > 0 && !streak.is_long && self.probe.strong_count() == 0 {
                self.probe = spawn_probe();
            }
        }
        // A `select!` between two calls only lets other tasks run if both of them yield. That is rare
        // in a `select_all` that keeps a dozen calls between its turns, since each only yields once.
        let is_due = streak.is_long && (ends_round || self.yielding.strong_count() > 0);
        (is_due && remaining_budget(context).is_some()).then(|| {
            let alive = Arc::new(());
            self.yielding = Arc::downgrade(&alive);
            Yielding { _alive: alive }
        })
    }
}

/// A task's calls of one kind since the last sign that it has waited.
#[derive(Default)]
struct Streak {
    calls_in_round: u32,
    marker: Weak<Marker>,
    /// What [`remaining_budget`] returned at the end of the last round.
    budget: Option<u8>,
    /// How many rounds in a row have left the budget as it was.
    rounds: u32,
    is_long: bool,
}

impl Streak {
    fn end_round(&mut self, context: &mut Context<'_>, result: Repeatable) {
        if self.marker.strong_count() == 0 {
            *self = Self {
                marker: Marker::defer(),
                ..Self::default()
            };
            return;
        }
        self.calls_in_round = 0;
        let budget = remaining_budget(context);
        self.rounds = if budget.is_some() && budget == self.budget {
            self.rounds.saturating_add(1)
        } else {
            0
        };
        self.budget = budget;
        self.is_long = match result {
            Repeatable::Answer => self.rounds >= FEW_ROUNDS,
            // Each poll of a `LocalSet` may have been a batch. `Closed` cannot allow for that, since it
            // would hold up the exit of the process.
            Repeatable::Term if may_be_in_local_set() => {
                self.rounds >= MANY_ROUNDS * LOCAL_SET_POLLS
            }
            Repeatable::Closed | Repeatable::Term => self.rounds >= MANY_ROUNDS,
        };
    }
}

/// The probe cannot see a task of a `LocalSet` wait, and tokio does not tell us which tasks those are.
fn may_be_in_local_set() -> bool {
    let is_current_thread =
        |runtime: Handle| runtime.runtime_flavor() == RuntimeFlavor::CurrentThread;
    task::try_id().is_some() && Handle::try_current().is_ok_and(is_current_thread)
}

/// A waker that the scheduler holds until it next checks for I/O and timers.
struct Marker;

impl Marker {
    /// Hands a marker to this thread's scheduler.
    ///
    /// The `block_on` of a multi-threaded runtime has none, so the marker is dropped immediately and
    /// no streak starts there. We could not tell a loop that never waits from one that does.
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

/// Spawns a task that ends the streaks on its thread, since their task must have stopped for it to run.
/// It cannot run between the tasks of a `LocalSet`, and another worker may steal it.
///
/// A long streak goes on, because its task may only have stopped to yield in one of our calls.
fn spawn_probe() -> Weak<()> {
    let Ok(runtime) = Handle::try_current() else {
        return Weak::new();
    };
    let alive = Arc::new(());
    let probe = Arc::downgrade(&alive);
    spawn_boxed_on(&runtime, async move {
        let _alive = alive;
        with_calls(|calls| {
            for streak in calls.streaks.iter_mut().filter(|streak| !streak.is_long) {
                *streak = Streak::default();
            }
        });
    });
    probe
}

/// Returns what is left of the task's tokio budget, or `None` outside of tokio and in
/// `tokio::task::coop::unconstrained`.
fn remaining_budget(context: &mut Context<'_>) -> Option<u8> {
    // tokio does not tell us, so we take all units. Dropping the first one restores the budget.
    let Some(_first) = take_unit(context) else {
        return Some(0);
    };
    (1..=u8::MAX).find(|_| {
        take_unit(context)
            .inspect(|unit| unit.made_progress())
            .is_none()
    })
}

fn take_unit(context: &mut Context<'_>) -> Option<RestoreOnPending> {
    // Check first, because `poll_proceed` would schedule a second wake-up.
    match has_budget_remaining().then(|| poll_proceed(context))? {
        Poll::Ready(unit) => Some(unit),
        Poll::Pending => None,
    }
}
