//! A job takes no step after its lease has ended, except to clean up during `--grace`. The job
//! writes a line to a log for each step, and the tests count the lines.

#![cfg(target_os = "linux")]

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use rustix::net::{SendFlags, send};
use rustix::process::{Pid, Signal, kill_process};
use testkit::{DEADLINE, NO_GRACE, Proxy, Server, bare, eventually_blocking};

use crate::common::{
    PROGRAM, Running, as_pid, ask, end_of, eventually_waiting, shell, state, with_lock,
};

/// Takes steps until its directory is removed. It never forks, so that it takes a step as soon as
/// it is resumed, and waits for input that never comes to keep the steps apart.
const STEPS: &str = r#"
    mkfifo silent; exec 3<>silent
    echo $$ $PPID
    while echo step >>log; do read -t 0.002 -u 3; done"#;
/// Handles `SIGTERM` by cleaning up for at least 2 s, which is longer than the watcher waits for a
/// heartbeat.
const TIDY: &str =
    "trap 'for step in {1..40}; do echo tidy >>log; read -t 0.05 -u 3; done; exit' TERM";
const STUBBORN: &str = "trap '' TERM HUP";
/// How long to look out for steps that must not happen.
const OBSERVATION: Duration = Duration::from_millis(500);

struct StoppedWatcher(Pid);

impl Drop for StoppedWatcher {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}

/// A run whose link to Redis can be interrupted.
struct Scene {
    running: Running,
    job: String,
    watcher: Pid,
    link: Proxy,
    server: Server,
}

impl Scene {
    fn start(options: &str, trap: &str) -> Self {
        Self::with_query(options, NO_GRACE, trap)
    }

    fn with_query(options: &str, query: &str, trap: &str) -> Self {
        let server = Server::start();
        let link = Proxy::in_front_of(server.port);
        let mut command = with_lock(&server, &format!("{options} job -- bash -c"));
        command.arg(format!("{trap}\n{STEPS}"));
        command.env("REDIS_URL", bare(link.url()) + query);
        let mut running = Running::start(command.current_dir(server.folder()));
        let pids = running.line();
        let (job, watcher) = pids.split_once(' ').expect("the job should start");
        let scene = Self {
            job: job.to_owned(),
            watcher: as_pid(watcher),
            running,
            link,
            server,
        };
        eventually_blocking("the job takes a step", || scene.count("step") > 0);
        scene
    }

    /// Stops the watcher until the returned value is dropped, even if the test fails.
    fn stop_watcher(&self) -> StoppedWatcher {
        kill_process(self.watcher, Signal::STOP).unwrap();
        StoppedWatcher(self.watcher)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.server.folder().join("log")).unwrap_or_default()
    }

    fn count(&self, word: &str) -> usize {
        self.log().matches(word).count()
    }

    fn millis_left(&self) -> i64 {
        ask(&self.server, "PTTL job")
    }

    fn until_suspended(&self) {
        eventually_blocking("the job is suspended", || state(&self.job) == Some('T'));
    }

    /// Waits until another run has held the lock.
    fn next_holder(&self) {
        let line = format!("exec {PROGRAM} job -c 'echo next >>log'");
        assert_eq!(end_of(&mut shell(&self.server, &line)).code, Some(0));
    }

    #[track_caller]
    fn assert_no_late_steps(&self) {
        thread::sleep(OBSERVATION);
        let log = self.log();
        let (_, late) = log.split_once("next\n").unwrap();
        assert_eq!(
            late.lines().count(),
            0,
            "P1: the job must take no step after the next holder has started"
        );
    }

    /// Returns what `with_lock` wrote to stderr.
    #[track_caller]
    fn assert_lost(self) -> String {
        let end = self.running.end();
        assert_eq!(end.code, Some(74), "{end:?}");
        end.stderr
    }
}

