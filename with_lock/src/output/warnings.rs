//! A minimal `tracing` subscriber that prints the library's warnings to stderr, and passes on its
//! reports of a new server.

use std::fmt::{self, Write};
use std::sync::LazyLock;

use tokio::sync::watch;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::exit::{in_command_line_terms, print_diagnostic};

/// The warnings that put mutual exclusion or the order of fencing tokens at risk. Every task shows
/// them, even without `--verbose`.
const EXCLUSION_WARNINGS: [&str; 5] = [
    "clocks_differ",
    "different_masters",
    "eviction_possible",
    "no_replica",
    "stale_master_named",
];

/// The event that the library emits once when it meets a server that has just started.
const NEW_SERVER: &str = "restart_grace";

static NEW_SERVERS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Returns a receiver that is notified of each new server from now on.
pub(crate) fn new_servers() -> watch::Receiver<()> {
    NEW_SERVERS.subscribe()
}

/// Which warnings to show.
#[derive(Clone, Copy)]
pub(crate) enum Warnings {
    All,
    /// A subcommand acquires no lock, so it does not matter whether a protection is off.
    ForSubcommand,
    /// A run also shows that a protection is off, unless the user has accepted that.
    ForRun(Accepted),
}

/// What the options and URLs of a run accept. The library still warns about these.
#[derive(Clone, Copy)]
pub(crate) struct Accepted {
    pub(crate) eviction: bool,
    /// `?protocol=resp2` accepts a proxy that lacks the commands which the protections need.
    pub(crate) resp2: bool,
}

impl Warnings {
    pub(crate) fn show(self) {
        // This only fails if a subscriber is already installed.
        let _ = tracing::subscriber::set_global_default(self);
    }

    fn includes(self, name: &str) -> bool {
        match (self, name) {
            (Self::All, _) => true,
            (Self::ForRun(accepted), "cannot_check_server") => {
                !accepted.eviction && !accepted.resp2
            }
            (Self::ForRun(accepted), "cannot_wait_for_replicas" | "protections_off") => {
                !accepted.resp2
            }
            _ => EXCLUSION_WARNINGS.contains(&name),
        }
    }
}

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_warning = metadata.is_event() && *metadata.level() <= Level::WARN;
        metadata.target() == "redlease"
            && ((is_warning && self.includes(metadata.name())) || metadata.name() == NEW_SERVER)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        if event.metadata().name() == NEW_SERVER {
            return NEW_SERVERS.send_replace(());
        }
        let mut line = Line::default();
        event.record(&mut line);
        let Line { message, fields } = line;
        print_diagnostic(in_command_line_terms(format!("warning: {message}{fields}")));
    }

    // `enabled` rejects all spans, so the span methods have nothing to do.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a `String` cannot fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            // Skip the event's name, which only repeats the message.
            "event" => Ok(()),
            name => write!(self.fields, "; {name}={value:?}"),
        };
    }
}
