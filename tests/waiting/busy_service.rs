//! A service whose requests keep arriving and timing out gets its turns on real servers.

use std::time::Duration;

use redlease::{Lock, Locker};
use testkit::{DEADLINE, Mode, Proxy, Server, Servers};
use tokio::time::sleep;

use crate::common::load::{Behaviour, Calls, Limit, Load};
use crate::common::stores::hosts;

const LIMIT: Duration = Duration::from_secs(2);
/// The test lasts until a process has had this many turns.
const TURNS: u32 = 10;

/// Runs a service beside four workers that each hold the lock for `work`.
async fn assert_service_gets_turns(
    url: &str,
    lock: fn(&Locker) -> Lock,
    limit: Limit,
    work: Duration,
    turns: u32,
) {
    let builder = || Locker::builder().command_timeout(DEADLINE);
    let new_process = async || lock(&builder().connect(url).await.unwrap());
    let mut load = Load::default();
    for _ in 0..4 {
        load.start(new_process().await, Behaviour::worker(work));
    }
    let calls = Calls::PerSecond(30);
    load.start(new_process().await, Behaviour { calls, limit, work });
    // The backlog takes this long to build up.
    sleep(LIMIT * 3 / 2).await;
    let counts = load.measure(turns).await;
    let service = &counts[4];
    assert!(
        service.gave_up > 0,
        "the service should be overloaded: {counts:?}"
    );
    assert!(
        service.turns >= turns * 2 / 5,
        "P11: the service must get its turns: {counts:?}"
    );
}

const WORK: Duration = Duration::from_millis(60);

#[tokio::test]
async fn p11_a_busy_service_gets_its_turns_on_a_mutex() {
    let server = Server::start();
    assert_service_gets_turns(
        &server.url(),
        |it| it.mutex("k"),
        Limit::Wait(LIMIT),
        WORK,
        TURNS,
    )
    .await;
}

#[tokio::test]
async fn p11_a_busy_service_that_cancels_its_calls_gets_its_turns_as_a_writer() {
    let server = Server::start();
    assert_service_gets_turns(
        &server.url(),
        |it| it.writer("k"),
        Limit::Timeout(LIMIT),
        WORK,
        TURNS,
    )
    .await;
}

#[tokio::test]
async fn p11_a_busy_service_gets_its_turns_on_a_quorum() {
    let servers = Servers::start(3);
    let url = format!("redis+quorum://{}", hosts(&servers.urls()));
    // The order is best effort (P11), and one stall of a server can upset it for several turns.
    assert_service_gets_turns(
        &url,
        |it| it.mutex("k"),
        Limit::TryLockFor(LIMIT),
        WORK,
        3 * TURNS,
    )
    .await;
}

/// Each successor stays behind the other local contender. That must not cost it a round trip, or the
/// place would move back faster than the queue advances.
#[tokio::test]
async fn p11_a_busy_service_gets_its_permits_over_a_slow_link() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.announced_port());
    let one_way = Mode::Delay(Duration::from_millis(10));
    link.set(one_way, one_way);
    assert_service_gets_turns(
        &link.url(),
        |it| it.permit("k", 2),
        Limit::Wait(LIMIT),
        4 * WORK,
        TURNS,
    )
    .await;
}
