//! Unusual or mistaken input in arguments, environment variables, password files and scripts.

use std::fs;

use testkit::{Server, Servers};

use crate::common::{End, ask, end_of, keys_left, run, shell, with_lock, write_script};
use crate::failures::check;

fn server_with_password() -> Server {
    let server = Server::start();
    let _: () = ask(&server, "CONFIG SET requirepass hunter2");
    server
}

fn with_password_file(server: &Server, content: &[u8]) -> End {
    let file = server.folder().join("password");
    fs::write(&file, content).unwrap();
    end_of(with_lock(server, "job -- true").env("REDIS_PASSWORD_FILE", file))
}

#[test]
fn the_options_of_flock_and_durations_with_several_units_are_understood() {
    let server = Server::start();
    let _: () = ask(&server, "SET taken other");
    for options in ["--nonblock", "--nb", "--timeout 0", "--timeout=0sec"] {
        let end = run(&server, &format!("{options} taken"), "true");
        assert_eq!(end.code, Some(75), "{options}: {end:?}");
    }
    let options = "--wait 5min --grace 30sec --max-hold 2H --hold-at-least 1h30m job";
    assert_eq!(run(&server, options, "true").code, Some(0));
    let left: u64 = ask(&server, "TTL job");
    assert!(
        (5_300..=5_400).contains(&left),
        "the key should expire in about 90 minutes, not in {left} s"
    );
    check(&run(&server, "--max-hold 0 job", "true"), 64, "zero");
    let forever = run(&server, "--hold-at-least 99999d job", "true");
    check(&forever, 64, "at most 100 years");
}

#[test]
fn a_password_comes_from_a_file_with_or_without_a_final_line_break() {
    let server = server_with_password();
    for content in ["hunter2", "hunter2\n", "hunter2\r\n", "hunter2\n\n"] {
        let end = with_password_file(&server, content.as_bytes());
        assert_eq!((end.code, &*end.stderr), (Some(0), ""), "{content:?}");
    }
    // An unreadable file is an error, unless `REDIS_PASSWORD` makes it unnecessary.
    let mut command = with_lock(&server, "job -- true");
    command.env("REDIS_PASSWORD_FILE", "/nowhere");
    check(
        &end_of(&mut command),
        64,
        "named by REDIS_PASSWORD_FILE cannot be read",
    );
    assert_eq!(
        end_of(command.env("REDIS_PASSWORD", "hunter2")).code,
        Some(0)
    );
}

#[test]
fn a_password_file_may_have_a_byte_order_mark() {
    let server = server_with_password();
    let text = "\u{feff}hunter2\r\n";
    for content in [
        text.as_bytes().to_vec(),
        text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ] {
        let end = with_password_file(&server, &content);
        assert_eq!((end.code, &*end.stderr), (Some(0), ""), "{content:?}");
    }
}

#[test]
fn a_key_that_is_named_release_runs_its_command_with_a_warning() {
    let server = Server::start();
    for line in ["release", "-n release"] {
        let end = end_of(with_lock(&server, line).args(["--", "echo", "ran"]));
        check(&end, 0, "--key=");
        assert_eq!(end.stdout, "ran\n");
    }
    for name in ["status", "list", "release"] {
        let meant = end_of(&mut with_lock(&server, &format!("--key={name} -- true")));
        assert_eq!((meant.code, &*meant.stderr), (Some(0), ""));
    }
    let end = end_of(&mut with_lock(&server, "release --force -- job"));
    check(&end, 64, "--key=");
}

#[test]
fn any_key_can_be_given_as_an_option() {
    let server = Server::start();
    for key in ["--", "-c", "--help", "status", "a=b c"] {
        let output = |line: &str, option: &str, rest: &[&str]| {
            let mut command = with_lock(&server, line);
            let end = end_of(command.arg(format!("{option}={key}")).args(rest));
            assert_eq!(end.code, Some(0), "{line} {key}: {end:?}");
            end.stdout
        };
        let print_key = ["-c", "printf %s \"$REDLEASE_KEY\""];
        assert_eq!(output("--hold-at-least 1h", "--key", &print_key), key);
        assert!(output("status", "--key", &[]).starts_with("held by "));
        assert!(output("list", "--prefix", &[]).contains(&format!("\n{key} ")));
        assert_eq!(output("release --force", "--key", &[]), "released\n");
    }
    check(
        &run(&server, "--key=a b", "true"),
        64,
        "cannot be used with",
    );
}

