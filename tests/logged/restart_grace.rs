//! The log output for `restart_grace`.

use std::time::{Duration, Instant};

use redlease::Locker;
use testkit::*;

use crate::common::logs;
use crate::common::waiters::until_lost;

const GRACE: &str = "event=\"restart_grace\"";

#[tokio::test]
async fn each_start_of_a_server_is_logged_once() {
    logs::capture();
    let mut server = Server::start();
    let name = format!("127.0.0.1:{}", server.port);
    let builder = Locker::builder().restart_grace(Duration::from_secs(3600));
    let lock = builder
        .connect(bare(server.url()))
        .await
        .unwrap()
        .mutex("k");
    for starts in 1..=2 {
        for _ in 0..3 {
            lock.try_lock().await.unwrap_err();
        }
        eventually(
            "the restart grace period is logged for this start of the server",
            || logs::count(&name, GRACE) >= starts,
        )
        .await;
        assert_eq!(logs::count(&name, GRACE), starts);
        server.restart();
        // This call discovers that the connection is broken.
        lock.holder().await.unwrap();
    }
}

/// `with_lock` takes a lock again if it has seen this event by the time it learns of the loss.
#[tokio::test]
async fn a_new_server_is_reported_once_and_before_it_has_loaded_its_data() {
    logs::capture();
    if !Server::start().can_load_slowly() {
        return;
    }
    for rights in ["", "-@dangerous"] {
        let user = format!("user ann on >pw ~* &* +@all {rights}");
        let slow = "loading-process-events-interval-bytes 1024";
        let launch = Launch::plain(&format!("{user}\n{slow}\nkey-load-delay 20000"));
        let mut server = launch.start().unwrap();
        let script = "for n = 1, 10000 do redis.call('SET', 'data' .. n, n) end";
        server.command::<()>(&["EVAL", script, "0"]);
        server.save();
        let name = format!("127.0.0.1:{}", server.port);
        let locker = Locker::connect(format!("redis://ann:pw@{name}/")).await;
        let lock = locker.unwrap().mutex("k").ttl(4 * DEADLINE);
        let guard = lock.lock().await.unwrap();
        let before = logs::count(&name, GRACE);

        server.restart();
        let is_reported = || logs::count(&name, GRACE) > before;
        eventually("the server is reported while it is loading", is_reported).await;
        assert!(!guard.is_lost());
        let loaded = Instant::now();
        server.command::<()>(&["CONFIG", "SET", "key-load-delay", "0"]);
        until_lost(&guard).await;
        drop(lock.lock().await.unwrap());
        assert!(loaded.elapsed() >= Duration::from_secs(2), "{rights}");
        assert_eq!(logs::count(&name, GRACE), before + 1, "{rights}");
    }
}
