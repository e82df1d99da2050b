//! Refuses bash's `job &>log` in a line for a `/bin/sh` that does not know it.
//!
//! dash reads that as `job & >log`. It starts the job in the background and exits with 0, so the lock
//! is released while the job is running.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::process::{Command, Stdio};

use crate::exit::{Failure, USAGE};

/// The shell that runs the line of `-c`.
pub(crate) const SHELL: &str = "/bin/sh";

/// Fails if the shell would misread `line`. `SIGCHLD` must not be ignored.
pub(crate) fn check(line: &OsStr) -> Result<(), Failure> {
    // If the shell cannot be started, running the line reports that.
    if is_misread(&line.to_string_lossy()).unwrap_or(false) {
        let message = format!(
            "{SHELL} does not know &>, and would run the command in the background without the \
             lock: write >FILE 2>&1"
        );
        return Err(Failure::new(USAGE, message));
    }
    Ok(())
}

fn is_misread(line: &str) -> io::Result<bool> {
    // Only the shell knows where quotes, comments and here-documents end. `& |` is harmless inside
    // them, and a syntax error anywhere else.
    let marked = line.replace("&&>", "&& >").replace("&>", "& |");
    Ok(line.contains("&>")
        && succeeds(&[], r#": &>/dev/null; [ -n "$!" ]"#)?
        && is_valid(line)?
        && !is_valid(&marked)?)
}

/// Checks the syntax of `script` without running it.
fn is_valid(script: &str) -> io::Result<bool> {
    succeeds(&["-n"], script)
}

/// Passes `script` on stdin, because old versions of dash ignore `-n` for the argument of `-c`.
fn succeeds(options: &[&str], script: &str) -> io::Result<bool> {
    let mut shell = Command::new(SHELL)
        .args(options)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    if let Some(mut stdin) = shell.stdin.take() {
        // The shell stops reading at a syntax error.
        let _ = stdin.write_all(script.as_bytes());
    }
    Ok(shell.wait()?.success())
}
