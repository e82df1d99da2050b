//! The warnings about replicas that `wait_for_replicas` does not require.

use std::time::{Duration, Instant};

use redlease::Locker;
use testkit::*;

use crate::common::logs;
use crate::common::rules::{KEY, refused, rule, set_acl_rule, url_of_ann};

const CANNOT_WAIT: &str = "event=\"cannot_wait_for_replicas\"";
const NO_REPLICA: &str = "event=\"no_replica\"";

#[tokio::test]
async fn a_user_without_wait_keeps_working_with_one_warning() {
    logs::capture();
    for (missing, warnings) in [("", 0), ("+wait", 1)] {
        let set = Replicated::start(1);
        let master = &set.servers[0];
        set_acl_rule(master, &rule("One server"), missing);
        let locker = Locker::connect(url_of_ann(master)).await.unwrap();
        let count = || logs::count(&format!("127.0.0.1:{}", master.port), CANNOT_WAIT);
        // A replica that has only just connected is not awaited yet.
        let began = Instant::now();
        while count() < warnings && began.elapsed() < DEADLINE {
            locker.mutex(KEY).run(async |_| ()).await.unwrap();
        }
        for _ in 0..10 {
            locker.mutex(KEY).run(async |_| ()).await.unwrap();
        }
        let is_denied = refused(master).iter().any(|(_, command)| command == "wait");
        assert_eq!(is_denied, warnings > 0);
        assert_eq!(count(), warnings);
    }
}

#[tokio::test]
async fn a_user_without_wait_gets_no_warning_if_there_is_no_replica() {
    logs::capture();
    let server = Server::start();
    set_acl_rule(&server, &rule("One server"), "+wait");
    let locker = Locker::connect(url_of_ann(&server)).await.unwrap();
    locker.mutex(KEY).run(async |_| ()).await.unwrap();
    assert_eq!(
        logs::count(&format!("127.0.0.1:{}", server.port), CANNOT_WAIT),
        0
    );
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn a_missing_replica_is_logged_once_after_30_seconds() {
    logs::capture();
    let mut set = Replicated::start(1);
    let name = format!("127.0.0.1:{}", set.servers[0].port);
    let lock = Locker::connect(set.servers[0].url())
        .await
        .unwrap()
        .mutex("k");
    let began = Instant::now();
    set.servers[1].kill();
    while began.elapsed() < Duration::from_secs(36) {
        lock.run(async |_| ()).await.unwrap();
        let is_logged = logs::count(&name, NO_REPLICA) > 0;
        assert!(!is_logged || began.elapsed() >= Duration::from_secs(30));
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let lines = logs::server_lines(&name, NO_REPLICA);
    assert!(
        matches!(&lines[..], [line] if line.contains("replicas=\"gone\"")),
        "{lines:?}"
    );
}
