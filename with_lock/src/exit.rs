//! with_lock's own exit statuses and error messages. The statuses from 64 to 77 come from
//! `sysexits.h`, and 126 and 127 follow the convention of shells and `env(1)`.

use std::error::Error as _;
use std::fmt;
use std::io::{self, Write};

use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use redlease::redis::ServerError;

/// The command line or the environment is invalid.
pub(crate) const USAGE: u8 = 64;
/// Redis is unreachable or does not respond.
pub(crate) const UNAVAILABLE: u8 = 69;
/// An internal error occurred, or a system call failed.
pub(crate) const INTERNAL: u8 = 70;
/// The lock was lost while the command ran, or the command ran for too long.
pub(crate) const LOST: u8 = 74;
/// The lock was not acquired in time.
pub(crate) const NOT_ACQUIRED: u8 = 75;
/// Redis refused the request, and retrying will not help. The cause may be wrong credentials, a
/// missing permission, or a key of the wrong type.
pub(crate) const REFUSED: u8 = 77;
/// The command was found, but could not be executed.
pub(crate) const CANNOT_RUN: u8 = 126;
/// The command was not found.
pub(crate) const NOT_FOUND: u8 = 127;

/// Phrases in the library's messages that refer to its Rust API, each with its command-line
/// equivalent.
const RUST_ADVICE: &[(&str, &str)] = &[
    ("connect with `Locker::cluster`", "use --cluster"),
    ("connect with `Locker::sentinel`", "use --sentinel MASTER"),
    (
        "connect with `Locker::connect` and",
        "leave out --cluster, and use",
    ),
    (
        "`root_certificates` and `client_certificate` of the `Builder`",
        "--tls-ca, --tls-cert and --tls-key",
    ),
    ("to `root_certificates`", "to --tls-ca"),
    ("pass it to `Locker::connect`", "give it to --url"),
    (
        "pass its own url to `Locker::connect`",
        "use a redis:// url without --quorum",
    ),
    (
        "enable the cargo feature `tls` of redlease",
        "reinstall with_lock with its default features",
    ),
    // The library takes the contents of a PEM file, whereas our options take its name.
    ("pass the content of a file with", "use a file with"),
    ("-----`, not its name", "-----`"),
    ("with `allow_eviction`", "with --allow-eviction"),
    ("by setting wait_for_replicas to 0", "with --replicas 0"),
    (
        "add +info to the user's ACL rule",
        "add +info to the user's ACL rule, or accept that with --allow-eviction",
    ),
    (
        "by setting wait_for_replicas and restart_grace to 0",
        "with protocol=resp2 in the URL",
    ),
    ("ttl must be", "--ttl must be"),
    (": ttl is ", ": --ttl is "),
    ("wait_for_replicas cannot", "--replicas cannot"),
    ("wait_for_replicas needs", "--replicas needs"),
    ("restart_grace must", "--restart-grace must"),
    ("restart_grace needs", "--restart-grace needs"),
    ("the restart_grace of", "the --restart-grace of"),
    ("(restart_grace)", "(--restart-grace)"),
];

/// An error that makes with_lock print a message and exit with the given status.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) status: u8,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(status: u8, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
        }
    }

    /// Appends a sentence with the likely cause or remedy, if there is one.
    pub(crate) fn with_hint(mut self, hint: Option<impl fmt::Display>) -> Self {
        if let Some(hint) = hint {
            self.message = join_sentences(&self.message, &hint.to_string());
        }
        self
    }

    /// Creates the error for a command that could not be started.
    pub(crate) fn to_start(program: &std::ffi::OsStr, error: &io::Error) -> Self {
        let status = match error.kind() {
            io::ErrorKind::NotFound => NOT_FOUND,
            _ => CANNOT_RUN,
        };
        Self::new(status, format!("cannot run {program:?}: {error}"))
    }
}

impl From<redlease::Error> for Failure {
    fn from(error: redlease::Error) -> Self {
        let status = match error {
            redlease::Error::Invalid { .. } => USAGE,
            redlease::Error::Unavailable { .. } => UNAVAILABLE,
            redlease::Error::Refused { .. } => REFUSED,
            _ => INTERNAL,
        };
        Self::new(status, with_causes(&error))
    }
}

/// Formats an error and its chain of causes on one line, skipping any cause that repeats the
/// previous one.
pub(crate) fn with_causes(error: &redlease::Error) -> String {
    // The library prefixes errors that have no key with "locker", a term that users of with_lock do
    // not know.
    let message = in_command_line_terms(error.to_string());
    let message = message.strip_prefix("locker: ").unwrap_or(&message);
    let mut texts = vec![message.to_owned()];
    let mut source = error.source();
    while let Some(cause) = source {
        texts.push(describe_cause(cause));
        source = cause.source();
    }
    texts.dedup();
    let text = texts
        .into_iter()
        .reduce(|text, cause| join_sentences(&text, &cause));
    text.unwrap_or_default()
}

fn describe_cause(cause: &(dyn std::error::Error + 'static)) -> String {
    let reply = cause.downcast_ref::<ServerError>();
    match reply.map(|reply| (reply.code(), reply.details())) {
        // The library suggests putting the password in the URL, where `ps` could show it.
        Some(("NOAUTH", _)) => "set REDIS_PASSWORD or REDIS_PASSWORD_FILE (NOAUTH)".to_owned(),
        Some((code @ "WRONGPASS", Some(detail))) => {
            format!(
                "the server replied \"{code} {}\"",
                detail.trim_end_matches('.')
            )
        }
        // A quorum separates its servers' replies with semicolons, and some replies end in a
        // period.
        _ => in_command_line_terms(cause.to_string()).replace(".; ", "; "),
    }
}

/// Appends `next` to `text` as a new sentence, capitalising its first letter.
pub(crate) fn join_sentences(text: &str, next: &str) -> String {
    let period = if text.ends_with(['.', '?']) { "" } else { "." };
    let mut letters = next.chars();
    let first = String::from_iter(letters.next()).to_ascii_uppercase();
    format!("{text}{period} {first}{}", letters.as_str())
}

/// Rewrites a message from the library so that it refers to our options instead of the Rust API.
pub(crate) fn in_command_line_terms(mut text: String) -> String {
    for (rust, ours) in RUST_ADVICE {
        text = text.replace(rust, ours);
    }
    text
}

/// Flushes stdout, and fails if the output could not be written. A broken pipe is not an error, so
/// that the output can be piped to `head`.
pub(crate) fn check_output(written: io::Result<()>) -> Result<(), Failure> {
    match written.and_then(|()| io::stdout().flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(Failure::new(
            INTERNAL,
            format!("cannot write to stdout: {error}"),
        )),
        _ => Ok(()),
    }
}

/// Writes one line to stderr. Write errors are ignored, so that a closed stderr does not interrupt
/// the job.
pub(crate) fn print_diagnostic(message: impl fmt::Display) {
    let message = message.to_string().replace(char::is_control, " ");
    // With `stty tostop`, writing from the background raises `SIGTTOU`. We catch that signal, so
    // the write would be retried forever. Blocking the signal lets the write succeed.
    let mask = SigSet::from(Signal::SIGTTOU).thread_swap_mask(SigmaskHow::SIG_BLOCK);
    // Use a single write, so that the line is not interleaved with the job's own output.
    let _ = io::stderr().write_all(format!("with_lock: {message}\n").as_bytes());
    if let Ok(mask) = mask {
        let _ = mask.thread_set_mask();
    }
}
