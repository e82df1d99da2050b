//! Emits `tracing` events.
//!
//! A subscriber is user code, so it may be slow or panic. So is a `log` logger, which can take its
//! place. These rules keep either from affecting any lock:
//!
//! * Events from the watchdog's thread are forwarded to a dedicated thread, which passes them to
//!   the subscriber in order. Events are dropped if [`MAX_QUEUED`] are already waiting, or if that
//!   thread cannot be spawned.
//! * On all other threads, the subscriber is called directly. Callers must finish the work that an
//!   event reports before emitting it, and must not hold a mutex.
//! * If the subscriber panics, only that event is lost.
//! * A [`Span`] is only opened, entered and exited on the caller's thread, and only if a subscriber
//!   is interested in it.
//!
//! Events repeat the fields of our span, because some subscribers do not print spans or filter ours
//! out by level. To keep other subscribers from printing those fields twice, an event's parent is
//! the span that encloses ours.

use std::cell::RefCell;
use std::fmt::Display;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, LocalKey};

use crate::telemetry::is_debug;
use crate::util::abbreviate::Abbreviated;
use crate::util::escape::Escaped;
use crate::util::panic::catch_panic;

pub(crate) use crate::telemetry::span::{Span, event_parent};

/// The target of all our events and spans. Users filter on it.
pub(crate) const TARGET: &str = "redlease";

/// The maximum number of calls that can be queued for a forwarding thread.
const MAX_QUEUED: usize = 1024;

/// Emits a `tracing` event with the given level and name. Users match on event names, so they must
/// never change. Every event is listed in `docs/observing.md`.
///
/// The fields are moved into a closure and evaluated by [`emit`], so they must not borrow.
///
/// Subscribers print a `%` field as it is, so this macro escapes its control characters. Strings
/// and `?` fields are escaped by the subscriber's own formatting. The `lock` and `owner` fields are
/// also abbreviated.
macro_rules! event {
    ($level:ident, $name:literal, $($event:tt)+) => {
        $crate::telemetry::events::event! { @escape $level $name [] $($event)+ }
    };
    // The `@escape` rules move the input into the brackets, wrapping each `%` field on the way.
    (@escape $level:ident $name:literal [$($done:tt)*] lock = %$value:expr, $($rest:tt)+) => {
        $crate::telemetry::events::event! {
            @escape $level $name [$($done)* lock = %$crate::telemetry::events::name_field(&$value),] $($rest)+
        }
    };
    (@escape $level:ident $name:literal [$($done:tt)*] owner = %$value:expr, $($rest:tt)+) => {
        $crate::telemetry::events::event! {
            @escape $level $name [$($done)* owner = %$crate::telemetry::events::name_field(&$value),] $($rest)+
        }
    };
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
        $crate::telemetry::events::emit_at(stringify!($level), move || {
            tracing::$level!(
                name: $name,
                target: $crate::telemetry::events::TARGET,
                parent: $crate::telemetry::events::event_parent(),
                // Repeat the name as a field, because common subscribers do not print it.
                event = $name,
                $($event)+
            )
        })
    };
}
pub(crate) use event;

/// Like [`event!`], but for events about a lease. The third argument is a `LeaseRef`, which
/// provides the `lock`, `owner` and `fence` fields.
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

/// Formats a lock name or an owner label for a field of an event or a span.
pub(crate) fn name_field(name: &str) -> impl Display {
    Escaped(Abbreviated::name(name))
}

thread_local! {
    /// Set on threads whose events are forwarded.
    static FORWARDER: RefCell<Option<Forwarder>> = const { RefCell::new(None) };
}

/// Starts forwarding the current thread's events to a dedicated thread.
pub(crate) fn forward() {
    FORWARDER.set(Some(Forwarder::new("redlease-events")));
}

/// Emits an event, either directly or on the forwarding thread. The closure may be dropped without
/// running, so it must do nothing but call the subscriber or the logger.
pub(crate) fn emit(event: impl FnOnce() + Send + 'static) {
    run_or_forward(&FORWARDER, event);
}

/// Like [`emit`], but does not start the forwarding thread for a DEBUG event if that level is disabled.
pub(crate) fn emit_at(level: &str, event: impl FnOnce() + Send + 'static) {
    if level != "debug" || is_debug() {
        emit(event);
    }
}

/// Runs a call into a subscriber or recorder, catching any panic. If the current thread has a
/// `forwarder`, the call runs on the forwarder's thread. Otherwise, it runs directly.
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
    // If the thread is exiting, the thread-local is no longer accessible and the call is dropped.
    if let Ok(Some(call)) = not_forwarded {
        catch_panic(call);
    }
}

type Call = Box<dyn FnOnce() + Send>;

/// Forwards calls to another thread, which runs them in order.
pub(crate) struct Forwarder {
    /// The name of the forwarding thread.
    name: &'static str,
    /// `None` until the first call spawns the thread.
    sender: Option<SyncSender<Call>>,
}

impl Forwarder {
    pub(crate) fn new(name: &'static str) -> Self {
        Self { name, sender: None }
    }

    /// Forwards a call, or drops it if the queue is full.
    fn send(&mut self, call: Call) {
        if self.sender.is_none() {
            self.sender = self.start_thread();
        }
        if let Some(sender) = &self.sender {
            let _ = sender.try_send(call);
        }
    }

    /// Spawns the forwarding thread, which exits when the sender is dropped.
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
        emit(move || {
            sender
                .send(current().id())
                .expect("the test should still be waiting for the event")
        });
        receiver
    }

    #[test]
    fn an_event_is_emitted_on_the_calling_thread() {
        let here = emitted_on().try_recv();
        assert_eq!(here, Ok(current().id()));
    }

    #[test]
    fn a_panicking_event_does_not_affect_later_events() {
        emit(|| panic!("this event panics on purpose"));
        an_event_is_emitted_on_the_calling_thread();
    }

    #[test]
    fn forwarded_events_run_on_another_thread_without_blocking_the_sender() {
        let busy = || {
            forward();
            emit(|| panic!("this event panics on purpose"));
            let (resume, stalled) = channel::<()>();
            emit(move || {
                assert!(
                    stalled.recv().is_err(),
                    "the channel should be closed without a message"
                )
            });
            for _ in 0..2 * MAX_QUEUED {
                emit(|| {});
            }
            // Events are dropped while the subscriber is stalled, and resume once it continues.
            drop(resume);
            loop {
                if let Ok(thread) = emitted_on().recv_timeout(DEADLINE) {
                    return (current(), thread);
                }
            }
        };
        let (busy, emitted_on): (Thread, _) = thread::spawn(busy)
            .join()
            .expect("the emitting thread should not panic");
        assert_ne!(busy.id(), emitted_on);
    }
}
