//! Refuses bash's `job &>log` in a line for a shell that does not know it.
//!
//! dash reads that as `job & >log`. It starts the job in the background and exits with 0, so the lock
//! is released while the job is running.

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::exit::{Failure, USAGE};

const SHELLS: [&str; 2] = ["sh", "dash"];
/// Programs that run the command in their arguments on this host.
const WRAPPERS: [&str; 9] = [
    "env", "flock", "ionice", "nice", "nohup", "setsid", "stdbuf", "sudo", "timeout",
];
/// Programs that run it on another host or in a container, whose shell we cannot ask.
const REMOTE: [&str; 4] = ["docker", "kubectl", "podman", "ssh"];

/// Fails if `command` passes a line to a shell that would misread it. `SIGCHLD` must not be ignored.
pub(crate) fn check(command: &[OsString]) -> Result<(), Failure> {
    // If the shell cannot be started, running the command reports that.
    if let Some([program, arguments @ ..]) = shell_command(command)
        && let shell = Path::new(program)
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

/// Returns the part of `command` that starts with the shell that it runs. Each wrapper has its own
/// options, so this takes the first shell among the arguments instead of parsing them.
fn shell_command(command: &[OsString]) -> Option<&[OsString]> {
    let mut start = 0;
    if is_one_of(command.first()?, &WRAPPERS) {
        start = command.iter().position(|word| {
            // An assignment such as `SHELL=/bin/sh` is not a program.
            !word.as_encoded_bytes().contains(&b'=')
                && (is_one_of(word, &SHELLS) || is_one_of(word, &REMOTE))
        })?;
    }
    is_one_of(&command[start], &SHELLS).then(|| &command[start..])
}

fn is_one_of(program: &OsStr, names: &[&str]) -> bool {
    names.iter().any(|name| Path::new(program).ends_with(name))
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
