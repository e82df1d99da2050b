//! Running `with_lock` in a terminal.

#![cfg(target_os = "linux")]

use std::fs;
use std::process::{Command, Stdio};

use rustix::process::{Signal, kill_process};
use testkit::{Server, eventually_blocking, until_released_blocking};

use crate::common::{PROGRAM, Running, as_pid, ask, keys_left, lives, on_server};
use crate::loss::UNWILLING;

/// A command that prints its parent's PID, what it reads, and how many times it received Ctrl-C
/// before another signal arrived.
const COMMAND: &str = "
    count=0
    trap 'count=$((count + 1)); echo interrupted' INT
    trap 'echo $count times; exit 5' USR1
    echo $PPID
    read line; echo read: $line
    left=6000
    while [ $left != 0 ]; do left=$((left - 1)); sleep 0.01; done";

/// Runs a shell script under the lock in a new terminal. Anything written to the run goes to that
/// terminal.
fn at_a_terminal(server: &Server, options: &str, command: &str) -> Running {
    let file = server.folder().join("command");
    fs::write(&file, command).unwrap();
    let line = format!("exec {PROGRAM} {options} job -- sh {}", file.display());
    terminal(server, &line)
}

/// Runs a shell line in a new terminal, in the server's directory.
pub(crate) fn terminal(server: &Server, line: &str) -> Running {
    let mut script = on_server(server, Command::new("script"));
    script.args(["--quiet", "--flush", "--return", "--command"]);
    script.args([line, "/dev/null"]);
    script.env("SHELL", "/bin/sh").current_dir(server.folder());
    Running::start(script.stdin(Stdio::piped()))
}

#[test]
fn the_command_reads_from_the_terminal_and_ctrl_c_reaches_it_once() {
    let server = Server::start();
    let mut running = at_a_terminal(&server, "", COMMAND);
    let parent = as_pid(&running.line());

    // No shell could resume this run, so Ctrl-Z has no effect.
    running.write("\x1atext\n");
    assert_eq!(running.line(), "^Ztext"); // the terminal's echo
    assert_eq!(running.line(), "read: text");
    running.write("\x03");
    assert_eq!(running.line(), "^Cinterrupted");
    // This signal arrives after any that with_lock sent in response to Ctrl-C.
    kill_process(parent, Signal::USR1).unwrap();
    assert_eq!(running.line(), "1 times");
    assert_eq!(running.end().code, Some(5));
    assert_eq!(keys_left(&server), [""; 0]);
}

#[test]
fn a_lost_lock_ends_all_processes_that_the_command_started() {
    let server = Server::start();
    // This command exits when asked to, but its child does not.
    let willing = "sh -c \"trap '' TERM HUP; exec sleep 60\" & echo $!; wait";
    for command in [UNWILLING, willing] {
        let mut running = at_a_terminal(&server, "--grace 0.3", command);
        let child = running.line();
        assert!(lives(&child));
        let _: () = ask(&server, "DEL job");
        assert_eq!(running.end().code, Some(74));
        eventually_blocking("the command's child process exits", || !lives(&child));
    }
}

/// Starts a run in the background of a shell with job control, which runs `fg` after the command
/// `until`. Returns the shell and the PID of with_lock.
fn in_the_background(server: &Server, until: &str, command: &str) -> (Running, String) {
    fs::write(server.folder().join("command"), command).unwrap();
    let shell = format!(
        "set -m; {PROGRAM} --ttl 1h job -- sh command & echo $! >pid; {until}; fg >/dev/null"
    );
    let mut running = terminal(server, &format!("stty -echo; exec bash -c '{shell}'"));
    assert_eq!(running.line(), "started");
    let pid = || fs::read_to_string(server.folder().join("pid")).unwrap_or_default();
    eventually_blocking("the shell writes with_lock's PID to a file", || {
        pid().ends_with('\n')
    });
    (running, pid().trim().to_owned())
}

#[test]
fn a_command_that_reads_in_the_background_stops_the_run_until_fg() {
    let server = Server::start();
    // `wait` returns when the shell knows that the run has stopped. Before that, `fg` would not
    // resume it.
    let command = "echo started; read line; echo read: $line";
    let (mut running, _) = in_the_background(&server, "wait $!; echo waited: $?", command);
    running.write("text\n");
    let lines = Vec::from_iter(std::iter::repeat_with(|| running.line()).take(6));
    let stopped = format!("waited: {}", 128 + Signal::STOP.as_raw());
    assert!(lines.contains(&stopped), "{lines:?}");
    assert!(lines.contains(&"read: text".to_owned()), "{lines:?}");
    assert_eq!(running.end().code, Some(0));
    assert_eq!(keys_left(&server), [""; 0]);
}

#[test]
fn after_fg_the_command_reads_from_the_terminal_and_ctrl_c_reaches_it_once() {
    let server = Server::start();
    // The fifth field is the process group of with_lock, and the eighth is the foreground process
    // group.
    let until_fg = "echo started
        until [ -s pid ] && set -- $(cat /proc/$(cat pid)/stat) && [ $5 = $8 ]; do sleep 0.01; done";
    let (mut running, _) = in_the_background(&server, "read line", &format!("{until_fg}{COMMAND}"));
    running.write("fg\ntext\n");
    let parent = as_pid(&running.line());
    assert_eq!(running.line(), "read: text");
    running.write("\x03");
    assert_eq!(running.line(), "interrupted");
    kill_process(parent, Signal::USR1).unwrap();
    assert_eq!(running.line(), "1 times");
    assert_eq!(running.end().code, Some(5));
}

#[test]
fn in_the_background_an_interrupt_for_with_lock_alone_reaches_the_command() {
    let server = Server::start();
    // Keep the sleeps short, because one that starts just after the signal delays the trap until it
    // finishes.
    let command = "trap 'echo interrupted; exit' INT; echo started
        for step in $(seq 600); do sleep 0.1; done";
    let (mut running, pid) = in_the_background(&server, "read line", command);
    kill_process(as_pid(&pid), Signal::INT).unwrap();
    assert_eq!(running.line(), "interrupted");
    until_released_blocking([&server], ["job"]);
}
