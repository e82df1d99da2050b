//! Defines and parses the command line.

use std::ffi::OsString;
use std::fmt;
use std::ops::Deref;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Command, CommandFactory, Parser};

use crate::command_line::manual::Manual;
use crate::command_line::{duration, stray_characters, usage};
use crate::connecting::redis_options::RedisOptions;
use crate::exit::{Failure, USAGE, print_diagnostic};
use crate::output::name::quoted;
use crate::output::warnings::{Accepted, Warnings};

/// The action that the command line asks for.
pub(crate) enum Task {
    Run(Box<Run>),
    Status(Status),
    List(List),
    Release(Release),
    Manual(Manual),
    /// Print a help page or the version, both of which clap returns as an error.
    Print(clap::Error),
}

/// The longest time that the library keeps a lock taken for.
const LONGEST_HOLD: Duration = Duration::from_hours(100 * 365 * 24);

const RUN_USAGE: &str = "with_lock [OPTIONS] KEY -- COMMAND [ARGUMENT]...
       with_lock [OPTIONS] KEY -c LINE
       with_lock status [--json] KEY
       with_lock list [--json] [PREFIX]
       with_lock release --force [--foreign | --holder OWNER] KEY
       with_lock --man-page | --completions SHELL";

const AFTER_HELP: &str = "\
Durations: 250ms, 30s, 5min, 1.5h, 1h30m, 2d. A number without a unit means seconds.

Aliases: As in flock(1), --nonblock and --nb mean --no-wait, and --timeout means --wait.

Kinds of lock:
  Every run that uses a key must use the same kind of lock: plain, -s and -x, or --permits.
  If some runs use -s, the others need -x. Mixing kinds fails with 77, but only when runs overlap.

Exit status: COMMAND's own status, 128+n if it was killed by signal n, or one of these:
  64   the command line is invalid
  69   Redis is unavailable
  70   an internal error occurred
  74   the lock was lost before COMMAND had finished, or --max-hold elapsed
  75   the lock was not acquired in time (change this status with -E)
  77   wrong credentials, a missing permission, an unsuitable server, or KEY holds something else
  126  COMMAND could not be run
  127  COMMAND was not found

Environment:
  REDIS_URL                        the server or deployment, if --url is not given
  REDIS_USERNAME, REDIS_PASSWORD   credentials, which `ps` does not show if you pass them here
  REDIS_PASSWORD_FILE              a file that contains the password
COMMAND receives REDLEASE_FENCING_TOKEN, REDLEASE_KEY and REDLEASE_HELD.

Examples:
  with_lock lock:backup -- ./backup.sh            wait for the lock, then run
  with_lock -n lock:backup -- ./backup.sh         do nothing if the lock is taken
  with_lock --permits 3 lock:mail -c './a | ./b'  run at most three at a time, across all hosts
  with_lock status lock:backup                    show the holder and the waiters
  with_lock status --key=\"$KEY\"                   the same, but safe for any key in a script";

