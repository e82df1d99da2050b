//! Losing the lock while the command is running.

use std::thread;
use std::time::Duration;

use rustix::process::Signal;
use testkit::{Mode, Proxy, Server, eventually_blocking, unique_key};

use crate::common::{Running, ask, keys_left, lives, run, with_lock};

/// A command that reports when it is asked to stop, and then exits. It exits after a minute
/// regardless.
const WILLING: &str = "
    trap 'echo asked; exit 0' TERM
    echo in
    left=6000
    while [ $left != 0 ]; do left=$((left - 1)); sleep 0.01; done";
/// A command that ignores requests to stop, with a child that also ignores them.
pub(crate) const UNWILLING: &str =
    "trap '' TERM HUP; sleep 60 >/dev/null 2>&1 </dev/null & echo $!; wait";

#[test]
fn p4_a_command_is_asked_to_stop_when_its_lock_is_removed() {
    let server = Server::start();
    let mut running = Running::start(with_lock(&server, "job -c").arg(WILLING));
    assert_eq!(running.line(), "in");
    let _: () = ask(&server, "DEL job");
    assert_eq!(running.line(), "asked");
    let end = running.end();
    assert_eq!(end.code, Some(74), "{end:?}");
    let message = "with_lock: lock \"job\": the lease was lost: the key was removed from redis. \
                   The command was terminated";
    assert_eq!(end.stderr.lines().last(), Some(message));
    assert_eq!(keys_left(&server), [""; 0]);
}

#[test]
fn p13_a_command_keeps_its_lock_while_redis_is_slow() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let mut command = with_lock(&server, "job -c");
    // The default TTL is 10 s.
    command.arg("echo in; sleep 11; echo out");
    let mut running = Running::start(command.env("REDIS_URL", link.url()));
    assert_eq!(running.line(), "in");
    link.set(Mode::Pass, Mode::Delay(Duration::from_secs(2)));
    assert_eq!(running.line(), "out");
    link.pass();
    let end = running.end();
    assert_eq!(end.code, Some(0), "{end:?}");
}

#[test]
fn p13_with_a_short_ttl_a_command_survives_connections_that_go_silent() {
    let server = Server::start();
    // On a busy machine, the renewal can come too late, which shows nothing.
    eventually_blocking("a command outlives its connections", || {
        let link = Proxy::in_front_of(server.port);
        let mut command = with_lock(&server, &format!("--ttl 2 {} -c", unique_key()));
        command.arg("echo in; sleep 3").env("REDIS_URL", link.url());
        let mut running = Running::start(&mut command);
        running.line();
        eventually_blocking("the watchdog has connected", || link.accepted() >= 2);
        thread::sleep(Duration::from_millis(200));
        link.blackhole_connections();
        running.end().code == Some(0)
    });
}

#[test]
fn p6_a_command_that_does_not_stop_is_killed_with_its_children_and_the_thief_keeps_the_lock() {
    let server = Server::start();
    let mut running = Running::start(with_lock(&server, "--grace 0.3 job -c").arg(UNWILLING));
    let child = running.line();
    assert!(lives(&child));
    let _: () = ask(&server, "SET job thief");
    let end = running.end();
    assert_eq!(end.code, Some(74), "{end:?}");
    assert!(end.stderr.contains("The command was killed"), "{end:?}");
    eventually_blocking("the command's child process exits", || !lives(&child));
    assert_eq!(server.get("job").as_deref(), Some("thief"));
}

/// timeout(1), for example, creates its own process group.
#[cfg(target_os = "linux")]
#[test]
fn a_child_that_left_the_process_group_is_stopped_too() {
    let server = Server::start();
    let script = "timeout 60 sh -c 'echo $$; exec sleep 50'; true";
    let mut running = Running::start(with_lock(&server, "job -c").arg(script));
    let child = running.line();
    assert!(lives(&child));
    let _: () = ask(&server, "DEL job");
    let end = running.end();
    assert_eq!(end.code, Some(74), "{end:?}");
    assert!(!lives(&child));
}

#[test]
fn p3_a_command_is_stopped_when_redis_has_been_silent_for_the_ttl() {
    let server = Server::start();
    let mut running = Running::start(with_lock(&server, "--ttl 3s job -c").arg(WILLING));
    assert_eq!(running.line(), "in");
    server.freeze();
    assert_eq!(running.line(), "asked");
    let end = running.end();
    server.thaw();
    assert_eq!(end.code, Some(74), "{end:?}");
    assert!(end.stderr.contains("not renewed in time"), "{end:?}");
    eventually_blocking("the key expires", || keys_left(&server).is_empty());
}

#[test]
fn a_loss_just_before_the_command_exits_is_reported() {
    let server = Server::start();
    let port = server.port;
    // The command exits right as it steals its own lock.
    let end = run(
        &server,
        "job",
        format!("exec {} -p {port} SET job thief", testkit::cli_program()),
    );
    assert_eq!(end.code, Some(74), "{end:?}");
    assert_eq!(end.stderr.lines().count(), 1, "{end:?}");
}

#[cfg(target_os = "linux")]
#[test]
fn p9_a_command_is_asked_to_stop_when_with_lock_is_killed() {
    let server = Server::start();
    let mut running = Running::start(with_lock(&server, "--ttl 1h --grace 1h job -c").arg(WILLING));
    assert_eq!(running.line(), "in");
    running.signal(Signal::KILL);
    assert_eq!(running.line(), "asked");
    assert_eq!(running.end().signal, Some(9));
    assert!(
        ask::<i64>(&server, "TTL job") > 0,
        "the key should still have a TTL after with_lock is killed"
    );
}
