//! How `with_lock` handles and forwards signals.

use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal};
use testkit::{Server, eventually_blocking};

use crate::common::{
    PROGRAM, Running, ask, end_of, eventually_waiting, keys_left, on_server, signals_in, state,
    with_lock,
};

/// A command that prints the signals it receives, and runs for a minute.
const NAMING: &str = "
    for name in HUP INT QUIT TERM USR1 USR2; do trap \"echo $name\" $name; done
    echo in
    left=6000
    while [ $left != 0 ]; do left=$((left - 1)); sleep 0.01; done";

#[test]
fn signals_are_passed_on_once_and_the_lock_is_held_until_the_command_has_ended() {
    let server = Server::start();
    let mut running = Running::start(with_lock(&server, "--grace 0 job -c").arg(NAMING));
    assert_eq!(running.line(), "in");
    for (signal, name) in [
        (Signal::HUP, "HUP"),
        (Signal::INT, "INT"),
        (Signal::QUIT, "QUIT"),
        (Signal::TERM, "TERM"),
        (Signal::USR1, "USR1"),
        (Signal::USR2, "USR2"),
    ] {
        running.signal(signal);
        // The next line names the next signal, so no signal is delivered twice.
        assert_eq!(running.line(), name);
        assert!(server.exists("job"));
    }
    let _: () = ask(&server, "DEL job");
    let end = running.end();
    assert_eq!(end.code, Some(74));
    // The shell would print this if its `sleep` had received the signals too.
    assert!(!end.stderr.contains("User defined"), "{end:?}");
}

#[test]
fn with_lock_exits_by_the_signal_that_killed_the_command() {
    let server = Server::start();
    let mut running = Running::start(with_lock(&server, "job -c").arg("echo in; exec sleep 60"));
    assert_eq!(running.line(), "in");
    running.signal(Signal::TERM);
    let end = running.end();
    assert_eq!((end.signal, &*end.stderr), (Some(15), ""));
    assert_eq!(keys_left(&server), [""; 0]);
}

#[test]
fn p10_a_signal_ends_the_wait_and_leaves_nothing_behind() {
    let server = Server::start();
    let _: () = ask(&server, "SET job other");
    let running = Running::start(&mut with_lock(&server, "job -- echo never"));
    eventually_waiting(&server, "job", 1);
    running.signal(Signal::TERM);
    let end = running.end();
    assert_eq!((end.signal, &*end.stdout), (Some(15), ""));
    assert_eq!(keys_left(&server), ["job"]);
}

/// Returns a command that starts `with_lock` through env(1), with an option that configures its
/// signals.
#[cfg(target_os = "linux")]
fn via_env(server: &Server, option: &str) -> Command {
    let mut command = Command::new("env");
    command.args([option, PROGRAM, "job"]);
    on_server(server, command)
}

/// Starts a run that ignores `signal` from the start.
#[cfg(target_os = "linux")]
fn ignoring(server: &Server, signal: &str) -> Running {
    let mut command = via_env(server, &format!("--ignore-signal={signal}"));
    command.args(["-c", "echo in; read line; exit 3"]);
    let mut running = Running::start(command.stdin(Stdio::piped()));
    assert_eq!(running.line(), "in");
    running
}

#[cfg(target_os = "linux")]
#[test]
fn a_signal_that_was_ignored_before_stays_ignored() {
    let server = Server::start();
    let running = ignoring(&server, "HUP");
    running.signal(Signal::HUP);
    assert_eq!(running.end().code, Some(3));
}

#[cfg(target_os = "linux")]
#[test]
fn the_exit_status_is_passed_on_if_sigchld_was_ignored() {
    let server = Server::start();
    assert_eq!(ignoring(&server, "CHLD").end().code, Some(3));
}

#[cfg(target_os = "linux")]
#[test]
fn the_command_ignores_the_signals_that_were_ignored_and_no_others() {
    let server = Server::start();
    let ignored_after = |option: &str| {
        let end = end_of(via_env(&server, option).args(["--", "cat", "/proc/self/status"]));
        assert_eq!(end.code, Some(0), "{end:?}");
        signals_in(&end.stdout, "SigIgn:")
    };
    assert_eq!(ignored_after("--default-signal"), [0; 0]);
    for signal in [Signal::PIPE, Signal::TSTP, Signal::TTOU, Signal::INT] {
        let number = signal.as_raw();
        assert_eq!(
            ignored_after(&format!("--ignore-signal={number}")),
            [number]
        );
    }
}

#[cfg(target_os = "linux")]
#[test]
fn signals_that_were_blocked_do_not_keep_the_lock() {
    let server = Server::start();
    let mut command = via_env(&server, "--block-signal=CHLD,TERM");
    let mut running = Running::start(command.args(["-c", "echo in; exec sleep 60"]));
    assert_eq!(running.line(), "in");
    running.signal(Signal::TERM);
    assert_eq!(running.end().signal, Some(15));
    assert_eq!(keys_left(&server), [""; 0]);
}

