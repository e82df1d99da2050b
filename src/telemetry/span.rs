//! `Span`, a wrapper around a `tracing` span that tolerates a panicking subscriber.

use std::cell::RefCell;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::pin::Pin;

use tracing::Id;

use crate::telemetry::{is_subscriber_at_debug, logger_accepts};
use crate::util::panic::catch_panic;

/// A span that is only opened if a subscriber is interested in it. If the subscriber panics while
/// the span is being opened, entered, exited or closed, the span is lost but the code inside it
/// still runs.
pub(crate) struct Span(Option<tracing::Span>);

impl Span {
    /// Opens a span. The closure must do nothing but create a DEBUG span with a `tracing` macro.
    pub(crate) fn open(open: impl FnOnce() -> tracing::Span) -> Self {
        let span = is_subscriber_at_debug()
            .then(|| catch_panic(open))
            .flatten();
        Self(span.filter(|span| !span.is_disabled()))
    }

    /// Creates a disabled span.
    pub(crate) fn none() -> Self {
        Self(None)
    }

    /// Returns `true` if a DEBUG event in this span is worth a request to Redis. A logger has no
    /// spans, so this asks it directly, and must not run on the watchdog's thread.
    pub(crate) fn wants_debug(&self) -> bool {
        self.0.is_some() || logger_accepts(log::Level::Debug)
    }

    /// If the span is open, calls `record` to fill in its empty fields.
    pub(crate) fn record(&self, record: impl FnOnce(&tracing::Span)) {
        if let Some(span) = &self.0 {
            catch_panic(|| record(span));
        }
    }

    /// Runs a function inside the span.
    pub(crate) fn in_scope<T>(&self, f: impl FnOnce() -> T) -> T {
        let _entered = self.0.as_ref().and_then(|span| catch_panic(|| enter(span)));
        f()
    }

    /// Runs a future inside the span.
    pub(crate) async fn run_in_scope<F: Future>(&self, mut future: Pin<&mut F>) -> F::Output {
        poll_fn(|context| self.in_scope(|| future.as_mut().poll(context))).await
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        let span = self.0.take();
        catch_panic(|| drop(span));
    }
}

thread_local! {
    static INNERMOST: RefCell<Option<InnermostSpan>> = const { RefCell::new(None) };
}

/// The innermost redlease span that this thread has entered, and the span that encloses it.
struct InnermostSpan {
    ours: Option<Id>,
    outside: Option<Id>,
}

/// Returns the parent span for our events. This is the current span, unless that is one of ours, in
/// which case it is the enclosing span. This calls into the subscriber, which may panic.
pub(crate) fn event_parent() -> Option<Id> {
    let current = tracing::Span::current().id();
    INNERMOST.with_borrow(|innermost| match innermost {
        Some(innermost) if innermost.ours == current => innermost.outside.clone(),
        _ => current,
    })
}

/// Enters a span, and exits it when the returned guard is dropped.
fn enter(span: &tracing::Span) -> impl Drop {
    let outside = event_parent();
    let entered = span.enter();
    let innermost = InnermostSpan {
        ours: span.id(),
        outside,
    };
    let before = INNERMOST.replace(Some(innermost));
    DropGuard::new((entered, before), |(entered, before)| {
        INNERMOST.set(before);
        catch_panic(|| drop(entered));
    })
}
