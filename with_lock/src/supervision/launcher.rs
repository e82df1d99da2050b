//! The launcher: a helper process that prepares signal handling and then execs the command.
//!
//! This setup has to happen in the command's own process, and `CommandExt::pre_exec` is unsafe. The
//! watcher therefore starts this executable again as the launcher, which replaces itself with the
//! command.

use std::ffi::{CString, OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io};

use clap::Parser;
use rustix::process::getpid;

use crate::exit::Failure;
use crate::supervision::shebang;

/// The `argv[0]` that makes this executable run as the launcher.
pub(crate) const NAME: &str = "redlease-launcher";

/// Returns the path of this executable, for starting the helper processes.
///
/// Only call this in the main process. Without `/proc` it may fall back to `argv[0]`, which is not
/// a path in the helpers.
pub(crate) fn own_program() -> PathBuf {
    // This link still works if the executable has been replaced, for example by an upgrade.
    let link = Path::new("/proc/self/exe");
    if link.exists() {
        return link.to_owned();
    }
    let as_started = |_| PathBuf::from(env::args_os().next().unwrap_or_default());
    env::current_exe().unwrap_or_else(as_started)
}

/// The command to run. It is passed as command-line arguments from with_lock to the watcher, and
/// from there to the launcher.
#[derive(clap::Args)]
pub(crate) struct Launch {
    #[arg(long)]
    pub(crate) ignore_sigpipe: bool,
    /// The program, and its arguments.
    #[arg(last = true, required = true)]
    pub(crate) words: Vec<OsString>,
}

impl Launch {
    pub(crate) fn append_to(&self, command: &mut Command) {
        if self.ignore_sigpipe {
            command.arg("--ignore-sigpipe");
        }
        command.arg("--").args(&self.words);
    }

    pub(crate) fn launcher(&self, own_program: &Path) -> Command {
        let mut command = Command::new(own_program);
        command.arg0(NAME).arg(getpid().to_string());
        self.append_to(&mut command);
        command
    }
}

#[derive(Parser)]
pub(crate) struct Launcher {
    /// The watcher's PID.
    parent: i32,
    #[command(flatten)]
    launch: Launch,
}

impl Launcher {
    /// Replaces this process with the command. Only returns on failure.
    pub(crate) fn become_command(&self) -> Failure {
        let program = &self.launch.words[0];
        // Check the `#!` line first. With `#!/usr/bin/env`, the exec itself would succeed, and
        // env(1) would then fail with a less helpful message.
        if let Err(failure) = shebang::check(program) {
            return failure;
        }
        let error = match self.end_with_parent() {
            Ok(()) => self.exec(program),
            Err(error) => error,
        };
        Failure::to_start(program, &error)
    }

    /// Asks Linux to send `SIGTERM` to this process when the watcher dies. This is the last resort
    /// for when with_lock and the watcher are killed together.
    ///
    /// The signal is tied to the *thread* that spawned this process, so the watcher must spawn it
    /// from its main thread.
    fn end_with_parent(&self) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))?;
        // No signal is sent if the watcher had already died, so check that it is still our parent.
        if nix::unistd::getppid().as_raw() != self.parent {
            return Err(io::Error::other("the watcher process died"));
        }
        Ok(())
    }

    fn exec(&self, program: &OsStr) -> io::Error {
        let words = &self.launch.words;
        if !self.launch.ignore_sigpipe {
            return Command::new(program).args(&words[1..]).exec();
        }
        // The command should inherit the ignored `SIGPIPE`. Rust's runtime already ignores it, but
        // `Command::exec` would reset it, so call `execvp` directly.
        let words = words.iter().map(|word| CString::new(word.as_bytes()));
        match words.collect::<Result<Vec<_>, _>>() {
            Ok(words) => {
                let Err(error) = nix::unistd::execvp(&words[0], &words);
                error.into()
            }
            Err(error) => error.into(),
        }
    }
}
