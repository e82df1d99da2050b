//! `Signal`: fires the cancellation tokens of a lease, whatever the wakers of their users do.

use parking_lot::ReentrantMutex;
use tokio_util::sync::CancellationToken;

use crate::util::panic::catch_panic;

/// The parent of the tokens that users get.
///
/// Firing runs the wakers of users. A waker may drop the guard, which fires the signal again on the same
/// thread. A call on another thread has to wait until the tokens have fired, because it goes on to release
/// the lock. Hence the re-entrant mutex.
#[derive(Debug, Default)]
pub(super) struct Signal(ReentrantMutex<CancellationToken>);

impl Signal {
    /// Returns a token that fires with the signal. Cancelling it affects no other token.
    pub(super) fn token(&self) -> CancellationToken {
        self.0.lock().child_token()
    }

    /// Fires all tokens. Never panics.
    pub(super) fn fire(&self) {
        let parent = self.0.lock();
        catch_panic(|| parent.cancel());
    }
}

pub(super) fn fired_token() -> CancellationToken {
    let token = CancellationToken::new();
    token.cancel();
    token
}