#[test]
fn p1_a_job_is_suspended_in_time_if_with_lock_is_stopped_at_the_end_of_an_outage() {
    let scene = Scene::start("--ttl 4s --grace 2s", STUBBORN);
    scene.link.hold();
    eventually_blocking("the lease has almost ended", || scene.millis_left() < 900);
    scene.running.signal(Signal::STOP);
    scene.next_holder();
    scene.assert_no_late_steps();
    scene.running.signal(Signal::CONT);
    scene.assert_lost();
}

#[test]
fn p1_a_job_that_is_cut_off_is_gone_before_the_lock_is_free() {
    let cases = [
        ("", NO_GRACE),
        ("--ttl 3s --grace 9s", NO_GRACE),
        ("--ttl 6s --restart-grace 6s", ""),
        ("--ttl 5s --grace 1h", "?restartGrace=7"),
        ("--ttl 6s --max-hold 2s --grace 1h --restart-grace 6s", ""),
    ];
    thread::scope(|scope| {
        for (options, query) in cases {
            scope.spawn(move || {
                let scene = Scene::with_query(options, query, STUBBORN);
                scene.link.hold();
                eventually_blocking("the lease is ending", || scene.millis_left() < 6000);
                scene.next_holder();
                scene.assert_no_late_steps();
                let stderr = scene.assert_lost();
                assert!(stderr.contains("The command was killed"), "{stderr}");
            });
        }
    });
}

#[test]
fn p15_after_an_empty_restart_a_job_is_gone_before_a_short_restart_grace_ends() {
    // With `--max-hold`, the job is already cleaning up when the server restarts.
    let cases = [("", "step"), ("--max-hold 1s", "asked")];
    thread::scope(|scope| {
        for (option, awaited) in cases {
            scope.spawn(move || {
                let options = format!("--ttl 6s --grace 1h {option}");
                let query = "?restart_grace=6s";
                let mut scene = Scene::with_query(&options, query, "trap 'echo asked >>log' TERM");
                eventually_blocking("the job is ready", || scene.count(awaited) > 0);
                scene.server.restart();
                let mut next = with_lock(&scene.server, "--ttl 6s job -c");
                next.env("REDIS_URL", bare(scene.server.url()) + query);
                next.arg("echo next >>log")
                    .current_dir(scene.server.folder());
                assert_eq!(end_of(&mut next).code, Some(0));
                scene.assert_no_late_steps();
                assert_eq!(scene.count("asked"), 1, "the job should get to clean up");
                scene.assert_lost();
            });
        }
    });
}

#[test]
fn p1_a_job_that_is_cut_off_cleans_up_while_it_has_the_lock() {
    let mut scene = Scene::start("--ttl 3s --grace 1h", TIDY);
    scene.link.hold();
    eventually_blocking("the job has cleaned up", || scene.count("tidy") >= 40);
    assert!(scene.server.exists("job"));
    for words in ["not renewed in time", "is unavailable"] {
        let line = scene.running.diagnostic();
        assert!(line.contains(words), "{line}");
    }
    scene.link.pass();
    assert!(scene.assert_lost().contains("released"));
}

#[test]
fn a_restart_grace_does_not_cost_the_job_its_clean_up_if_with_lock_dies() {
    let tidy = "trap 'echo tidy >>log; exit' TERM";
    let scene = Scene::with_query("--ttl 10s --restart-grace 10s", "", tidy);
    scene.running.signal(Signal::KILL);
    eventually_blocking("the job cleans up", || scene.count("tidy") > 0);
}

#[test]
fn p13_with_default_options_a_job_survives_a_cut_of_five_and_a_half_seconds() {
    let scene = Scene::start("", "");
    // The worst moment is just before a renewal.
    eventually_blocking("a renewal is almost due", || scene.millis_left() < 12_000);
    scene.link.hold();
    thread::sleep(Duration::from_millis(5500));
    scene.link.pass();
    eventually_blocking("the lease is renewed", || scene.millis_left() > 12_000);
    scene.running.signal(Signal::TERM);
    assert_eq!(scene.running.end().signal, Some(Signal::TERM.as_raw()));
}

