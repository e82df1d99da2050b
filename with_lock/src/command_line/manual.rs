//! Generates the manual page and the shell completions from the clap definitions.

use std::io::{self, Write};

use clap::builder::Resettable;
use clap::{Arg, Command, CommandFactory, Parser};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use crate::exit::{Failure, check_output};

const DESCRIPTION: [&str; 3] = [
    "with_lock acquires the lock KEY on Redis, runs COMMAND, releases the lock when COMMAND \
     exits, and then exits with COMMAND's status. In the meantime, other runs that use the same \
     key and the same Redis wait for the lock, whichever host they are on. They get it in the \
     order in which they arrived.",
    "The lock is renewed for as long as COMMAND runs. If that fails for --ttl, or the lock is \
     lost, COMMAND and every process that it started receive SIGTERM, followed by SIGKILL after \
     --grace. The lease lasts for --ttl plus --grace, so that they are gone before it expires.",
    "--man-page prints this page, and --completions prints a completion script for a shell.",
];

const SIGNALS: [&str; 4] = [
    "If a signal arrives while with_lock is waiting for the lock, it leaves the queue and \
     terminates.",
    "Once COMMAND is running, SIGTERM, SIGHUP, SIGINT, SIGQUIT and the other signals that \
     terminate a process are forwarded to the job, which means COMMAND and every process that it \
     started. The lock is held until all of them have exited. SIGUSR1, SIGUSR2 and SIGWINCH are \
     forwarded to COMMAND.",
    "SIGTSTP (Ctrl-Z), SIGTTIN and SIGTTOU suspend the job first, and then with_lock. SIGCONT \
     resumes both.",
    "If with_lock itself cannot act, a second process named redlease-watcher does so before the \
     lease expires. It suspends the job if with_lock receives SIGSTOP, and terminates the job if \
     with_lock receives SIGKILL or crashes.",
];

const LIMITS: [&str; 5] = [
    "The lock can be lost while COMMAND is running. This can happen if the key is \
     deleted or evicted, or in a failover or a restart (see \
     --replicas and --restart-grace). Another run may then get the lock before the job has \
     exited. If that could cause damage, check REDLEASE_FENCING_TOKEN where the data is stored.",
    "The lock is not renewed while with_lock is suspended or while the machine is asleep.",
    "with_lock cannot signal another user's processes, so put sudo in front of with_lock rather \
     than in COMMAND. It also cannot stop work that the job hands off to another service, for \
     example with ssh or docker run.",
    "KEY is an ordinary Redis key, so it must not be a key that you use for data. Pick a name \
     such as lock:backup.",
    "Locks are not re-entrant.",
];

const DIFFERENCES_FROM_FLOCK: [&str; 4] = [
    "COMMAND must come after --. If the lock is not acquired, the exit status is 75 rather than \
     1.",
    "-x is not the default. It selects a different kind of lock than a plain run does, so if some \
     runs use -s, the others must use -x.",
    "-u means --url. The options -e, -o, -F and --unlock do not exist, and you cannot lock a file \
     descriptor.",
    "After a normal exit, the lock is released even if background processes are still running.",
];

const SEE_ALSO: &str =
    "flock(1), timeout(1). The full manual is docs/with_lock.md in the source of redlease.";

/// Prints the manual page, or the completions for a shell.
#[derive(Debug, Parser)]
#[command(name = "with_lock", max_term_width = 100)]
pub(crate) struct Manual {
    /// Print the manual page, for man(1)
    #[arg(long, conflicts_with = "completions")]
    man_page: bool,

    /// Print a completion script for SHELL
    #[arg(long, value_name = "SHELL")]
    completions: Option<Shell>,
}

impl Manual {
    /// Returns whether the first argument asks for the manual page or the completions. These are
    /// options rather than subcommands, because any other word could be the name of a lock.
    pub(crate) fn is_requested_by(word: &str) -> bool {
        let option = word.split('=').next();
        matches!(option, Some("--man-page" | "--completions"))
    }

