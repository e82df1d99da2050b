//! Normal runs: exit statuses, streams, kinds of lock and verbose output.

use std::process::Stdio;

use rustix::process::{Signal, kill_process};
use testkit::{Server, until_released_blocking};

use crate::common::{
    PROGRAM, Running, as_pid, ask, end_of, eventually_waiting, keys_left, run, with_lock,
};

#[test]
fn the_exit_status_of_the_command_is_passed_on() {
    let server = Server::start();
    for code in [0, 3, 75, 255] {
        let end = run(&server, "job", format!("exit {code}"));
        assert_eq!((end.code, &*end.stderr), (Some(code), ""));
    }
    assert_eq!(run(&server, "job", "kill -KILL $$").code, Some(128 + 9));
    // A shell needs to see that Ctrl-C terminated with_lock, and systemd needs to see a clean exit.
    for signal in [1, 2, 13, 15] {
        let end = run(&server, "job", format!("kill -{signal} $$"));
        assert_eq!(end.signal, Some(signal));
    }
    assert_eq!(keys_left(&server), [""; 0]);
}

#[test]
fn the_owner_option_is_validated_and_shown_by_status() {
    let server = Server::start();
    for kind in ["", "--shared", "--permits 2"] {
        let line = format!("{kind} --owner deploy#7 job -- {PROGRAM} status job");
        let end = end_of(&mut with_lock(&server, &line));
        assert!(end.stdout.contains("deploy#7"), "{end:?}");
    }
    for label in ["", "two\nlines", &"x".repeat(257)] {
        let end = end_of(with_lock(&server, "job -c true --owner").arg(label));
        assert_eq!(end.code, Some(64), "{end:?}");
        assert!(end.stderr.contains("owner"), "{end:?}");
    }
}

#[test]
fn p1_runs_with_one_key_exclude_each_other() {
    let server = Server::start();
    let folder = tempfile::tempdir().unwrap();
    // `mkdir` fails if the directory already exists.
    let section = "mkdir section && sleep 0.02 && rmdir section";
    let runs: Vec<Running> = (0..8)
        .map(|_| {
            let mut command = with_lock(&server, "job -c");
            Running::start(command.arg(section).current_dir(folder.path()))
        })
        .collect();
    for run in runs {
        let end = run.end();
        assert_eq!(end.code, Some(0), "{end:?}");
    }
    assert_eq!(keys_left(&server), [""; 0]);
}

#[test]
fn a_run_waits_until_the_previous_run_has_ended() {
    let server = Server::start();
    let mut first = with_lock(&server, "job -- cat");
    let mut first = Running::start(first.stdin(Stdio::piped()));
    first.write("begun\n");
    assert_eq!(first.line(), "begun");
    let second = Running::start(&mut with_lock(&server, "job -- echo second"));
    eventually_waiting(&server, "job", 1);
    assert_eq!(first.end().code, Some(0));
    assert_eq!(second.end().stdout, "second\n");
    assert_eq!(keys_left(&server), [""; 0]);
}

#[test]
fn p8_the_command_gets_the_key_and_a_fencing_token_that_grows() {
    let server = Server::start();
    let mut last = 0;
    for _ in 0..3 {
        let end = run(
            &server,
            "job:42",
            "echo $REDLEASE_KEY $REDLEASE_FENCING_TOKEN",
        );
        let (key, token) = end.stdout.trim_end().split_once(' ').unwrap();
        assert_eq!(key, "job:42");
        let token: u64 = token.parse().unwrap();
        assert!(
            token > last,
            "fencing tokens should increase, but {token} followed {last}"
        );
        last = token;
    }
}

#[test]
fn standard_streams_and_arguments_are_passed_to_the_command() {
    let server = Server::start();
    let mut command = with_lock(&server, "job -- sh -c");
    command.args(["cat; echo \"$1\" >&2", "sh", "two  words"]);
    let mut running = Running::start(command.stdin(Stdio::piped()));
    running.write("one\n");
    let end = running.end();
    assert_eq!((&*end.stdout, &*end.stderr), ("one\n", "two  words\n"));
}

#[test]
fn shared_runs_hold_the_lock_together_and_exclusive_ones_alone() {
    let server = Server::start();
    let [mut one, mut two] = [(); 2].map(|()| {
        let mut command = with_lock(&server, "--shared job -- cat");
        Running::start(command.stdin(Stdio::piped()))
    });
    for run in [&mut one, &mut two] {
        run.write("in\n");
        assert_eq!(run.line(), "in");
    }
    assert_eq!(run(&server, "-n --exclusive job", "true").code, Some(75));
    assert_eq!((one.end().code, two.end().code), (Some(0), Some(0)));
    assert_eq!(run(&server, "-n --exclusive job", "true").code, Some(0));
    assert_eq!(keys_left(&server), [""; 0]);
}