#[test]
fn a_malformed_password_file_is_diagnosed() {
    let server = server_with_password();
    for (content, code, words) in [
        (&b"\n"[..], 64, "is empty"),
        (b"\xef\xbb\xbf\r\n", 64, "is empty"),
        (b"h\0u\0", 64, "is not UTF-8"),
        (b"\xff\xfeh\0u", 64, "is not UTF-8"),
        (&[b'x'; 100_000], 64, "too long"),
        (
            b"\"hunter2\"\r\n",
            77,
            "REDIS_PASSWORD_FILE has quotes around it",
        ),
    ] {
        let end = with_password_file(&server, content);
        check(&end, code, words);
        assert!(!end.stderr.contains("hunter2"), "{end:?}");
    }
}

#[test]
fn stray_whitespace_in_a_refused_password_file_is_diagnosed_in_each_deployment() {
    let servers = Servers([(); 3].map(|()| server_with_password()).into());
    let first = &servers.0[0];
    let file = first.folder().join("password");
    for (content, words) in [
        (
            "hunter2  \n",
            "REDIS_PASSWORD_FILE begins or ends with a space",
        ),
        (
            "hunter2\n# of March\n",
            "REDIS_PASSWORD_FILE has a line break",
        ),
    ] {
        fs::write(&file, content).unwrap();
        for (line, urls) in [
            ("job -- true", first.url()),
            ("status job", first.url()),
            ("--cluster job -- true", first.url()),
            ("--quorum job -- true", servers.urls().join(" ")),
            ("release --force --quorum job", servers.urls().join(" ")),
        ] {
            let mut command = with_lock(first, line);
            command.env("REDIS_URL", urls);
            let end = end_of(command.env("REDIS_PASSWORD_FILE", &file));
            check(&end, 77, words);
            assert!(!end.stderr.contains("hunter2"), "{end:?}");
        }
    }
}

#[test]
fn stray_characters_in_a_refused_password_are_diagnosed() {
    let server = server_with_password();
    for (password, words) in [
        (
            "hunter2\r",
            "The password in REDIS_PASSWORD has a line break",
        ),
        (
            "'hunter2'",
            "The password in REDIS_PASSWORD has quotes around it",
        ),
        ("\u{feff}hunter2", "has a byte order mark"),
        ("hunter2 ", "ends with a space"),
    ] {
        for (line, query) in [("job -- true", ""), ("status job", "?protocol=resp2")] {
            let mut command = with_lock(&server, line);
            command.env(
                "REDIS_URL",
                format!("{}{query}", testkit::bare(server.url())),
            );
            let end = end_of(command.env("REDIS_PASSWORD", password));
            check(&end, 77, words);
            assert!(!end.stderr.contains("hunter2"), "{end:?}");
        }
    }
}

#[test]
fn a_password_may_have_quotes_and_is_not_blamed_for_other_refusals() {
    let server = Server::start();
    let _: () = ask(&server, "HSET hash field value");
    let _: () = ask(&server, "CONFIG SET requirepass 'hunter2'");
    let with = |line| end_of(with_lock(&server, line).env("REDIS_PASSWORD", "'hunter2'"));
    assert_eq!(with("job -- true").code, Some(0));
    let end = with("hash -- true");
    check(&end, 77, "a hash");
    assert!(!end.stderr.contains("quotes"), "{end:?}");
}

