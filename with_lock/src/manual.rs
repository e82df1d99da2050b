//! Prints the manual page and the completions for shells, which are made from the definitions of the
//! command line.

use std::io::{self, Write};

use clap::builder::Resettable;
use clap::{Arg, Command, CommandFactory, Parser};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use crate::exit::{Failure, check_output};

const DESCRIPTION: [&str; 3] = [
    "with_lock acquires the lock KEY on Redis, runs COMMAND, releases the lock when COMMAND ends, \
     and exits with the status of COMMAND. Another with_lock with the same key, on any host that \
     uses the same Redis, waits until then. Waiters are served in order of arrival.",
    "The lock is renewed for as long as COMMAND runs. If the lock is lost anyway, COMMAND and all \
     processes that it has started get SIGTERM, and SIGKILL after --grace.",
    "--man-page prints this page, and --completions a script for a shell.",
];

const SIGNALS: [&str; 4] = [
    "While with_lock waits for the lock, a signal ends it, and it leaves the queue.",
    "Once COMMAND runs, it and all processes that it has started (the job) get SIGTERM, SIGHUP, \
     SIGINT, SIGQUIT and the other signals that end a process, and the lock is held until all of them \
     have ended. SIGUSR1, SIGUSR2 and SIGWINCH are passed on to COMMAND.",
    "SIGTSTP (Ctrl-Z), SIGTTIN and SIGTTOU stop the job and then with_lock. SIGCONT resumes both.",
    "A second process, redlease-watcher, acts before the lease ends if with_lock cannot: after \
     SIGSTOP it stops the job, and after SIGKILL or a crash it ends the job.",
];

const LIMITS: [&str; 5] = [
    "The lock can be lost while COMMAND runs: if Redis is unavailable for two thirds of --ttl, if the \
     key is deleted or evicted, or in a failover or a restart (see --replicas and --restart-grace). \
     Until the job has ended, somebody else may have the lock. If that could do damage, check \
     REDLEASE_FENCING_TOKEN where the data is stored.",
    "The lock is not renewed while with_lock is stopped, or while the machine sleeps.",
    "with_lock cannot stop a process of another user, so put sudo in front of with_lock. Nor can it \
     stop work that another service does for the job, as with ssh or docker run.",
    "KEY is a key in Redis like any other. Give it a name that no data has, such as lock:backup.",
    "A lock is not re-entrant.",
];

const DIFFERENCES_FROM_FLOCK: [&str; 4] = [
    "COMMAND follows --. A lock that is not acquired gives the status 75, not 1.",
    "-x is not the default: a plain lock and one with -s or -x are different kinds, and fail with 77 \
     when they meet. Where some runs say -s, the others say -x.",
    "-u means --url. There is no -e, -o, -F or --unlock, and no form with a file descriptor.",
    "After a normal exit, processes that COMMAND leaves in the background do not keep the lock.",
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

    /// Print the script that completes command lines in SHELL
    #[arg(long, value_name = "SHELL")]
    completions: Option<Shell>,
}

impl Manual {
    /// Whether the first word of a command line asks for the page or the completions. These are
    /// options, because any other word can be the name of a lock.
    pub(crate) fn is_asked_for_by(word: &str) -> bool {
        let option = word.split('=').next();
        matches!(option, Some("--man-page" | "--completions"))
    }

    /// `run` defines the line that runs a command, and `operators` the subcommands.
    pub(crate) fn print(&self, run: Command, operators: Vec<Command>) -> Result<(), Failure> {
        let text = match self.completions {
            Some(shell) => Ok(completions(shell, &run, operators)),
            None => man_page(run, operators).map(String::into_bytes),
        };
        check_output(text.and_then(|text| io::stdout().write_all(&text)))
    }
}

fn completions(shell: Shell, run: &Command, operators: Vec<Command>) -> Vec<u8> {
    // With KEY and COMMAND, zsh would expect a subcommand after them.
    let options = run.get_arguments().filter(|arg| !arg.is_positional());
    let without_conflicts = |arg: &Arg| arg.clone().conflicts_with(Resettable::Reset);
    let mut command = Command::new("with_lock")
        .version(env!("CARGO_PKG_VERSION"))
        .args(options.map(without_conflicts))
        .args(Manual::command().get_arguments())
        .subcommands(operators)
        .disable_help_subcommand(true);
    // Not straight to stdout: clap_complete panics if it cannot write.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "with_lock", &mut script);
    script
}

/// One page for the program and its subcommands.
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
        "{}. It also takes the options under REDIS.",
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

/// A section whose lines stay as they are.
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
