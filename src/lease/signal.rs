//! `Signal`, which cancels a lease's tokens safely, even if a user's waker panics or drops the
//! guard.

use parking_lot::ReentrantMutex;
use tokio_util::sync::CancellationToken;

use crate::util::panic::catch_panic;

/// The parent of the cancellation tokens that we hand out to users.
///
/// Cancelling the tokens runs users' wakers, and a waker may drop the guard, which fires the signal
/// again on the same thread. A call from another thread must block until the tokens are cancelled,
/// because its next step is to release the lock. A re-entrant mutex satisfies both requirements.
#[derive(Debug, Default)]
pub(super) struct Signal(ReentrantMutex<CancellationToken>);

impl Signal {
    /// Returns a token that is cancelled when the signal fires. Cancelling it does not affect other
    /// tokens.
    pub(super) fn token(&self) -> CancellationToken {
        self.0.lock().child_token()
    }

    /// Cancels all tokens. This never panics.
    pub(super) fn fire(&self) {
        let parent = self.0.lock();
        catch_panic(|| parent.cancel());
    }
}

pub(super) fn cancelled_token() -> CancellationToken {
    let token = CancellationToken::new();
    token.cancel();
    token
}