#[test]
fn stray_characters_in_a_url_are_diagnosed() {
    let server = server_with_password();
    let url = |password: &str| format!("redis://:{password}@127.0.0.1:{}/", server.port);
    let good = url("hunter2");
    let with = |url: &str| end_of(with_lock(&server, "job -- true").env("REDIS_URL", url));
    for (url, code, words) in [
        (format!("\"{good}\""), 64, "REDIS_URL has quotes around it"),
        (
            format!("\u{feff}{good}"),
            64,
            "REDIS_URL has a byte order mark",
        ),
        (url("hunter2\r"), 64, "REDIS_URL has a line break"),
        (
            url("'hunter2'"),
            77,
            "The password in the URL has quotes around it",
        ),
    ] {
        let end = with(&url);
        check(&end, code, words);
        assert!(!end.stderr.contains("hunter2"), "{end:?}");
    }
    assert_eq!(with(&format!("{good}\r\n")).code, Some(0));
    let quoted = run(&server, &format!("--url '{good}' job"), "true");
    check(&quoted, 64, "The URL has quotes around it");
}

#[test]
fn a_key_with_a_control_character_is_warned_about() {
    let server = Server::start();
    for (words, key) in [
        (&["job\x07", "--", "true"][..], "job\\u{7}"),
        (&["status", "job\r"], "job\\r"),
    ] {
        let end = end_of(with_lock(&server, "").args(words));
        check(
            &end,
            0,
            &format!("warning: the key \"{key}\" has a control character"),
        );
    }
}

#[test]
fn a_script_with_a_broken_shebang_is_diagnosed() {
    let server = Server::start();
    let script = server.folder().join("script");
    for (text, words) in [
        ("#!/bin/sh\r\ntrue\r\n", "CRLF"),
        ("#!/usr/bin/env sh\r\ntrue\r\n", "CRLF"),
        (
            "#!/nowhere/python -u\n",
            "its interpreter \"/nowhere/python\" does not exist",
        ),
    ] {
        write_script(&script, text);
        check(
            &end_of(with_lock(&server, "job --").arg(&script)),
            127,
            words,
        );
        let mut by_path = with_lock(&server, "job -- script");
        check(&end_of(by_path.env("PATH", server.folder())), 127, words);
        let by_shell = run(&server, "job", &script);
        assert_eq!(by_shell.code, Some(127));
        assert!(by_shell.stderr.contains(words), "{by_shell:?}");
    }
    assert_eq!(keys_left(&server), [""; 0]);
}

#[test]
fn errors_mention_options_rather_than_rust_functions() {
    let server = Server::start();
    check(
        &run(&server, "--cluster job", "true"),
        77,
        "leave out --cluster",
    );
    let forever = run(&server, "--ttl 99999d job", "true");
    check(&forever, 64, "--ttl must");
    if cfg!(feature = "tls") {
        let url = format!("rediss://127.0.0.1:{}/?ssl_ca_certs=ca.pem", server.port);
        check(
            &run(&server, &format!("-u {url} job"), "true"),
            64,
            "by --tls-ca",
        );
    }
}

#[test]
fn a_broken_script_in_the_path_does_not_hide_a_later_program() {
    let server = Server::start();
    write_script(&server.folder().join("true"), "#!/nowhere/python\n");
    let path = format!("{}:/usr/bin:/bin", server.folder().display());
    let end = end_of(with_lock(&server, "job -- true").env("PATH", path));
    assert_eq!(end.code, Some(0), "{end:?}");
}

