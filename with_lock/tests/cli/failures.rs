//! Exit statuses and error messages of runs that fail.

use std::fs;

use testkit::Server;

use crate::common::{
    End, PROGRAM, Running, answered, ask, end_of, keys_left, run, shell, with_lock,
};

/// Asserts that the run failed with `code` and printed a single line to stderr.
pub(crate) fn check(end: &End, code: i32, words: &str) {
    assert_eq!(end.code, Some(code), "wrong exit status: {end:?}");
    assert_eq!(
        end.stderr.lines().count(),
        1,
        "stderr should be a single line: {end:?}"
    );
    assert!(end.stderr.starts_with("with_lock: "), "{end:?}");
    assert!(
        end.stderr.contains(words),
        "stderr should contain {words:?}: {end:?}"
    );
}

#[test]
fn a_taken_lock_exits_silently_with_the_conflict_status() {
    let server = Server::start();
    let first = run(&server, "--hold-at-least 1h job", "true");
    assert_eq!(first.code, Some(0));
    for (options, code) in [("-n", 75), ("-w 2", 75), ("-w 0", 75), ("-n -E 0", 0)] {
        let end = answered(|| run(&server, &format!("{options} job"), "echo never"));
        assert_eq!(
            (end.code, &*end.stdout, &*end.stderr),
            (Some(code), "", ""),
            "{options}"
        );
    }
    assert_eq!(keys_left(&server), ["job"]);
}

#[test]
fn a_key_that_holds_data_or_has_no_ttl_is_reported() {
    let server = Server::start();
    let ours = "550e8400-e29b-41d4-a716-446655440000:host/7";
    for (value, words) in [
        ("hunter2", "redlease did not write, and has no TTL"),
        ("hunter2 EX 3600", "redlease did not write."),
        (ours, "has no TTL"),
    ] {
        let _: () = ask(&server, &format!("SET job {value}"));
        for (options, code) in [("-n", 75), ("-w 0.2", 75), ("-w 2", 75), ("-n -E 0", 0)] {
            let end = answered(|| run(&server, &format!("{options} job"), "echo never"));
            check(&end, code, words);
            assert!(end.stderr.contains("\"job\"") && !end.stderr.contains("hunter2"));
        }
    }
}

#[test]
fn a_run_that_would_wait_forever_warns_and_keeps_waiting() {
    let server = Server::start();
    let _: () = ask(&server, "SET job data");
    let line = format!("exec {PROGRAM} job -- echo ran 2>&1");
    let mut running = Running::start(&mut shell(&server, &line));
    assert!(running.line().contains("has no TTL"));
    let _: () = ask(&server, "DEL job");
    assert_eq!(running.end().stdout, "ran\n");
}

#[test]
fn p13_a_server_that_is_down_is_unavailable_and_not_taken() {
    let mut server = Server::start();
    server.kill();
    let end = run(&server, "-w 0.5 job", "echo never");
    check(&end, 69, "is unavailable");
    assert_eq!(end.stdout, "");
}

#[test]
fn p9_a_command_that_cannot_start_frees_the_lock_immediately() {
    let server = Server::start();
    let folder = tempfile::tempdir().unwrap();
    let text = folder.path().join("text");
    fs::write(&text, "no program").unwrap();
    for (program, code) in [("/nowhere/job", 127), (text.to_str().unwrap(), 126)] {
        let end = end_of(&mut with_lock(&server, &format!("job -- {program}")));
        check(&end, code, "cannot run");
        assert_eq!(keys_left(&server), [""; 0]);
    }
}

#[test]
fn a_refusal_by_redis_has_its_own_exit_status() {
    let server = Server::start();
    let _: () = ask(&server, "HSET job field value");
    check(&run(&server, "job", "true"), 77, "refuses the request");
}

#[test]
fn mixing_kinds_of_lock_names_the_remedy() {
    for (first, second) in [("-s ", ""), ("", "-x "), ("--permits 2 ", "-s ")] {
        let server = Server::start();
        let line = format!("{first}--hold-at-least 1h job -- true");
        assert_eq!(end_of(&mut with_lock(&server, &line)).code, Some(0));
        let end = end_of(&mut with_lock(&server, &format!("{second}job -- true")));
        check(&end, 77, "the others need --exclusive");
    }
}

#[test]
fn an_error_about_the_url_does_not_mention_the_locker() {
    let end = end_of(&mut with_lock(&Server::start(), "--url junk job -- true"));
    check(&end, 64, "url");
    assert!(!end.stderr.contains("locker"), "{end:?}");
}

#[test]
fn a_password_comes_from_the_environment() {
    let server = Server::start();
    let _: () = ask(&server, "ACL SETUSER locks on >secret ~* &* +@all");
    let _: () = ask(&server, "ACL SETUSER default off");
    let with = |name, password| {
        let mut command = with_lock(&server, "job -- true");
        end_of(
            command
                .env("REDIS_USERNAME", name)
                .env("REDIS_PASSWORD", password),
        )
    };
    assert_eq!(with("locks", "secret").code, Some(0));
    let end = with("locks", "wrong-word");
    check(&end, 77, "refuses");
    assert!(!end.stderr.contains("wrong-word"));
}

#[test]
fn a_url_argument_overrides_the_environment_password_only_if_it_has_one() {
    let server = Server::start();
    let _: () = ask(&server, "ACL SETUSER locks on >secret ~* &* +@all");
    let _: () = ask(&server, "ACL SETUSER default off");
    let url = |credentials: &str| format!("redis://{credentials}@127.0.0.1:{}/", server.port);
    for (credentials, user, password) in [
        ("locks:secret", "other", "wrong"),
        ("locks", "", "secret"),
        ("locks", "other", "secret"),
    ] {
        let line = format!("--url {} job -- true", url(credentials));
        let mut command = with_lock(&server, &line);
        command.env("REDIS_USERNAME", user);
        let end = end_of(command.env("REDIS_PASSWORD", password));
        assert_eq!(end.code, Some(0), "{credentials}, {user}: {end:?}");
    }
    // A password in `REDIS_URL` does not override `REDIS_PASSWORD`.
    let mut command = with_lock(&server, "job -- true");
    command.env("REDIS_URL", url("locks:wrong"));
    command.env("REDIS_USERNAME", "locks");
    assert_eq!(
        end_of(command.env("REDIS_PASSWORD", "secret")).code,
        Some(0)
    );
}

#[test]
fn a_usage_error_is_a_single_line() {
    let server = Server::start();
    check(&end_of(&mut with_lock(&server, "job")), 64, "<COMMAND>");
    check(
        &end_of(&mut with_lock(&server, "job -w soon -- true")),
        64,
        "'--wait <DURATION>': expected a duration",
    );
    check(
        &end_of(&mut with_lock(&server, "--ttl 5s status job")),
        64,
        "status has to come first",
    );
    check(
        &end_of(&mut with_lock(&server, "--verbose list")),
        64,
        "list has to come first",
    );
    check(
        &end_of(&mut with_lock(&server, "list -c true --ttl soon")),
        64,
        "'--ttl <DURATION>'",
    );
    check(
        &end_of(&mut with_lock(&server, "job git status")),
        64,
        "write -- before the command",
    );
    check(&run(&server, "--ttl 1ms job", "true"), 64, "ttl");
    let mut nowhere = with_lock(&server, "job -- true");
    check(&end_of(nowhere.env_remove("REDIS_URL")), 64, "REDIS_URL");
}