#[test]
fn a_job_that_waited_for_its_lock_gets_the_whole_lease_before_it_starts() {
    let server = Server::start();
    let start = || {
        let mut command = with_lock(&server, "job -c");
        Running::start(command.arg("echo started; read line").stdin(Stdio::piped()))
    };
    let mut first = start();
    first.line();
    let mut second = start();
    eventually_waiting(&server, "job", 1);
    first.write("\n");
    second.line();
    assert!(ask::<i64>(&server, "PTTL job") > 5000);
    second.write("\n");
    assert_eq!([first.end().code, second.end().code], [Some(0); 2]);
}

#[test]
fn p1_without_a_grace_period_a_job_takes_no_step_after_an_outage() {
    thread::scope(|scope| {
        for last_signal in [None, Some(Signal::STOP), Some(Signal::TSTP)] {
            scope.spawn(move || {
                // The lease ends 152 ms before the key expires.
                let scene = Scene::start("--ttl 15s --grace 0", "trap '' TERM TSTP");
                scene.link.hold();
                eventually_blocking("the lease has almost ended", || scene.millis_left() < 190);
                if let Some(signal) = last_signal {
                    scene.running.signal(signal);
                }
                scene.next_holder();
                scene.assert_no_late_steps();
                scene.running.signal(Signal::CONT);
                scene.assert_lost();
            });
        }
    });
}

#[test]
fn p1_heartbeats_that_are_read_after_the_lease_has_ended_do_not_resume_the_job() {
    let scene = Scene::start("--ttl 6s --grace 100ms", "");
    scene.running.signal(Signal::STOP);
    scene.until_suspended();
    // Give the watcher the time to report the suspension.
    thread::sleep(Duration::from_millis(200));
    // Let with_lock send heartbeats that the watcher does not read.
    let stopped = scene.stop_watcher();
    scene.running.signal(Signal::CONT);
    eventually_blocking("the lease is renewed", || scene.millis_left() > 5000);
    eventually_blocking("heartbeats pile up", || scene.millis_left() < 4500);
    scene.running.signal(Signal::STOP);
    scene.next_holder();
    drop(stopped);
    scene.assert_no_late_steps();
    scene.running.signal(Signal::CONT);
    scene.assert_lost();
}

#[test]
fn a_late_watcher_suspends_a_job_that_with_lock_has_resumed() {
    let scene = Scene::start("--ttl 4s --grace 0", STUBBORN);
    scene.running.signal(Signal::STOP);
    scene.until_suspended();
    let stopped = scene.stop_watcher();
    let steps = scene.count("step");
    // with_lock resumes the job so that it can handle this signal.
    scene.running.signal(Signal::HUP);
    scene.running.signal(Signal::CONT);
    eventually_blocking("the job takes more steps", || scene.count("step") > steps);
    scene.running.signal(Signal::STOP);
    eventually_blocking("the key expires", || !scene.server.exists("job"));
    drop(stopped);
    scene.until_suspended();
    scene.running.signal(Signal::CONT);
    scene.assert_lost();
}

#[test]
fn p1_without_a_grace_period_a_suspended_job_is_never_resumed_after_a_loss() {
    thread::scope(|scope| {
        for stop in [Signal::STOP, Signal::TSTP] {
            scope.spawn(move || {
                let scene = Scene::start("--ttl 4s --grace 0", STUBBORN);
                scene.running.signal(stop);
                scene.next_holder();
                // with_lock would normally resume the job so that it can handle this signal.
                scene.running.signal(Signal::HUP);
                scene.running.signal(Signal::CONT);
                eventually_blocking("the job is killed", || state(&scene.job).is_none());
                scene.assert_no_late_steps();
                scene.assert_lost();
            });
        }
    });
}

