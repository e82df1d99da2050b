//! Programs that stand between `with_lock` and the worker, and that react when their child is
//! stopped. The worker and its wrappers write what happens to them to a log.

#![cfg(target_os = "linux")]

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use rustix::process::{Signal, geteuid, kill_process};
use testkit::{Proxy, Server, eventually_blocking, report_skip};

use crate::common::{
    End, PROGRAM, Running, as_pid, ask, lives, shell, signals_in, state, write_script,
};
use crate::terminal::terminal;

/// Takes steps until the file `done` exists or its directory is removed. After `SIGTERM`, it needs
/// 0.3 s to clean up.
const WORKER: &str = r#"#!/bin/bash
mkfifo silent; exec 3<>silent
trap 'echo continued >>log' CONT
trap 'echo hangup >>log' HUP
trap 'trap "" TERM; for step in {1..6}; do read -t 0.05 -u 3; done; echo tidied >>log; exit' TERM
echo $$ >pid; echo $PPID >parent.pid
while [ ! -e done ] && echo step >>log; do read -t 0.02 -u 3; done
echo finished >>log
"#;

/// Stops itself when its child stops.
const SCRIPT: &str = "script --quiet --return --command 'exec ./worker' /dev/null";
/// Moves on to its next line when its child stops.
const JOB_CONTROL: &str = "bash -c 'set -m; trap : TERM; ./worker; echo next >>log'";
/// Leaves the worker in an orphaned process group when the shell exits. The kernel sends `SIGHUP`
/// to such a group if it is stopped.
const TIMEOUT: &str = "setsid --wait sh -c 'timeout 1h ./worker; true'";
const NESTED: &str = "\"$WITH_LOCK\" --url \"$DIRECT_URL\" --ttl 1h inner -- \
                      script --quiet --return --command 'exec ./worker' /dev/null";
const WRAPPERS: [&str; 4] = [SCRIPT, JOB_CONTROL, TIMEOUT, NESTED];
const ROOT_WRAPPERS: [&str; 2] = [
    "su nobody -s /bin/sh -c ./worker",
    "su nobody -s /bin/sh -c 'timeout 1h ./worker; true'",
];
/// How long to look out for a `SIGCONT` that must not come. This is longer than a heartbeat takes.
const OBSERVATION: Duration = Duration::from_millis(1500);

/// A run whose link to Redis can be interrupted.
struct Scene {
    running: Running,
    link: Proxy,
    server: Server,
}

impl Scene {
    fn start(options: &str, wrapper: &str) -> Self {
        Self::start_with(options, wrapper, |server, line| {
            // script(1) would otherwise pass the end of its input on to the worker's terminal.
            let mut command = shell(server, &format!("exec {line}"));
            Running::start(command.env("SHELL", "/bin/sh").stdin(Stdio::piped()))
        })
    }

