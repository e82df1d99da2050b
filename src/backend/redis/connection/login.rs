//! Decides whether a refused login is final, or a new connection may be accepted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a provider of credentials may lag behind the server.
const MAX_PROVIDER_LAG: Duration = Duration::from_secs(3);
/// A login that lacks a permission is not repeated before it is this old.
const MIN_LOGIN_AGE: Duration = Duration::from_secs(1);

/// Tracks when a server began to refuse the logins that it used to accept.
///
/// A connection can lose its login while it is open, and a new one may be accepted. So a refusal is
/// final only for a login that was made after the refusals began, and after a provider has had time to
/// learn the next credentials.
#[derive(Default)]
pub(crate) struct LoginRefusals {
    has_provider: bool,
    /// When the refusals began. `None` while logins are accepted.
    since: Mutex<Option<Instant>>,
}

impl LoginRefusals {
    /// Allows a provider time to learn the next credentials. Credentials in a URL never change, so the
    /// default allows no time.
    pub(crate) fn with_provider() -> Self {
        Self {
            has_provider: true,
            since: Mutex::default(),
        }
    }

    /// Records that the login made at `logged_in` was refused. Returns whether the refusal is final.
    fn on_refusal(&self, logged_in: Instant) -> bool {
        let since = *self.since.lock().get_or_insert_with(Instant::now);
        if self.has_provider {
            logged_in > since + MAX_PROVIDER_LAG
        } else {
            logged_in > since
        }
    }
}

/// The login of one connection.
pub(crate) struct Login {
    refusals: Arc<LoginRefusals>,
    /// When the credentials were asked for.
    made_at: Instant,
    has_run_script: AtomicBool,
}

impl Login {
    pub(crate) fn new(refusals: &Arc<LoginRefusals>, made_at: Instant) -> Self {
        Self {
            refusals: Arc::clone(refusals),
            made_at,
            has_run_script: AtomicBool::new(false),
        }
    }

    /// Records that the server refused this login. Returns whether the refusal is final.
    pub(crate) fn on_refusal(&self) -> bool {
        self.refusals.on_refusal(self.made_at)
    }

    /// Whether the provider may name another user by now, who has a permission that this login lacks. A
    /// permission can be missing for good, so a recent login does not count as outdated.
    pub(crate) fn may_be_outdated(&self) -> bool {
        self.refusals.has_provider && self.made_at.elapsed() >= MIN_LOGIN_AGE
    }

    /// Records that the server ran a script, which ends the refusals. Only the first script counts: an
    /// old connection can go on working while all new ones are refused.
    pub(crate) fn on_script_run(&self) {
        if !self.has_run_script.swap(true, Ordering::Relaxed) {
            *self.refusals.since.lock() = None;
        }
    }
}

impl Default for Login {
    fn default() -> Self {
        Self::new(&Arc::default(), Instant::now())
    }
}
