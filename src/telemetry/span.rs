//! `Span`: a span of `tracing` whose subscriber may panic.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;

use tracing::Id;

use crate::telemetry::is_debug;
use crate::util::panic::catch_panic;

/// A span that is opened only if a subscriber wants it. If the subscriber panics when the span is
/// opened, entered, left or closed, only the span is lost: the code inside of it runs all the same.
pub(crate) struct Span(Option<tracing::Span>);

impl Span {
    /// Opens a span. `open` must call a macro of `tracing` for a span of the level DEBUG, and do
    /// nothing else.
    pub(crate) fn open(open: impl FnOnce() -> tracing::Span) -> Self {
        let span = is_debug().then(|| catch_panic(open)).flatten();
        Self(span.filter(|span| !span.is_disabled()))
    }

    /// Makes a span that is not open.
    pub(crate) fn none() -> Self {
        Self(None)
    }

    /// Whether a subscriber wanted the span.
    pub(crate) fn is_open(&self) -> bool {
        self.0.is_some()
    }

    /// Calls `record` to fill fields that were left empty, if the span is open.
    pub(crate) fn record(&self, record: impl FnOnce(&tracing::Span)) {
        if let Some(span) = &self.0 {
            catch_panic(|| record(span));
        }
    }

    /// Runs a function inside of the span.
    pub(crate) fn around<T>(&self, f: impl FnOnce() -> T) -> T {
        let _entered = self.0.as_ref().and_then(|span| catch_panic(|| enter(span)));
        f()
    }

    /// Runs a future inside of the span.
    pub(crate) async fn within<F: Future>(&self, mut future: Pin<&mut F>) -> F::Output {
        poll_fn(|context| self.around(|| future.as_mut().poll(context))).await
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

/// The innermost of our spans that the thread is in, and the span around it.
struct InnermostSpan {
    ours: Option<Id>,
    outside: Option<Id>,
}

/// The parent for our events: the current span or, if the current span is one of ours, the span around
/// it. The subscriber may panic in this call.
pub(crate) fn event_parent() -> Option<Id> {
    let current = tracing::Span::current().id();
    INNERMOST.with_borrow(|innermost| match innermost {
        Some(innermost) if innermost.ours == current => innermost.outside.clone(),
        _ => current,
    })
}

/// Enters a span until the result is dropped.
fn enter(span: &tracing::Span) -> impl Drop {
    let outside = event_parent();
    let entered = span.enter();
    let innermost = InnermostSpan {
        ours: span.id(),
        outside,
    };
    let before = INNERMOST.replace(Some(innermost));
    scopeguard::guard((entered, before), |(entered, before)| {
        INNERMOST.set(before);
        catch_panic(|| drop(entered));
    })
}
