//! `Signal`: fires the cancellation tokens of a lease, whatever the wakers of their users do.

use std::cell::RefCell;
use std::mem;

use parking_lot::ReentrantMutex;
use tokio_util::sync::CancellationToken;

use crate::util::panic::catch_panic;

/// The parent of the tokens that users get; `None` from the moment at which it begins to fire.
///
/// Before tokio-util 0.7.20, `CancellationToken::cancel` runs wakers while it holds the mutex of the
/// token. A waker may drop the guard, which fires the signal again, so that call must not reach the
/// token. A call on another thread has to wait until the tokens have fired, because it goes on to release
/// the lock. Hence the re-entrant mutex.
#[derive(Debug)]
pub(super) struct Signal(ReentrantMutex<RefCell<Option<CancellationToken>>>);

impl Default for Signal {
    fn default() -> Self {
        let parent = CancellationToken::new();
        Self(ReentrantMutex::new(RefCell::new(Some(parent))))
    }
}

impl Signal {
    /// Returns a token that fires with the signal. Cancelling it affects no other token.
    pub(super) fn token(&self) -> CancellationToken {
        let parent = self.0.lock();
        let child = parent.borrow().as_ref().map(CancellationToken::child_token);
        child.unwrap_or_else(fired_token)
    }

    /// Fires all tokens. Never panics.
    pub(super) fn fire(&self) {
        let firing = self.0.lock();
        let Some(parent) = firing.take() else {
            return;
        };
        if catch_panic(|| parent.cancel()).is_none() {
            // The panic of a waker may have poisoned the mutex of the token, whose drop would panic (P12).
            mem::forget(parent);
        }
    }
}

pub(super) fn fired_token() -> CancellationToken {
    let token = CancellationToken::new();
    token.cancel();
    token
}
