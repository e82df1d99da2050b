//! A standby can wait for months, so the connections that it has given up on must not accumulate.

use std::time::Duration;

use redlease::{Lock, Locker};
use testkit::{DEADLINE, Proxy, Server, eventually, until_released};

use crate::common::waiters::{connect, until_none_waits, until_one_waits, within};
use crate::common::watching::DAY;

const STALLS: usize = 5;
/// Two for each locker, and three on which a request of the standby may still run.
const MAX_CONNECTIONS: usize = 7;

/// Returns the number of connections from lockers, each of which subscribes to its own channel.
fn connections(server: &Server) -> usize {
    server.command::<Vec<String>>(&["PUBSUB", "CHANNELS"]).len()
}

/// Holds back the requests on all open connections, and returns how many have been opened so far.
fn stall(proxy: &Proxy) -> usize {
    let opened = proxy.accepted();
    (0..opened).for_each(|number| proxy.hold_connection(number));
    opened
}

fn resume(proxy: &Proxy, opened: usize) {
    (0..opened).for_each(|number| proxy.resume_connection(number));
}

async fn survive_stalls(
    server: &Server,
    kind: fn(&Locker, &'static str) -> Lock,
    stand_by: impl AsyncFnOnce(Lock),
) {
    let leader = kind(&connect(server).await, "k").ttl(DAY);
    let guard = leader.lock().await.unwrap();
    let proxy = Proxy::in_front_of(server.port);
    let builder = Locker::builder().command_timeout(Duration::from_millis(200));
    let builder = builder.ttl(DAY).outage_limit(DAY);
    let standby = builder.connect(proxy.url()).await.unwrap();

    let heartbeat = || server.command::<Vec<String>>(&["HVALS", "{k}:lock-waiters"]);
    let stall_until_reconnected = async || {
        let opened = stall(&proxy);
        eventually("the standby reconnects", || proxy.accepted() > opened).await;
        let before = heartbeat();
        eventually("it sends a heartbeat", || heartbeat() != before).await;
        opened
    };
    let stalls = async {
        until_one_waits(&leader).await;
        for _ in 0..STALLS {
            resume(&proxy, stall_until_reconnected().await);
        }
        let is_bounded = || connections(server) <= MAX_CONNECTIONS && proxy.waiting() == 0;
        eventually("the standby closes its oldest connections", is_bounded).await;
        stall_until_reconnected().await
    };
    let opened = tokio::select! {
        () = stand_by(kind(&standby, "k")) => panic!("P1: the leader still has the lock"),
        opened = stalls => opened,
    };

    // The standby has given up. The heartbeat on the connection that stalled last must still be undone
    // when it finally runs (P10).
    within(
        DEADLINE,
        "the standby leaves the queue",
        until_none_waits(&leader),
    )
    .await;
    guard.unlock().await.unwrap();
    until_released([server], ["k"]).await;
    let scripts = server.calls("evalsha");
    // The releases on the older connections go first, or they could undo the heartbeat by chance.
    resume(&proxy, opened - 1);
    eventually("the older releases are sent", || proxy.waiting() <= 1).await;
    resume(&proxy, opened);
    let has_run = || proxy.waiting() == 0 && server.calls("evalsha") > scripts;
    eventually("the heartbeat runs", has_run).await;
    until_released([server], ["k"]).await;
}

#[tokio::test]
async fn a_standby_keeps_few_of_its_stalled_connections() {
    // Without `HELLO`, the locker opens different connections than this test expects.
    let servers = [(); 3].map(|()| Server::with_command("HELLO"));
    let [Some(one), Some(two), Some(three)] = &servers else {
        return;
    };
    let lock = async |lock: Lock| drop(lock.lock().await.unwrap());
    let campaign = async |lock: Lock| drop(lock.campaign().elected().await.unwrap());
    tokio::join!(
        survive_stalls(one, Locker::mutex, lock),
        survive_stalls(two, Locker::writer, lock),
        survive_stalls(three, Locker::mutex, campaign),
    );
}
