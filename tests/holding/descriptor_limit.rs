//! A process that has run out of file descriptors gets a temporary error, and can connect as soon
//! as some are free again.

#![cfg(unix)]

use std::env;
use std::fs::File;
use std::iter::from_fn;
use std::process::Command;
use std::time::Duration;

use redlease::{Error, Locker, blocking};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use testkit::{Cluster, DEADLINE, Sentinels, Server, Servers, unique_key};

use crate::common::child::child_process;

/// The number of descriptors that the child leaves free.
const FREE: &str = "REDLEASE_TEST_FREE";
const URL: &str = "REDLEASE_TEST_URL";
/// If this is set, the child calls the async `Locker::connect` instead of the blocking API.
const ASYNC: &str = "REDLEASE_TEST_ASYNC";
/// If this is set, the child uses a `redis::Client` that trusts this CA.
#[cfg(feature = "tls")]
const CLIENT_ROOT: &str = "REDLEASE_TEST_CLIENT_ROOT";

/// Connecting opens fewer descriptors than this.
const ENOUGH: usize = 10;

#[test]
fn connecting_to_a_server_fails_temporarily() {
    let server = Server::start();
    run_out_at_each_step(&server.url(), |child| child.env(ASYNC, "1"));
}

#[test]
fn a_lazy_locker_fails_temporarily() {
    let server = Server::start();
    run_out_at_each_step(&format!("redis://localhost:{}", server.port), |child| child);
}

#[test]
fn a_quorum_fails_temporarily() {
    let servers = Servers::start(3);
    let url = deployment_url("quorum", &servers.urls());
    run_out_at_each_step(&url, |child| child);
}

#[test]
fn a_cluster_fails_temporarily() {
    let cluster = Cluster::three_masters();
    let url = deployment_url("cluster", &cluster.urls());
    run_out_at_each_step(&url, |child| child);
}

#[test]
fn a_sentinel_deployment_fails_temporarily() {
    let sentinels = Sentinels::start();
    let url = deployment_url("sentinel", &sentinels.urls());
    run_out_at_each_step(&format!("{url}/mymaster"), |child| child);
}

/// `tls-webpki-roots` does not read the system's certificates.
#[cfg(all(feature = "tls", not(feature = "tls-webpki-roots")))]
mod system_certificates {
    use certificates::Authority;
    use testkit::Tls;

    use super::*;

    #[test]
    fn reading_none_of_them_fails_temporarily() {
        with_tls_server(|url, authority| {
            run_out_at_each_step(url, |child| {
                let child = child.env("SSL_CERT_FILE", authority.root_file());
                child.env_remove("SSL_CERT_DIR")
            });
        });
    }

    /// Reading a file takes one descriptor, whereas reading the files in a directory takes two.
    #[test]
    fn reading_only_some_of_them_fails_temporarily() {
        with_tls_server(|url, authority| {
            let (unrelated, directory) = (Authority::new(), tempfile::tempdir().unwrap());
            std::fs::write(directory.path().join("root.pem"), authority.root()).unwrap();
            run_out_at_each_step(url, |child| {
                let child = child.env("SSL_CERT_FILE", unrelated.root_file());
                child.env("SSL_CERT_DIR", directory.path())
            });
        });
    }

    /// redis-rs reads the system's certificates even if the client has its own.
    #[test]
    fn a_client_with_its_own_certificates_fails_temporarily() {
        with_tls_server(|url, authority| {
            run_out_at_each_step(url, |child| {
                let child = child.env("SSL_CERT_FILE", authority.root_file());
                let child = child.env_remove("SSL_CERT_DIR");
                child.env(CLIENT_ROOT, authority.root())
            });
        });
    }

    fn with_tls_server(test: impl FnOnce(&str, &Authority)) {
        let authority = Authority::new();
        if let Some(server) = Server::with_tls(Tls::new(&authority, authority.server())) {
            test(
                &format!("rediss://127.0.0.1:{}", server.tls_port()),
                &authority,
            );
        }
    }
}