    /// Prints the requested text. `run` is the clap definition for running a command, and
    /// `operators` are the subcommands' definitions.
    pub(crate) fn print(&self, run: Command, operators: Vec<Command>) -> Result<(), Failure> {
        let text = match self.completions {
            Some(shell) => Ok(completions(shell, &run, operators)),
            None => man_page(run, operators).map(String::into_bytes),
        };
        check_output(text.and_then(|text| io::stdout().write_all(&text)))
    }
}

fn completions(shell: Shell, run: &Command, operators: Vec<Command>) -> Vec<u8> {
    // Omit the positional arguments. Otherwise zsh would only complete a subcommand after KEY and
    // COMMAND.
    let options = run.get_arguments().filter(|arg| !arg.is_positional());
    let without_conflicts = |arg: &Arg| arg.clone().conflicts_with(Resettable::Reset);
    let mut command = Command::new("with_lock")
        .version(env!("CARGO_PKG_VERSION"))
        .args(options.map(without_conflicts))
        .args(Manual::command().get_arguments())
        .subcommands(operators)
        .disable_help_subcommand(true);
    // Write to a buffer first, because clap_complete panics on a write error.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "with_lock", &mut script);
    script
}

/// Renders a single manual page that covers the program and its subcommands.
fn man_page(mut run: Command, operators: Vec<Command>) -> io::Result<String> {
    let usage = run.render_usage().to_string();
    let usage = usage.trim_start_matches("Usage:").lines().map(str::trim);
    let after_help = run.get_after_help().map(ToString::to_string);
    let man = Man::new(run).title("WITH_LOCK").date("redlease");
    let mut page = rendered(|out| man.render_title(out))?;
    page += &rendered(|out| man.render_name_section(out))?;
    page += &verbatim_section("SYNOPSIS", usage);
    page += &section("DESCRIPTION", &DESCRIPTION);
    page += &rendered(|out| man.render_options_section(out))?;
    for operator in operators {
        page += &operator_section(operator)?;
    }
    for paragraph in after_help.unwrap_or_default().split("\n\n") {
        let (heading, text) = paragraph.split_once(':').unwrap_or(("NOTES", paragraph));
        let lines = text.trim().lines().map(str::trim);
        page += &verbatim_section(&heading.to_uppercase(), lines);
    }
    page += &section("SIGNALS", &SIGNALS);
    page += &section("LIMITS", &LIMITS);
    page += &section("DIFFERENCES FROM FLOCK", &DIFFERENCES_FROM_FLOCK);
    Ok(page + &section("SEE ALSO", &[SEE_ALSO]))
}

fn operator_section(operator: Command) -> io::Result<String> {
    let heading = format!("WITH_LOCK {}", operator.get_name().to_uppercase());
    let about = operator.get_about().map(ToString::to_string);
    let about = format!(
        "{}. It also accepts the options listed under REDIS.",
        about.unwrap_or_default()
    );
    let own_options = operator.disable_help_flag(true).mut_args(|arg| {
        let is_about_redis = arg.get_help_heading().is_some();
        arg.hide(is_about_redis)
    });
    let options = rendered(|out| Man::new(own_options).render_options_section(out))?;
    Ok(section(&heading, &[&about]) + &options.replace(".SH OPTIONS\n", ""))
}

fn section(heading: &str, paragraphs: &[&str]) -> String {
    let mut roff = Roff::new();
    roff.control("SH", [heading]);
    for (number, paragraph) in paragraphs.iter().enumerate() {
        if number > 0 {
            roff.control("PP", []);
        }
        roff.text([roman(*paragraph)]);
    }
    roff.render()
}

/// Renders a section whose line breaks are preserved.
fn verbatim_section<'a>(heading: &str, lines: impl Iterator<Item = &'a str>) -> String {
    let mut roff = Roff::new();
    roff.control("SH", [heading]).control("nf", []);
    for line in lines {
        roff.text([roman(line)]);
    }
    roff.control("fi", []).render()
}

fn rendered(render: impl FnOnce(&mut Vec<u8>) -> io::Result<()>) -> io::Result<String> {
    let mut bytes = Vec::new();
    render(&mut bytes)?;
    String::from_utf8(bytes).map_err(io::Error::other)
}
