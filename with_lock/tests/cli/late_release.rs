//! Redis is unavailable when the job ends.

use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use rustix::process::Signal;
use testkit::{Proxy, Server, Servers, eventually_blocking};

use crate::common::{KINDS, Running, ask, keys_left, run, with_lock};

/// A lease that outlasts the test, so that a run only exits in time if it stops retrying.
const LONG_LEASE: &str = "--ttl 10m --grace 10m";
const HOLD: &str = "--hold-at-least 5h";
const RETRYING: &str = "Retrying the release";
const NO_HOLD: &str = "before --hold-at-least has elapsed";

/// Starts a job that exits with 3 once it has read a line.
fn start(command: &mut Command) -> Running {
    command.args(["job", "-c", "echo in; read line; exit 3"]);
    let mut running = Running::start(command.stdin(Stdio::piped()));
    assert_eq!(running.line(), "in");
    running
}

fn end_job_in_outage(running: &mut Running) {
    running.write("\n");
    let line = running.diagnostic();
    assert!(line.contains("is unavailable"), "{line}");
    assert!(line.contains(RETRYING), "{line}");
}

/// Returns the rest of stderr.
#[track_caller]
fn assert_job_status(running: Running) -> String {
    let end = running.end();
    assert_eq!(end.code, Some(3), "{end:?}");
    end.stderr
}

#[test]
fn the_minimum_hold_is_stored_after_a_restart_at_the_end_of_the_job() {
    thread::scope(|scope| {
        for kind in KINDS {
            scope.spawn(move || {
                let mut server = Server::start();
                let options = format!("{kind} {LONG_LEASE} {HOLD}");
                let mut running = start(&mut with_lock(&server, &options));
                server.save();
                server.kill();
                end_job_in_outage(&mut running);
                server.restart();
                let stderr = assert_job_status(running);
                assert!(stderr.contains("keeps it taken"), "{stderr}");
                assert!(ask::<i64>(&server, "TTL job") > 4 * 3600, "{kind}");
                let next = run(&server, &format!("{kind} -n job"), "true");
                assert_eq!(next.code, Some(75), "{next:?}");
            });
        }
    });
}

#[test]
fn a_job_that_has_finished_keeps_its_hold_if_with_lock_only_notices_after_the_ttl() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let options = format!("--ttl 3s --grace 10m {HOLD} --url {}", link.url());
    let mut running = start(&mut with_lock(&server, &options));
    running.signal(Signal::STOP);
    link.hold();
    running.write("\n");
    eventually_blocking("--ttl has elapsed", || {
        ask::<i64>(&server, "PTTL job") < 599_500
    });
    running.signal(Signal::CONT);
    assert!(running.diagnostic().contains(RETRYING));
    link.pass();
    assert_job_status(running);
    assert!(ask::<i64>(&server, "TTL job") > 4 * 3600);
}

#[test]
fn p9_a_long_lease_is_released_after_the_outage() {
    thread::scope(|scope| {
        for kind in KINDS {
            scope.spawn(move || {
                let server = Server::start();
                let link = Proxy::in_front_of(server.port);
                let options = format!("{kind} {LONG_LEASE} --url {}", link.url());
                let mut running = start(&mut with_lock(&server, &options));
                link.refuse();
                end_job_in_outage(&mut running);
                // These signals do not ask with_lock to terminate.
                for signal in [Signal::WINCH, Signal::CONT, Signal::USR1] {
                    running.signal(signal);
                }
                link.pass();
                let stderr = assert_job_status(running);
                assert_eq!(stderr, "with_lock: lock \"job\": released\n");
                assert_eq!(keys_left(&server), [""; 0]);
            });
        }
    });
}

#[test]
fn a_hold_that_an_empty_restart_has_lost_is_not_promised() {
    let short_outage = |running: &mut Running| {
        running.write("\n");
        // This is short enough for `unlock` to succeed.
        thread::sleep(Duration::from_millis(400));
    };
    thread::scope(|scope| {
        for end_job in [end_job_in_outage, short_outage] {
            scope.spawn(move || {
                // The URL's `restart_grace` keeps the run from taking the lock again.
                let mut server = Server::start();
                let mut running = start(&mut with_lock(&server, &format!("{LONG_LEASE} {HOLD}")));
                server.kill();
                end_job(&mut running);
                server.restart();
                let stderr = assert_job_status(running);
                assert!(stderr.contains(NO_HOLD), "{stderr}");
                assert_eq!(keys_left(&server), [""; 0]);
            });
        }
    });
}

#[test]
fn retrying_ends_with_the_lease() {
    // Reads still work, and show the key until it expires.
    let refuse_writes = |server: &mut Server| ask(server, "CONFIG SET min-replicas-to-write 1");
    let outages: [(_, fn(&mut Server)); 2] = [
        (Some(Server::start()), Server::kill),
        (Server::with_min_replicas_check(), refuse_writes),
    ];
    thread::scope(|scope| {
        for (server, begin_outage) in outages {
            let Some(mut server) = server else { continue };
            scope.spawn(move || {
                let mut running = start(&mut with_lock(&server, "--ttl 6s --grace 1s"));
                begin_outage(&mut server);
                end_job_in_outage(&mut running);
                let stderr = assert_job_status(running);
                let expected = "the release was not confirmed. The lease has ended\n";
                assert!(stderr.ends_with(expected), "{stderr}");
            });
        }
    });
}

#[test]
fn a_signal_ends_the_retrying_and_does_not_change_the_status() {
    let mut server = Server::start();
    let mut running = start(&mut with_lock(&server, &format!("{LONG_LEASE} {HOLD}")));
    server.kill();
    end_job_in_outage(&mut running);
    running.signal(Signal::TERM);
    let stderr = assert_job_status(running);
    assert!(stderr.contains(NO_HOLD), "{stderr}");
}

#[test]
fn a_run_that_was_told_to_stop_does_not_linger() {
    let mut server = Server::start();
    let mut command = with_lock(&server, &format!("{LONG_LEASE} {HOLD} job -c"));
    let mut running = Running::start(command.arg("echo in; exec sleep 60"));
    assert_eq!(running.line(), "in");
    server.kill();
    running.signal(Signal::TERM);
    let end = running.end();
    assert_eq!(end.signal, Some(Signal::TERM.as_raw()), "{end:?}");
    assert!(end.stderr.contains(NO_HOLD), "{end:?}");
    assert!(!end.stderr.contains(RETRYING), "{end:?}");
}

#[test]
fn a_quorum_only_makes_a_run_linger_while_it_has_no_majority() {
    for failed in [1, 2] {
        let servers = Servers::start(3);
        let links = [0, 1, 2].map(|index| Proxy::in_front_of(servers.0[index].port));
        let urls = links.each_ref().map(Proxy::url).join(" ");
        let mut command = with_lock(&servers.0[0], &format!("--quorum {LONG_LEASE} {HOLD}"));
        let mut running = start(command.env("REDIS_URL", urls));
        eventually_blocking("every server has the key", || servers.with_key("job") == 3);
        links[..failed].iter().for_each(Proxy::refuse);
        if failed == 2 {
            end_job_in_outage(&mut running);
            links[1].pass();
        }
        let stderr = assert_job_status(running);
        assert!(!stderr.contains(RETRYING), "{stderr}");
        for server in &servers.0[1..] {
            assert!(ask::<i64>(server, "TTL job") > 4 * 3600);
        }
    }
}
