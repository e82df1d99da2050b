//! Deployment URLs, passed as an argument or in the environment.

use testkit::{Cluster, ClusterOptions, MASTER, SentinelOptions, Sentinels, Server, Servers};

use crate::common::{End, end_of, keys_left, with_lock};

/// Returns the hosts and ports of `urls`, separated by commas.
pub(crate) fn hosts(urls: &[String]) -> String {
    let hosts = urls.iter().filter_map(|url| url.split('/').nth(2));
    hosts.collect::<Vec<_>>().join(",")
}

/// Runs with this URL in the environment.
fn run(server: &Server, url: &str, line: &str) -> End {
    end_of(with_lock(server, line).env("REDIS_URL", url))
}

/// Runs a command with the URL in the environment, and then as an argument.
fn assert_runs(server: &Server, url: &str) {
    let spaced = format!("{}\n", url.replace(',', ", "));
    for end in [
        run(server, &spaced, "job -- echo in"),
        run(server, "", &format!("--url {url} job -- echo in")),
    ] {
        let outcome = (end.code, &*end.stdout, &*end.stderr);
        assert_eq!(outcome, (Some(0), "in\n", ""), "{url}");
    }
}

#[test]
fn a_sentinel_url_works_and_takes_the_password_from_the_environment() {
    let set = Sentinels::with(&SentinelOptions {
        replicas: 0,
        sentinels: 1,
        ..SentinelOptions::default()
    });
    let (master, hosts) = (&set.servers[0], hosts(&set.urls()));
    assert_runs(master, &format!("redis+sentinel://{hosts}/{MASTER}"));
    assert!(master.exists("{job}:fence"));

    // Only this user may not lock `other`.
    master.add_user("locks", &[">right", "~job", "~{job}:*", "&*", "+@all"]);
    let code = |credentials: &str, password: &str, key: &str| {
        let line = format!("--url redis+sentinel://{credentials}@{hosts}/{MASTER} {key} -- true");
        end_of(with_lock(master, &line).env("REDIS_PASSWORD", password)).code
    };
    assert_eq!(code("locks", "right", "job"), Some(0));
    assert_eq!(code("locks", "right", "other"), Some(77));
    assert_eq!(code("locks:right", "wrong", "job"), Some(0));
}

#[test]
fn a_cluster_url_works_with_and_without_the_cluster_option() {
    let cluster = Cluster::with(&ClusterOptions {
        replicas: 0,
        ..ClusterOptions::default()
    });
    let url = format!("redis+cluster://{}", hosts(&cluster.urls()));
    assert_runs(&cluster.nodes[0], &url);
    let end = run(&cluster.nodes[0], &url, "--cluster job -- true");
    assert_eq!(end.code, Some(0), "{end:?}");
}

#[test]
fn a_quorum_url_works_and_release_checks_each_server() {
    let servers = Servers::start(3);
    let first = &servers.0[0];
    let url = format!("redis+quorum://{}/0", hosts(&servers.urls()));
    assert_runs(first, &url);
    // This value is not on a majority, so it is only found by checking every server.
    first.command::<()>(&["SET", "data", "of the application"]);
    let end = run(first, &url, "release --force data");
    assert_eq!(end.code, Some(77), "{end:?}");
    assert!(first.exists("data"));
}

#[test]
fn a_url_that_contradicts_the_options_or_is_malformed_is_refused_without_its_password() {
    let server = Server::start();
    let host = hosts(&[server.url()]);
    for (url, options, words) in [
        ("redis+cluster://:Xk9@H", "--quorum", "leave out --quorum"),
        (
            "redis+quorum://:Xk9@H,H,H",
            "--cluster",
            "leave out --cluster",
        ),
        (
            "redis+cluster://:Xk9@H",
            "--sentinel m",
            "leave out --sentinel",
        ),
        (
            "redis+sentinel://:Xk9@H/m",
            "--sentinel m",
            "leave out --sentinel",
        ),
        (
            "redis://H redis+cluster://:Xk9@H",
            "--cluster",
            "the only URL",
        ),
        ("redis://H", "--sentinel redis+sentinel://:Xk9@H/m", "--url"),
        ("redis://:Xk9@H,H", "", "redis+quorum://HOST,HOST,HOST"),
        ("redis+cluster://:Xk9/Xk9@H", "", "%2F"),
        (
            "redis+sentinel://:Xk9@H",
            "",
            "the name of the master is missing",
        ),
        (
            "'redis+cluster://:Xk9@H'",
            "",
            "REDIS_URL has quotes around it",
        ),
    ] {
        let line = format!("{} job -- true", options.replace('H', &host));
        let end = run(&server, &url.replace('H', &host), &line);
        assert_eq!(end.code, Some(64), "{url}: {end:?}");
        assert!(
            end.stderr.contains(words),
            "the error for {url} should contain {words:?}: {end:?}"
        );
        assert!(
            !end.stderr.contains("Xk9"),
            "the error for {url} must not show the password: {end:?}"
        );
    }
    assert_eq!(keys_left(&server), [""; 0]);
}