/// Runs a command while holding a distributed lock on Redis.
#[derive(Debug, Parser)]
#[command(
    name = "with_lock",
    version,
    override_usage = RUN_USAGE,
    after_help = AFTER_HELP,
    max_term_width = 100
)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) key: Key,

    /// The command to run, and its arguments. No shell is involved
    #[arg(last = true, value_name = "COMMAND", required_unless_present = "line")]
    pub(crate) command: Vec<OsString>,

    /// Run a shell command line (/bin/sh -c) instead of COMMAND
    #[arg(
        short = 'c',
        long = "command",
        value_name = "LINE",
        conflicts_with = "command"
    )]
    pub(crate) line: Option<OsString>,

    /// Exit with 75 instead of waiting if the lock is taken
    #[arg(short, long, aliases = ["nonblock", "nonblocking", "nb"], conflicts_with = "wait")]
    pub(crate) no_wait: bool,

    /// Wait at most this long for the lock [default: no limit]
    #[arg(short, long, alias = "timeout", value_name = "DURATION", value_parser = duration::parse)]
    pub(crate) wait: Option<Duration>,

    /// Exit with NUMBER instead of 75 if the lock is not acquired
    #[arg(short = 'E', long, value_name = "NUMBER")]
    pub(crate) conflict_exit_code: Option<u8>,

    /// Take the read side of a read-write lock, alongside other --shared runs
    #[arg(short, long, group = "kind")]
    pub(crate) shared: bool,

    /// Take the write side of a lock that other runs take with --shared
    #[arg(short = 'x', long, group = "kind")]
    pub(crate) exclusive: bool,

    /// Use the lock as a semaphore that at most LIMIT runs can hold at a time
    #[arg(long, value_name = "LIMIT", group = "kind")]
    pub(crate) permits: Option<u64>,

    /// Terminate COMMAND if the lock cannot be renewed for this long. If with_lock or its host dies,
    /// the lock stays taken for this plus --grace
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration::parse)]
    pub(crate) ttl: Duration,

    /// Keep the lock for at least this long, even if COMMAND finishes sooner
    #[arg(long, value_name = "DURATION", value_parser = parse_hold)]
    pub(crate) hold_at_least: Option<Duration>,

    /// Terminate COMMAND after this long and exit with 74 [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    pub(crate) max_hold: Option<Duration>,

    /// How long to wait between SIGTERM and SIGKILL when terminating COMMAND
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration::parse)]
    pub(crate) grace: Duration,

    /// Only treat the lock as held once COUNT replicas have it. By default, one is awaited if the
    /// master has one, and 0 turns that off. Not supported with a quorum
    #[arg(long, value_name = "COUNT")]
    pub(crate) replicas: Option<u32>,

    /// Do not lock on a server that has been up for less than this. Set it to the longest --ttl
    /// plus --grace in use. By default, a server that has just started is awaited for 2s, or 4s
    /// on a cluster, and 0 turns that off
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    pub(crate) restart_grace: Option<Duration>,

    /// Lock on a server whose maxmemory-policy is not noeviction, LRU, LFU or LRM, although it evicts
    /// held locks when its memory is full. Also hides the warning that Redis refuses INFO
    #[arg(long)]
    pub(crate) allow_eviction: bool,

    /// The name that `status` shows for this holder [default: HOST/PID]
    #[arg(long, value_name = "LABEL")]
    pub(crate) owner: Option<String>,

    /// Report on stderr who holds the lock and when it is acquired and released, and show all
    /// warnings
    #[arg(short, long)]
    pub(crate) verbose: bool,

    #[command(flatten)]
    pub(crate) redis: RedisOptions,
}

/// Shows who holds a lock, since when, and who is waiting for it.
#[derive(Debug, Parser)]
#[command(
    name = "with_lock status",
    bin_name = "with_lock status",
    max_term_width = 100
)]
pub(crate) struct Status {
    #[command(flatten)]
    pub(crate) key: Key,

    /// Print one JSON object
    #[arg(long)]
    pub(crate) json: bool,

    /// Show all warnings on stderr
    #[arg(short, long)]
    pub(crate) verbose: bool,

    #[command(flatten)]
    pub(crate) redis: RedisOptions,
}

/// Lists the locks that are currently held, and their holders.
#[derive(Debug, Parser)]
#[command(
    name = "with_lock list",
    bin_name = "with_lock list",
    max_term_width = 100
)]
pub(crate) struct List {
    /// Only list locks whose keys start with this text (a literal prefix, not a pattern)
    #[arg(value_name = "PREFIX")]
    word: Option<String>,

    /// An alternative to the PREFIX argument that is safe for any value. Use it in scripts
    #[arg(long, conflicts_with = "word")]
    prefix: Option<String>,

    /// Print one JSON array
    #[arg(long)]
    pub(crate) json: bool,

    /// Show all warnings on stderr
    #[arg(short, long)]
    pub(crate) verbose: bool,

    #[command(flatten)]
    pub(crate) redis: RedisOptions,
}

/// Takes a lock away from one or all of its holders, so that the next waiter gets it.
#[derive(Debug, Parser)]
#[command(
    name = "with_lock release",
    bin_name = "with_lock release",
    max_term_width = 100
)]
pub(crate) struct Release {
    #[command(flatten)]
    pub(crate) key: Key,

    /// Required, because the holder may still be working
    #[arg(long, required = true)]
    pub(crate) force: bool,

    /// Delete the key even if it is a string that redlease did not write, such as another library's
    /// lock
    #[arg(long)]
    pub(crate) foreign: bool,

    /// Only take the lock from the holder with this owner label, as shown by status --json
    #[arg(long, value_name = "OWNER", conflicts_with = "foreign")]
    pub(crate) holder: Option<String>,

    /// Show all warnings on stderr
    #[arg(short, long)]
    pub(crate) verbose: bool,

