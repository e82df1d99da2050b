//! Reports each acquisition: opens its span, and emits its events and metrics.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::time::{Instant, sleep};
use tracing::field::{Empty, debug};

use crate::acquire::wait::Wait;
use crate::error::Error;
use crate::guard::LockGuard;
use crate::lock::{Lock, Method};
use crate::telemetry::events::{Span, TARGET, emit_debug, event, lease_event};
use crate::telemetry::is_debug;
use crate::telemetry::metrics::fact::Fact;
use crate::telemetry::metrics::{self, record};
use crate::types::kind::Kind;
use crate::util::escape::Escaped;

/// A call that takes longer than this reports who has the lock, unless another call of this process
/// that waits for the same key is doing so.
const REPORT_WAIT_AFTER: Duration = Duration::from_millis(50);

/// Opens a span. Its fields `fence` and `waited` are filled in when the lock is acquired.
macro_rules! open {
    ($name:literal, $lock:ident) => {
        Span::open(|| {
            tracing::debug_span!(
                target: TARGET,
                $name,
                lock = %Escaped($lock.key.name()),
                owner = %Escaped($lock.label()),
                fence = Empty,
                waited = Empty,
            )
        })
    };
}

/// A call that is acquiring a lock, for events and metrics.
pub(crate) struct Acquisition {
    kind: Kind,
    /// `None` if neither events nor metrics are on.
    began: Option<Instant>,
}

impl Acquisition {
    pub(crate) fn begin(kind: Kind) -> Self {
        record(Fact::CallBegan(kind));
        Self {
            kind,
            began: (metrics::ARE_ON || is_debug()).then(Instant::now),
        }
    }

    /// Reports the outcome of the call, in its span. An error causes no event, because the caller gets it.
    pub(crate) fn end(self, lock: &Lock, span: &Span, outcome: &Result<Option<LockGuard>, Error>) {
        let Some(waited) = self.record(outcome.as_ref().map(Option::as_ref)) else {
            return;
        };
        let (name, owner) = lock.names();
        match outcome {
            Ok(Some(guard)) => {
                let fence = guard.fencing_token();
                span.record(|span| {
                    span.record("fence", fence);
                    span.record("waited", debug(waited));
                });
                emit_debug(move || {
                    event!(
                        debug,
                        "lock_acquired",
                        lock = %name,
                        %owner,
                        fence,
                        ?waited,
                        "the lock was acquired"
                    );
                });
            }
            Ok(None) => emit_debug(move || {
                event!(
                    debug,
                    "lock_refused",
                    lock = %name,
                    %owner,
                    ?waited,
                    "the lock was not acquired: others have it"
                );
            }),
            Err(_) => {}
        }
    }

    /// Reports the outcome of the adoption of a lease.
    pub(crate) fn end_adoption(self, outcome: &Result<LockGuard, Error>) {
        self.record(outcome.as_ref().map(Some));
        let Ok(guard) = outcome else { return };
        let held = guard.lock.leases()[0].clone();
        emit_debug(move || {
            lease_event!(debug, "lease_adopted", held, "a lease was adopted");
        });
    }

    /// Records how the call ended. Returns how long it took, if events or metrics are on.
    fn record(&self, outcome: Result<Option<&LockGuard>, &Error>) -> Option<Duration> {
        let kind = self.kind;
        let waited = self.began?.elapsed();
        record(match outcome {
            Ok(Some(_)) => Fact::Acquired { kind, waited },
            // A lease that was lost could not be adopted: others have the lock, or had it.
            Ok(None) | Err(Error::Lost(_)) => Fact::Refused(kind),
            Err(_) => Fact::Failed(kind),
        });
        Some(waited)
    }
}

impl Drop for Acquisition {
    fn drop(&mut self) {
        record(Fact::CallEnded(self.kind));
    }
}

impl Lock {
    /// Opens the span of a call.
    pub(crate) fn span(&self, method: Method) -> Span {
        match method {
            Method::Lock => open!("lock", self),
            Method::TryLock => open!("try_lock", self),
            Method::TryLockFor => open!("try_lock_for", self),
            Method::Run => open!("run", self),
        }
    }

    /// Acquires the lock, in a span with the name of the method.
    pub(super) async fn acquire_in_span(
        &self,
        method: Method,
        wait: Wait,
    ) -> Result<Option<LockGuard>, Error> {
        let span = self.span(method);
        let acquisition = pin!(self.acquire_and_record(&span, wait));
        span.within(acquisition).await
    }

    /// Acquires the lock, and records the outcome in metrics and in `span`, which the caller has entered.
    pub(super) async fn acquire_and_record(
        &self,
        span: &Span,
        wait: Wait,
    ) -> Result<Option<LockGuard>, Error> {
        let acquisition = Acquisition::begin(self.kind);
        let outcome = if span.is_open() {
            self.acquire_reporting_wait(wait).await
        } else {
            self.acquire(wait).await
        };
        acquisition.end(self, span, &outcome);
        outcome
    }

    /// Acquires the lock, and reports who has it if the call has to wait. That takes a request, so this
    /// is only for calls whose span is open.
    pub(crate) async fn acquire_reporting_wait(
        &self,
        wait: Wait,
    ) -> Result<Option<LockGuard>, Error> {
        if matches!(wait, Wait::TryOnce | Wait::TryOnceChecked) {
            return self.acquire(wait).await;
        }
        // Boxed, so that it does not enlarge the future of a call that reports nothing.
        let report = Box::pin(async {
            sleep(REPORT_WAIT_AFTER).await;
            let state = self.handle.table.get(self.key.name());
            // Kept while the call waits, so that a call that began a moment later does not ask again.
            let query = state.and_then(|state| state.begin_holder_query());
            if query.is_some() {
                self.report_waiting().await;
            }
            pending::<()>().await;
        });
        let acquisition = Box::pin(self.acquire(wait));
        // Not `tokio::select!`, which polls nothing if the task has used up its budget: the first poll
        // takes the caller's place in the queue (P11).
        match select(acquisition, report).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right(_) => unreachable!("the report does not end"),
        }
    }

    /// Asks who has the lock, and emits the event that says so.
    async fn report_waiting(&self) {
        let holders = self.query_holders().await.unwrap_or_default();
        let Some(first) = holders.holders.first() else {
            return;
        };
        let holder = first.in_words();
        let queued = holders.waiting;
        let (name, owner) = self.names();
        emit_debug(move || {
            event!(
                debug,
                "waiting",
                lock = %name,
                %owner,
                %holder,
                queued,
                "waiting for the lock"
            );
        });
    }

    /// Returns the key and the owner label, which each event names.
    pub(super) fn names(&self) -> (Arc<str>, Arc<str>) {
        (Arc::clone(self.key.name()), Arc::clone(self.label()))
    }

    /// Returns the owner label of this lock's holders.
    fn label(&self) -> &Arc<str> {
        let owner = self.owner.as_deref();
        owner.unwrap_or(&self.handle.settings.owner).label()
    }
}
