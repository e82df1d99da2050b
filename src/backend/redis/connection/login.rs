//! Decides whether a rejected login is final, or whether reconnecting might succeed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a credentials provider may take to catch up with a change on the server.
const MAX_PROVIDER_LAG: Duration = Duration::from_secs(3);
/// The minimum age of a login before a missing permission causes us to log in again.
const MIN_LOGIN_AGE: Duration = Duration::from_secs(1);

/// Tracks when a server started rejecting logins that it used to accept.
///
/// An open connection can lose its authentication even though a new connection would be accepted. A
/// rejection is therefore final only if the login was made after the rejections started, and after
/// the credentials provider has had time to catch up.
#[derive(Default)]
pub(crate) struct LoginRefusals {
    has_provider: bool,
    /// When the rejections started, or `None` while logins are being accepted.
    since: Mutex<Option<Instant>>,
}

impl LoginRefusals {
    /// Without a provider, no extra time is allowed, because credentials in a URL never change.
    pub(crate) fn new(has_provider: bool) -> Self {
        Self {
            has_provider,
            since: Mutex::default(),
        }
    }
}

/// The login of one connection.
pub(crate) struct Login {
    refusals: Arc<LoginRefusals>,
    /// When the credentials were requested.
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

    /// Records that the server rejected this login. Returns `true` if that is final.
    pub(crate) fn on_refusal(&self) -> bool {
        let since = *self.refusals.since.lock().get_or_insert_with(Instant::now);
        if self.refusals.has_provider {
            self.made_at > since + MAX_PROVIDER_LAG
        } else {
            self.made_at > since
        }
    }

    /// Returns `true` if the provider might now return a different user with more permissions. A
    /// permission may be missing permanently, so a recent login is never considered outdated.
    pub(crate) fn may_be_outdated(&self) -> bool {
        self.refusals.has_provider && self.made_at.elapsed() >= MIN_LOGIN_AGE
    }

    /// Records that the server ran a script, which shows that logins are accepted again. Only a
    /// connection's first script counts, because an old connection can keep working while all new
    /// ones are rejected.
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
