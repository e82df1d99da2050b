//! The warnings about replicas that `wait_for_replicas` does not require.

use std::time::{Duration, Instant};

use redlease::Locker;
use testkit::*;

use crate::common::logs;
use crate::common::rules::{KEY, refused, rule, set_acl_rule, url_of_ann};

const CANNOT_WAIT: &str = "event=\"cannot_wait_for_replicas\"";
const NO_REPLICA: &str = "event=\"no_replica\"";
const ENDED: &str = "event=\"no_replica_ended\"";
const LONG_GAP: Duration = Duration::from_secs(30);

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
async fn each_loss_of_the_replica_is_logged_after_30_seconds_and_so_is_its_end() {
    logs::capture();
    let set = Replicated::start(1);
    let (master, replica) = (&set.servers[0], &set.servers[1]);
    let name = format!("127.0.0.1:{}", master.port);
    let lock = Locker::connect(master.url()).await.unwrap().mutex("k");
    let time_until = async |event, count| {
        let began = Instant::now();
        while logs::count(&name, event) < count {
            assert!(began.elapsed() < 2 * LONG_GAP, "{event} should be logged");
            lock.run(async |_| ()).await.unwrap();
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        began.elapsed()
    };
    for episode in 1..=2 {
        replica.promote();
        assert!(time_until(NO_REPLICA, episode).await >= LONG_GAP - Duration::from_secs(1));
        replica.replicate(master);
        time_until(ENDED, episode).await;
    }
    let lines = logs::server_lines(&name, NO_REPLICA);
    assert_eq!((lines.len(), logs::count(&name, ENDED)), (2, 2));
    assert!(lines[0].contains("replicas=\"gone\""), "{lines:?}");
}
