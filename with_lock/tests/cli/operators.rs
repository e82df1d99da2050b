//! The `status` and `release` subcommands.

use std::process::Stdio;

use testkit::{Server, Servers};

use crate::common::{End, Running, ask, end_of, eventually_waiting, keys_left, with_lock};
use crate::failures::check;

pub(crate) fn held(server: &Server, line: &str) -> Running {
    let mut command = with_lock(server, line);
    let mut running = Running::start(command.args(["--", "cat"]).stdin(Stdio::piped()));
    running.write("in\n");
    assert_eq!(running.line(), "in");
    running
}

fn status(server: &Server, line: &str) -> String {
    let end = end_of(&mut with_lock(server, &format!("status {line}")));
    assert_eq!((end.code, &*end.stderr), (Some(0), ""));
    end.stdout
}

#[test]
fn the_status_names_the_holder_and_the_waiters_with_their_ages() {
    let server = Server::start();
    assert_eq!(status(&server, "job"), "free\n0 waiting\n");
    let holder = held(&server, "job");
    let waiter = Running::start(&mut with_lock(&server, "job -- true"));
    eventually_waiting(&server, "job", 1);

    let text = status(&server, "job");
    let owner = format!("/{} (mutex), ", holder.pid().as_raw_nonzero());
    assert!(text.starts_with("held by "), "{text}");
    assert!(text.contains(&owner), "{text}");
    assert!(
        text.contains(" s left unless renewed\n  acquired "),
        "{text}"
    );
    let queued = format!("/{}, for ", waiter.pid());
    assert!(
        text.contains("s ago\n  queued 1: ") && text.contains(&queued),
        "{text}"
    );
    assert!(text.ends_with("s\n1 waiting\n"), "{text}");

    let json = status(&server, "--json job");
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&json["key"], &json["waiting"]), (&"job".into(), &1.into()));
    let told = &json["holders"][0];
    assert!(text.contains(told["owner"].as_str().unwrap()), "{told}");
    assert_eq!(told["holds"], "mutex");
    let queued = &json["waiters"][0];
    assert!(text.contains(queued["owner"].as_str().unwrap()), "{queued}");
    assert!(
        queued["age_ms"].is_u64() && told["age_ms"].is_u64(),
        "{json}"
    );
    assert!((1..=15_000).contains(&told["ttl_ms"].as_u64().unwrap()));

    assert_eq!((holder.end().code, waiter.end().code), (Some(0), Some(0)));
}

#[test]
fn the_status_of_a_shared_lock_names_all_holders() {
    let server = Server::start();
    let runs = [held(&server, "--shared job"), held(&server, "--shared job")];
    assert_eq!(status(&server, "job").matches(" (shared), ").count(), 2);
    let permit = held(&server, "--permits 2 pool");
    assert_eq!(
        status(&server, "pool").matches(" (permits: 1), ").count(),
        1
    );
    for running in runs.into_iter().chain([permit]) {
        running.end();
    }
}

#[test]
fn status_escapes_control_characters_in_a_foreign_value() {
    let server = Server::start();
    let _: () = server.command(&["SET", "job", "\u{1b}[2Jx"]);
    let text = status(&server, "job");
    assert_eq!(
        text,
        "held by \"\\u{1b}\"… of 5 bytes (mutex), without end\n0 waiting\n"
    );
}

#[test]
fn a_forced_release_stops_the_holder_and_lets_the_next_in() {
    let server = Server::start();
    for kind in ["", "--exclusive"] {
        let holder = held(&server, &format!("{kind} job"));
        let next = Running::start(&mut with_lock(&server, &format!("{kind} job -- echo next")));
        eventually_waiting(&server, "job", 1);
        let release = || end_of(&mut with_lock(&server, "release --force job"));
        let released = release();
        assert_eq!(released.stdout, "released\n");
        check(&released, 0, &format!("/{} (", holder.pid()));
        assert_eq!(next.end().stdout, "next\n");
        assert_eq!(holder.end().code, Some(74));
        assert_eq!(release().stdout, "was free\n");
        assert_eq!(keys_left(&server), [""; 0]);
    }
}

#[test]
fn a_release_has_to_be_forced() {
    let server = Server::start();
    let _: () = ask(&server, "SET job other");
    assert_eq!(
        end_of(&mut with_lock(&server, "release job")).code,
        Some(64)
    );
    assert!(server.exists("job"));
}

#[test]
fn a_forced_release_does_not_delete_application_data() {
    let server = Server::start();
    for (key, command) in [
        ("hash", "HSET hash field value"),
        ("list", "RPUSH list item"),
        ("set", "SADD set item"),
        ("scores", "ZADD scores 1 alice"),
        ("roles", "ZADD roles 99999999999999 reader:alice"),
        ("stream", "XADD stream * field value"),
    ] {
        let _: () = ask(&server, command);
        for options in ["--force", "--force --foreign"] {
            let end = end_of(&mut with_lock(&server, &format!("release {options} {key}")));
            check(&end, 77, "key holds");
            assert!(server.exists(key), "{key}");
        }
    }
    // This looks like a set of readers whose leases have expired.
    let _: () = ask(&server, "ZADD past 1 reader:alice");
    end_of(&mut with_lock(&server, "release --force past"));
    assert!(server.exists("past"));
}