    #[command(flatten)]
    pub(crate) redis: RedisOptions,
}

/// The lock's key, given either as a positional argument or with `--key`.
#[derive(clap::Args)]
pub(crate) struct Key {
    /// The name of the lock. It is used as a Redis key, so it must not be a key that holds your
    /// data
    #[arg(value_name = "KEY", required_unless_present = "option")]
    word: Option<String>,

    /// An alternative to the KEY argument that is safe for any value. Use it in scripts
    #[arg(long = "key", value_name = "KEY", conflicts_with = "word")]
    option: Option<String>,
}

impl Key {
    /// Returns the key if it was given as a positional argument.
    fn word(&self) -> Option<&str> {
        self.word.as_deref()
    }
}

impl Deref for Key {
    type Target = str;

    fn deref(&self) -> &str {
        // clap has already checked that exactly one of the two was given.
        self.word().or(self.option.as_deref()).unwrap_or_default()
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&quoted(self))
    }
}

/// Returns the definitions of the subcommands, for the manual page and the shell completions.
pub(crate) fn subcommands() -> Vec<Command> {
    vec![
        Status::command().name("status"),
        List::command().name("list"),
        Release::command().name("release"),
    ]
}

impl Task {
    /// Parses a command line, including the program name.
    ///
    /// `status`, `list` and `release` are only subcommands if they come first and the line has no
    /// `--`. Otherwise they are parsed as a key, as is `list` in `with_lock list -c LINE`, and
    /// [`Run::check_key`] decides whether the command may run.
    pub(crate) fn parse(mut words: Vec<OsString>) -> Result<Self, Failure> {
        let runs = words.iter().any(|word| word == "--");
        let given = words.clone();
        let parsed = match words.get(1).and_then(|word| word.to_str()) {
            Some("status") if !runs => {
                words.remove(1);
                Status::try_parse_from(words).map(Self::Status)
            }
            Some("list") if !runs && !Run::is_meant_by(&words) => {
                words.remove(1);
                List::try_parse_from(words).map(Self::List)
            }
            Some("release") if !runs => {
                words.remove(1);
                Release::try_parse_from(words).map(Self::Release)
            }
            Some(word) if Manual::is_requested_by(word) => {
                Manual::try_parse_from(words).map(Self::Manual)
            }
            _ => Run::try_parse_from(words).map(|run| Self::Run(Box::new(run))),
        };
        if let Ok(Self::Run(run)) = &parsed {
            run.check_key(&given)?;
        }
        parsed.or_else(|error| match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Ok(Self::Print(error)),
            _ => Err(usage::failure(error, &given)),
        })
    }

    /// Enables the library's warnings according to `--verbose`, and warns if the key looks like a
    /// mistake.
    pub(crate) fn show_warnings(&self) {
        let (key, is_verbose) = match self {
            Self::Run(run) => (&*run.key, run.verbose),
            Self::Status(status) => (&*status.key, status.verbose),
            Self::List(list) => (list.prefix(), list.verbose),
            Self::Release(release) => (&*release.key, release.verbose),
            Self::Manual(_) | Self::Print(_) => return,
        };
        let warnings = match self {
            _ if is_verbose => Warnings::All,
            Self::Run(run) => Warnings::ForRun(Accepted {
                eviction: run.allow_eviction || run.redis.allows_eviction(),
                resp2: run.redis.asks_for_resp2(),
            }),
            _ => Warnings::ForSubcommand,
        };
        warnings.show();
        if let Self::Run(run) = self
            && run.line.is_none()
            && let Some(word) = run.key.word()
            && let Some(form) = usage::safe_form(word)
        {
            print_diagnostic(format_args!(
                "warning: the arguments after -- will be run as a command, under a lock named \
                 {word:?}. If you intended that, write --key={word}. To use the subcommand, write \
                 {form}"
            ));
        }
        if stray_characters::has_invisible(key) {
            print_diagnostic(format_args!(
                "warning: the key {} has a control character or a byte order mark, perhaps \
                 from a file with CRLF line endings. Without that character, it would name a \
                 different lock",
                quoted(key)
            ));
        }
    }
}

impl List {
    pub(crate) fn prefix(&self) -> &str {
        let prefix = self.word.as_ref().or(self.prefix.as_ref());
        prefix.map_or("", String::as_str)
    }
}

