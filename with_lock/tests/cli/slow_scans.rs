//! A host on which a scan of `/proc` takes longer than the watcher waits for a heartbeat. Instead
//! of thousands of processes, it has a few whose files are slow to open.

#![cfg(all(target_os = "linux", target_env = "gnu"))]

use std::fs;
use std::process::{Child, Command, Stdio};

use rustix::process::{Signal, kill_process};
use testkit::{Server, eventually_blocking};

use crate::common::{Running, as_pid, ask, lives, state, with_lock};

/// Replaces the C library's `open64`. If `./proc/PID/stat` exists, opening `/proc/PID/stat` takes
/// 100 ms, and appends the name of the program to the file `delays`.
const SLOW_OPEN: &str = r#"
    #include <fcntl.h>
    #include <string.h>
    #include <unistd.h>
    extern char *program_invocation_short_name;
    int open64(const char *path, int flags, int mode) {
        if (strncmp(path, "/proc/", 6) == 0 && access(path + 1, F_OK) == 0) {
            int delays = openat(AT_FDCWD, "delays", O_WRONLY | O_CREAT | O_APPEND, 0600);
            write(delays, program_invocation_short_name, strlen(program_invocation_short_name));
            close(delays);
            usleep(100000);
        }
        return openat(AT_FDCWD, path, flags, mode);
    }"#;
/// With this many slow processes, a scan takes 2 s. The watcher waits for at most half of the TTL,
/// which is 3 s in most of these tests.
const CROWD: usize = 20;

/// Takes steps until the file `done` exists or its directory is removed.
const JOB: &str = r#"
    mkfifo silent; exec 3<>silent
    trap 'echo signalled >>log' HUP TERM
    trap 'echo continued >>log' CONT
    echo $$
    while [ ! -e done ] && echo step >>log; do read -t 0.02 -u 3; done
    true"#;

struct Scene {
    running: Running,
    job: String,
    /// These exit when their stdin is closed.
    crowd: Vec<Child>,
    server: Server,
}

impl Scene {
    fn start(options: &str) -> Self {
        let mut scene = Self::without_crowd(options, JOB);
        scene.start_crowd();
        scene
    }

    fn without_crowd(options: &str, script: &str) -> Self {
        let server = Server::start();
        let folder = server.folder();
        let mut command = with_lock(&server, &format!("{options} job -- bash -c"));
        command.env("LD_PRELOAD", testkit::shared_library(folder, SLOW_OPEN));
        let mut running = Running::start(command.arg(script).current_dir(folder));
        let job = running.line();
        Self {
            running,
            job,
            crowd: Vec::new(),
            server,
        }
    }

    fn start_crowd(&mut self) {
        for _ in 0..CROWD {
            let process = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
            self.slow_down(&process.id().to_string());
            self.crowd.push(process);
        }
    }

    fn slow_down(&self, pid: &str) {
        fs::create_dir_all(self.server.folder().join(format!("proc/{pid}/stat"))).unwrap();
    }

    fn count(&self, file: &str, text: &str) -> usize {
        let content = fs::read_to_string(self.server.folder().join(file));
        content.unwrap_or_default().matches(text).count()
    }

    fn is_suspended(&self) -> bool {
        state(&self.job) == Some('T')
    }

    /// Waits for the job to be suspended or killed, and returns how many steps it took until then.
    fn steps_until_suspended(&self) -> usize {
        let steps_before = self.count("log", "step");
        eventually_blocking("the job is suspended", || {
            self.is_suspended() || !lives(&self.job)
        });
        self.count("log", "step") - steps_before
    }

    fn lose_while_suspended(&self) {
        self.running.signal(Signal::STOP);
        eventually_blocking("the job is suspended", || self.is_suspended());
        eventually_blocking("the key expires", || !self.server.exists("job"));
        eventually_blocking("the watcher has finished its first scan", || {
            self.count("delays", "watcher") > CROWD
        });
        self.running.signal(Signal::CONT);
    }

    /// Waits for the job to log `event`, and for a second's worth of steps after that.
    #[track_caller]
    fn assert_runs_through(&self, event: &str) {
        let mut steps_before = 0;
        eventually_blocking(&format!("the job takes steps after '{event}'"), || {
            assert!(!self.is_suspended(), "the job must not be suspended");
            if self.count("log", event) == 0 {
                steps_before = self.count("log", "step");
            }
            self.count("log", "step") >= steps_before + 50
        });
        assert!(
            self.count("delays", "with_lock") >= CROWD,
            "the scans should have been slow"
        );
    }

    /// Makes scans fast again, tells the job to exit, and returns the status of `with_lock`.
    fn finish(self) -> Option<i32> {
        fs::remove_dir_all(self.server.folder().join("proc")).unwrap();
        fs::write(self.server.folder().join("done"), "").unwrap();
        self.running.end().code
    }
}

#[test]
fn forwarding_a_signal_does_not_suspend_the_job() {
    let scene = Scene::start("--ttl 3s");
    scene.running.signal(Signal::HUP);
    scene.assert_runs_through("continued");
    assert_eq!(scene.count("log", "signalled"), 1);
    assert_eq!(scene.finish(), Some(0));
}

#[test]
fn a_job_is_not_suspended_during_its_grace_period() {
    let scene = Scene::start("--ttl 3s --grace 1h");
    let _: () = ask(&scene.server, "DEL job");
    scene.assert_runs_through("continued");
    assert_eq!(scene.count("log", "signalled"), 1);
    assert_eq!(scene.finish(), Some(74));
}

