//! Emits events for `tracing`.
//!
//! A subscriber is the user's code: it may be slow, and it may panic. So no lock depends on a
//! subscriber:
//!
//! * On the watchdog's thread, events are forwarded to a separate thread, which calls the subscriber in
//!   order. If [`MAX_QUEUED`] events are waiting, or that thread cannot be spawned, further events are
//!   dropped.
//! * On any other thread the subscriber is called in place. Callers emit an event after everything that
//!   it reports is done, and hold no lock.
//! * If the subscriber panics, only the event is lost.
//! * A [`Span`] is opened, entered and left on the caller's thread only, and only if a subscriber wants
//!   it.
//!
//! An event repeats the fields of our span, for subscribers that show no spans, or none of the span's
//! level. The event's parent is the span around ours, so that other subscribers do not show the fields
//! twice.

use std::cell::RefCell;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, LocalKey};

use crate::telemetry::is_debug;
use crate::util::panic::catch_panic;

pub(crate) use crate::telemetry::span::{Span, event_parent};

/// The target of all events and spans, which users filter by.
pub(crate) const TARGET: &str = "redlease";

/// How many forwarded calls may wait for their thread.
const MAX_QUEUED: usize = 1024;

/// Calls the macro of `tracing` for an event of this level and name. Users match on the name, so it
/// never changes. `docs/observing.md` lists each event.
///
/// Subscribers print a `%` field as it is, so this macro escapes its control characters. Strings and `?`
/// fields are escaped by the subscriber's own formatting.
macro_rules! event {
    ($level:ident, $name:literal, $($event:tt)+) => {
        $crate::telemetry::events::event! { @escape $level $name [] $($event)+ }
    };
    // The `@escape` rules move the input into the brackets, wrapping each `%` field on the way.
    (@escape $level:ident $name:literal [$($done:tt)*] $field:ident = %$value:expr, $($rest:tt)+) => {
        $crate::telemetry::events::event! {
            @escape $level $name [$($done)* $field = %$crate::util::escape::Escaped(&$value),] $($rest)+
        }
    };
    (@escape $level:ident $name:literal [$($done:tt)*] %$field:ident, $($rest:tt)+) => {
        $crate::telemetry::events::event! {
            @escape $level $name [$($done)*] $field = %$field, $($rest)+
        }
    };
    (@escape $level:ident $name:literal [$($done:tt)*] $next:tt $($rest:tt)*) => {
        $crate::telemetry::events::event! { @escape $level $name [$($done)* $next] $($rest)* }
    };
    (@escape $level:ident $name:literal [$($event:tt)+]) => {
        tracing::$level!(
            name: $name,
            target: $crate::telemetry::events::TARGET,
            parent: $crate::telemetry::events::event_parent(),
            // The usual subscribers do not print the name.
            event = $name,
            $($event)+
        )
    };
}
pub(crate) use event;

/// Like [`event!`], for an event about a lease. The third argument is the `HeldLease`, whose lock, owner
/// and fencing token become fields.
macro_rules! lease_event {
    ($level:ident, $name:literal, $held:ident, $($event:tt)+) => {
        $crate::telemetry::events::event! {
            $level,
            $name,
            lock = %$held.lease.key().name(),
            owner = %$held.claim.owner(),
            fence = $held.lease.fence(),
            $($event)+
        }
    };
}
pub(crate) use lease_event;

thread_local! {
    /// Set on a thread whose events are forwarded.
    static FORWARDER: RefCell<Option<Forwarder>> = const { RefCell::new(None) };
}

/// From now on, forwards the events of the current thread to a thread of their own.
pub(crate) fn forward() {
    FORWARDER.set(Some(Forwarder::new("redlease-events")));
}

/// Emits an event, in place or on the thread that events are forwarded to. `event` must call [`event!`]
/// and do nothing else, because it may be dropped.
pub(crate) fn emit(event: impl FnOnce() + Send + 'static) {
    run_or_forward(&FORWARDER, event);
}

/// Like [`emit`], for an event of the level DEBUG. If no subscriber wants that level, no thread is
/// started.
pub(crate) fn emit_debug(event: impl FnOnce() + Send + 'static) {
    if is_debug() {
        emit(event);
    }
}

/// Runs a call into a subscriber or recorder, and catches its panic. If the current thread has a
/// `forwarder`, the call runs on the forwarder's thread, and otherwise in place.
pub(crate) fn run_or_forward(
    forwarder: &'static LocalKey<RefCell<Option<Forwarder>>>,
    call: impl FnOnce() + Send + 'static,
) {
    let not_forwarded = forwarder.try_with(|forwarder| match &mut *forwarder.borrow_mut() {
        Some(forwarder) => {
            forwarder.send(Box::new(call));
            None
        }
        None => Some(call),
    });
    // If the thread is ending, its forwarder cannot be read any more, and the call is dropped.
    if let Ok(Some(call)) = not_forwarded {
        catch_panic(call);
    }
}

type Call = Box<dyn FnOnce() + Send>;

/// Forwards calls to another thread, which runs them in order.
pub(crate) struct Forwarder {
    /// The name of the other thread.
    name: &'static str,
    /// `None` until the first call has started the other thread.
    sender: Option<SyncSender<Call>>,
}

impl Forwarder {
    pub(crate) fn new(name: &'static str) -> Self {
        Self { name, sender: None }
    }

    /// Forwards a call, or drops it if too many are waiting.
    fn send(&mut self, call: Call) {
        if self.sender.is_none() {
            self.sender = self.start_thread();
        }
        if let Some(sender) = &self.sender {
            let _ = sender.try_send(call);
        }
    }

    /// Starts the other thread, which ends when the sender is dropped.
    fn start_thread(&self) -> Option<SyncSender<Call>> {
        let (sender, calls) = sync_channel::<Call>(MAX_QUEUED);
        let run = move || {
            for call in calls {
                catch_panic(call);
            }
        };
        let thread = thread::Builder::new().name(self.name.to_owned());
        thread.spawn(run).ok().map(|_| sender)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};
    use std::thread::{Thread, ThreadId, current};
    use std::time::Duration;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(30);

    fn emitted_on() -> Receiver<ThreadId> {
        let (sender, receiver) = channel();
        emit(move || sender.send(current().id()).expect("the test waits"));
        receiver
    }

    #[test]
    fn an_event_is_emitted_in_place() {
        let here = emitted_on().try_recv();
        assert_eq!(here, Ok(current().id()));
    }

    #[test]
    fn a_panic_costs_only_the_event() {
        emit(|| panic!("on purpose"));
        an_event_is_emitted_in_place();
    }

    #[test]
    fn a_busy_thread_forwards_its_events_to_another() {
        let busy = || {
            forward();
            emit(|| panic!("on purpose"));
            let (go_on, stalled) = channel::<()>();
            emit(move || assert!(stalled.recv().is_err(), "nothing was sent"));
            for _ in 0..2 * MAX_QUEUED {
                emit(|| {});
            }
            // Events are dropped while one stalls, and emitted again when it goes on.
            drop(go_on);
            loop {
                if let Ok(thread) = emitted_on().recv_timeout(DEADLINE) {
                    return (current(), thread);
                }
            }
        };
        let (busy, emitted_on): (Thread, _) = thread::spawn(busy).join().expect("no panic");
        assert_ne!(busy.id(), emitted_on);
    }
}