impl Run {
    /// Returns whether `words` has the syntax for running a command, even if an option's value is
    /// invalid.
    fn is_meant_by(words: &[OsString]) -> bool {
        match Self::try_parse_from(words) {
            Ok(_) => true,
            Err(error) => error.kind() == ErrorKind::ValueValidation,
        }
    }

    /// Refuses a key that is probably a mistake. `words` is the whole command line.
    fn check_key(&self, words: &[OsString]) -> Result<(), Failure> {
        // `status -- "$KEY"` is how other programs are given an arbitrary name, and the prefix in
        // `list "$PREFIX"` may start with `-c`. Never run what follows these words.
        if let Some(word @ ("status" | "list")) = self.key.word()
            && let Some(form) = usage::safe_form(word)
            && words
                .split_last()
                .is_some_and(|(_, rest)| rest.contains(&word.into()))
        {
            let message = format!(
                "do not use -- or -c with a subcommand: write {form}. To run a command under a \
                 lock named {word:?}, write --key={word}"
            );
            return Err(Failure::new(USAGE, message));
        }
        if let Some(flaw) = stray_characters::describe_key_flaw(&self.key) {
            // Do not quote the key, which could be a misplaced URL with a password.
            let message = format!(
                "the key {flaw}, perhaps from an env file, so it would not exclude runs that use \
                 the plain name"
            );
            return Err(Failure::new(USAGE, message));
        }
        Ok(())
    }

    /// Returns the program to run, followed by its arguments.
    pub(crate) fn words(&self) -> Vec<OsString> {
        match &self.line {
            Some(line) => vec!["/bin/sh".into(), "-c".into(), line.clone()],
            None => self.command.clone(),
        }
    }
}

/// Parses a duration, but rejects zero, because users of `timeout(1)` would expect it to mean "no
/// limit".
fn parse_limit(text: &str) -> Result<Duration, &'static str> {
    match duration::parse(text)? {
        Duration::ZERO => Err("the limit must not be zero; omit the option for no limit"),
        limit => Ok(limit),
    }
}

/// Parses a duration, but rejects one that the release would have to shorten.
fn parse_hold(text: &str) -> Result<Duration, &'static str> {
    match duration::parse(text)? {
        hold if hold > LONGEST_HOLD => Err("the hold must be at most 100 years"),
        hold => Ok(hold),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Task, Failure> {
        Task::parse(line.split(' ').map(OsString::from).collect())
    }

    #[test]
    fn a_key_may_have_the_name_of_a_subcommand() {
        for (line, key) in [
            ("with_lock --key=status -- true", "status"),
            ("with_lock release -- true", "release"),
            ("with_lock -c true status", "status"),
            ("with_lock invoice:42 -- status", "invoice:42"),
        ] {
            assert!(
                matches!(parse(line), Ok(Task::Run(run)) if *run.key == *key),
                "{line}"
            );
        }
        let status = parse("with_lock status release");
        assert!(matches!(status, Ok(Task::Status(status)) if *status.key == *"release"));
    }

    #[test]
    fn the_option_names_of_flock_are_accepted() {
        let run = |options: &str| match parse(&format!("with_lock {options} key -- true")) {
            Ok(Task::Run(run)) => run,
            _ => panic!("{options} should be accepted"),
        };
        for option in ["--nonblock", "--nonblocking", "--nb"] {
            assert!(run(option).no_wait, "{option}");
        }
        assert_eq!(run("--timeout 2").wait, Some(Duration::from_secs(2)));
    }

    #[test]
    fn a_usage_error_is_a_single_line() {
        for (line, message) in [
            (
                "with_lock",
                "the following required arguments were not provided: <KEY>",
            ),
            (
                "with_lock key",
                "the following required arguments were not provided: <COMMAND>...",
            ),
            (
                "with_lock key ./backup.sh",
                "write -- before the command: with_lock KEY -- COMMAND",
            ),
            (
                "with_lock release key",
                "the following required arguments were not provided: --force",
            ),
            (
                "with_lock key --wait never -- true",
                "invalid value '…' for '--wait <DURATION>'",
            ),
        ] {
            let Err(failure) = parse(line) else {
                panic!("{line:?} should be rejected");
            };
            assert!(failure.message.starts_with(message), "{}", failure.message);
            assert!(!failure.message.contains('\n'));
            assert_eq!(failure.status, USAGE);
        }
    }

    #[test]
    fn the_clap_definitions_are_valid() {
        Run::command().debug_assert();
        Status::command().debug_assert();
        List::command().debug_assert();
        Release::command().debug_assert();
    }
}