#[test]
fn a_secret_in_the_wrong_place_is_not_shown() {
    let server = Server::start();
    let pem = "-----BEGIN PRIVATE KEY-----\nhunter2\n-----END PRIVATE KEY-----";
    let url = format!("redis://:hunter2@127.0.0.1:{}/", server.port);
    let end_with = |line: &str, secret: &str| {
        let words = line.split(' ').map(|word| word.replace("SECRET", secret));
        let end = end_of(with_lock(&server, "").args(words));
        check(&end, 64, "");
        assert!(!end.stderr.contains("hunter2"), "{line}: {end:?}");
        end
    };
    for line in [
        "--tls-cert /dev/null --tls-key SECRET job -- true",
        "--tls-cert /dev/null --tls-key=SECRET job -- true",
        "--tls-cert=SECRET --tls-key /dev/null job -- true",
        "--tls-ca=SECRET job -- true",
        "--wait=SECRET job -- true",
        "--permits=SECRET job -- true",
        "--cluster=SECRET job -- true",
        "--password=SECRET job -- true",
        "job --cluster SECRET -- true",
        "status job SECRET",
    ] {
        for secret in [pem, &url, "hunter2", "--hunter2"] {
            end_with(line, secret);
        }
    }
    end_with("--sentinel=SECRET job -- true", pem);
    check(&end_with("--wiat 1 job -- true", ""), 64, "'--wiat'");
    if cfg!(feature = "tls") {
        for line in ["--tls-ca SECRET job -- true", "--tls-ca=SECRET job -- true"] {
            check(&end_with(line, pem), 64, "the name of a file");
        }
    }
}

#[test]
fn a_key_after_dashes_is_never_executed_by_status_or_list() {
    let server = Server::start();
    let script = server.folder().join("key");
    write_script(&script, "#!/bin/sh\necho executed\n");
    for line in [
        "status -- KEY",
        "list -- KEY",
        "status -v -- KEY",
        "-v status -- KEY",
        "status -- KEY --json",
        "list -- KEY --json",
        "status -- KEY --unknown argument",
        "-n status -- KEY",
        "list -cKEY",
        "-v status -c KEY",
    ] {
        let line = line.replace("KEY", script.to_str().unwrap());
        let end = end_of(&mut with_lock(&server, &line));
        assert_eq!(end.stdout, "", "{line}");
        check(&end, 64, "do not use -- or -c with a subcommand");
    }
    for key in ["release", "--key=status"] {
        let end = end_of(with_lock(&server, key).arg("--").arg(&script));
        assert_eq!((end.code, &*end.stdout), (Some(0), "executed\n"), "{key}");
    }
}

#[test]
fn p1_a_run_refuses_a_key_that_an_env_file_has_damaged() {
    let server = Server::start();
    for (key, flaw) in [
        ("job\r", "has a carriage return"),
        ("job\r:42", "has a carriage return"),
        ("\u{feff}job", "has a byte order mark"),
        ("\"job\"", "has quotes around it"),
        ("'job'", "has quotes around it"),
        ("lock:\"job\"", "has quotes around a part"),
        ("lock:'a:b':42", "has quotes around a part"),
        ("\"o'brien\".lock", "has quotes around a part"),
        ("lock-“job”", "has quotes around a part"),
        ("lock:{\"job\"}", "has quotes around a part"),
        (" job", "has whitespace around it"),
        ("job\t", "has whitespace around it"),
        ("job\n", "has whitespace around it"),
        ("lock:report # nightly", "has a # comment"),
        ("lock:report\t#nightly:42", "has a # comment"),
        ("lock:report # 2 a day", "has a # comment"),
        ("lock:report #", "has a # comment"),
        ("PR #123 # nightly", "has a # comment"),
    ] {
        let option = format!("--key={key}");
        for word in [key, &option] {
            let end = end_of(with_lock(&server, "-n").args([word, "--", "echo", "ran"]));
            assert_eq!(end.stdout, "", "{key:?}");
            check(&end, 64, flaw);
        }
        for subcommand in ["status", "release --force"] {
            let end = end_of(with_lock(&server, subcommand).arg(&option));
            assert_eq!(end.code, Some(0), "{end:?}");
        }
    }
    for key in [
        "nightly job",
        "lock:issue#7",
        "nightly job#7",
        "Episode #12.mkv",
        "PR #123",
        "C# client",
        "o'brien",
        "say \"when\"",
        r#"lock:{"a":"b","c":1}"#,
    ] {
        let end = end_of(with_lock(&server, "-n").args([key, "--", "true"]));
        assert_eq!(end.code, Some(0), "{end:?}");
    }
}

