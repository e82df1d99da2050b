//! `--replicas` and `--restart-grace`.

use std::time::{Duration, Instant};

use testkit::{Replicated, Server, eventually_blocking};

use crate::common::{End, PROGRAM, end_of, keys_left, run, with_lock};

/// A grace period that outlasts every test.
const LONG_GRACE: &str = "--restart-grace 1h";

fn assert_ran_silently(end: &End) {
    let outcome = (end.code, &*end.stdout, &*end.stderr);
    assert_eq!(outcome, (Some(0), "in\n", ""));
}

/// Asserts that the command did not run, and that a single line on stderr explains why.
fn assert_failed(end: &End, code: i32, words: &str) {
    assert_eq!((end.code, &*end.stdout), (Some(code), ""), "{end:?}");
    assert_eq!(
        end.stderr.lines().count(),
        1,
        "stderr should be a single line: {end:?}"
    );
    assert!(
        end.stderr.contains(words),
        "stderr should contain {words:?}: {end:?}"
    );
}

#[test]
fn p14_the_command_starts_when_the_replica_has_the_lock() {
    let set = Replicated::start(1);
    let (master, replica) = (&set.servers[0], &set.servers[1]);
    let line = format!("{} -p {} EXISTS job", testkit::cli_program(), replica.port);
    for options in ["--replicas 1 job", "job"] {
        let waits = master.calls("wait");
        let end = run(master, options, &line);
        assert_eq!((end.code, &*end.stdout, &*end.stderr), (Some(0), "1\n", ""));
        assert!(master.calls("wait") > waits);
    }
    let waits = master.calls("wait");
    assert_ran_silently(&run(master, "--replicas 0 job", "echo in"));
    assert_eq!(master.calls("wait"), waits);
}

#[test]
fn p13_by_default_the_command_runs_while_the_replica_is_frozen() {
    let set = Replicated::start(1);
    set.servers[1].freeze();
    assert_ran_silently(&run(&set.servers[0], "job", "echo in"));
}

#[test]
fn too_few_replicas_are_reported_as_unavailable_rather_than_taken() {
    let set = Replicated::start(1);
    let master = &set.servers[0];
    // On a busy machine, the last attempt may time out before its `WAIT`.
    eventually_blocking("the error says how many replicas confirmed", || {
        let end = run(master, "--replicas 2 --wait 3s -E 0 job", "echo in");
        assert_failed(&end, 69, "with_lock: ");
        eventually_blocking("the unconfirmed lock is deleted", || {
            keys_left(master).is_empty()
        });
        end.stderr.contains("of 2 replicas confirmed")
    });
}

#[test]
fn a_restart_grace_period_is_reported_as_unavailable_rather_than_taken() {
    let server = Server::start();
    for limit in ["--no-wait", "--wait 0", "--wait 2s", "--shared -n"] {
        let end = run(
            &server,
            &format!("{LONG_GRACE} {limit} -E 0 job"),
            "echo in",
        );
        assert_failed(&end, 69, "grants no locks for another");
        assert!(end.stderr.contains("(--restart-grace)"), "{end:?}");
    }
    assert_eq!(keys_left(&server), [""; 0]);
}

#[test]
fn p15_a_waiting_run_silently_waits_for_the_grace_period_to_end() {
    for limit in ["", "--wait 1m"] {
        let server = Server::start();
        let line = format!("--restart-grace 2s --ttl 2s {limit} job");
        assert_ran_silently(&run(&server, &line, "echo in"));
        let uptime = server.info(&["INFO", "server"], "uptime_in_seconds");
        assert!(uptime.unwrap().parse::<u64>().unwrap() >= 2);
    }
}

#[test]
fn by_default_a_run_waits_for_a_new_server_even_with_no_wait() {
    let server = Server::start();
    let began = Instant::now();
    let line = format!("--no-wait --url {} job", testkit::bare(server.url()));
    assert_ran_silently(&run(&server, &line, "echo in"));
    assert!(began.elapsed() >= Duration::from_secs(2));
    assert_ran_silently(&run(&server, "--restart-grace 0 job", "echo in"));
}

#[test]
fn a_grace_period_in_the_url_applies_to_runs_and_does_not_disturb_subcommands() {
    let server = Server::start();
    let url = |grace: &str| {
        format!(
            "--url {}?restart_grace={grace}",
            testkit::bare(server.url())
        )
    };
    let end = run(&server, &format!("{} --no-wait job", url("1h")), "echo in");
    assert_failed(&end, 69, "grants no locks");
    assert_ran_silently(&run(
        &server,
        &format!("{} --ttl 2s job", url("2s")),
        "echo in",
    ));
    let end = end_of(&mut with_lock(&server, &format!("list {}", url("2s"))));
    assert_eq!((end.code, &*end.stderr), (Some(0), ""));
}

#[test]
fn a_nested_run_has_its_own_options_and_never_waits_for_the_outer_one() {
    let set = Replicated::start(1);
    let master = &set.servers[0];
    let nested = |inner: &str| {
        let line = format!("--replicas 1 job -- {PROGRAM} {inner} -- echo in");
        end_of(&mut with_lock(master, &line))
    };
    assert_ran_silently(&nested("--replicas 1 other"));
    assert_failed(&nested("--replicas 1 job"), 64, "not re-entrant");
    // This fails without waiting out the hour.
    let end = nested(&format!("{LONG_GRACE} job"));
    assert_failed(&end, 69, "grants no locks");
}

#[test]
fn invalid_values_are_rejected_with_the_name_of_the_option() {
    let server = Server::start();
    for (options, words) in [
        ("--replicas two", "--replicas"),
        ("--replicas=-1", "--replicas"),
        ("--replicas 4294967296", "--replicas"),
        (
            "--replicas 1 --quorum",
            "--replicas cannot be used with a quorum",
        ),
        ("--restart-grace soon", "--restart-grace"),
        ("--restart-grace 1ms", "--restart-grace must be from"),
        (
            "--restart-grace 1m --url redis://a/?restart_grace=2m",
            "a different value",
        ),
        (
            "--replicas 1 --url redis://a/?wait_for_replicas=2",
            "a different value",
        ),
        ("--restart-grace 400d", "--restart-grace must be from"),
        ("--restart-grace 5s", "at most the --restart-grace of 5s"),
        ("--restart-grace 1m --ttl 2m", "at most the --restart-grace"),
    ] {
        let end = run(&server, &format!("{options} job"), "echo in");
        assert_failed(&end, 64, words);
    }
}

#[test]
fn a_user_without_the_permission_that_an_option_needs_is_refused() {
    let server = Server::start();
    let url = format!("--url redis://locks@127.0.0.1:{}", server.port);
    for (missing, option, words) in [
        ("-wait", "--replicas 1", "--replicas needs"),
        ("-info", LONG_GRACE, "--restart-grace needs"),
    ] {
        server.add_user("locks", &["nopass", "~*", "&*", "+@all", missing]);
        let end = run(&server, &format!("{url} {option} job"), "echo in");
        assert_failed(&end, 77, words);
    }
}
