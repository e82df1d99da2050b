//! `list`, and `release --holder`.

use serde_json::Value;
use testkit::{Server, Servers};

use crate::common::{PROGRAM, Running, ask, end_of, eventually_waiting, shell, with_lock};
use crate::failures::check;
use crate::operators::held;

const UUID: &str = "550e8400-e29b-41d4-a716-446655440000";

fn output(server: &Server, line: &str) -> String {
    let end = end_of(&mut with_lock(server, line));
    assert_eq!((end.code, &*end.stderr), (Some(0), ""), "{line}");
    end.stdout
}

fn json(server: &Server, line: &str) -> Value {
    serde_json::from_str(&output(server, line)).unwrap()
}

fn take(server: &Server, key: &str, owner: &str) {
    let _: () = server.command(&["SET", key, &format!("{UUID}:{owner}"), "EX", "7290"]);
}

#[test]
fn the_list_has_a_row_for_each_holder() {
    let server = Server::start();
    assert_eq!(output(&server, "list --json"), "[]\n");
    let _: () = ask(&server, "SET job:data secret");
    take(&server, "old", "host/7");
    let runs = ["job:a", "--shared job:b", "--shared job:b"].map(|line| held(&server, line));
    let waiter = Running::start(&mut with_lock(&server, "job:a -- true"));
    eventually_waiting(&server, "job:a", 1);

    let text = output(&server, "list");
    let rows = Vec::from_iter(
        text.lines()
            .map(|row| Vec::from_iter(row.split_whitespace())),
    );
    assert_eq!(rows[0], ["KEY", "HOLDS", "OWNER", "AGE", "TTL", "WAITING"]);
    assert_eq!(
        [rows[1][0], rows[1][1], rows[1][5]],
        ["job:a", "mutex", "1"]
    );
    assert!(rows[1][3].ends_with('s'), "{text}");
    assert_eq!([&rows[2][..2], &rows[3][..2]], [["job:b", "shared"]; 2]);
    assert_eq!(rows[4..], [["old", "mutex", "host/7", "-", "2h1m", "0"]]);

    let listed = json(&server, "list --json job:");
    assert_eq!(listed.as_array().unwrap().len(), 2);
    assert_eq!(listed[0]["holders"][0]["owner"], rows[1][2]);
    assert_eq!(listed[0]["waiters"].as_array().unwrap().len(), 1);
    assert_eq!(output(&server, "list --json job*"), "[]\n");
    for running in runs.into_iter().chain([waiter]) {
        running.end();
    }
}

#[test]
fn a_lock_may_still_be_named_list() {
    let server = Server::start();
    for line in [
        "--key=list -- sh -c LINE",
        "--key list -c LINE",
        "-c LINE list",
    ] {
        let line = line.replace("LINE", "'echo $REDLEASE_KEY'");
        let end = end_of(&mut shell(&server, &format!("{PROGRAM} {line}")));
        assert_eq!((end.code, &*end.stdout), (Some(0), "list\n"), "{line}");
    }
    // A run that is missing its command must not succeed by being treated as `list`.
    assert_eq!(end_of(&mut with_lock(&server, "list -n")).code, Some(64));
}

#[test]
fn control_characters_in_keys_and_owners_are_escaped() {
    let server = Server::start();
    let odd = "é\n\t\u{1b}[2J\u{7f}\u{9b}\u{202e}\u{2028}\u{e0001}\"\\";
    take(&server, odd, odd);
    take(&server, "job", odd);
    let waiter = format!("{UUID}:{odd}");
    let _: () = server.command(&["ZADD", "{job}:lock-queue", "inf", &waiter]);
    let record = "99999999999999 3000 1000 1 1 redlease:c";
    let _: () = server.command(&["HSET", "{job}:lock-waiters", &waiter, record]);
    for (line, lines) in [
        ("list", 3),
        ("list --json", 1),
        ("status job", 3),
        ("status --json job", 1),
    ] {
        let text = output(&server, line);
        let is_plain = |letter: char| letter.is_ascii_graphic() || " \né".contains(letter);
        assert!(text.chars().all(is_plain), "{text:?}");
        assert_eq!(text.lines().count(), lines, "{text:?}");
    }
    let listed = json(&server, "list --json");
    assert_eq!(listed[0]["waiters"][0]["owner"], odd);
    assert_eq!(listed[1]["key"], odd);
}

#[test]
fn a_key_with_quotes_is_listed_as_it_is() {
    let server = Server::start();
    let key = r#"o'brien:"q1""#;
    take(&server, key, "host");
    let text = output(&server, "list");
    assert!(text.contains(key), "{text}");
}

#[test]
fn a_closed_output_pipe_is_not_an_error() {
    let server = Server::start();
    // Produce more output than fits in a pipe buffer.
    for number in 0..20 {
        take(
            &server,
            &format!("{number}{}", "x".repeat(10_000)),
            "host/7",
        );
    }
    let line = format!("({PROGRAM} list; echo $? >&2) | head -n 1");
    let end = end_of(&mut shell(&server, &line));
    assert!(end.stdout.starts_with("KEY "), "{end:?}");
    assert_eq!(end.stderr, "0\n");
}

#[test]
fn a_release_from_one_holder_leaves_the_others() {
    let server = Server::start();
    let runs = [(); 2].map(|()| held(&server, "--ttl 1h --permits 2 job"));
    let owners = || {
        let status = json(&server, "status --json job");
        let holders = status["holders"].as_array().unwrap().iter();
        Vec::from_iter(holders.map(|holder| holder["owner"].as_str().unwrap().to_owned()))
    };
    let before = owners();
    let release = format!("release --force --holder {} job", before[0]);
    assert_eq!(output(&server, &release), "released\n");
    let again = end_of(&mut with_lock(&server, &release));
    assert_eq!(again.stdout, "not held by that owner\n");
    check(
        &again,
        0,
        "nothing was released, because the lock is held by ",
    );
    assert!(again.stderr.contains(&before[1]), "{again:?}");
    let free = end_of(&mut with_lock(&server, "release --force --holder a free"));
    check(&free, 0, "nothing was released, because the lock is free");
    assert_eq!(owners(), before[1..]);
    for running in runs {
        running.end();
    }

    let _: () = ask(&server, "HSET data field value");
    let end = end_of(&mut with_lock(&server, "release --force --holder a data"));
    check(&end, 77, "The key holds a hash");
}

#[test]
fn a_quorum_is_listed_and_released_from_one_holder() {
    let servers = Servers::start(3);
    for server in &servers.0 {
        take(server, "job", "host/7");
    }
    let over_quorum = |line: &str| {
        let mut command = with_lock(&servers.0[0], line);
        end_of(command.env("REDIS_URL", servers.urls().join(" "))).stdout
    };
    assert!(over_quorum("list --quorum").contains("host/7"));
    let release = |owner| over_quorum(&format!("release --force --quorum --holder {owner} job"));
    assert_eq!(release("host/8"), "not held by that owner\n");
    assert_eq!(release("host/7"), "released\n");
    assert_eq!(over_quorum("list --quorum --json"), "[]\n");
}
