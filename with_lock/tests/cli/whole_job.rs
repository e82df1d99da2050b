//! The lock covers every process of a job. A second run waits for the lock, and a shared log shows
//! that it only starts after the first job's last write, however that job is structured or
//! terminated.

#![cfg(target_os = "linux")]

use std::fs;
use std::process::Command;
use std::thread;

use rustix::process::{Signal, geteuid, kill_process, kill_process_group};
use testkit::{Server, eventually_blocking, report_skip};

use crate::common::{PROGRAM, Running, as_pid, keys_left, lives, shell, state, write_script};
use crate::terminal::terminal;

/// Writes to the log until it receives a signal, and for a while afterwards. Exits when its
/// directory is removed.
const WORKER: &str = r#"#!/bin/sh
tidy() {
    trap '' TERM INT HUP ALRM
    for step in 1 2 3 4 5 6; do sleep 0.05; echo tidying >>log; done
    echo tidied >>log
    exit 0
}
trap tidy TERM INT HUP ALRM
if [ -e stubborn ]; then trap '' TERM INT HUP TSTP; fi
echo $$ >pid
while [ -e worker ]; do echo working >>log; sleep 0.02; done
"#;

/// The ways to run the worker, written as the arguments that follow the key.
const SHAPES: [&str; 7] = [
    "-- ./worker",
    "-c './worker; true'",
    "-c './worker | cat'",
    "-- ./script",
    // timeout(1) leaves the process group.
    "-- timeout 1h ./worker",
    "-c 'timeout 1h ./script; true'",
    // An orphan in its own session.
    "-c 'setsid --fork ./worker; while [ -e worker ]; do sleep 0.1; done'",
];

/// Long enough for a loaded machine, and short enough to wait for.
const TTL: &str = "--ttl 3s";

struct Scene {
    server: Server,
    shape: &'static str,
}

/// Runs a scenario for every shape concurrently.
fn for_each_shape(play: impl Fn(&Scene) + Sync) {
    thread::scope(|scope| {
        for shape in SHAPES {
            let thread = thread::Builder::new().name(shape.to_owned());
            let play = &play;
            thread
                .spawn_scoped(scope, move || play(&Scene::new(shape)))
                .unwrap();
        }
    });
}

impl Scene {
    fn new(shape: &'static str) -> Self {
        let server = Server::start();
        write_script(&server.folder().join("worker"), WORKER);
        write_script(
            &server.folder().join("script"),
            "#!/bin/sh\n./worker\ntrue\n",
        );
        Self { server, shape }
    }

    /// Makes the worker ignore the signals that ask it to terminate or stop.
    fn make_stubborn(&self) {
        fs::write(self.server.folder().join("stubborn"), "").unwrap();
    }

    fn line(&self, options: &str) -> String {
        format!("{PROGRAM} {options} job {}", self.shape)
    }

    fn first(&self, options: &str) -> Running {
        Running::start(&mut shell(
            &self.server,
            &format!("exec {}", self.line(options)),
        ))
    }

    /// Starts the first run as a shell job in a terminal. If the job is stopped, the shell writes
    /// the file `suspended`, and Enter resumes the job.
    fn first_at_a_terminal(&self, options: &str) -> Running {
        let line = self.line(options);
        let script =
            format!("set -m; {line}; [ $? -gt 140 ] || exit; echo >suspended; read line; fg");
        terminal(&self.server, &script)
    }

    /// Starts the second run, and returns once the worker is running and the second run is waiting.
    fn second(&self) -> Running {
        eventually_blocking("the worker starts writing to the log", || {
            !self.read("log").is_empty()
        });
        let line = format!("exec {PROGRAM} job -c 'echo second >>log'");
        let second = Running::start(&mut shell(&self.server, &line));
        // On a slow machine, `--max-hold` can end the first run before the second one is queued.
        eventually_blocking("the second run joins the queue", || {
            self.server.exists("{job}:lock-queue") || self.read("log").contains("second")
        });
        second
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.server.folder().join(file)).unwrap_or_default()
    }

    fn worker(&self) -> String {
        self.read("pid").trim().to_owned()
    }

    /// Asserts that the second run wrote last, and returns the preceding line.
    fn last_write_before(&self, second: Running) -> String {
        assert_eq!(second.end().code, Some(0));
        // The worker is no longer running, so the log is complete.
        let state = state(&self.worker());
        assert!(
            matches!(state, None | Some('Z' | 'X' | 'T' | 'D')),
            "the worker should have exited or been suspended, but its state is {state:?}"
        );
        let log = self.read("log");
        let mut lines = log.lines().rev();
        assert_eq!(lines.next(), Some("second"));
        lines.next().unwrap().to_owned()
    }
}

#[test]
fn p1_after_a_signal_the_lock_is_held_until_the_whole_job_has_cleaned_up() {
    for signal in [Signal::TERM, Signal::HUP, Signal::ALARM] {
        for_each_shape(|scene| {
            // If the lock were left to expire, the second run would wait for an hour.
            let first = scene.first("--ttl 1h --grace 0");
            let second = scene.second();
            first.signal(signal);
            assert_eq!(scene.last_write_before(second), "tidied");
            first.end();
        });
    }
}

