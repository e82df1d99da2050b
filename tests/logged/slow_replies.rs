//! The log output while leases survive replies that are slower than `command_timeout`.

use std::time::Duration;

use redlease::Locker;
use testkit::*;

use crate::common::logs;
use crate::common::stores::without_failovers;
use crate::common::waiters::until_renewed;

#[tokio::test]
async fn a_slow_server_is_reported_although_the_lease_is_renewed() {
    logs::capture();
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let (short, ttl) = (Duration::from_millis(200), Duration::from_secs(60));
    let builder = Locker::builder().command_timeout(short).renew_every(short);
    let locker = builder.connect(link.url()).await.unwrap();
    let guard = locker.reader("k").ttl(ttl).lock().await.unwrap();
    link.set(Mode::Pass, Mode::Delay(4 * short));
    until_renewed([&guard], ttl).await;
    logs::until_lines(&["server_silent", &link.server()]).await;
    link.pass();
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p1_a_failover_is_noticed_through_a_sentinel_that_is_too_slow_for_a_round() {
    logs::capture();
    let set = Sentinels::with(&SentinelOptions {
        replicas: 1,
        sentinels: 1,
        ..without_failovers()
    });
    let link = Proxy::in_front_of(set.sentinels[0].port);
    let _locker = Locker::sentinel([link.url()], MASTER).await.unwrap();
    link.set(Mode::Pass, Mode::Delay(Duration::from_secs(6)));
    let old = set.master();
    set.failover(old).await;
    let new = format!("127.0.0.1:{}", set.servers[1 - old].port);
    logs::until_lines(&["master_changed", &new]).await;
}
