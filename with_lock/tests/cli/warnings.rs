//! Warnings from the library, and runs that would deadlock on their own lock.

use std::process::{Command, Stdio};

use testkit::{MASTER, NO_GRACE, Proxy, Replicated, Sentinels, Server, Servers};

use crate::common::{PROGRAM, Running, ask, end_of, keys_left, run, with_lock};
use crate::failures::check;

#[test]
fn a_server_that_evicts_is_always_warned_about() {
    let server = Server::with(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"]);
    let end = run(&server, "job", "true");
    check(&end, 0, "warning: redis may evict locks");
    assert!(end.stderr.contains("allkeys-lru"), "{end:?}");
}

/// Asserts that the only line on stderr contains `words`. The job waits for that line, because
/// exiting does not wait for a warning from another thread.
#[track_caller]
fn assert_warns(mut command: Command, words: &str) {
    let mut running = Running::start(command.args(["job", "--", "cat"]).stdin(Stdio::piped()));
    let warning = running.diagnostic();
    assert!(warning.contains(words), "{warning}");
    let end = running.end();
    assert_eq!((end.code, &*end.stderr), (Some(0), ""));
}

#[track_caller]
fn assert_silent(mut command: Command) {
    let end = end_of(&mut command);
    assert_eq!((end.code, &*end.stderr), (Some(0), ""), "{command:?}");
}

fn with_url(server: &Server, url: &str, line: &str) -> Command {
    let mut command = with_lock(server, line);
    command.env("REDIS_URL", url);
    command
}

#[test]
fn a_run_warns_about_a_user_without_info_unless_eviction_is_allowed() {
    let server = Server::start();
    server.add_user("ann", &["~*", "&*", "+@all", "-info"]);
    let url = format!("redis://ann:pw@127.0.0.1:{}", server.port);
    let command = |query, line| with_url(&server, &format!("{url}{query}"), line);
    for query in ["", "?allow_eviction=false"] {
        assert_warns(
            command(query, ""),
            "ACL rule, or accept that with --allow-eviction",
        );
    }
    assert_silent(command("", "--allow-eviction job -- true"));
    for query in ["?allow_eviction=true", "?Allow-Eviction=YES"] {
        assert_silent(command(query, "job -- true"));
    }
    for line in ["status job", "list", "release --force job"] {
        assert_silent(command("", line));
    }
    testkit::eventually_blocking("a verbose run shows the warning", || {
        let end = end_of(&mut command("", "-v --allow-eviction job -- true"));
        end.stderr.contains("add +info")
    });
}

#[test]
fn a_run_warns_that_it_cannot_wait_for_a_replica_unless_that_is_turned_off() {
    let pair = Replicated::start(1);
    let master = &pair.servers[0];
    let url = format!("redis://ann:pw@127.0.0.1:{}{NO_GRACE}", master.port);
    let command = |line| with_url(master, &url, line);
    // Without `INFO`, it is the probe for replicas that is refused.
    for info in ["+info", "-info"] {
        master.add_user("ann", &["~*", "&*", "+@all", "-wait", info]);
        assert_warns(command("--allow-eviction"), "accept that with --replicas 0");
        assert_silent(command("--allow-eviction --replicas 0 job -- true"));
        assert_silent(command("status job"));
    }
}

#[test]
fn a_run_warns_that_a_proxy_turns_the_protections_off_unless_that_is_accepted() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    link.refuse_hello();
    link.answer("INFO", "");
    let url = format!("redis://{}", link.server());
    let command = |query, line| with_url(&server, &format!("{url}{query}"), line);
    let advice = "accept that with protocol=resp2 in the URL";
    for options in ["", "--replicas 0", "--restart-grace 0"] {
        assert_warns(command("", options), advice);
    }
    assert_warns(command("?protocol=resp2&protocol=resp3", ""), advice);
    for query in ["?protocol=resp2", "?protocol=2"] {
        assert_silent(command(query, "job -- true"));
    }
    assert_silent(command("", "--replicas 0 --restart-grace 0 job -- true"));
    assert_silent(command("", "status job"));
}

#[test]
fn a_url_that_asks_for_resp2_accepts_a_proxy_that_refuses_info_and_wait() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    link.refuse_hello();
    let url = format!("redis://{}{NO_GRACE}", link.server());
    let command = |query, line| with_url(&server, &format!("{url}{query}"), line);
    assert_silent(command("", "job -- true"));
    link.answer("INFO", "ERR unsupported command 'INFO'");
    assert_warns(command("", ""), "redis refuses INFO");
    link.answer("WAIT", "ERR unsupported command 'WAIT'");
    assert_warns(command("", "--allow-eviction"), "--replicas 0");
    assert_silent(command("&protocol=resp2", "job -- true"));
}

