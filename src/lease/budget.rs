//! How the calls on a guard or a term take part in tokio's cooperative scheduling.
//!
//! Only failures do, and only after [`MAX_FAILURES`] of them. If a call yields before it reports a loss,
//! `try_join!` or `select_biased!` polls the job's next step. If it yielded before it reported success,
//! the lease could end in between.

use std::sync::atomic::{AtomicU16, Ordering};

use crate::error::Error;
use crate::lease::Lease;
use crate::util::coop::budgeted_unless;

/// High enough for many jobs that share a lease, or for a batch that skips its remaining items. An
/// empty loop still gets there in a fraction of a second.
const MAX_FAILURES: u16 = u16::MAX;

/// How many calls have failed, up to [`MAX_FAILURES`].
#[derive(Debug, Default)]
pub(super) struct Failures(AtomicU16);

impl Lease {
    /// Runs a call on the lease's guard or term.
    pub(crate) fn budgeted<T>(
        &self,
        call: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        budgeted_unless(call, |output| output.is_ok() || self.exempt_failure())
    }

    /// Counts a failed call. Returns `false` if there have been too many, so that it must use the
    /// task's budget.
    pub(crate) fn exempt_failure(&self) -> bool {
        let next = |count| (count < MAX_FAILURES).then(|| count + 1);
        let failures = &self.failures.0;
        let counted = failures.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        counted.is_ok()
    }
}
