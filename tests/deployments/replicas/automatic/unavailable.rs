//! A master with a replica, but without a usable `INFO` or `WAIT`.

use redlease::Locker;
use testkit::Proxy;

use super::{Pair, use_every_lock};

#[tokio::test]
async fn locks_work_if_info_or_wait_is_refused_or_closes_the_connection() {
    let pair = Pair::start();
    for command in ["INFO", "WAIT"] {
        for error in [
            &format!("ERR unknown command '{command}'"),
            "NOPERM this user has no permissions to run this command",
            "ERR this is not possible here",
            "",
        ] {
            let proxy = Proxy::in_front_of(pair.master.port);
            proxy.answer(command, error);
            let locker = Locker::connect(proxy.url()).await.expect(error);
            use_every_lock(&locker).await;
        }
    }
}

#[tokio::test]
async fn locks_work_if_info_reports_nothing() {
    let pair = Pair::start();
    let proxy = Proxy::in_front_of(pair.master.port);
    proxy.replace("INFO", &["INFO", "nothing"]);
    use_every_lock(&Locker::connect(proxy.url()).await.unwrap()).await;
}

#[tokio::test]
async fn p14_a_temporary_or_unknown_error_from_wait_does_not_end_the_waiting() {
    let pair = Pair::start();
    for error in [
        "BUSY Redis is busy running a script",
        "ERR upstream failure",
    ] {
        let proxy = Proxy::in_front_of(pair.master.port);
        let locker = Locker::connect(proxy.url()).await.unwrap();
        proxy.answer("WAIT", error);
        let lock = locker.mutex("k").outage_limit(std::time::Duration::ZERO);
        crate::replicas::assert_unconfirmed(lock.lock().await);
        proxy.unblock_command("WAIT");
        assert!(super::waits_during(&pair.master, use_every_lock(&locker)).await > 0);
    }
}

#[tokio::test]
async fn p13_a_hosted_service_that_withdraws_info_or_wait_refuses_it_and_is_not_down() {
    let pair = Pair::start();
    for command in ["INFO", "WAIT"] {
        for error in [
            "ERR command is not allowed",
            &format!("ERR Command is not available: '{command}'. See the documentation"),
        ] {
            let proxy = Proxy::in_front_of(pair.master.port);
            let locker = Locker::connect(proxy.url()).await.unwrap();
            proxy.answer(command, error);
            proxy.cut();
            use_every_lock(&locker).await;
        }
    }
}
