//! `OwnedFuture`, a spawned future that its owner can drop synchronously.

use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use futures_util::future::BoxFuture;
use parking_lot::ReentrantMutex;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Owns a future that is polled by a spawned task.
///
/// Dropping this handle drops the future immediately, on the current thread, after waiting for any
/// poll in progress to finish. This differs from aborting a task, which drops the future on its
/// runtime at some later point.
pub(crate) struct OwnedFuture {
    /// The mutex is re-entrant because the future may call a waker that drops this handle.
    future: Arc<ReentrantMutex<RefCell<Option<BoxFuture<'static, ()>>>>>,
    _end_task: DropGuard,
}

impl OwnedFuture {
    /// Returns the handle and a task that the caller must spawn. The task exits when the future
    /// completes or the handle is dropped.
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
        // The borrow only fails if the future is dropping its own handle. In that case, the task
        // drops the future instead.
        let future = locked.try_borrow_mut().map(|mut future| future.take());
        // Unlock first, so that the task's thread is not blocked while the future is dropped.
        drop(locked);
        drop(future);
    }
}