#[test]
fn p1_a_running_job_gets_its_grace_period_and_no_more() {
    let scene = Scene::start("--ttl 3s --grace 500ms");
    let _: () = ask(&scene.server, "DEL job");
    eventually_blocking("the job handles SIGTERM", || {
        // Check in this order, because the job is suspended once its grace period is over.
        let is_suspended = scene.is_suspended();
        let is_signalled = scene.count("log", "signalled") > 0;
        assert!(
            is_signalled || !is_suspended,
            "the job must not be suspended"
        );
        is_signalled
    });
    // The watcher waits for 300 ms after the grace period. The next scan would add 100 steps.
    let steps = scene.steps_until_suspended();
    assert!(steps < 80, "P1: the job took {steps} steps after SIGTERM");
    assert_eq!(scene.finish(), Some(74));
}

#[test]
fn a_short_delay_in_the_scan_for_sigterm_does_not_suspend_the_job() {
    // The last heartbeat before the loss is good for several seconds.
    let scene = Scene::start("--ttl 20s --grace 1h");
    let _: () = ask(&scene.server, "DEL job");
    eventually_blocking("the scan for SIGTERM is under way", || {
        scene.count("delays", "with_lock") > 0
    });
    scene.running.signal(Signal::STOP);
    let steps_before = scene.count("log", "step");
    eventually_blocking("the job takes more steps", || {
        assert!(!scene.is_suspended(), "the job must not be suspended");
        scene.count("log", "step") >= steps_before + 10
    });
    scene.running.signal(Signal::CONT);
    assert_eq!(scene.finish(), Some(74));
}

#[test]
fn a_resumed_job_is_not_suspended_again() {
    let scene = Scene::start("--ttl 3s --grace 8s");
    scene.lose_while_suspended();
    // The loss and the watcher's report each lead to a scan and a `SIGCONT`.
    eventually_blocking("the job is resumed", || !scene.is_suspended());
    eventually_blocking("the job is resumed a second time", || {
        assert!(!scene.is_suspended(), "the job must not be suspended again");
        scene.count("log", "continued") >= 2
    });
    assert_eq!(scene.finish(), Some(74));
}

#[test]
fn a_job_is_not_suspended_in_its_grace_period_after_an_outage() {
    let scene = Scene::start("--ttl 3s --grace 1h");
    scene.server.freeze();
    scene.assert_runs_through("continued");
    scene.server.thaw();
    assert_eq!(scene.finish(), Some(74));
}

#[test]
fn a_suspended_job_can_clean_up_if_its_grace_period_is_shorter_than_a_scan() {
    let scene = Scene::start("--ttl 3s --grace 1500ms");
    scene.lose_while_suspended();
    eventually_blocking("the job handles SIGTERM", || {
        scene.count("log", "signalled") > 0
    });
    assert_eq!(scene.finish(), Some(74));
}

/// The watcher needs a scan to suspend such a job, so it may do that just after `SIGTERM`.
#[test]
fn a_job_whose_command_has_died_can_clean_up_if_its_grace_period_is_shorter_than_a_scan() {
    let script = format!("({}) & wait", JOB.replace("$$", "$BASHPID"));
    let mut scene = Scene::without_crowd("--ttl 3s --grace 1500ms", &script);
    scene.running.signal(Signal::HUP);
    eventually_blocking("the job is resumed after SIGHUP", || {
        scene.count("log", "continued") > 0
    });
    scene.start_crowd();
    let _: () = ask(&scene.server, "DEL job");
    eventually_blocking("the job handles SIGTERM", || {
        scene.count("log", "signalled") > 1
    });
    let continued = scene.count("log", "continued");
    kill_process(as_pid(&scene.job), Signal::STOP).unwrap();
    eventually_blocking("the job is resumed", || {
        scene.count("log", "continued") > continued
    });
    assert_eq!(scene.finish(), Some(74));
}

#[test]
fn p1_a_job_is_suspended_in_time_if_with_lock_is_stopped_before_it_sends_sigterm() {
    let mut scene = Scene::without_crowd("--ttl 6s --grace 300ms", JOB);
    scene.slow_down(&scene.job);
    scene.server.freeze();
    // The scan for `SIGTERM` skips the processes that this one finds outside the job.
    eventually_blocking("with_lock scans ahead of the lease's end", || {
        scene.count("delays", "with_lock") > 0
    });
    scene.start_crowd();
    eventually_blocking("the scan for SIGTERM is under way", || {
        scene.count("delays", "with_lock") > 3
    });
    scene.running.signal(Signal::STOP);
    // An ordinary heartbeat would be good for 1.8 s, or 90 steps.
    let steps = scene.steps_until_suspended();
    assert_eq!(scene.count("log", "signalled"), 0);
    assert!(
        steps < 40,
        "P1: the job took {steps} steps without the lock"
    );

    scene.running.signal(Signal::CONT);
    scene.server.thaw();
    assert_eq!(scene.finish(), Some(74));
}

#[test]
fn p1_a_job_is_not_resumed_if_the_lock_is_lost_during_the_scan() {
    let scene = Scene::start("--ttl 3s --grace 0");
    scene.running.signal(Signal::HUP);
    // The first scan is for `SIGHUP`, and the second for `SIGCONT`.
    eventually_blocking("the second scan has begun", || {
        scene.count("delays", "with_lock") > CROWD
    });
    let _: () = ask(&scene.server, "DEL job");
    eventually_blocking("with_lock is halfway through its next scan", || {
        scene.count("delays", "with_lock") > 2 * CROWD + CROWD / 2
    });
    assert_eq!(
        scene.count("log", "continued"),
        0,
        "P1: the job must get no SIGCONT once it has no time to run"
    );
    assert_eq!(scene.finish(), Some(74));
}
