//! The log output for `restart_grace`.

use std::time::Duration;

use redlease::Locker;
use testkit::*;

use crate::common::logs;

const GRACE: &str = "redis has just started and grants no locks yet";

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