#[cfg(target_os = "linux")]
#[test]
fn each_signal_that_would_end_with_lock_is_passed_on_and_so_is_sigwinch() {
    use rustix_libc_wrappers::process::SignalExt;

    let server = Server::start();
    for signal in [
        Signal::ALARM,
        Signal::XCPU,
        Signal::XFSZ,
        Signal::POWER,
        Signal::IO,
        Signal::PROF,
        Signal::VTALARM,
        Signal::ABORT,
        Signal::WINCH,
        Signal::rt_min(),
        Signal::rt_max(),
    ] {
        let number = signal.as_raw();
        let line =
            format!("ulimit -c 0; trap 'exit 3' {number}; echo in; while :; do sleep 0.01; done");
        let mut command = with_lock(&server, "job -c");
        let mut running = Running::start(command.arg(line));
        assert_eq!(running.line(), "in");
        running.signal(signal);
        assert_eq!(running.end().code, Some(3), "{signal:?}");
        assert_eq!(keys_left(&server), [""; 0]);
    }
}

#[test]
fn the_command_of_a_nested_run_gets_a_signal_once() {
    let server = Server::start();
    let mut command = with_lock(&server, &format!("--grace 0 job -- {PROGRAM} inner -c"));
    let mut running = Running::start(command.arg(NAMING));
    assert_eq!(running.line(), "in");
    for (signal, name) in [(Signal::TERM, "TERM"), (Signal::HUP, "HUP")].repeat(3) {
        running.signal(signal);
        assert_eq!(running.line(), name);
    }
    let _: () = ask(&server, "DEL job");
    assert_eq!(running.end().code, Some(74));
}

#[cfg(target_os = "linux")]
#[test]
fn a_suspended_run_stops_its_command_on_resume_if_the_lock_expired() {
    let server = Server::start();
    // The shell must be done spawning. Otherwise it would be blocked on its child rather than
    // stopped.
    let command = "trap 'echo asked; exit' TERM; sleep 60 & echo $$; wait";
    let mut command_line = with_lock(&server, "--ttl 3s job -c");
    let mut running = Running::start(command_line.arg(command));
    let job = running.line();
    let ours = Pid::as_raw_nonzero(running.pid()).to_string();
    running.signal(Signal::TSTP);
    eventually_blocking("both with_lock and the command are suspended", || {
        [&job, &ours].iter().all(|pid| state(pid) == Some('T'))
    });
    eventually_blocking("the key expires", || !server.exists("job"));
    running.signal(Signal::CONT);
    assert_eq!(running.line(), "asked");
    assert_eq!(running.end().code, Some(74));
}

/// Apache, nginx and gunicorn stop their workers on `SIGWINCH` when they run as daemons.
#[cfg(target_os = "linux")]
#[test]
fn sigwinch_does_not_reach_a_daemon_of_the_job() {
    let server = Server::start();
    let daemon = "trap 'echo daemon' WINCH; trap exit TERM; echo in; while :; do sleep 0.01; done";
    let line = format!(
        "trap 'echo command' WINCH; setsid sh -c \"{daemon}\" & while :; do sleep 0.01; done"
    );
    let mut running = Running::start(with_lock(&server, "job -c").arg(line));
    assert_eq!(running.line(), "in");
    for _ in 0..3 {
        running.signal(Signal::WINCH);
        assert_eq!(running.line(), "command");
    }
    running.signal(Signal::TERM);
    assert_eq!(running.end().stdout, "");
}

#[cfg(target_os = "linux")]
#[test]
fn a_process_that_keeps_the_lock_after_a_signal_is_reported() {
    let server = Server::start();
    // A shell makes commands started with `&` ignore `SIGINT`.
    let line = "sh -c 'echo $$; exec sleep 60' & wait";
    let script = format!("exec {PROGRAM} job -c \"$LINE\" 2>&1");
    let mut running = Running::start(crate::common::shell(&server, &script).env("LINE", line));
    let leftover = running.line();
    running.signal(Signal::INT);
    let notice = running.line();
    assert!(notice.ends_with(&format!("process {leftover}")), "{notice}");
    assert!(server.exists("job"));
    running.signal(Signal::TERM);
    assert_eq!(running.end().stdout, "");
    assert_eq!(keys_left(&server), [""; 0]);
}

#[cfg(target_os = "linux")]
#[test]
fn the_watcher_sets_its_process_name() {
    let end = crate::common::run(&Server::start(), "job", "cat /proc/$PPID/comm");
    assert!(end.stdout.starts_with("redlease-watch"), "{end:?}");
}
