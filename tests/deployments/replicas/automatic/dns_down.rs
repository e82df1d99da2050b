//! Locks keep working while the witness cannot be reached, if the replica returns or is gone for good.

#![cfg(all(target_os = "linux", target_env = "gnu"))]

use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, fs};

use redlease::{LockGuard, Locker};
use testkit::{DEADLINE, Proxy, shared_library};
use tokio::time::sleep;

use super::LinkedPair;
use crate::common::child::child_process;
use crate::common::waiters::within;
use crate::replicas::failover::{hold, locks};

const CASE: &str = "REDLEASE_DNS_DOWN_CASE";
/// While the file that this variable names exists, a lookup of `localhost` fails after 10 s.
const SWITCH: &str = "REDLEASE_DNS_DOWN";
const RESOLVER: &str = r#"
    #define _GNU_SOURCE
    #include <dlfcn.h>
    #include <stdlib.h>
    #include <string.h>
    #include <unistd.h>
    int getaddrinfo(const char *host, const char *port, const void *hints, void **found) {
        __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
        if (host && !strcmp(host, "localhost") && !access(getenv("REDLEASE_DNS_DOWN"), F_OK)) {
            sleep(10);
            return -3; /* EAI_AGAIN */
        }
        return real(host, port, hints, found);
    }"#;
const TTL: Duration = Duration::from_secs(10);

#[test]
#[ignore = "extended: needs a prompt machine"]
fn p13_a_replica_that_stalls_while_dns_is_down_costs_no_lease() {
    run("stall");
}

#[test]
#[ignore = "extended: long real-time wait"]
fn p13_a_minute_after_the_replica_was_removed_locks_need_no_new_connections() {
    run("removed");
}

fn run(case: &str) {
    let folder = tempfile::tempdir().unwrap();
    let mut child = child_process(module_path!());
    child.env("LD_PRELOAD", shared_library(folder.path(), RESOLVER));
    child.env(SWITCH, folder.path().join("down"));
    child.env(CASE, case).stderr(std::process::Stdio::inherit());
    assert!(child.output().unwrap().status.success());
}

#[tokio::test]
#[ignore = "the main function of a child process"]
async fn child() {
    let (Ok(case), Ok(switch)) = (env::var(CASE), env::var(SWITCH)) else {
        return;
    };
    let pair = LinkedPair::start();
    let address = Proxy::in_front_of(pair.master.port);
    let url = address.url().replace("127.0.0.1", "localhost");
    let locker = Locker::builder().ttl(TTL).connect(url).await.unwrap();
    let guards = hold(&locks(&locker, "held")).await;
    match &*case {
        "stall" => stall(&pair, &locker, switch.as_ref()).await,
        _ => remove_replica(pair, &address, &locker, switch.as_ref(), &guards).await,
    }
}

/// Keeps using a lock for `time`, and returns how long the slowest call took.
async fn slowest_call(locker: &Locker, time: Duration) -> Duration {
    let (end, mut slowest) = (Instant::now() + time, Duration::ZERO);
    while Instant::now() < end {
        let began = Instant::now();
        locker.mutex("k").run(async |_| ()).await.unwrap();
        slowest = slowest.max(began.elapsed());
        sleep(Duration::from_millis(20)).await;
    }
    slowest
}

async fn stall(pair: &LinkedPair, locker: &Locker, switch: &Path) {
    fs::write(switch, "").unwrap();
    pair.link.hold();
    let recover = async {
        sleep(Duration::from_millis(400)).await;
        pair.link.pass();
    };
    let guard = locker.mutex("job").ttl(TTL / 3);
    let (guard, slowest, ()) = tokio::join!(guard.lock(), slowest_call(locker, TTL / 2), recover);
    assert!(slowest < Duration::from_secs(2), "{slowest:?}");
    assert!(!guard.unwrap().is_lost());
}

async fn remove_replica(
    mut pair: LinkedPair,
    address: &Proxy,
    locker: &Locker,
    switch: &Path,
    guards: &[LockGuard],
) {
    pair.replica.kill();
    slowest_call(locker, Duration::from_secs(64)).await;
    let (began, before) = (Instant::now(), address.accepted());
    slowest_call(locker, TTL).await;
    let rate = (address.accepted() - before) as f64 / began.elapsed().as_secs_f64();
    assert!(rate <= 0.5, "{rate} connections a second");

    let mut admin = pair.master.client();
    let mut set_password = |password: &str| {
        let mut config = redis::cmd("CONFIG");
        config.arg(&["SET", "requirepass", password]);
        config.exec(&mut admin).unwrap();
    };
    set_password("new");
    slowest_call(locker, TTL + TTL / 5).await;
    set_password("");
    fs::write(switch, "").unwrap();
    slowest_call(locker, TTL + TTL / 5).await;
    assert!(!guards.iter().any(LockGuard::is_lost));

    // The locker still follows the address.
    fs::remove_file(switch).unwrap();
    let other = testkit::Server::start();
    address.redirect_to(other.port);
    let lost = guards[0].lost().cancelled_owned();
    within(2 * DEADLINE, "the holder leaves the old master", lost).await;
}