#[test]
fn each_server_of_a_deployment_needs_a_url_that_asks_for_resp2() {
    let set = Sentinels::start();
    let sentinel = format!("127.0.0.1:{}", set.sentinels[0].port);
    let url = format!("redis+sentinel://{sentinel}/{MASTER}?protocol=resp2");
    assert_silent(with_url(&set.servers[0], &url, "job -- true"));
    let line = format!("--sentinel redis://{MASTER}?protocol=resp2 job -- true");
    assert_silent(with_url(&set.servers[0], &set.urls()[0], &line));

    let servers = Servers::start(3);
    let link = Proxy::in_front_of(servers.0[0].port);
    link.refuse_hello();
    link.answer("INFO", "");
    let ports = [link.port(), servers.0[1].port, servers.0[2].port];
    let [first, second, third] = ports.map(|port| format!("redis://127.0.0.1:{port}"));
    let urls = format!("{first} {second} {third}?protocol=resp2");
    let mut command = with_url(&servers.0[0], &urls, "--quorum job -- cat");
    let mut running = Running::start(command.stdin(Stdio::piped()));
    assert!(running.diagnostic().contains("closes the connection"));
    assert_eq!(running.end().code, Some(0));
}

#[test]
fn a_clock_that_differs_is_always_warned_about() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let ahead = "local now = redis.call('TIME'); return {tostring(now[1] + 300), now[2]}";
    link.replace("TIME", &["EVAL", ahead, "0"]);
    let end = run(&server, &format!("--url {} job", link.url()), "true");
    check(
        &end,
        0,
        "warning: the clocks of this machine and redis differ",
    );
}

#[test]
fn an_address_with_two_masters_is_always_warned_about() {
    let servers = Servers::start(2);
    let link = Proxy::in_front_of(servers.0[0].port);
    link.balance(servers.0.iter().map(|server| server.port));
    // Exiting does not wait for the comparison, so a run can end before the warning.
    testkit::eventually_blocking("a run shows the warning", || {
        let line = format!("--url {} {}", link.url(), testkit::unique_key());
        let end = run(&servers.0[0], &line, "sleep 0.5");
        end.stderr.contains("seem to reach different masters")
    });
}

#[test]
fn a_server_that_evicts_held_locks_only_refuses_runs() {
    let server = Server::with(&["--maxmemory", "100mb", "--maxmemory-policy", "volatile-ttl"]);
    let refused = run(&server, "job", "echo ran");
    assert_eq!((refused.code, &*refused.stdout), (Some(77), ""));
    assert!(
        refused.stderr.contains("with --allow-eviction"),
        "{refused:?}"
    );
    assert_eq!(
        run(&server, "--allow-eviction job", "echo ran").stdout,
        "ran\n"
    );
    for line in ["status job", "list", "release --force job"] {
        assert_eq!(
            end_of(&mut with_lock(&server, line)).code,
            Some(0),
            "{line}"
        );
    }
}

#[test]
fn a_replica_that_takes_writes_is_unavailable() {
    let (master, replica) = (Server::start(), Server::start());
    let _: () = ask(&replica, "CONFIG SET replica-read-only no");
    let _: () = ask(&replica, &format!("REPLICAOF 127.0.0.1 {}", master.port));
    let end = run(&replica, "--wait 1s job", "true");
    check(&end, 69, "a replica that takes writes");
}

#[test]
fn other_warnings_are_shown_on_request() {
    let server = Server::start();
    let stderr_of = |line| {
        let mut command = with_lock(&server, line);
        end_of(command.env(
            "REDIS_URL",
            format!("{}?timeout=5", testkit::bare(server.url())),
        ))
        .stderr
    };
    assert_eq!(stderr_of("job -- true"), "");
    for line in ["-v job -- true", "status -v job", "release -v --force job"] {
        let stderr = stderr_of(line);
        assert!(
            stderr.contains("with_lock: warning: the redis url has options"),
            "{stderr}"
        );
    }
}

