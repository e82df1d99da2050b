//! A job that `/proc` hides from `with_lock`. Each run has its own PID and mount namespaces.

#![cfg(target_os = "linux")]

use std::process::Stdio;

use testkit::{Server, eventually_blocking};

use crate::common::{PROGRAM, Running, ask, write_script};
use crate::containers::container;

/// Mounts `/proc`, keeps only the capability to choose PIDs, and runs its arguments. A process
/// whose program it may not read is not dumpable, so `hidepid` hides it. Unlike `invisible`,
/// `ptraceable` makes no exception for root's group.
const SETUP: &str = r#"
    mount -t proc -o hidepid=ptraceable proc /proc &&
    install -m 111 /bin/sh hidden-sh &&
    exec setpriv --bounding-set=-all,+sys_admin --inh-caps=-all "$@""#;

/// Prints `SIGTERM` and `SIGINT` when it receives them, and exits after `SIGUSR1`. It first prints
/// whether it is hidden from other processes.
const WORKER: &str = r#"
    for signal in TERM INT; do trap "echo $signal" $signal; done
    trap 'echo >continued' CONT
    trap 'exit 5' USR1
    echo $$ >pid; echo $PPID >parent.pid
    if cat /proc/$$/stat >/dev/null 2>&1; then echo visible; else echo hidden; fi
    while [ -e worker ]; do sleep 0.02; done 2>/dev/null"#;

/// Runs `line` in a shell that sees `/proc` with `hidepid`, and waits for the worker to start.
/// Returns `None` if this machine does not permit that.
fn start(server: &Server, line: &str) -> Option<Running> {
    write_script(&server.folder().join("worker"), WORKER);
    let mut command = container(server)?;
    command.args(["sh", "-c", SETUP, "sh", "sh", "-c", line]);
    command.env("WITH_LOCK", PROGRAM).env("SHELL", "/bin/sh");
    let mut running = Running::start(command.current_dir(server.folder()).stdin(Stdio::piped()));
    assert_eq!(running.line(), "hidden");
    Some(running)
}

/// Like [`start`], for a run in the background. The shell then runs each line that is written to
/// it, with the PID of `with_lock` in `$!`, and exits with the status of `with_lock`.
fn start_run(server: &Server, arguments: &str) -> Option<Running> {
    let line =
        format!(r#""$WITH_LOCK" {arguments} & while read -r line; do eval "$line"; done; wait $!"#);
    start(server, &line)
}

/// Waits for the `SIGCONT` that ends a suspension, and that also follows a forwarded signal.
fn until_continued(server: &Server) {
    eventually_blocking("the worker receives SIGCONT", || {
        server.folder().join("continued").exists()
    });
}

#[test]
fn a_hidden_command_gets_a_forwarded_signal_once() {
    let server = Server::start();
    let Some(mut running) = start_run(&server, "job -- ./hidden-sh worker") else {
        return;
    };
    running.write("kill -TERM $!\n");
    assert_eq!(running.line(), "TERM");
    until_continued(&server);
    running.write("kill -USR1 $!\n");
    let end = running.end();
    assert_eq!((end.code, &*end.stdout), (Some(5), ""), "{end:?}");
}

#[test]
fn p1_a_hidden_job_is_terminated_and_then_killed_after_a_loss() {
    let commands = [
        "./hidden-sh worker",
        // The worker is only reached through the command's group.
        "sh -c 'trap : TERM; ./hidden-sh worker; true'",
        "./hidden-sh -c 'trap : TERM; ./hidden-sh worker; true'",
    ];
    for command in commands {
        let server = Server::start();
        let Some(mut running) = start_run(&server, &format!("--grace 1s job -- {command}")) else {
            return;
        };
        let _: () = ask(&server, "DEL job");
        assert_eq!(running.line(), "TERM", "{command}");
        let end = running.end();
        assert_eq!(end.code, Some(74), "{command}: {end:?}");
        assert!(end.stderr.contains("The command was killed"), "{end:?}");
    }
}

#[test]
fn a_hidden_command_resumes_when_with_lock_continues() {
    let server = Server::start();
    let Some(mut running) = start_run(&server, "--ttl 1h job -- ./hidden-sh worker") else {
        return;
    };
    let until_stopped = "until grep -q 'State:.T' /proc/$!/status; do sleep 0.01; done";
    running.write(&format!("kill -TSTP $!; {until_stopped}; kill -CONT $!\n"));
    until_continued(&server);
    running.write("kill -USR1 $!\n");
    assert_eq!(running.end().code, Some(5));
}

#[test]
fn p1_a_hidden_command_is_killed_if_with_lock_or_its_watcher_dies() {
    for victim in ["$!", "$(cat parent.pid)"] {
        let server = Server::start();
        let Some(mut running) = start_run(&server, "--grace 1s job -- ./hidden-sh worker") else {
            return;
        };
        running.write(&format!("kill -KILL {victim}\n"));
        assert_eq!(running.line(), "TERM");
        running.write("while kill -0 $(cat pid); do sleep 0.01; done; echo gone\n");
        eventually_blocking("the worker is killed", || running.line() == "gone");
    }
}

#[test]
fn a_hidden_process_that_has_reused_the_pid_of_the_command_gets_no_signal() {
    let server = Server::start();
    let Some(mut running) = start_run(&server, "--ttl 3s job -- ./hidden-sh worker") else {
        return;
    };
    // The command exits while with_lock cannot read the watcher's report. A second worker then
    // takes its PID, and leads a group with the same ID.
    running.write(
        r#"run=$!; read command <pid; read watcher <parent.pid
        kill -STOP $run; until grep -q 'State:.T' /proc/$run/status; do sleep 0.01; done
        kill -USR1 $command; while kill -0 $command 2>/dev/null; do sleep 0.01; done
        until grep -q 'State:.S' /proc/$watcher/status; do sleep 0.01; done
        echo $((command - 1)) >/proc/sys/kernel/ns_last_pid; setsid ./hidden-sh worker &
        "#,
    );
    assert_eq!(running.line(), "hidden");
    running.write("[ $! = $command ] && echo reused || echo 'not reused'\n");
    assert_eq!(running.line(), "reused");
    // with_lock acts on a loss before it reads any report.
    eventually_blocking("the key expires", || !server.exists("job"));
    running.write("kill -CONT $run; wait $run; kill -USR1 $!\n");
    let end = running.end();
    assert_eq!((end.code, &*end.stdout), (Some(5), ""), "{end:?}");
    assert!(!server.folder().join("continued").exists());
}

#[test]
fn in_a_terminal_a_hidden_command_gets_each_signal_once() {
    let server = Server::start();
    let run = r#"stty -echo; exec "$WITH_LOCK" --grace 1s job -- ./hidden-sh worker"#;
    let line = format!("exec script --quiet --flush --return --command '{run}' /dev/null");
    let Some(mut running) = start(&server, &line) else {
        return;
    };
    running.write("\x03");
    assert_eq!(running.line(), "INT");
    until_continued(&server);
    let _: () = ask(&server, "DEL job");
    assert_eq!(running.line(), "TERM");
    let end = running.end();
    assert_eq!(end.code, Some(74), "{end:?}");
    assert!(!end.stdout.contains("INT") && !end.stdout.contains("TERM"));
}
