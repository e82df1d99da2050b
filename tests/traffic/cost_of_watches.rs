//! How many commands watches add to the cost of an election.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlease::{Lock, Locker};
use testkit::Server;
use tokio::time::sleep;

use crate::common::waiters::{TTL, connect, until_queued};
use crate::common::watching::until_owner;

/// Returns how many commands the server has run, including those inside scripts, and how many
/// heartbeats it has received. Only heartbeats call `HSET`. Both counts come from the same reply.
fn commands_and_heartbeats(server: &Server) -> (f64, f64) {
    let info: redis::InfoDict = server.command(&["INFO", "all"]);
    let hset: String = info.get("cmdstat_hset").unwrap();
    let heartbeats = hset.split(['=', ',']).nth(1).unwrap().parse().unwrap();
    (info.get("total_commands_processed").unwrap(), heartbeats)
}

/// A follower sends one heartbeat per second. The watches are compared against this nominal rate
/// rather than a measured one, so a slow machine can only reduce their share.
async fn assert_watches_at_most_double_the_commands(kind: fn(&Locker) -> Lock) {
    const FOLLOWERS: u64 = 29;
    let server = Server::start();
    let mut locks = Vec::new();
    for _ in 0..=FOLLOWERS {
        let lock = kind(&connect(&server).await).ttl(TTL);
        locks.push(lock.renew_every(Duration::from_secs(1)));
    }
    let leader = locks[0].clone().owner("leader").campaign();
    let term = leader.elected().await.unwrap();
    let _followers = Vec::from_iter(locks[1..].iter().map(Lock::campaign));
    until_queued(&server, locks[0].key(), FOLLOWERS).await;
    let count = async |seconds| {
        let (began, before) = (Instant::now(), commands_and_heartbeats(&server));
        sleep(Duration::from_secs(seconds)).await;
        let after = commands_and_heartbeats(&server);
        (
            after.0 - before.0,
            after.1 - before.1,
            began.elapsed().as_secs_f64(),
        )
    };
    let (commands, heartbeats, _) = count(2).await;
    let per_heartbeat = commands / heartbeats;

    let mut watches = Vec::from_iter(locks.iter().map(Lock::watch));
    let watches = watches.iter_mut();
    join_all(watches.map(|watch| until_owner(watch, Some("leader")))).await;
    let of_campaigns = FOLLOWERS as f64 * per_heartbeat;
    let mut of_watches = f64::INFINITY;
    // Measure up to three times, because each follower reads the holders once to log its long wait,
    // and that is not part of the cost of its watch.
    for _ in 0..3 {
        if of_watches > of_campaigns {
            let (commands, heartbeats, seconds) = count(3).await;
            of_watches = (commands - heartbeats * per_heartbeat) / seconds;
        }
    }
    assert!(of_watches <= of_campaigns, "{of_watches} > {of_campaigns}");
    assert!(!term.has_ended());
}

#[tokio::test]
async fn watches_at_most_double_the_commands_of_campaigns_for_a_mutex() {
    assert_watches_at_most_double_the_commands(|locker| locker.mutex("leader")).await;
}

#[tokio::test]
async fn watches_at_most_double_the_commands_of_campaigns_for_a_writer() {
    assert_watches_at_most_double_the_commands(|locker| locker.writer("leader")).await;
}
