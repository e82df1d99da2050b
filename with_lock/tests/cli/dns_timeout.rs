//! DNS lookups that are slow or hang.

#![cfg(all(target_os = "linux", target_env = "gnu"))]

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use testkit::{Cluster, MASTER, SLOW_LOCALHOST, Sentinels, Server, Servers, shared_library};

use crate::common::{PROGRAM, Running, with_lock};
use crate::deployment_urls::hosts;

/// The C library waits this long for the first name server alone.
const RESOLVER: Duration = Duration::from_secs(5);

/// Replaces the C library's lookup function. It reports that it was called, and fails after a
/// minute.
const SILENT: &str = "
    unsigned sleep(unsigned);
    long write(int, const void *, unsigned long);
    int getaddrinfo(const char *host, const char *port, const void *hints, void **found) {
        write(1, \"asked\\n\", 6);
        sleep(60);
        return -3;
    }";

/// Starts a run whose DNS lookup for the server hangs.
fn start_with_hanging_dns(folder: &Path, line: &str) -> Running {
    let server = Server::start();
    let mut command = with_lock(&server, line);
    command.env("REDIS_URL", "redis://redis.invalid/");
    command.env("LD_PRELOAD", shared_library(folder, SILENT));
    let mut running = Running::start(&mut command);
    assert_eq!(running.line(), "asked");
    running
}

#[test]
fn the_wait_limit_applies_while_dns_hangs() {
    let folder = tempfile::tempdir().unwrap();
    let begun = Instant::now();
    let end = start_with_hanging_dns(folder.path(), "--wait 1s job -- true").end();
    assert_eq!(end.code, Some(69), "{end:?}");
    assert!(
        end.stderr.contains("DNS lookup of redis.invalid"),
        "{end:?}"
    );
    assert!(
        begun.elapsed() < RESOLVER,
        "with_lock should exit before DNS times out, but took {:?}",
        begun.elapsed()
    );
}

#[test]
fn a_signal_ends_the_wait_while_dns_hangs() {
    let folder = tempfile::tempdir().unwrap();
    let running = start_with_hanging_dns(folder.path(), "job -- true");
    let begun = Instant::now();
    running.signal(Signal::TERM);
    assert_eq!(running.end().signal, Some(15));
    assert!(
        begun.elapsed() < RESOLVER,
        "with_lock should exit before DNS times out, but took {:?}",
        begun.elapsed()
    );
}

#[test]
fn each_task_works_on_each_deployment_while_dns_is_slow() {
    let folder = tempfile::tempdir().unwrap();
    let library = shared_library(folder.path(), SLOW_LOCALHOST);
    let (servers, set, cluster) = (
        Servers::start(3),
        Sentinels::start(),
        Cluster::three_masters(),
    );
    let urls = [
        servers.0[0].url(),
        format!("redis+quorum://{}/1", hosts(&servers.urls())),
        format!("redis+sentinel://{}/{MASTER}", hosts(&set.urls())),
        format!("redis+cluster://{}", hosts(&cluster.urls())),
    ];
    let mut runs = Vec::new();
    for url in urls.map(|url| url.replace("127.0.0.1", "localhost")) {
        for (line, code) in [
            ("--no-wait job -- true", 0),
            ("status job", 0),
            ("list job", 0),
            ("release --force other", 0),
            // The inner run has to notice the outer one, or it would wait forever.
            (&format!("nested -- {PROGRAM} nested -- true"), 64),
        ] {
            let mut command = with_lock(&servers.0[0], line);
            command.env("REDIS_URL", &url).env("LD_PRELOAD", &library);
            runs.push((Running::start(&mut command), code, format!("{url} {line}")));
        }
    }
    for (running, code, case) in runs {
        let end = running.end();
        assert_eq!(end.code, Some(code), "{case}: {end:?}");
    }
}

#[test]
fn a_forced_release_does_not_wait_for_one_hanging_name_of_a_quorum() {
    let folder = tempfile::tempdir().unwrap();
    let library = shared_library(folder.path(), SILENT);
    let servers = Servers::start(2);
    let urls = format!("redis://redis.invalid/ {}", servers.urls().join(" "));
    // With one copy of the key, the two servers that answer cannot decide who holds the lock.
    for copies in [2, 1] {
        for server in &servers.0[..copies] {
            let _: () = server.command(&["SET", "job", "550e8400-e29b-41d4-a716-446655440000:a"]);
        }
        let mut command = with_lock(&servers.0[0], "release --force --quorum job");
        command.env("REDIS_URL", &urls).env("LD_PRELOAD", &library);
        let begun = Instant::now();
        let end = Running::start(&mut command).end();
        let took = begun.elapsed();
        assert!(
            took < Duration::from_secs(9),
            "with_lock should not wait 10 s for the lookup, but took {took:?}"
        );
        assert_eq!((end.code, servers.with_key("job")), (Some(0), 0), "{end:?}");
    }
}
