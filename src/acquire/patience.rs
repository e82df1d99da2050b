//! Decides for how long a call for several keys keeps the ones that it has while another is taken.
//!
//! When this *patience* ends, the call gives its keys back, and waits for the taken one. It then starts
//! a new attempt with that key, and asks for the rest in order of name (`multi_key.rs`).
//!
//! The patience starts when the call joins the key's local queue. It starts again when the call joins
//! the queue in Redis, where other processes get their turns first. It depends on two times:
//!
//! * The call's *age* when it asked for the key. An old call has more to lose by queueing again.
//! * The *wait ahead*, which is how long the key's first waiter has already waited. It shows whether
//!   the queue is moving, so that the calls in a backlog do not each block their other keys for a whole
//!   patience to find that out. Only heartbeats report the waiters in other processes, so a call does
//!   not see those while its own process holds the key.
//!
//! # Progress
//!
//! * **Calls cannot deadlock.** In any cycle of waiting calls, one waits for a key that sorts before a
//!   key that it holds. The patience for such a wait is at most [`MAX_OUT_OF_ORDER`] in each queue,
//!   however old the call is, and the wait ahead can only shorten it.
//! * **A call cannot starve.** Once it has given keys back, the wait ahead no longer affects its waits
//!   in order of name. Each of those that uses up its patience leaves the call at least five times as
//!   old, so its patience eventually outlasts them all. From then on, each attempt starts with an
//!   earlier key than the last, and one that starts with the first key only waits in order.
//!
//! If two keys are busy, and the earlier one is held for much longer than [`MAX_OUT_OF_ORDER`], a call
//! can have to wait twice for the later one.

use std::time::Duration;

/// The least patience of a call that has no waiter ahead of it.
pub(super) const MIN_PATIENCE: Duration = Duration::from_millis(50);
/// The most patience for a key that is out of order, which bounds how long a deadlock lasts.
const MAX_OUT_OF_ORDER: Duration = Duration::from_millis(250);

/// Returns the patience for a key that sorts after all of the keys that the call holds.
pub(super) fn in_order(age: Duration, wait_ahead: Duration, gave_back_earlier: bool) -> Duration {
    // The queue has not moved for most of the time that the call has spent on its other keys.
    let is_stuck = wait_ahead >= (age * 3 / 4).max(MIN_PATIENCE);
    if is_stuck && !gave_back_earlier {
        return Duration::ZERO;
    }
    // With much less, a call for two busy keys would keep giving back one to wait for the other.
    (4 * age).max(MIN_PATIENCE)
}

/// Returns the patience for a key that sorts before one that the call holds.
pub(super) fn out_of_order(age: Duration, wait_ahead: Duration) -> Duration {
    let patience = (age / 4).clamp(MIN_PATIENCE, MAX_OUT_OF_ORDER);
    // The wait ahead counts as already spent, so that a backlog only pays for a deadlock once.
    patience.saturating_sub(wait_ahead)
}
