//! `with_lock` as PID 1 of a container, where it inherits orphaned processes, and without `/proc`.

#![cfg(target_os = "linux")]

use std::process::{Command, Stdio};

use rustix::process::{Signal, kill_process_group};
use testkit::{Server, report_skip};

use crate::common::{End, PROGRAM, Running, ask, on_server};

/// Starts a run without `/proc`, as in a chroot or on most other systems. Returns `None` if this
/// machine does not permit that.
fn without_proc(server: &Server, shell: &str) -> Option<Running> {
    let hiding_proc = || {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount", "sh", "-c"]);
        command.args(["mount -t tmpfs none /proc && exec \"$@\"", "sh"]);
        command
    };
    let trial = hiding_proc().arg("true").stderr(Stdio::null()).status();
    if !trial.is_ok_and(|status| status.success()) {
        report_skip("no mount namespace of our own is permitted");
        return None;
    }
    let mut command = on_server(server, hiding_proc());
    Some(Running::start(command.args([PROGRAM, "job", "-c", shell])))
}

/// Returns a command that runs its arguments as PID 1 of a PID namespace, with its own mounts.
/// Returns `None` if this machine does not permit that.
pub(crate) fn container(server: &Server) -> Option<Command> {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--pid", "--fork"]);
        command.args(["--mount-proc", "--kill-child"]);
        command
    };
    let trial = unshare().arg("true").stderr(Stdio::null()).status();
    if !trial.is_ok_and(|status| status.success()) {
        report_skip("no process namespace of our own is permitted");
        return None;
    }
    Some(on_server(server, unshare()))
}

/// Starts a run as PID 1 of a [`container`].
fn start_as_pid_1(server: &Server, line: &str, shell: &str) -> Option<Running> {
    let mut command = container(server)?;
    command.arg(PROGRAM).args(line.split_whitespace());
    command.args(["-c", shell]);
    Some(Running::start(command.stdin(Stdio::piped())))
}

#[test]
fn the_first_process_of_a_container_leaves_no_zombies() {
    let server = Server::start();
    // Each `true` is orphaned, and exits as a child of PID 1.
    let shell = "
        for number in 1 2 3 4 5 6 7 8 9 10; do (true &); done
        left=3000
        while grep -qs '^State:.Z' /proc/[0-9]*/status && [ $left != 0 ]; do
            left=$((left - 1)); sleep 0.01
        done
        grep -cs '^State:.Z' /proc/[0-9]*/status | grep -c ':1$'";
    let Some(running) = start_as_pid_1(&server, "job", shell) else {
        return;
    };
    let End { stdout, stderr, .. } = running.end();
    assert_eq!((&*stdout, &*stderr), ("0\n", ""));
}

#[test]
fn a_stopped_command_does_not_use_up_the_grace_period_in_a_container() {
    let server = Server::start();
    // SIGTERM kills the shell, and also the child that it leaves behind.
    let shell = "sleep 60 & echo in; wait";
    let Some(mut running) = start_as_pid_1(&server, "--grace 20s job", shell) else {
        return;
    };
    assert_eq!(running.line(), "in");
    let _: () = ask(&server, "DEL job");
    let end = running.end();
    assert_eq!(end.code, Some(74), "{end:?}");
    assert!(end.stderr.contains("The command was terminated"), "{end:?}");
}

#[test]
fn a_job_can_clean_up_when_its_container_is_stopped() {
    let server = Server::start();
    let worker = "trap 'sleep 0.3; echo tidied; exit' TERM; echo in; while :; do sleep 0.02; done";
    let shell = format!("sh -c \"{worker}\"; true");
    let Some(mut running) = start_as_pid_1(&server, "job", &shell) else {
        return;
    };
    assert_eq!(running.line(), "in");
    // unshare(1) does not forward the signal, and is not terminated by it.
    kill_process_group(running.pid(), Signal::TERM).unwrap();
    let end = running.end();
    assert_eq!(end.stdout, "tidied\n", "{end:?}");
    assert!(!server.exists("job"));
}

#[test]
fn without_proc_the_job_is_the_process_group_of_the_command() {
    let server = Server::start();
    let worker = format!(
        "trap 'sleep 0.3; {} -p {} EXISTS job; exit' TERM; echo in; while :; do sleep 0.02; done",
        testkit::cli_program(),
        server.port
    );
    let Some(mut running) = without_proc(&server, &format!("sh -c \"{worker}\"; true")) else {
        return;
    };
    assert_eq!(running.line(), "in");
    running.signal(Signal::TERM);
    let end = running.end();
    assert_eq!(end.stdout, "1\n", "{end:?}");
    assert!(!server.exists("job"));
}
