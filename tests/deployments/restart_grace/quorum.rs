//! `restart_grace` on a quorum.

use std::time::Instant;

use testkit::*;
use tokio::time::sleep;

use super::*;
use crate::common::waiters::*;

#[tokio::test]
async fn p15_the_others_vote_while_a_minority_is_in_its_grace() {
    let servers = Servers::start(3);
    let proxies = [0, 1, 2].map(|number| seemingly_old(&servers.0[number]));
    // One of them keeps the queue.
    for young in &proxies {
        tell_true_uptime(young);
        let connect = async || {
            let locker = with_grace(DAY).quorum(proxies.iter().map(Proxy::url).map(bare));
            locker.await.unwrap()
        };
        let key = unique_key();
        let (ours, theirs) = (connect().await.mutex(&key), connect().await.mutex(&key));
        let guard = ours.try_lock().await.unwrap().unwrap();
        eventually("the key is repaired on every server", || {
            servers.with_key(&key) == 3
        })
        .await;
        assert!(theirs.try_lock().await.unwrap().is_none());
        let waiter = wait_for(&theirs);
        let waits = || servers.0.iter().any(|server| queued(server, &key) == 1);
        eventually("the waiter is in the queue", waits).await;
        guard.unlock().await.unwrap();
        done(waiter).await.unlock().await.unwrap();
        tell_uptime(young, YEAR);
    }
}

#[tokio::test]
async fn p15_a_call_waits_only_until_a_majority_has_left_its_grace() {
    let servers = Servers::start(3);
    let proxies = [0, 1, 2].map(|number| Proxy::in_front_of(servers.0[number].port));
    // Including the margin and the one second of uptime that is not counted, the grace period ends
    // at an uptime of 87,265 s.
    for (proxy, uptime) in proxies.iter().zip([0, 87_262, 87_264]) {
        tell_uptime(proxy, uptime);
    }
    let start = Instant::now();
    let builder = with_grace(DAY).outage_limit(SHORT);
    let locker = builder
        .quorum(proxies.iter().map(Proxy::url).map(bare))
        .await;
    let _guard = done(wait_for(&locker.unwrap().mutex("k"))).await;
    assert!(start.elapsed() >= Duration::from_secs(3));
}

#[tokio::test]
async fn p15_a_call_does_not_poll_the_minority_while_a_majority_is_in_its_grace() {
    let servers = Servers::start(3);
    let old = seemingly_old(&servers.0[2]);
    let urls = [
        bare(servers.0[0].url()),
        bare(servers.0[1].url()),
        bare(old.url()),
    ];
    let locker = with_grace(DAY).quorum(urls).await.unwrap();
    let lock = locker.mutex("k");
    assert!(assert_in_grace(lock.try_lock().await) > 86_400);
    assert_in_grace(lock.try_lock_for(MOMENT).await);
    let waiter = wait_for(&lock);
    let is_quiet = async || {
        let before = scripts(&servers.0[2]);
        sleep(SHORT).await;
        scripts(&servers.0[2]) == before
    };
    within(
        DEADLINE,
        "the waiter stops sending requests to the minority",
        async { while !is_quiet().await {} },
    )
    .await;
    assert!(!waiter.is_finished());
    assert_eq!(
        servers.with_key("k"),
        0,
        "P10: the failed acquire must not leave a key behind"
    );
}

#[tokio::test]
async fn p15_a_recovered_server_completes_a_majority_during_anothers_grace_period() {
    let servers = Servers::start(3);
    let (up, down) = (seemingly_old(&servers.0[1]), seemingly_old(&servers.0[2]));
    down.refuse();
    let urls = [bare(servers.0[0].url()), bare(up.url()), bare(down.url())];
    let lock = with_grace(DAY).quorum(urls).await.unwrap().mutex("k");
    let waiter = wait_for(&lock);
    until_in_grace(&lock).await;
    down.pass();
    let _guard = done(waiter).await;
}

#[tokio::test]
async fn p13_a_majority_that_is_down_is_an_outage_although_the_rest_is_in_its_grace() {
    let mut servers = Servers::start(3);
    let builder = with_grace(DAY).outage_limit(SHORT);
    let lock = builder
        .quorum(servers.urls().iter().map(bare))
        .await
        .unwrap()
        .mutex("k");
    servers.0[1].kill();
    servers.0[2].kill();
    // The error names each server, once the locker has noticed that they are gone.
    let is_outage = |error: Error| format!("{error:?}").contains("NoMajority");
    let noticed = async {
        while !lock.try_lock().await.is_err_and(is_outage) {
            sleep(MOMENT).await;
        }
    };
    within(
        DEADLINE,
        "try_lock reports that there is no majority",
        noticed,
    )
    .await;
}