#[test]
fn p1_the_lock_is_renewed_while_any_process_of_the_job_is_running() {
    let scene = Scene::new("-- ./script");
    scene.make_stubborn();
    let first = scene.first(TTL);
    let second = scene.second();
    first.signal(Signal::TERM);
    let lines = scene.read("log").lines().count();
    // Each line takes at least 20 ms.
    eventually_blocking("the worker keeps writing for longer than the TTL", || {
        scene.read("log").lines().count() > lines + 160
    });
    kill_process(as_pid(&scene.worker()), Signal::KILL).unwrap();
    assert_eq!(scene.last_write_before(second), "working");
    assert_eq!(first.end().signal, Some(Signal::TERM.as_raw()));
}

#[test]
fn p1_a_job_can_clean_up_when_with_lock_is_killed() {
    for_each_shape(|scene| {
        // The job only gets a third to a half of the TTL to clean up, and a busy machine can stall
        // it for seconds.
        let first = scene.first("--ttl 20s");
        let second = scene.second();
        first.signal(Signal::KILL);
        scene.last_write_before(second);
        assert!(scene.read("log").contains("tidying"));
        assert!(
            first
                .end()
                .stderr
                .contains("died while the command was running")
        );
    });
}

#[test]
fn p1_a_job_that_ignores_signals_is_killed_within_the_lease_after_a_group_kill() {
    for_each_shape(|scene| {
        scene.make_stubborn();
        let first = scene.first("--ttl 2s --grace 6s");
        let second = scene.second();
        kill_process_group(first.pid(), Signal::KILL).unwrap();
        scene.last_write_before(second);
        first.end();
        assert!(!lives(&scene.worker()));
    });
}

#[test]
fn p1_a_job_that_has_dropped_root_ends_when_with_lock_is_killed() {
    if !geteuid().is_root() {
        return report_skip("only root can become another user");
    }
    let scene = Scene::new("-- setpriv --reuid 65534 --regid 65534 --clear-groups ./script");
    let mut chmod = Command::new("chmod");
    let opened = chmod.arg("777").arg(scene.server.folder()).status();
    assert!(opened.unwrap().success());
    let first = scene.first(TTL);
    let second = scene.second();
    first.signal(Signal::KILL);
    scene.last_write_before(second);
    first.end();
}

#[test]
fn p1_a_job_is_stopped_and_the_lock_released_when_the_watcher_is_killed() {
    let scene = Scene::new("-c 'echo $PPID; timeout 1h ./script; true'");
    let mut first = scene.first("--ttl 1h --grace 1h");
    let watcher = as_pid(&first.line());
    let second = scene.second();
    kill_process(watcher, Signal::KILL).unwrap();
    assert_eq!(scene.last_write_before(second), "tidied");
    let end = first.end();
    assert_eq!(end.code, Some(70), "{end:?}");
}

#[test]
fn p1_a_job_does_not_keep_running_when_only_with_lock_is_suspended() {
    let suspend_with = |signal| {
        let scene = Scene::new("-c 'timeout 1h ./script; true'");
        // The watcher may have only a third of the TTL in which to suspend the job, and a busy
        // machine must not use that up.
        let first = scene.first("--ttl 9s");
        let second = scene.second();
        first.signal(signal);
        assert_eq!(scene.last_write_before(second), "working");
        first.signal(Signal::CONT);
        let end = first.end();
        assert_eq!(end.code, Some(74), "{end:?}");
    };
    thread::scope(|scope| {
        for signal in [Signal::STOP, Signal::TSTP, Signal::TTIN, Signal::TTOU] {
            thread::Builder::new()
                .name(format!("{signal:?}"))
                .spawn_scoped(scope, move || suspend_with(signal))
                .unwrap();
        }
    });
}

#[test]
fn p1_ctrl_z_stops_the_whole_job() {
    for_each_shape(|scene| {
        scene.make_stubborn();
        let mut first = scene.first_at_a_terminal(&format!("{TTL} --grace 0"));
        let second = scene.second();
        first.write("\x1a");
        scene.last_write_before(second);
        first.write("\n");
        assert_eq!(first.end().code, Some(74));
        assert!(!lives(&scene.worker()));
    });
}

#[test]
fn p1_a_job_resumes_after_ctrl_z_and_fg_and_ctrl_c_ends_all_of_it() {
    for_each_shape(|scene| {
        let mut first = scene.first_at_a_terminal("--ttl 1h");
        let second = scene.second();
        first.write("\x1a");
        // Do not rely on the worker's state, which can be `D` while it is running. Ctrl-C would
        // then arrive before the shell has read Enter, and discard it.
        eventually_blocking("the run is suspended", || {
            !scene.read("suspended").is_empty()
        });
        first.write("\n");
        let length = scene.read("log").len() + 10 * "working\n".len();
        eventually_blocking("the worker resumes writing after fg", || {
            scene.read("log").len() > length
        });
        first.write("\x03");
        assert_eq!(scene.last_write_before(second), "tidied");
        first.end();
    });
}

#[test]
fn p1_max_hold_stops_the_whole_job_and_then_releases_the_lock() {
    for_each_shape(|scene| {
        let first = scene.first("--ttl 1h --grace 1h --max-hold 5s");
        let second = scene.second();
        assert_eq!(scene.last_write_before(second), "tidied");
        let end = first.end();
        assert_eq!(end.code, Some(74), "{end:?}");
        let message = "--max-hold limit of 5s was reached. The command was terminated";
        assert!(end.stderr.contains(message), "{end:?}");
        assert_eq!(keys_left(&scene.server), [""; 0]);
    });
}
