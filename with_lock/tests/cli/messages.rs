//! Error messages name the real cause, in terms of the command line.

use rustix::process::Signal;
use testkit::{Proxy, Server, Servers};

use crate::common::{End, PROGRAM, Running, ask, end_of, run, shell, with_lock};
use crate::failures::check;

const DURATION_OPTIONS: [&str; 6] = [
    "--wait",
    "--ttl",
    "--hold-at-least",
    "--max-hold",
    "--grace",
    "--restart-grace",
];

fn with_redis_url(server: &Server, url: &str, options: &str) -> End {
    let mut command = with_lock(server, &format!("{options} job -- true"));
    end_of(command.env("REDIS_URL", url))
}

#[test]
fn an_invalid_duration_is_explained_for_every_option() {
    let server = Server::start();
    for option in DURATION_OPTIONS {
        for (value, words) in [
            ("5x", "with the units ms, s, m, h or d"),
            ("1h30", "expected a duration"),
            ("-1s", "expected a duration"),
            ("1,5h", "expected a duration"),
            ("soon", "expected a duration"),
            ("999999999999999999999d", "too long"),
        ] {
            let end = run(&server, &format!("{option}={value} job"), "true");
            check(&end, 64, words);
            check(&end, 64, option);
        }
    }
}

#[test]
fn whitespace_inside_redis_url_is_not_mistaken_for_several_urls() {
    let server = Server::start();
    let host = format!("127.0.0.1:{}", server.port);
    for (url, words) in [
        (format!("redis://:Xk9 Xk9@{host}/"), "%20"),
        (format!("redis://:Xk9\tXk9@{host}/"), "%20"),
        (format!("redis://:Xk9\u{a0}Xk9@{host}/"), "%20"),
        (format!("redis://:Xk9@{host}/ # staging"), "%20"),
        (format!("redis://:Xk9\nXk9@{host}/"), "a line break"),
    ] {
        for options in ["", "--cluster", "--quorum", "--sentinel main"] {
            let end = with_redis_url(&server, &url, options);
            check(&end, 64, words);
            assert!(!end.stderr.contains("several URLs need"), "{end:?}");
            assert!(!end.stderr.contains("Xk9"), "{end:?}");
        }
    }
}

#[test]
fn whitespace_that_makes_a_url_invalid_is_reported_for_every_source() {
    let server = Server::start();
    let (url, port) = (server.url(), server.port);
    let spaced = format!("redis://:Xk9@127.0.0.1 :{port}/");
    let quorum = format!("redis+quorum://:Xk9@127.0.0.1:{port} 127.0.0.1:{port}");
    for (option, value, words) in [
        ("--url", &spaced, "The URL contains whitespace"),
        ("--url", &quorum, "The URL contains whitespace"),
        ("--url", &format!("{url} {url}"), "Repeat --url"),
        ("--sentinel", &spaced, "--sentinel contains whitespace"),
    ] {
        let end = end_of(with_lock(&server, "job -c true").args([option, value]));
        check(&end, 64, words);
        assert!(!end.stderr.contains("Xk9"), "{end:?}");
    }
    let end = with_redis_url(&server, &quorum, "");
    check(&end, 64, "REDIS_URL contains whitespace");
}

#[test]
fn valid_whitespace_is_accepted_and_is_not_blamed_for_other_errors() {
    let servers = Servers::start(3);
    let server = &servers.0[0];
    let lines = servers.urls().join("\n");
    assert_eq!(with_redis_url(server, &lines, "--quorum").code, Some(0));
    let end = with_redis_url(server, &lines, "");
    check(&end, 64, "several URLs need");
    assert!(!end.stderr.contains("line break"), "{end:?}");

    let _: () = server.command(&["CONFIG", "SET", "requirepass", "two words"]);
    let url = format!("redis://:two words@127.0.0.1:{}/", server.port);
    let with_url = |line| end_of(with_lock(server, line).args(["--url", &url]));
    assert_eq!(with_url("job -c true").code, Some(0));
    let end = with_url("--restart-grace 1ms job -c true");
    check(&end, 64, "--restart-grace must");
    assert!(!end.stderr.contains("whitespace"), "{end:?}");
    let encoded = url.replace(' ', "%20");
    assert_eq!(with_redis_url(server, &encoded, "").code, Some(0));
}

#[test]
fn a_quorum_of_one_server_does_not_advise_a_rust_function() {
    let server = Server::start();
    let deployment = server.url().replace("redis://", "redis+quorum://");
    for (url, options) in [(server.url(), "--quorum"), (deployment, "")] {
        let end = with_redis_url(&server, &url, options);
        check(&end, 64, "a redis:// url without --quorum");
        assert!(!end.stderr.contains("Locker"), "{end:?}");
    }
}

#[test]
fn an_invalid_ttl_is_reported_with_the_name_of_the_option() {
    let server = Server::start();
    for (options, words) in [
        ("--ttl 1ms", "--ttl must be at least"),
        ("--ttl 99999d", "--ttl must be at most"),
        ("--ttl 2m --restart-grace 1m", "--ttl is 120s"),
    ] {
        check(&run(&server, &format!("{options} job"), "true"), 64, words);
    }
}