#[test]
fn the_lock_of_another_library_is_released_only_on_request() {
    let server = Server::start();
    let _: () = ask(&server, "SET job 0123456789abcdef PX 600000");
    let refused = end_of(&mut with_lock(&server, "release --force job"));
    check(&refused, 77, "add --foreign");
    assert!(server.exists("job") && !refused.stderr.contains("01234"));
    let released = end_of(&mut with_lock(&server, "release --force --foreign job"));
    check(&released, 0, "was held by another program");
    assert!(!server.exists("job"));
}

#[test]
fn the_status_shows_only_the_beginning_of_a_foreign_value() {
    let server = Server::start();
    let long = "x".repeat(3_000_000);
    let forged = format!("550e8400-e29b-41d4-a716-446655440000:{long}");
    for (value, excerpt) in [
        ("sk_live_4eC39HqLyjWD", "sk_l"),
        (&long, "xxxx"),
        (&forged, "550e"),
    ] {
        let _: () = server.command(&["SET", "job", value]);
        let (text, json) = (status(&server, "job"), status(&server, "--json job"));
        assert!(text.len() + json.len() < 400);
        let start = format!("held by \"{excerpt}\"… of {} bytes (mutex)", value.len());
        assert!(text.starts_with(&start), "{text}");
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(json["holders"][0]["value"], excerpt);
        assert_eq!(json["holders"][0]["value_bytes"], value.len());
    }
    let _: () = ask(&server, "SET job locked");
    assert!(status(&server, "job").starts_with("held by \"locked\" (mutex)"));
}

#[cfg(target_os = "linux")]
#[test]
fn output_that_cannot_be_written_is_a_failure() {
    use crate::common::{PROGRAM, shell};

    let server = Server::start();
    for line in [
        "status job",
        "status --json job",
        "list",
        "release --force job",
        "--help",
    ] {
        let end = end_of(&mut shell(&server, &format!("{PROGRAM} {line} >/dev/full")));
        check(&end, 70, "cannot write to stdout");
    }
}

fn over_quorum(servers: &Servers, line: &str) -> End {
    let mut command = with_lock(&servers.0[0], line);
    end_of(command.env("REDIS_URL", servers.urls().join(" ")))
}

/// Leaves the lock `job` held on every server.
fn take_on_all_servers(servers: &Servers) {
    let value = "550e8400-e29b-41d4-a716-446655440000:host/7";
    for server in &servers.0 {
        let _: () = server.command(&["SET", "job", value, "EX", "3600"]);
    }
}

#[test]
fn a_forced_release_deletes_no_data_at_a_minority_of_a_quorum() {
    let servers = Servers::start(3);
    for command in ["HSET job field value", "SET job session"] {
        take_on_all_servers(&servers);
        let _: () = ask(&servers.0[0], "DEL job");
        let _: () = ask(&servers.0[0], command);
        let end = over_quorum(&servers, "release --force --quorum job");
        check(&end, 77, "key holds");
        assert!(servers.0.iter().all(|server| server.exists("job")));
    }
}

#[test]
fn a_forced_release_frees_a_lock_that_no_majority_of_a_quorum_confirms() {
    let mut servers = Servers::start(3);
    take_on_all_servers(&servers);
    let _: () = ask(&servers.0[1], "DEL job");
    servers.0[2].kill();
    // The one remaining key blocks every acquire.
    over_quorum(&servers, "release --force --quorum job");
    assert!(!servers.0[0].exists("job"));
}

#[test]
fn a_forced_release_needs_only_a_majority_of_a_quorum() {
    let servers = Servers::start(3);
    take_on_all_servers(&servers);
    let _: () = ask(&servers.0[2], "CONFIG SET requirepass other");
    let end = over_quorum(&servers, "release --force --quorum job");
    check(&end, 0, "was held by host/7 (mutex)");
    assert_eq!(end.stderr.matches("host/7").count(), 1, "{end:?}");
    assert_eq!(end.stdout, "released\n");
}

#[test]
fn a_missing_permission_on_a_quorum_minority_is_not_mistaken_for_foreign_data() {
    let servers = Servers::start(3);
    for rights in ["resetkeys ~other", "~* -zpopmin"] {
        take_on_all_servers(&servers);
        let _: () = ask(&servers.0[2], &format!("ACL SETUSER default {rights}"));
        let end = over_quorum(&servers, "release --force --quorum job");
        assert_eq!(end.stdout, "released\n", "{rights}: {end:?}");
        let _: () = ask(&servers.0[2], "ACL SETUSER default ~* +@all");
    }
}