#[test]
fn permits_limit_the_number_of_concurrent_runs() {
    let server = Server::start();
    let inner = "--permits 2 job -n -c true";
    let program = crate::common::PROGRAM;
    // The outer run takes one permit, a nested run takes the other, and a third nested run gets
    // none.
    let two = run(&server, "--permits 2 job", format!("{program} {inner}"));
    assert_eq!(two.code, Some(0), "{two:?}");
    let three = format!("{program} --permits 2 job -c '{program} {inner}'");
    assert_eq!(run(&server, "--permits 2 job", three).code, Some(75));
    assert_eq!(keys_left(&server), [""; 0]);
}

#[test]
fn hold_at_least_keeps_the_lock_after_the_command_exits() {
    let server = Server::start();
    assert_eq!(run(&server, "--hold-at-least 1h job", "true").code, Some(0));
    assert_eq!(run(&server, "-n job", "true").code, Some(75));
    let left: u64 = ask(&server, "PTTL job");
    assert!(
        (3_500_000..=3_600_000).contains(&left),
        "the key should expire in about an hour, not in {left} ms"
    );
}

#[test]
fn hold_at_least_also_applies_after_max_hold_and_if_the_command_fails_or_cannot_start() {
    let server = Server::start();
    for (key, rest, status) in [
        ("slow", "--max-hold 10ms -- sleep 60", 74),
        ("failed", "-- false", 1),
        ("missing", "-- /nowhere", 127),
    ] {
        let line = format!("--hold-at-least 1h {key} {rest}");
        let end = end_of(&mut with_lock(&server, &line));
        assert_eq!(end.code, Some(status), "{end:?}");
        assert!(ask::<i64>(&server, &format!("TTL {key}")) > 3000, "{key}");
    }
}

#[test]
fn a_leftover_background_process_does_not_hold_the_lock() {
    let server = Server::start();
    let end = run(&server, "job", "sleep 60 >/dev/null 2>&1 & echo $!");
    assert_eq!(keys_left(&server), [""; 0]);
    let pid = end.stdout.trim_end();
    assert!(crate::common::lives(pid));
    end_of(std::process::Command::new("kill").arg(pid));
}

#[test]
fn a_verbose_run_logs_the_acquire_and_the_release() {
    let server = Server::start();
    let end = run(&server, "--verbose job", "true");
    let lines: Vec<&str> = end.stderr.lines().collect();
    assert_eq!(lines.len(), 3, "{lines:?}");
    assert_eq!(lines[0], "with_lock: lock \"job\": acquiring the lock");
    assert!(lines[1].contains("with fencing token "));
    assert_eq!(lines[2], "with_lock: lock \"job\": released");
}

#[test]
fn a_verbose_run_says_how_long_the_lock_stays_taken() {
    let server = Server::start();
    let end = run(&server, "-v --hold-at-least 2h30m50s long", "true");
    let line = "released, but --hold-at-least keeps it taken for another 2h30m\n";
    assert!(end.stderr.ends_with(line), "{end:?}");
    let end = run(&server, "-v --hold-at-least 50ms short", "sleep 0.1");
    assert!(end.stderr.ends_with(": released\n"), "{end:?}");
}

#[test]
fn a_verbose_run_logs_the_current_holder() {
    let server = Server::start();
    let mut first = with_lock(&server, "job -- cat");
    let mut first = Running::start(first.stdin(Stdio::piped()));
    first.write("in\n");
    assert_eq!(first.line(), "in");
    let holder = format!("/{} (mutex), ", first.pid().as_raw_nonzero());
    let says_who = |stderr: &str| {
        let line = stderr.lines().nth(1).unwrap_or_default();
        line.starts_with("with_lock: lock \"job\": held by ") && line.contains(&holder)
    };
    let refused = run(&server, "-v -n job", "true");
    assert!(says_who(&refused.stderr), "{refused:?}");
    let waiting = Running::start(&mut with_lock(&server, "-v job -- true"));
    eventually_waiting(&server, "job", 1);
    assert_eq!(first.end().code, Some(0));
    let waited = waiting.end();
    assert!(says_who(&waited.stderr), "{waited:?}");
}

#[test]
fn a_verbose_run_shows_no_value_of_another_program() {
    let server = Server::start();
    let _: () = server.command(&["SET", "job", "hunter2"]);
    let refused = run(&server, "-v -n job", "true");
    assert!(
        refused.stderr.contains("held by another program (mutex)"),
        "{refused:?}"
    );
    assert!(!refused.stderr.contains("hunter2"), "{refused:?}");
}

#[test]
fn a_daemon_started_by_the_command_keeps_running_without_the_lock() {
    let server = Server::start();
    // The command defines what these two signals mean, so they do not end the job.
    for (signal, last) in [
        (None, "exit 3"),
        (Some(Signal::USR1), "wait"),
        (Some(Signal::USR2), "wait"),
    ] {
        let line = format!("trap 'exit 3' USR1 USR2; sleep 60 >/dev/null 2>&1 & echo $!; {last}");
        let mut running = Running::start(with_lock(&server, "job -c").arg(line));
        let daemon = as_pid(&running.line());
        if let Some(signal) = signal {
            running.signal(signal);
        }
        until_released_blocking([&server], ["job"]);
        assert_eq!(running.end().code, Some(3));
        kill_process(daemon, Signal::KILL).expect("the daemon should outlive with_lock");
    }
}