#[test]
fn p1_the_command_is_not_started_if_the_lease_has_already_ended() {
    let server = Server::start();
    let _: () = ask(&server, "SET job other");
    // `--verbose` reports the acquisition before the command starts, so a full stderr holds
    // with_lock up at that point. The command ignores `SIGTERM` from its very start.
    let (stderr, theirs) = UnixStream::pair().unwrap();
    stderr.set_read_timeout(Some(DEADLINE)).unwrap();
    let line = format!(
        "{STUBBORN}; exec {PROGRAM} --verbose --ttl 3s --grace 10ms job -c 'echo step >>log'"
    );
    let mut run = shell(&server, &line)
        .stderr(OwnedFd::from(theirs.try_clone().unwrap()))
        .spawn()
        .unwrap();
    let mut stderr = BufReader::new(stderr);
    let mut lines = stderr.by_ref().lines();
    assert!(lines.any(|line| line.unwrap().contains("warning")));
    eventually_waiting(&server, "job", 1);
    while send(&theirs, b"\n", SendFlags::DONTWAIT).is_ok() {}
    drop(theirs);

    let _: () = ask(&server, "DEL job");
    eventually_blocking("with_lock acquires the lock", || server.exists("job"));
    // Only a lease that with_lock knows about is renewed.
    let millis_left = || ask::<i64>(&server, "PTTL job");
    eventually_blocking("a renewal is almost due", || millis_left() < 2500);
    eventually_blocking("the lease is renewed", || millis_left() > 2500);
    let pid = Pid::from_child(&run);
    kill_process(pid, Signal::STOP).unwrap();
    eventually_blocking("the key expires", || !server.exists("job"));
    kill_process(pid, Signal::CONT).unwrap();
    let mut messages = String::new();
    stderr.read_to_string(&mut messages).unwrap();
    assert_eq!(run.wait().unwrap().code(), Some(74), "{}", messages.trim());
    assert!(
        !server.folder().join("log").exists(),
        "P1: the job must take no step"
    );
    assert!(messages.ends_with("The command was not started\n"));
}

#[test]
fn a_job_resumes_if_with_lock_continues_within_the_lease() {
    let scene = Scene::start("--ttl 6s", "");
    scene.running.signal(Signal::STOP);
    scene.until_suspended();
    let steps = scene.count("step");
    scene.running.signal(Signal::CONT);
    eventually_blocking("the job takes more steps", || scene.count("step") > steps);
    scene.running.signal(Signal::TERM);
    assert_eq!(scene.running.end().signal, Some(Signal::TERM.as_raw()));
}

#[test]
fn a_job_can_clean_up_after_each_kind_of_loss() {
    let losses: [fn(&Scene); 4] = [
        |scene| ask(&scene.server, "DEL job"),
        |scene| scene.link.hold(),
        |scene| {
            scene.running.signal(Signal::STOP);
            scene.next_holder();
            scene.running.signal(Signal::CONT);
        },
        // The time to work ends while the job is already cleaning up.
        |scene| {
            scene.link.hold();
            eventually_blocking("--ttl has almost elapsed", || scene.millis_left() < 8900);
            scene.running.signal(Signal::TERM);
        },
    ];
    thread::scope(|scope| {
        for lose in losses {
            scope.spawn(move || {
                let scene = Scene::start("--ttl 3s --grace 8s", TIDY);
                lose(&scene);
                eventually_blocking("the job has cleaned up", || scene.count("tidy") >= 40);
                let stderr = scene.assert_lost();
                assert!(stderr.contains("The command was terminated"), "{stderr}");
            });
        }
    });
}

#[test]
fn a_job_that_is_cleaning_up_only_runs_while_with_lock_does() {
    let scene = Scene::start("--ttl 3s --grace 1h", "trap 'echo asked >>log' TERM");
    let _: () = ask(&scene.server, "DEL job");
    eventually_blocking("the job is asked to stop", || scene.count("asked") > 0);
    scene.running.signal(Signal::STOP);
    scene.until_suspended();
    let steps = scene.count("step");
    scene.running.signal(Signal::CONT);
    eventually_blocking("the job takes more steps", || scene.count("step") > steps);
    kill_process(as_pid(&scene.job), Signal::KILL).unwrap();
    scene.assert_lost();
}