#[test]
fn warnings_mention_options_rather_than_builder_methods() {
    let servers = Servers::start(3);
    let _: () = ask(&servers.0[0], "ACL SETUSER default -info");
    // The other two servers are in their grace period, so the run keeps waiting.
    let line = format!("exec {PROGRAM} -v --quorum --restart-grace 1h job -- true 2>&1");
    let mut command = shell(&servers.0[0], &line);
    let mut running =
        Running::start(command.env("REDIS_URL", testkit::bare(servers.urls().join(" "))));
    let lines = std::iter::repeat_with(|| running.line());
    let warning = lines
        .take_while(|line| !line.is_empty())
        .find(|line| line.contains("warning: ") && line.contains("needs INFO"))
        .expect("with_lock should warn about the server that refuses INFO");
    assert!(warning.contains("--restart-grace needs"), "{warning}");
}

#[test]
fn tls_advice_applies_to_the_command_line() {
    let server = Server::start();
    let url = server.url().replace("redis://", "rediss://");
    #[cfg(not(feature = "tls"))]
    check(
        &with_redis_url(&server, &url, ""),
        64,
        "reinstall with_lock",
    );
    #[cfg(feature = "tls")]
    {
        let (text, certificate) = (server.folder().join("text"), server.folder().join("pem"));
        let authority = certificates::Authority::new();
        std::fs::write(&text, "some text").unwrap();
        std::fs::write(&certificate, authority.client().certificate_pem()).unwrap();
        let (text, certificate) = (text.display(), certificate.display());
        for options in [
            format!("--tls-ca {text}"),
            format!("--tls-cert {certificate} --tls-key {text}"),
        ] {
            let end = with_redis_url(&server, &url, &options);
            check(&end, 64, "use a file with a line");
            assert!(!end.stderr.contains("not its name"), "{end:?}");
        }
    }
}

#[test]
fn a_refused_login_is_explained_in_sentences() {
    let server = Server::start();
    let _: () = ask(&server, "CONFIG SET requirepass hunter2");
    let with = |password| end_of(with_lock(&server, "job -- true").env("REDIS_PASSWORD", password));
    check(&with(""), 77, "no password was given. Set REDIS_PASSWORD");
    let end = with("hunter2 ");
    check(&end, 77, "is wrong. The server replied \"WRONGPASS ");
    check(
        &end,
        77,
        "\". The password in REDIS_PASSWORD begins or ends",
    );
}

#[test]
fn a_flaw_in_the_password_is_reported_with_kvrocks_wording_too() {
    let servers = Servers::start(3);
    let proxies = Vec::from_iter(servers.0.iter().map(|server| {
        let proxy = Proxy::in_front_of(server.port);
        proxy.answer("HELLO", "ERR Invalid password");
        proxy.answer("AUTH", "ERR Invalid password");
        proxy
    }));
    let urls = Vec::from_iter(proxies.iter().map(Proxy::url));
    for (urls, options) in [(&urls[..1], ""), (&urls[..], "--quorum")] {
        let mut command = with_lock(&servers.0[0], &format!("{options} job -- true"));
        command.env("REDIS_URL", urls.join(" "));
        let end = end_of(command.env("REDIS_PASSWORD", "hunter2 "));
        check(&end, 77, "The password in REDIS_PASSWORD begins or ends");
    }
}

#[test]
fn messages_abbreviate_a_long_name_in_the_same_way_as_the_library() {
    let server = Server::start();
    // The tab causes a warning, and the locks make both cuts fall inside a character.
    for name in ["x".repeat(1024), format!("x\t{}x", "🔒".repeat(5000))] {
        let with = |line: &str| {
            let (options, command) = line.split_once(" KEY").unwrap();
            let mut run = with_lock(&server, options);
            end_of(run.arg(&name).args(command.split_whitespace()))
        };
        let invalid = with("--grace 99999d KEY -- true").stderr;
        let (_, message) = invalid.split_once("with_lock: lock ").unwrap();
        let (quoted, _) = message.split_once(": --ttl must").unwrap();
        assert_eq!(quoted.contains(&name), name.len() <= 1024);

        let mut ends = vec![
            with("-v KEY -- true"),
            with("--max-hold 10ms KEY -- sleep 60"),
            with("release --force --holder nobody KEY"),
        ];
        let leftover = "(trap '' TERM; echo ready; exec sleep 6) & wait";
        let mut running = Running::start(with_lock(&server, "-c").args([leftover, &name]));
        assert_eq!(running.line(), "ready");
        running.signal(Signal::TERM);
        ends.push(running.end());
        let _: () = server.command(&["SET", &name, "data"]);
        ends.push(with("release --force KEY"));
        for end in ends {
            assert!(end.stderr.contains("lock \""), "{end:?}");
            for line in end.stderr.lines() {
                assert!(line.contains(quoted), "not abbreviated: {line:.200}");
            }
        }
        let _: () = server.command(&["DEL", &name]);
        let status = with("status --json KEY").stdout;
        assert!(
            status.contains(name.trim_start_matches("x\t")),
            "stdout should keep the name"
        );
    }
}
