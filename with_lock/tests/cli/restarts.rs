//! Redis restarts without the key, so the job has to clean up while other runs want the lock.

use std::fs;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use testkit::{Server, bare, eventually_blocking};

use crate::common::{KINDS, Running, end_of, eventually_waiting, keys_left, run, with_lock};

/// Keeps cleaning up after `SIGTERM` until the file `done` exists.
const JOB: &str = "trap 'echo asked' TERM; echo in; until [ -e done ]; do sleep 0.02; done";
/// How long to look out for an acquisition that must not happen.
const OBSERVATION: Duration = Duration::from_millis(1500);

struct Scene {
    running: Running,
    server: Server,
}

impl Scene {
    fn start(options: &str) -> Self {
        Self::on(Server::start(), options)
    }

    fn on(server: Server, options: &str) -> Self {
        let mut command = with_lock(&server, &format!("--grace 1h {options} job -c"));
        command.env("REDIS_URL", bare(server.url()));
        let mut running = Running::start(command.arg(JOB).current_dir(server.folder()));
        assert_eq!(running.line(), "in");
        Self { running, server }
    }

    fn until_cleaning_up(&mut self) {
        assert_eq!(self.running.line(), "asked");
    }

    fn until_taken_again(&self) {
        eventually_blocking("the lock is taken again", || self.server.exists("job"));
    }

    fn force_release(&self) {
        let end = end_of(&mut with_lock(&self.server, "release --force job"));
        assert_eq!(end.stdout, "released\n", "{end:?}");
    }

    /// Every acquisition, however brief, advances the fencing counter.
    fn fencing_counter(&self) -> Option<String> {
        self.server.get("{job}:fence")
    }

    #[track_caller]
    fn assert_not_taken_since(self, counter: Option<&str>) {
        thread::sleep(OBSERVATION);
        assert_eq!(self.fencing_counter().as_deref(), counter);
        self.finish();
    }

    #[track_caller]
    fn assert_excludes_others(self, kind: &str) {
        self.until_taken_again();
        let next = run(&self.server, &format!("{kind} -n job"), "true");
        assert_eq!(next.code, Some(75), "{next:?}");
        self.finish();
    }

    #[track_caller]
    fn finish(self) {
        fs::write(self.server.folder().join("done"), "").unwrap();
        let end = self.running.end();
        assert_eq!(end.code, Some(74), "{end:?}");
        assert_eq!(keys_left(&self.server), [""; 0]);
    }
}

fn for_each_kind(play: fn(&str)) {
    thread::scope(|scope| {
        for kind in KINDS {
            scope.spawn(move || play(kind));
        }
    });
}

#[test]
fn p1_after_an_empty_restart_the_job_cleans_up_under_the_lock() {
    for_each_kind(|kind| {
        let mut scene = Scene::start(&format!("{kind} --hold-at-least 1h"));
        scene.server.restart();
        scene.until_cleaning_up();
        scene.assert_excludes_others(kind);
    });
}

#[test]
fn p1_restarts_during_the_clean_up_do_not_free_the_lock() {
    for_each_kind(|kind| {
        let mut scene = Scene::start(&format!("{kind} --max-hold 1s"));
        scene.until_cleaning_up();
        scene.server.restart();
        scene.until_taken_again();
        scene.server.restart();
        scene.assert_excludes_others(kind);
    });
}

#[test]
fn a_run_does_not_outstay_its_job_to_wait_for_a_key_from_the_snapshot() {
    for_each_kind(|kind| {
        let server = Server::start();
        run(&server, &format!("{kind} --hold-at-least 1h job"), "true");
        server.save();
        end_of(&mut with_lock(&server, "release --force job"));
        let mut scene = Scene::on(server, kind);
        scene.server.restart();
        scene.until_cleaning_up();
        eventually_waiting(&scene.server, "job", 1);
        fs::write(scene.server.folder().join("done"), "").unwrap();
        let end = scene.running.end();
        assert_eq!(end.code, Some(74), "{end:?}");
        eventually_waiting(&scene.server, "job", 0);
        assert!(scene.server.exists("job"));
    });
}

#[test]
fn the_lock_is_not_taken_again_after_a_forced_release_has_passed_it_on() {
    let mut scene = Scene::start("");
    let mut command = with_lock(&scene.server, "job -c");
    let mut next = Running::start(command.arg("echo in; cat").stdin(Stdio::piped()));
    eventually_waiting(&scene.server, "job", 1);
    scene.force_release();
    scene.until_cleaning_up();
    assert_eq!(next.line(), "in");
    let counter = scene.fencing_counter();
    assert_eq!(next.end().code, Some(0));
    scene.assert_not_taken_since(counter.as_deref());
}

#[test]
fn the_lock_is_not_taken_again_after_a_forced_release() {
    let histories: [fn(&mut Scene); 3] = [
        |_| {},
        |scene| {
            scene.server.restart();
            scene.until_taken_again();
        },
        |scene| {
            scene.server.save();
            scene.server.restart();
            let is_renewed = || scene.server.calls("pexpire") > 0;
            eventually_blocking("the lease has survived the restart", is_renewed);
        },
    ];
    thread::scope(|scope| {
        for history in histories {
            scope.spawn(move || {
                let mut scene = Scene::start("");
                history(&mut scene);
                let counter = scene.fencing_counter();
                scene.force_release();
                scene.until_cleaning_up();
                scene.assert_not_taken_since(counter.as_deref());
            });
        }
    });
}

#[test]
fn a_restart_does_not_undo_an_earlier_forced_release() {
    let mut scene = Scene::start("");
    scene.force_release();
    scene.until_cleaning_up();
    thread::sleep(OBSERVATION);
    scene.server.restart();
    scene.assert_not_taken_since(None);
}

#[test]
fn the_lock_is_not_taken_again_with_an_explicit_restart_grace() {
    thread::scope(|scope| {
        for grace in ["0", "4s"] {
            scope.spawn(move || {
                let mut scene = Scene::start(&format!("--ttl 3s --restart-grace {grace}"));
                scene.server.restart();
                scene.until_cleaning_up();
                scene.assert_not_taken_since(None);
            });
        }
    });
}
