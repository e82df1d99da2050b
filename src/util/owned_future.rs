//! `OwnedFuture`: a future that a task runs, and that its owner drops.

use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use futures_util::future::BoxFuture;
use parking_lot::ReentrantMutex;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Owns a future that runs in a task. Dropping this drops the future, on the same thread and before the
/// drop returns; that waits for a poll that is under way. An aborted task, in contrast, drops its future
/// on its runtime, some time later.
pub(crate) struct OwnedFuture {
    /// Re-entrant, because the future may call a waker that drops the owner.
    future: Arc<ReentrantMutex<RefCell<Option<BoxFuture<'static, ()>>>>>,
    _end_task: DropGuard,
}

impl OwnedFuture {
    /// Returns the owner, and the task that has to be spawned. The task ends with the future or the owner.
    pub(crate) fn new(
        future: impl Future<Output = ()> + Send + 'static,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let future: BoxFuture<'static, ()> = Box::pin(future);
        let shared = Arc::new(ReentrantMutex::new(RefCell::new(Some(future))));
        let is_dropped = CancellationToken::new();
        let owner = Self {
            future: Arc::clone(&shared),
            _end_task: is_dropped.clone().drop_guard(),
        };
        let polls = poll_fn(move |context| match &mut *shared.lock().borrow_mut() {
            Some(future) => future.as_mut().poll(context),
            None => Poll::Ready(()),
        });
        let task = async move {
            is_dropped.run_until_cancelled(polls).await;
        };
        (owner, task)
    }
}

impl Drop for OwnedFuture {
    fn drop(&mut self) {
        let locked = self.future.lock();
        // The future is borrowed only if it drops its own owner. The task then drops the future.
        let future = locked.try_borrow_mut().map(|mut future| future.take());
        // The task's thread does not have to wait for the drop of the future.
        drop(locked);
        drop(future);
    }
}
