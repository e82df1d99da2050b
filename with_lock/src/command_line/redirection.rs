//! Refuses bash's `job &>log` in a line for a shell that does not know it.
//!
//! dash reads that as `job & >log`. It starts the job in the background and exits with 0, so the lock
//! is released while the job is running.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::exit::{Failure, USAGE};

/// Fails if `command` passes a line to a shell that would misread it. `SIGCHLD` must not be ignored.
pub(crate) fn check(command: &[OsString]) -> Result<(), Failure> {
    // If the shell cannot be started, running the command reports that.
    if let [program, arguments @ ..] = command
        && let shell = Path::new(program)
        && (shell.ends_with("sh") || shell.ends_with("dash"))
        && let Some(line) = line_in(arguments)
        && is_misread(shell, &line).unwrap_or(false)
    {
        let message = format!(
            "{} does not know &>, and would run the command in the background without the lock: \
             write >FILE 2>&1 for &>FILE, and >>FILE 2>&1 for &>>FILE",
            shell.display()
        );
        return Err(Failure::new(USAGE, message));
    }
    Ok(())
}

/// Returns the line that a shell would run. That is its first operand, if `c` is among its options.
fn line_in(arguments: &[OsString]) -> Option<String> {
    let mut words = arguments.iter().map(|word| word.to_string_lossy());
    let mut has_line = false;
    loop {
        let word = words.next()?;
        if !word.starts_with(['-', '+']) {
            return has_line.then(|| word.into_owned());
        }
        has_line |= word.contains('c');
        // Each `o` takes the name of an option, as in `-eo nounset`.
        word.matches('o').for_each(|_| drop(words.next()));
    }
}

fn is_misread(shell: &Path, line: &str) -> io::Result<bool> {
    // Only the shell knows where quotes, comments and here-documents end. `& |` is harmless inside
    // them, and a syntax error anywhere else.
    let marked = line.replace("&&>", "&& >").replace("&>", "& |");
    Ok(line.contains("&>")
        && succeeds(shell, &[], r#": &>/dev/null; [ -n "$!" ]"#)?
        // With `-n`, the shell only checks the syntax.
        && succeeds(shell, &["-n"], line)?
        && !succeeds(shell, &["-n"], &marked)?)
}

/// Passes `script` on stdin, because old versions of dash ignore `-n` for the argument of `-c`.
fn succeeds(shell: &Path, options: &[&str], script: &str) -> io::Result<bool> {
    let mut shell = Command::new(shell)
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