fn deployment_url(kind: &str, urls: &[String]) -> String {
    let urls: Vec<_> = urls.iter().map(testkit::bare).collect();
    let hosts = urls.iter().map(|url| url.trim_start_matches("redis://"));
    let hosts: Vec<_> = hosts.map(|host| host.trim_end_matches('/')).collect();
    format!("redis+{kind}://{}", hosts.join(","))
}

/// Runs a child for each number of free descriptors, so that each step of connecting fails once.
fn run_out_at_each_step(url: &str, configure: impl Fn(&mut Command) -> &mut Command) {
    let mut child = child_process(module_path!());
    configure(&mut child)
        .env(URL, url)
        .env("RUST_BACKTRACE", "0");
    let failures = (0..ENOUGH).filter_map(|free| {
        let output = child.env(FREE, free.to_string()).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        (!output.status.success()).then(|| format!("with {free} free descriptors: {stderr}"))
    });
    let failures: String = failures.collect();
    assert!(failures.is_empty(), "{failures}");
}

#[test]
#[ignore = "the main function of a child process"]
fn child() {
    let (Ok(url), Ok(free)) = (env::var(URL), env::var(FREE)) else {
        return;
    };
    if env::var_os(ASYNC).is_some() {
        connect_and_retry(&url, free.parse().unwrap());
    } else {
        lock_and_retry(&url, free.parse().unwrap());
    }
}

fn connect_and_retry(url: &str, free: usize) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(async {
        let files = use_up_descriptors(free);
        let outcome = Locker::connect(url).await;
        drop(files);
        assert!(
            free > 0 || outcome.is_err(),
            "connecting should fail if no file descriptor is free"
        );
        if let Err(error) = outcome {
            assert_temporary(&error);
            let message = error.to_string();
            assert!(message.ends_with("no free file descriptors"), "{message}");
        }
        let builder = Locker::builder().command_timeout(DEADLINE);
        builder
            .connect(url)
            .await
            .expect("the retry should succeed");
    });
}

/// The watchdog's runtime is the first one in this process, so tokio also has to create its global
/// state.
fn lock_and_retry(url: &str, free: usize) {
    let files = use_up_descriptors(free);
    let locker = lazy_locker(url).inspect_err(assert_temporary);
    if let Ok(locker) = &locker {
        let lock = locker.mutex(unique_key());
        if let Err(error) = lock.outage_limit(Duration::from_millis(200)).lock() {
            assert_temporary(&error);
        }
    }
    drop(files);
    let locker = locker.or_else(|_| lazy_locker(url)).unwrap();
    let lock = locker.mutex(unique_key()).outage_limit(DEADLINE);
    drop(lock.lock().expect("the retry should succeed"));
}

fn lazy_locker(url: &str) -> Result<blocking::Locker, Error> {
    let builder = blocking::Locker::builder().flush_timeout(Duration::ZERO);
    #[cfg(feature = "tls")]
    if let Ok(root) = env::var(CLIENT_ROOT) {
        let certificates = redis::TlsCertificates {
            client_tls: None,
            root_cert: Some(root.into_bytes()),
        };
        let client = redis::Client::build_with_tls(url, certificates).unwrap();
        return builder.connect_client_lazily(client);
    }
    builder.connect_lazily(url)
}

fn assert_temporary(error: &Error) {
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
}

/// Opens files until only `free` descriptors are left.
fn use_up_descriptors(free: usize) -> Vec<File> {
    let limit = Rlimit {
        current: Some(128),
        ..getrlimit(Resource::Nofile)
    };
    setrlimit(Resource::Nofile, limit).unwrap();
    let mut files: Vec<_> = from_fn(|| File::open("/dev/null").ok()).collect();
    files.truncate(files.len() - free);
    files
}
