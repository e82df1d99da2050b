//! Servers that hide their `run_id` and their uptime, so that a restart can only be suspected.

use std::error::Error as _;
use std::process::Command;
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Lock, Locker};
use testkit::*;
use tokio::time::sleep;

use crate::common::overlaps::{hold, overlaps, rivals};
use crate::common::waiters::{each_kind, within};
use crate::restart_grace::DAY;

const SECOND: Duration = Duration::from_secs(1);
/// A user without `INFO`, and a hosted service.
const WAYS_TO_HIDE: [fn(&Proxy); 2] = [
    |proxy| proxy.answer("INFO", "NOPERM this user has no permissions to run 'info'"),
    |proxy| proxy.replace("INFO", &["ECHO", "redis_version:8.4.0"]),
];

async fn connect(port: u16, hide: fn(&Proxy)) -> (Proxy, Locker) {
    let proxy = Proxy::in_front_of(port);
    hide(&proxy);
    let locker = Locker::builder().ttl(DAY).connect(bare(proxy.url())).await;
    (proxy, locker.unwrap())
}

/// Makes calls that are shorter than a grace period until one succeeds. Only a busy machine may fail them.
async fn assert_no_pause(lock: &Lock) {
    let calls = async {
        while let Err(error) = lock.try_lock_for(SECOND / 2).await {
            let cause = error.source().unwrap().to_string();
            assert!(!cause.contains("restart_grace"), "{cause}");
        }
    };
    within(DEADLINE, "a call succeeds", calls).await;
}

#[tokio::test]
#[ignore = "extended: needs HAProxy"]
async fn p13_calls_are_not_paused_behind_a_proxy_that_closes_idle_connections() {
    let server = Server::start();
    let haproxy = HaProxy::in_front_of(server.port, SECOND);
    let calls = async |hide| {
        let (_proxy, locker) = connect(haproxy.port(), hide).await;
        for _ in 0..2 {
            sleep(2 * SECOND).await;
            assert_no_pause(&locker.mutex(unique_key())).await;
        }
    };
    join_all(WAYS_TO_HIDE.map(calls)).await;
}

#[tokio::test]
async fn p13_calls_are_not_paused_after_a_stall() {
    let server = Server::start();
    for hide in WAYS_TO_HIDE {
        let (proxy, locker) = connect(server.port, hide).await;
        let (lock, connections) = (locker.mutex(unique_key()), proxy.accepted());
        server.freeze();
        while proxy.accepted() == connections {
            lock.try_lock_for(SECOND / 10).await.unwrap_err();
        }
        server.thaw();
        assert_no_pause(&lock).await;
    }
}

#[test]
fn p13_calls_are_not_paused_on_a_runtime_that_only_runs_during_them() {
    let server = Server::start();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().unwrap();
    for hide in WAYS_TO_HIDE {
        let (proxy, locker) = runtime.block_on(connect(server.port, hide));
        proxy.cut();
        runtime.block_on(assert_no_pause(&locker.mutex(unique_key())));
    }
}

#[tokio::test]
async fn p13_try_lock_returns_although_no_connection_outlasts_a_grace_period() {
    let server = Server::start();
    let always_new: fn(&Proxy) = |proxy| proxy.replace("INFO", &["ECHO", "uptime_in_seconds:0"]);
    let call = async |hide| {
        let (proxy, locker) = connect(server.port, hide).await;
        let lock = locker.mutex(unique_key());
        let keep_closing = async {
            loop {
                proxy.cut();
                sleep(SECOND * 9 / 10).await;
            }
        };
        tokio::select! {
            biased;
            () = keep_closing => {}
            guard = within(DEADLINE, "`try_lock` returns", lock.try_lock()) => {
                assert!(guard.unwrap().is_some());
            }
        }
    };
    join_all([WAYS_TO_HIDE[0], WAYS_TO_HIDE[1], always_new].map(call)).await;
}

#[tokio::test]
async fn the_error_says_that_a_restart_is_only_suspected() {
    let server = Server::start();
    for hide in WAYS_TO_HIDE {
        let (proxy, locker) = connect(server.port, hide).await;
        let lock = locker.mutex(unique_key()).outage_limit(SECOND / 2);
        proxy.refuse();
        lock.lock().await.unwrap_err();
        proxy.pass();
        let cause = loop {
            let error = lock.try_lock_for(SECOND / 5).await.unwrap_err();
            let cause = error.source().unwrap().to_string();
            if cause.contains("restart_grace") {
                break cause;
            }
        };
        assert!(cause.starts_with("it may have restarted"), "{cause}");
    }
}

#[tokio::test]
async fn p1_a_failure_to_connect_reveals_a_restart_that_keeps_the_interpreters_address() {
    let wrapper = ["setarch", "-R"];
    let status = Command::new(wrapper[0]).args([wrapper[1], "true"]).status();
    if !status.is_ok_and(|status| status.success()) {
        return report_skip("address randomization cannot be turned off");
    }
    let mut server = Launch::default().wrapped_in(&wrapper).start().unwrap();
    let (link, holder) = connect(server.port, WAYS_TO_HIDE[0]).await;
    let guards = hold(each_kind(&holder)).await;
    let (_proxy, rival) = connect(server.port, WAYS_TO_HIDE[0]).await;
    let interpreter = ["EVAL", "return tostring(redis)", "0"];
    let before: String = server.command(&interpreter);

    link.hold();
    server.kill();
    let lock = rival.mutex("k").outage_limit(SECOND / 2);
    lock.lock().await.unwrap_err();
    server.restart();
    if server.command::<String>(&interpreter) != before {
        return report_skip("address randomization cannot be turned off");
    }
    let reconnect = async {
        sleep(Duration::from_millis(300)).await;
        link.pass();
    };
    let overlaps = overlaps(&guards, rivals(&rival));
    assert_eq!(tokio::join!(overlaps, reconnect).0, 0);
}