    /// Starts the run with `start`, which gets a shell line.
    fn start_with(options: &str, wrapper: &str, start: fn(&Server, &str) -> Running) -> Self {
        let server = Server::start();
        let link = Proxy::in_front_of(server.port);
        let folder = server.folder();
        write_script(&folder.join("worker"), WORKER);
        // The worker may run as another user.
        fs::set_permissions(folder, Permissions::from_mode(0o777)).unwrap();
        let (direct, url) = (server.url(), link.url());
        let run = format!(
            "#!/bin/sh\nWITH_LOCK='{PROGRAM}' DIRECT_URL={direct}\necho $$ >with_lock.pid\n\
             exec \"$WITH_LOCK\" --url {url} {options} job -- {wrapper}\n"
        );
        write_script(&folder.join("run"), &run);
        let scene = Self {
            running: start(&server, "./run"),
            link,
            server,
        };
        scene.until_more_steps();
        scene
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.server.folder().join(file)).unwrap_or_default()
    }

    fn millis_left(&self) -> i64 {
        ask(&self.server, "PTTL job")
    }

    fn state(&self, pid_file: &str) -> Option<char> {
        state(self.read(pid_file).trim())
    }

    fn signal(&self, pid_file: &str, signal: Signal) {
        kill_process(as_pid(self.read(pid_file).trim()), signal).unwrap();
    }

    fn until_stopped(&self, pid_file: &str) {
        let what = format!("the process in {pid_file} is stopped");
        eventually_blocking(&what, || self.state(pid_file) == Some('T'));
    }

    /// Stops `with_lock`, and waits until the job is suspended too.
    fn suspend(&self, signal: Signal) {
        self.signal("with_lock.pid", signal);
        self.until_stopped("with_lock.pid");
        self.until_stopped("pid");
    }

    fn until_more_steps(&self) {
        let steps = || self.read("log").matches("step").count();
        let before = steps();
        eventually_blocking("the worker takes more steps", || steps() >= before + 10);
    }

    /// Returns the lines of the log, except for the steps.
    fn events(&self) -> Vec<String> {
        let log = self.read("log");
        let events = log.lines().filter(|line| *line != "step");
        events.map(str::to_owned).collect()
    }

    /// Waits until the worker's parent has caught up with its child, and then tells the worker to
    /// exit. script(1) would miss an exit while an earlier `SIGCHLD` is pending.
    fn let_worker_finish_once_settled(&self) {
        let parent = self.read("parent.pid");
        eventually_blocking("the worker's parent is idle", || {
            let status = fs::read_to_string(format!("/proc/{}/status", parent.trim())).unwrap();
            let is_script = status.starts_with("Name:\tscript\n");
            let is_behind = signals_in(&status, "ShdPnd:").contains(&Signal::CHILD.as_raw());
            status.contains("State:\tS") && !(is_script && is_behind)
        });
        self.let_worker_finish();
    }

    fn let_worker_finish(&self) {
        fs::write(self.server.folder().join("done"), "").unwrap();
    }

    /// Waits for the run to exit. Returns the events until then, and how it ended.
    fn end(self) -> (Vec<String>, End) {
        eventually_blocking("with_lock exits", || {
            !lives(self.read("with_lock.pid").trim())
        });
        (self.events(), self.running.end())
    }

    /// Waits for the run to exit with `code`, after the worker has logged `outcome`. Returns the
    /// events before that one.
    #[track_caller]
    fn assert_ends(self, code: i32, outcome: &str) -> Vec<String> {
        let (mut events, end) = self.end();
        assert_eq!(end.code, Some(code), "{events:?}, {end:?}");
        let position = events.iter().position(|event| event == outcome);
        events.truncate(position.unwrap_or_else(|| panic!("no '{outcome}' in {events:?}")));
        assert!(
            !events.contains(&"next".to_owned()),
            "the script must not move on while the worker is running"
        );
        events
    }
}

/// Runs a scenario for each of `wrappers` concurrently.
fn for_each(wrappers: &[&'static str], play: impl Fn(&'static str) + Sync) {
    thread::scope(|scope| {
        for &wrapper in wrappers {
            let thread = thread::Builder::new().name(wrapper.to_owned());
            let play = &play;
            thread.spawn_scoped(scope, move || play(wrapper)).unwrap();
        }
    });
}

fn renew_late(wrapper: &str) {
    // On a busy machine, the renewal can come too late, which shows nothing.
    for _ in 0..5 {
        let scene = Scene::start("--ttl 8s", wrapper);
        scene.link.hold();
        // The job would be terminated 5,082 ms before the key expires.
        eventually_blocking("--ttl has almost elapsed", || scene.millis_left() < 5240);
        scene.link.pass();
        eventually_blocking("the key is renewed, or it is too late", || {
            !(5000..5240).contains(&scene.millis_left())
        });
        // Let the old deadline pass.
        thread::sleep(Duration::from_millis(240));
        scene.let_worker_finish();
        let (events, end) = scene.end();
        if end.code != Some(74) {
            assert_eq!(end.code, Some(0), "{end:?}");
            assert_eq!(events[0], "finished");
            return;
        }
    }
    panic!("one of the late renewals should have succeeded");
}

fn lose_in_an_outage(wrapper: &str) {
    let scene = Scene::start("--ttl 4s --grace 1h", wrapper);
    scene.link.hold();
    eventually_blocking("the worker has cleaned up", || {
        scene.read("log").contains("tidied")
    });
    // with_lock keeps trying to release the lock.
    scene.link.pass();
    assert_cleans_up(scene, wrapper);
}

fn assert_cleans_up(scene: Scene, wrapper: &str) {
    let events = scene.assert_ends(74, "tidied");
    // script(1) closes the worker's terminal when it is terminated.
    let is_hung_up = events.contains(&"hangup".to_owned());
    assert!(!is_hung_up || wrapper.contains(SCRIPT), "{events:?}");
}

fn suspend_and_continue(wrapper: &str) {
    // The watcher suspends the job after half of the remaining lease.
    let scene = Scene::start("--ttl 9s", wrapper);
    for signal in [Signal::STOP, Signal::TSTP, Signal::TSTP, Signal::TSTP] {
        scene.suspend(signal);
        scene.signal("with_lock.pid", Signal::CONT);
        scene.until_more_steps();
    }
    scene.let_worker_finish_once_settled();
    scene.assert_ends(0, "finished");
}

fn lose_while_suspended(wrapper: &str) {
    let scene = Scene::start("--ttl 3s --grace 7s", wrapper);
    scene.suspend(Signal::STOP);
    eventually_blocking("the key expires", || !scene.server.exists("job"));
    scene.signal("with_lock.pid", Signal::CONT);
    assert_cleans_up(scene, wrapper);
}

