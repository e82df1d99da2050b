//! The FIFO queue of users that are waiting behind other users of a key in this process.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use crate::table::LocalUser;

/// The users that are waiting behind others in this process. For most keys no user ever has to
/// wait, so the queue is allocated on first use.
#[derive(Debug, Default)]
pub(super) struct LocalQueue(Option<Box<Queue>>);

#[derive(Debug, Default)]
struct Queue {
    /// Waiters that have left are removed lazily, when they reach the front or when they make up
    /// more than half of the queue. This makes leaving take amortized constant time.
    waiters: VecDeque<Arc<LocalUser>>,
    /// How many of `waiters` have left.
    left: usize,
}

impl LocalQueue {
    pub(super) fn is_empty(&self) -> bool {
        let queue = self.0.as_ref();
        queue.is_none_or(|queue| queue.waiters.len() == queue.left)
    }

    pub(super) fn push(&mut self, waiter: &Arc<LocalUser>) {
        let queue = self.0.get_or_insert_default();
        queue.waiters.push_back(Arc::clone(waiter));
    }

    /// Returns the first waiter that has not left.
    pub(super) fn first(&mut self) -> Option<Arc<LocalUser>> {
        let queue = self.0.as_mut()?;
        while queue.left > 0 && !queue.waiters.front()?.is_waiting() {
            queue.waiters.pop_front();
            queue.left -= 1;
        }
        queue.waiters.front().cloned()
    }

    /// Returns the waiters that have not left, in order of arrival.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<LocalUser>> {
        let waiters = self.0.iter().flat_map(|queue| &queue.waiters);
        waiters.filter(|waiter| waiter.is_waiting())
    }

    /// Removes the waiter that [`first`](Self::first) has just returned.
    pub(super) fn remove_first(&mut self) {
        if let Some(queue) = &mut self.0 {
            queue.waiters.pop_front();
        }
    }

    /// Records that a waiter has left.
    pub(super) fn on_left(&mut self) {
        let queue = self.0.get_or_insert_default();
        queue.left += 1;
        if queue.left * 2 > queue.waiters.len() {
            queue.waiters.retain(|waiter| waiter.is_waiting());
            queue.left = 0;
        }
    }

    /// Removes and returns all waiters that have not left.
    pub(super) fn take_all(&mut self) -> VecDeque<Arc<LocalUser>> {
        self.take_if(|_| true)
    }

    /// Removes and returns the waiters that match `predicate` and have not left.
    pub(super) fn take_if(
        &mut self,
        predicate: impl Fn(&LocalUser) -> bool,
    ) -> VecDeque<Arc<LocalUser>> {
        let Some(queue) = &mut self.0 else {
            return VecDeque::new();
        };
        let waiters = mem::take(&mut queue.waiters).into_iter();
        let waiting = waiters.filter(|waiter| waiter.is_waiting());
        let (taken, staying) = waiting.partition(|waiter| predicate(waiter));
        queue.waiters = staying;
        queue.left = 0;
        taken
    }
}