#[test]
fn p1_a_redirection_of_bash_never_runs_the_job_in_the_background() {
    let server = Server::start();
    let is_bash_like = end_of(&mut shell(&server, "echo a &>/dev/null"))
        .stdout
        .is_empty();
    let end_with = |line| {
        let mut command = with_lock(&server, "job -c");
        end_of(command.arg(line).current_dir(server.folder()))
    };
    for line in [
        "echo ran &>log",
        "echo ran&>>log; true",
        "echo \\' &>log",
        "# it's nightly\necho ran &>log",
        "echo \"$(echo ran &>log)\"",
    ] {
        let end = end_with(line);
        if is_bash_like {
            assert_eq!(end.code, Some(0), "{end:?}");
        } else {
            assert_eq!(end.stdout, "", "{line}");
            check(
                &end,
                64,
                ">FILE 2>&1 for &>FILE, and >>FILE 2>&1 for &>>FILE",
            );
        }
    }
    for line in [
        "echo ran >log 2>&1 &",
        "echo '&>' \"&>\" \\&>log # &>",
        "echo \"$(echo \"a&>b\")\"",
        "cat <<END\njob &>log\nEND",
        "true &&>log",
    ] {
        let end = end_with(line);
        assert_eq!((end.code, &*end.stderr), (Some(0), ""), "{line}");
    }
}

#[test]
fn p1_a_shell_that_the_command_names_is_asked_about_its_line() {
    let server = Server::start();
    if end_of(&mut shell(&server, "command -v dash")).code != Some(0) {
        return testkit::report_skip("dash is not installed");
    }
    let link = "for shell in dash bash; do \
                mkdir is_$shell && ln -s \"$(command -v $shell)\" is_$shell/sh; done";
    assert_eq!(end_of(&mut shell(&server, link)).code, Some(0));
    fs::write(server.folder().join("script"), "").unwrap();
    for program in ["ssh", "docker", "podman", "kubectl", "sudo"] {
        write_script(&server.folder().join(program), "#!/bin/sh\n");
    }
    let end_with = |command: &str, line: &str| {
        let mut command = with_lock(&server, &format!("job -- {command}"));
        end_of(command.arg(line).current_dir(server.folder()))
    };
    for command in [
        "dash -c",
        "is_dash/sh -c",
        "is_dash/sh -ec",
        "dash -ce",
        "dash -c -e",
        "dash -e +x -c --",
        "dash -eo nounset -c",
        "dash -co nounset",
        "timeout 1h is_dash/sh -c",
        "timeout -k 5 1h dash -ec",
        "/usr/bin/env dash -c",
        "env SHELL=/bin/sh GIT_SSH=/usr/bin/ssh dash -c",
        "nice -n 19 ionice -c 3 dash -c",
        "ionice -c 3 dash -c",
        "nohup dash -c",
        "stdbuf -oL dash -c",
        "flock file dash -c",
        "setsid -w dash -c",
        "./sudo -u ann dash -c",
    ] {
        let end = end_with(command, "echo ran &>log");
        assert_eq!(end.stdout, "", "{command}");
        check(&end, 64, "sh does not know &>");
    }
    for (command, line) in [
        ("bash -c", "echo ran &>log"),
        ("is_bash/sh -c", "echo ran &>log"),
        ("dash -c", "echo '&>' \"&>\""),
        // These lines are only arguments.
        ("dash -c true", "echo ran &>log"),
        ("dash script -c", "echo ran &>log"),
        ("dash -o noclobber script", "echo ran &>log"),
        ("echo dash -c", "echo ran &>log"),
        ("env bash -c", "echo ran &>log"),
        ("env dash -c", "echo '&>'"),
        ("env is_bash/sh -c true dash -c", "echo ran &>log"),
        // These programs would start another machine's or container's shell.
        ("env ./ssh host dash -c", "echo ran &>log"),
        ("env ./docker exec app dash -c", "echo ran &>log"),
        ("env ./podman exec app dash -c", "echo ran &>log"),
        ("env ./kubectl exec app -- dash -c", "echo ran &>log"),
    ] {
        let end = end_with(command, line);
        assert_eq!((end.code, &*end.stderr), (Some(0), ""), "{command}");
    }
}
