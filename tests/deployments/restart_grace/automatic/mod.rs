//! The short grace period of a locker that does not set `restart_grace`.

mod hidden_start;
mod overlaps;

use std::time::{Duration, Instant};

use redlease::{Locker, blocking};
use testkit::{DEADLINE, Proxy, Server, Servers, bare};

use super::YEAR;
use crate::common::waiters::within;

const GRACE: Duration = Duration::from_secs(2);

/// Makes the server report a start of its own, whose `run_id` consists of `digit`.
fn report_start(proxy: &Proxy, digit: char, uptime: u64) {
    let run_id = digit.to_string().repeat(40);
    let info = format!("role:master\r\nrun_id:{run_id}\r\nuptime_in_seconds:{uptime}");
    proxy.replace("INFO", &["ECHO", &info]);
}

/// Runs `connect` with a paused clock that nothing advances, so that it hangs if it waits for anything
/// but the network.
async fn without_waiting<T>(connect: impl Future<Output = T> + Send + 'static) -> T
where
    T: Send + 'static,
{
    tokio::time::pause();
    // A blocking task keeps tokio from advancing the clock by itself.
    let (_keep_paused, paused) = std::sync::mpsc::channel::<()>();
    let timeout = tokio::task::spawn_blocking(move || paused.recv_timeout(DEADLINE));
    let output = tokio::select! {
        output = connect => output,
        _ = timeout => panic!("the locker must not wait for a grace period"),
    };
    tokio::time::resume();
    output
}

async fn assert_no_wait(url: String) {
    without_waiting(async move {
        let locker = Locker::connect(url).await.unwrap();
        assert!(locker.mutex("k").try_lock().await.unwrap().is_some());
    })
    .await;
}

#[tokio::test]
async fn a_process_waits_for_a_new_server_once_and_can_then_lock_immediately() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    // The uptime never changes, so only the process can remember that it has waited.
    report_start(&proxy, 'a', 0);
    let began = Instant::now();
    let url = bare(proxy.url());
    tokio::task::spawn_blocking(|| blocking::Locker::connect(url).unwrap())
        .await
        .unwrap();
    assert!(began.elapsed() >= GRACE);
    assert_no_wait(bare(proxy.url())).await;
}

#[tokio::test]
async fn the_first_call_of_a_lazy_locker_succeeds_on_a_new_server_whatever_its_limit() {
    let server = Server::start();
    let lock = |name| {
        let builder = Locker::builder().command_timeout(DEADLINE);
        builder
            .connect_lazily(bare(server.url()))
            .unwrap()
            .mutex(name)
    };
    let (once, limited) = (lock("once"), lock("limited"));
    let (once, limited) = tokio::join!(once.try_lock(), limited.try_lock_for(GRACE * 3 / 4));
    assert!(once.unwrap().is_some() && limited.unwrap().is_some());
}

#[tokio::test]
async fn there_is_no_wait_for_an_older_server_or_one_that_does_not_report_its_start() {
    let setups: [fn(&Proxy); 4] = [
        |proxy| report_start(proxy, 'a', 15),
        |proxy| report_start(proxy, '0', 15),
        |proxy| proxy.replace("INFO", &["ECHO", &format!("run_id:{}", "a".repeat(40))]),
        |proxy| proxy.answer("INFO", "ERR unknown command 'INFO'"),
    ];
    for set_up in setups {
        let server = Server::start();
        let proxy = Proxy::in_front_of(server.port);
        set_up(&proxy);
        assert_no_wait(bare(proxy.url())).await;
    }
}

#[tokio::test]
async fn a_process_waits_for_a_new_server_without_a_run_id() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    report_start(&proxy, '0', 0);
    let began = Instant::now();
    Locker::connect(bare(proxy.url())).await.unwrap();
    assert!(began.elapsed() >= GRACE);
}

#[tokio::test]
async fn a_quorum_does_not_wait_for_a_minority_that_has_just_started() {
    let servers = Servers::start(3);
    let proxies = [0, 1, 2].map(|number| Proxy::in_front_of(servers.0[number].port));
    for (proxy, (digit, uptime)) in proxies.iter().zip([('a', 0), ('b', YEAR), ('c', YEAR)]) {
        report_start(proxy, digit, uptime);
    }
    let urls = proxies.each_ref().map(|proxy| bare(proxy.url()));
    without_waiting(async move {
        let locker = Locker::quorum(urls).await.unwrap();
        assert!(locker.mutex("k").try_lock().await.unwrap().is_some());
    })
    .await;
}

#[tokio::test]
async fn try_lock_waits_after_a_restart_and_a_surviving_holder_keeps_renewing() {
    let mut server = Server::start();
    let locker = Locker::connect(bare(server.url())).await.unwrap();
    let held = locker.mutex("held").ttl(4 * DEADLINE).lock().await.unwrap();
    server.save();
    let began = Instant::now();
    server.restart();
    held.renew().await.unwrap();
    let lock = locker.mutex("k");
    assert!(
        within(DEADLINE, "`try_lock` returns", lock.try_lock())
            .await
            .unwrap()
            .is_some()
    );
    assert!(began.elapsed() >= GRACE);
    assert!(!held.is_lost());
}