#[test]
fn a_job_does_not_notice_a_late_renewal() {
    for_each(&WRAPPERS, renew_late);
}

#[test]
fn a_job_cleans_up_undisturbed_after_an_outage() {
    for_each(&WRAPPERS, lose_in_an_outage);
}

#[test]
fn p1_killing_a_job_does_not_resume_any_part_of_it() {
    // This only fails if the shell dies before the worker, so try it several times.
    for_each(&[TIMEOUT; 4], |wrapper| {
        let scene = Scene::start("--ttl 4s --grace 0", wrapper);
        scene.link.hold();
        let (events, end) = scene.end();
        assert_eq!((end.code, events), (Some(74), Vec::new()));
    });
}

#[test]
fn the_whole_job_resumes_when_with_lock_continues() {
    for_each(&WRAPPERS, suspend_and_continue);
}

#[test]
fn a_suspended_job_cleans_up_undisturbed_after_a_loss() {
    for_each(&WRAPPERS, lose_while_suspended);
}

#[test]
fn as_root_a_job_under_su_survives_all_of_these() {
    if !geteuid().is_root() {
        return report_skip("only root can become another user");
    }
    let plays = [
        renew_late,
        lose_in_an_outage,
        suspend_and_continue,
        lose_while_suspended,
    ];
    thread::scope(|scope| {
        for play in plays {
            scope.spawn(move || for_each(&ROOT_WRAPPERS, play));
        }
    });
}

#[test]
fn a_process_that_the_user_has_stopped_stays_stopped() {
    let scene = Scene::start("--ttl 1h", "sh -c './worker; true'");
    scene.suspend(Signal::TSTP);
    scene.signal("with_lock.pid", Signal::CONT);
    scene.until_more_steps();
    scene.signal("pid", Signal::STOP);
    scene.until_stopped("pid");
    // This pause is too short for the watcher to suspend the job.
    scene.signal("with_lock.pid", Signal::STOP);
    scene.until_stopped("with_lock.pid");
    scene.signal("with_lock.pid", Signal::CONT);
    thread::sleep(OBSERVATION);
    assert_eq!(scene.state("pid"), Some('T'));
    scene.let_worker_finish();
    scene.signal("pid", Signal::CONT);
    scene.assert_ends(0, "finished");
}

#[test]
fn a_busy_parent_that_the_user_stops_after_a_resumption_stays_stopped() {
    let command = "sh -c './worker & while [ ! -e done -a -e run ]; do :; done; wait'";
    let scene = Scene::start("--ttl 1h", command);
    scene.suspend(Signal::TSTP);
    scene.signal("with_lock.pid", Signal::CONT);
    for _ in 0..5 {
        scene.until_more_steps();
    }
    scene.signal("parent.pid", Signal::STOP);
    scene.until_stopped("parent.pid");
    thread::sleep(OBSERVATION);
    assert_eq!(scene.state("parent.pid"), Some('T'));
    scene.let_worker_finish();
    scene.signal("parent.pid", Signal::CONT);
    scene.assert_ends(0, "finished");
}

#[test]
fn background_processes_resume_if_the_command_has_exited_in_the_meantime() {
    let command = "sh -c './worker >/dev/null 2>&1 & read line'";
    let mut scene = Scene::start("--ttl 12s --grace 100ms", command);
    scene.signal("with_lock.pid", Signal::STOP);
    scene.until_stopped("with_lock.pid");
    scene.running.write("\n");
    scene.until_stopped("pid");
    // The watcher began with at least 4 s left, so by then it has finished suspending the job.
    eventually_blocking("a quarter of the TTL is left", || {
        scene.millis_left() < 3000
    });
    scene.signal("with_lock.pid", Signal::CONT);
    scene.until_more_steps();
    scene.let_worker_finish();
    eventually_blocking("the worker finishes", || {
        scene.read("log").contains("finished")
    });
    // The kernel would resume a group that is still stopped when the watcher exits, but only after
    // a `SIGHUP`.
    assert!(
        !scene
            .assert_ends(0, "finished")
            .contains(&"hangup".to_owned())
    );
}

#[test]
fn the_whole_job_resumes_after_fg() {
    let scene = Scene::start_with("--ttl 1h", SCRIPT, |server, line| {
        terminal(server, &format!("set -m; {line}; echo >suspended; fg"))
    });
    scene.signal("with_lock.pid", Signal::TSTP);
    eventually_blocking("the shell sees the run stop", || {
        !scene.read("suspended").is_empty()
    });
    scene.until_more_steps();
    scene.let_worker_finish_once_settled();
    scene.assert_ends(0, "finished");
}
