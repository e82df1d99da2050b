//! A campaign recovers from refusals caused by changes to Redis, and a candidate that cannot lead
//! does not block the others.

use std::time::Duration;

use redlease::{Campaign, Error, Locker, Term};
use testkit::*;
use tokio::time::sleep;

use crate::common::rules::url_of_ann;
use crate::common::waiters::*;
use crate::common::watching::DAY;

async fn assert_refused(campaign: &Campaign) {
    let outcome = within(
        DEADLINE,
        "`elected` returns the refusal",
        campaign.elected(),
    )
    .await;
    assert!(matches!(outcome, Err(Error::Refused { .. })), "{outcome:?}");
}

/// Waits for a term without calling `elected`, like a program that only has a readiness check.
async fn leads_by_itself(campaign: &Campaign) -> Term {
    eventually("the campaign leads", || campaign.is_leader()).await;
    campaign.elected().await.unwrap()
}

/// Retries after each refusal, like the example for `Campaign`.
async fn elected_after_refusals(campaign: &Campaign) {
    let elected = async { while let Err(Error::Refused { .. }) = campaign.elected().await {} };
    within(DEADLINE, "the campaign is elected", elected).await;
    assert!(campaign.is_leader());
}

#[tokio::test]
async fn a_refused_campaign_retries_slowly_and_can_be_elected() {
    let server = Server::start();
    server.command::<()>(&["RPUSH", "leader", "data"]);
    let campaign = connect(&server).await.mutex("leader").campaign();
    assert_refused(&campaign).await;
    let (began, before) = (std::time::Instant::now(), scripts(&server));
    for _ in 0..2 {
        assert_refused(&campaign).await;
    }
    let requests = scripts(&server) - before;
    let allowed = 2..=6 * (began.elapsed().as_secs() + 1);
    assert!(
        allowed.contains(&requests),
        "the campaign sent {requests} requests, expected {allowed:?}"
    );

    // The campaign goes back to waiting as a follower. The refusal has cleared, even though it is
    // not the leader.
    let mut replace = redis::pipe();
    replace.atomic().del("leader").set("leader", "another");
    replace.exec(&mut server.client()).unwrap();
    let mut elected = Box::pin(campaign.elected());
    poll_pending(&mut elected);
    until_queued(&server, "leader", 1).await;
    server.command::<()>(&["DEL", "leader"]);
    within(DEADLINE, "the campaign is elected", elected)
        .await
        .unwrap();
}

/// Simulates a program whose task has exited at `elected().await?`, while a readiness check keeps
/// the campaign alive.
#[tokio::test]
async fn a_campaign_pauses_after_returning_a_refusal_until_elected_is_called_again() {
    let server = Server::start();
    server.command::<()>(&["RPUSH", "leader", "data"]);
    let abandoned = connect(&server).await.mutex("leader").campaign();
    assert_refused(&abandoned).await;
    // This campaign has not returned a refusal to any caller, so it keeps retrying on its own.
    let healthy = connect(&server).await.mutex("leader").campaign();
    let before = scripts(&server);
    eventually("the second campaign has been refused", || {
        scripts(&server) > before
    })
    .await;
    server.command::<()>(&["DEL", "leader"]);
    eventually("one of the campaigns leads", || {
        healthy.is_leader() || abandoned.is_leader()
    })
    .await;
    // Twice the longest pause after a refusal.
    sleep(Duration::from_secs(3)).await;
    assert!(!abandoned.is_leader());
    assert_eq!(queued(&server, "leader"), 0);

    healthy.resign().await.unwrap();
    let elected = within(
        DEADLINE,
        "the paused campaign is elected",
        abandoned.elected(),
    )
    .await;
    elected.unwrap();
}

#[tokio::test]
async fn a_campaign_outlasts_a_restart_after_which_its_user_is_created_late() {
    let mut server = Server::start();
    let rights = ["~*", "&*", "+@all"];
    server.add_user("ann", &rights);
    let locker = Locker::connect(url_of_ann(&server)).await.unwrap();
    let lock = locker.mutex("leader").ttl(Duration::from_secs(2));
    let campaign = lock.campaign();
    let first = leads_by_itself(&campaign).await;
    server.kill();
    server.restart();
    within(
        DEADLINE,
        "the restart ends the term",
        first.ended().cancelled(),
    )
    .await;
    assert_refused(&campaign).await;

    server.add_user("ann", &rights);
    elected_after_refusals(&campaign).await;
}

#[tokio::test]
async fn a_campaign_outlasts_sentinels_that_do_not_know_the_master() {
    let set = Sentinels::with(&SentinelOptions {
        replicas: 1,
        sentinels: 1,
        down_after: DEADLINE,
        ..SentinelOptions::default()
    });
    let (sentinel, master) = (&set.sentinels[0], &set.servers[0]);
    let port = master.port.to_string();
    let url = format!("redis+sentinel://127.0.0.1:{}/{MASTER}", sentinel.port);
    sentinel.command::<()>(&["SENTINEL", "REMOVE", MASTER]);
    let locker = Locker::builder().connect_lazily(url).unwrap();
    let campaign = locker.mutex("leader").ttl(DAY).campaign();
    assert_refused(&campaign).await;

    sentinel.command::<()>(&["SENTINEL", "MONITOR", MASTER, "127.0.0.1", &port, "1"]);
    elected_after_refusals(&campaign).await;
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn a_candidate_that_lacks_replicas_leaves_the_lock_to_one_that_does_not() {
    // With this `hz`, `WAIT` times out promptly.
    let mut servers = Replicated::with(2, Launch::with(&["--hz", "100"])).servers;
    servers[2].kill();
    let master = &servers[0];
    let connect = async |replicas| {
        let builder = Locker::builder().wait_for_replicas(replicas).ttl(DAY);
        builder.connect(master.url()).await.unwrap()
    };
    let (strict, modest) = (connect(2).await, connect(1).await);

    let campaigns = each_kind(&strict).map(|lock| lock.campaign());
    let waiter = wait_for(&strict.mutex("job").outage_limit(DAY));
    let keys = [
        "mutex", "reader", "writer", "permits", "first", "second", "job",
    ];
    let all_have = |is_there| keys.iter().all(|key| master.exists(key) == is_there);
    eventually("the keys are set", || all_have(true)).await;
    until_released([master], keys).await;
    // The key never reappears, so no watch reports a leader that is not actually leading.
    let before = master.calls("wait");
    eventually("the candidates have tried again", || {
        assert!(all_have(false));
        master.calls("wait") > before + 4
    })
    .await;

    for lock in each_kind(&modest) {
        let campaign = lock.campaign();
        leads_by_itself(&campaign).await;
        campaign.resign().await.unwrap();
    }
    assert!(!waiter.is_finished() && !campaigns.iter().any(Campaign::is_leader));

    let port = master.port.to_string();
    let replica = ["--replicaof", "127.0.0.1", &port];
    let _replica = Server::with(&replica);
    for campaign in &campaigns {
        leads_by_itself(campaign).await;
    }
    drop(done(waiter).await);
}