#[test]
fn a_quorum_server_that_is_down_is_only_shown_on_request() {
    let mut servers = Servers::start(3);
    servers.0[2].kill();
    let address = |server: &Server| format!("127.0.0.1:{}", server.port);
    let addresses: Vec<_> = servers.0.iter().map(address).collect();
    let url = format!("redis+quorum://{}", addresses.join(","));
    let stderr_of = |line| end_of(with_lock(&servers.0[0], line).env("REDIS_URL", &url)).stderr;
    assert_eq!(stderr_of("job -- true"), "");
    let stderr = stderr_of("-v job -- true");
    let warning = format!("without one of the listed servers; server={}", addresses[2]);
    assert_eq!(stderr.matches(&warning).count(), 1, "{stderr}");
}

#[test]
fn a_refused_search_for_sentinels_is_only_shown_on_request() {
    let set = Sentinels::start();
    let address = Proxy::in_front_of(set.sentinels[0].port);
    address.refuse_hello();
    let url = format!("redis+sentinel://{}/{MASTER}", address.server());
    let stderr_of = |line| end_of(with_lock(&set.servers[0], line).env("REDIS_URL", &url)).stderr;
    // Exiting does not wait for the search, so a run can end before the warning.
    testkit::eventually_blocking("a verbose run shows the warning", || {
        assert_eq!(stderr_of("job -- sleep 0.5"), "");
        stderr_of("-v job -- sleep 0.5").contains("warning: cannot search")
    });
}

#[test]
fn a_nested_run_fails_instead_of_waiting_for_its_parent() {
    let server = Server::start();
    for (outer, inner, code) in [
        ("job", "job".to_owned(), 64),
        ("job", "--wait 1h job".to_owned(), 75),
        ("job", "-n -E 4 job".to_owned(), 4),
        ("job", format!("other -- {PROGRAM} job"), 64),
        ("--exclusive job", "--shared job".to_owned(), 64),
        ("--shared job", "--exclusive job".to_owned(), 64),
        ("--permits 1 job", "--permits 1 job".to_owned(), 64),
    ] {
        let end = run(&server, outer, format!("{PROGRAM} {inner} -- true"));
        check(&end, code, "not re-entrant");
        assert_eq!(keys_left(&server), [""; 0]);
    }
}

#[test]
fn a_nested_run_that_does_not_conflict_with_its_parent_runs_normally() {
    let (server, other) = (Server::start(), Server::start());
    let shared = run(&server, "-s job", format!("{PROGRAM} -s job -- true"));
    assert_eq!((shared.code, &*shared.stderr), (Some(0), ""));
    let _: () = ask(
        &other,
        "SET job 550e8400-e29b-41d4-a716-446655440000:other EX 3600",
    );
    let elsewhere = format!("{PROGRAM} -n -u {} job -- true", other.url());
    let elsewhere = run(&server, "job", elsewhere);
    assert_eq!((elsewhere.code, &*elsewhere.stderr), (Some(75), ""));
}

#[test]
fn control_characters_in_a_key_are_escaped_in_warnings_and_errors() {
    let server = Server::start();
    let (key, escaped) = (
        "a\n\x1b[2J\u{2028}\u{202e}",
        r"a\n\u{1b}[2J\u{2028}\u{202e}",
    );
    let stderr_of = |key: &str| {
        let stderr = end_of(with_lock(&server, "-v").args([key, "--", "true"])).stderr;
        assert!(
            !stderr.contains(['\x1b', '\u{2028}', '\u{202e}']),
            "{stderr:?}"
        );
        assert!(stderr.lines().all(|line| line.starts_with("with_lock: ")));
        stderr
    };
    // A lock that is named like the fencing counter of another one causes a warning.
    let counter = format!("{{{key}}}:fence");
    let stderr = stderr_of(&counter);
    assert!(stderr.contains(&format!("lock={{{escaped}}}")), "{stderr}");
    server.command::<()>(&["SET", &counter, "not a number"]);
    let stderr = stderr_of(key);
    assert!(stderr.contains(r"\u{2028}\u{202e}}:fence"), "{stderr}");
}

#[test]
fn a_password_after_a_mistyped_question_mark_is_not_shown() {
    let server = Server::start();
    let (socket, url) = (server.socket(), server.url());
    for options in [
        format!("--url unix://{}&pass=hunter2", socket.display()),
        format!("--url {url} --sentinel m?password=hunter2"),
        format!(
            "--url redis+sentinel://127.0.0.1:{}/m;password=hunter2",
            server.port
        ),
    ] {
        let end = run(&server, &format!("-v -w 1s {options} job"), "true");
        assert!(!end.stderr.contains("hunter2"), "{end:?}");
        check(&end, 64, "an option");
    }
}
