//! Runs a command while holding a distributed lock on Redis. See `--help` for the usage.
//!
//! The same executable also runs as two helper processes, the [watcher](supervision::watcher) and
//! the [launcher]. `argv[0]` selects the role.

#![forbid(unsafe_code)]

#[cfg(not(unix))]
compile_error!("with_lock only runs on Unix, because it needs signals and process groups");

mod command_line;
mod connecting;
mod exit;
mod output;
mod supervision;
mod system;
mod tasks;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use signal_hook::consts::{SIGHUP, SIGINT, SIGPIPE, SIGTERM};

use crate::command_line::arguments::{self, Run, Task};
use crate::exit::{Failure, INTERNAL, check_output, print_diagnostic};
use crate::supervision::launcher::{self, Launcher};
use crate::supervision::watcher::Watcher;
use crate::system::processes::WATCHER;
use crate::tasks::run::Exit;

fn main() -> ExitCode {
    let words: Vec<OsString> = std::env::args_os().collect();
    let ended = match words.first().and_then(|name| name.to_str()) {
        Some(launcher::NAME) => Err(Launcher::parse_from(words).become_command()),
        Some(WATCHER) => block_on(watch(Watcher::parse_from(words))),
        _ => Task::parse(words).and_then(|task| block_on(do_task(task))),
    };
    let status = match ended {
        Ok(Exit::Code(status)) => status,
        Ok(Exit::Signal(signal)) => {
            reraise(signal);
            // Shells report termination by signal n as exit status 128 + n.
            u8::try_from(128 + signal).unwrap_or(INTERNAL)
        }
        Err(failure) => {
            print_diagnostic(failure.message);
            failure.status
        }
    };
    ExitCode::from(status)
}

fn block_on(work: impl Future<Output = Result<Exit, Failure>>) -> Result<Exit, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::new(INTERNAL, format!("cannot start the runtime: {error}")))?;
    let ended = runtime.block_on(work);
    // Do not wait for blocking threads, because one may be stuck in a DNS lookup that cannot be
    // cancelled.
    runtime.shutdown_background();
    ended
}

async fn do_task(task: Task) -> Result<Exit, Failure> {
    task.show_warnings();
    match task {
        Task::Run(run) => return run.run().await,
        Task::Status(status) => status.run().await?,
        Task::List(list) => list.run().await?,
        Task::Release(release) => release.run().await?,
        Task::Manual(manual) => manual.print(Run::command(), arguments::subcommands())?,
        Task::Print(page) => check_output(page.print())?,
    }
    Ok(Exit::Code(0))
}

async fn watch(watcher: Watcher) -> Result<Exit, Failure> {
    match watcher.run().await {
        Ok(()) => Ok(Exit::Code(0)),
        Err(error) => Err(Failure::new(
            INTERNAL,
            format!("the watcher failed: {error}"),
        )),
    }
}

/// Terminates this process with `signal`, if the parent may treat that differently from exit status
/// 128 + n. Otherwise returns.
///
/// After Ctrl-C, a shell only aborts its script if the child was killed by `SIGINT`, and systemd
/// treats termination by any of these four signals as a clean exit. PID 1 of a container is
/// skipped, because it cannot kill itself with a signal.
fn reraise(signal: i32) {
    let is_clean = matches!(signal, SIGHUP | SIGINT | SIGPIPE | SIGTERM);
    if is_clean && !rustix::process::getpid().is_init() {
        // If this fails, the caller falls back to exit status 128 + n.
        let _ = signal_hook::low_level::emulate_default_handler(signal);
    }
}
