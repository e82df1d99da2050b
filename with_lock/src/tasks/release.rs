//! Releases the lock of a run, and outlasts an outage if necessary.
//!
//! Only the release stores `--hold-at-least`, and without it the lock stays taken for the rest of a
//! lease that includes `--grace`. The library retries a failed release in the background, so the
//! process only has to stay until it has arrived. If a restart has lost the key, [`Cover`] stores the
//! hold again.

use std::time::Duration;

use redlease::{Error, Lock, LockGuard};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::command_line::arguments::Run;
use crate::exit::{join_sentences, print_diagnostic, with_causes};
use crate::output::report;
use crate::system::signals::Signals;
use crate::tasks::cover::Cover;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How far a key's TTL may be from the rest of the hold, because of the time that requests take.
const TOLERANCE: Duration = Duration::from_secs(1);
/// A release that takes longer than this may have been repeated during an outage.
const SLOW_RELEASE: Duration = Duration::from_millis(250);
/// How long a run that has been told to terminate still looks after its hold.
const LAST_ATTEMPT: Duration = Duration::from_secs(1);

const HOLD_AT_RISK: &str =
    "another run may get the lock before --hold-at-least has elapsed, and repeat the job";

/// A release that has been attempted, but not reported yet.
#[must_use]
pub(crate) struct Release {
    lock: Lock,
    /// The value that identifies this holder in Redis.
    value: String,
    lease_end: Instant,
    /// When `--hold-at-least` elapses.
    hold_end: Instant,
    outcome: Result<(), Error>,
    was_slow: bool,
}

/// What became of a release that failed at first, or whose hold was in doubt.
enum LateOutcome {
    Arrived,
    HoldRestored,
    /// The key is gone, although it should have stayed for the rest of the hold.
    HoldLost,
    Unknown,
}

impl Release {
    /// Releases `guard`, but keeps the lock taken until `hold_end`, which may have passed.
    pub(crate) async fn attempt(lock: Lock, guard: LockGuard, hold_end: Instant) -> Self {
        let start = Instant::now();
        Self {
            lock,
            value: guard.value().to_owned(),
            lease_end: start + guard.remaining(),
            hold_end,
            outcome: guard.unlock_after(hold_end - start).await,
            was_slow: start.elapsed() > SLOW_RELEASE,
        }
    }

    /// Returns the error if the lock had already been lost.
    pub(crate) fn loss(&self) -> Option<&Error> {
        let error = self.outcome.as_ref().err();
        error.filter(|error| matches!(error, Error::Lost(_)))
    }

    fn hold_left(&self) -> Duration {
        self.hold_end - Instant::now()
    }

    fn lease_left(&self) -> Duration {
        self.lease_end - Instant::now()
    }

    /// Waits until Redis shows that the release has arrived.
    ///
    /// `Locker::close` would keep waiting for a minority of a quorum that is down, and does not tell
    /// whether the key was still there to store the hold.
    async fn arrival(&self) -> LateOutcome {
        while self.loss().is_none() {
            match self.lock.holders().await {
                Ok(found) => {
                    let mut holders = found.holders.iter();
                    match holders.find(|holder| holder.value == self.value.as_bytes()) {
                        None if self.hold_left() > TOLERANCE => return LateOutcome::HoldLost,
                        Some(ours) if !ours.ttl.is_some_and(|ttl| self.is_hold(ttl)) => {}
                        _ => return LateOutcome::Arrived,
                    }
                }
                Err(Error::Unavailable { .. }) => {}
                Err(_) => return LateOutcome::Unknown,
            }
            sleep(POLL_INTERVAL).await;
        }
        LateOutcome::HoldLost
    }

    /// Returns whether `ttl` is the rest of the hold, rather than the rest of the lease.
    fn is_hold(&self, ttl: Duration) -> bool {
        if self.hold_end > self.lease_end {
            ttl + TOLERANCE >= self.hold_left()
        } else {
            // A release without a hold deletes the key, so a short TTL is just the end of the lease.
            !self.hold_left().is_zero() && ttl <= self.hold_left() + TOLERANCE
        }
    }
}

impl Run {
    /// Reports the outcome of `release`, except for a loss. If Redis is unavailable, this waits for it
    /// until the lease ends or one of `signals` asks us to terminate. `None` means that one already has.
    pub(crate) async fn finish_release(
        &self,
        release: Release,
        mut cover: Cover<'_>,
        signals: Option<&mut Signals>,
    ) {
        let has_lease = !release.lease_left().is_zero();
        // We only look after the hold for as long as the lease lasts.
        let has_hold = has_lease && release.hold_left() > TOLERANCE;
        match &release.outcome {
            // A repeated release also succeeds if the key is gone, and can do so before the report of
            // a new server has arrived.
            Ok(()) if has_hold && (release.was_slow || cover.suspects_restart()) => {}
            Ok(()) => return self.log_verbose(|| self.describe_release(&release)),
            Err(Error::Lost(_)) if has_hold => {}
            Err(Error::Lost(_)) => return,
            Err(error @ Error::Unavailable { .. }) if has_lease && signals.is_some() => {
                let limit = report::rounded(release.lease_left());
                let notice = format!("retrying the release for up to {limit}");
                print_diagnostic(join_sentences(&with_causes(error), &notice));
            }
            Err(error) => {
                return print_diagnostic(self.describe_failure(&with_causes(error), &release));
            }
        }
        let settling = async {
            let restoring = cover.restore_hold(release.hold_end);
            match timeout_at(release.lease_end, release.arrival()).await {
                Ok(LateOutcome::HoldLost) if restoring.await.is_some() => LateOutcome::HoldRestored,
                outcome => outcome.unwrap_or(LateOutcome::Unknown),
            }
        };
        let outcome = match signals {
            Some(signals) => tokio::select! {
                outcome = settling => outcome,
                () = signals.termination_request() => LateOutcome::Unknown,
            },
            None => (timeout(LAST_ATTEMPT, settling).await).unwrap_or(LateOutcome::Unknown),
        };
        let about_lock = |problem| format!("lock {:?}: {problem}", self.key);
        print_diagnostic(match outcome {
            LateOutcome::Arrived if release.outcome.is_ok() && !self.verbose => return,
            LateOutcome::Arrived => self.describe_release(&release),
            LateOutcome::HoldRestored => about_lock("taken again for the rest of --hold-at-least"),
            LateOutcome::HoldLost => join_sentences(&about_lock("the key is gone"), HOLD_AT_RISK),
            LateOutcome::Unknown => {
                self.describe_failure(&about_lock("the release was not confirmed"), &release)
            }
        });
    }

    fn describe_release(&self, release: &Release) -> String {
        match release.hold_left() {
            Duration::ZERO => format!("lock {:?}: released", self.key),
            left => format!(
                "lock {:?}: released, but --hold-at-least keeps it taken for another {}",
                self.key,
                report::rounded(left)
            ),
        }
    }

    fn describe_failure(&self, cause: &str, release: &Release) -> String {
        if release.hold_left() > release.lease_left() {
            return join_sentences(cause, HOLD_AT_RISK);
        }
        if release.lease_left().is_zero() {
            return join_sentences(cause, "the lease has ended");
        }
        let expiry = self.lease().length();
        let outcome = format!("the lock may still be held, but expires within {expiry:?}");
        join_sentences(cause, &outcome)
    }
}
