//! How a campaign handles outages, the options of its lock, and the shutdown of its locker.

use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use redlease::{Campaign, Error, InMemory, Locker, blocking};
use testkit::*;
use tokio::time::{Instant, sleep, timeout};

use crate::common::waiters::*;
use crate::common::watching::DAY;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(start_paused = true)]
async fn a_campaign_ignores_the_outage_and_wait_limits() {
    let store = InMemory::new();
    let lock = store.locker().mutex("leader");
    let lock = lock.outage_limit(Duration::ZERO).wait_limit(SECOND);
    let campaign = lock.campaign();
    let first = campaign.elected().await.unwrap();

    store.set_available(false);
    within(
        DEADLINE,
        "the outage ends the term",
        first.ended().cancelled(),
    )
    .await;
    assert!(timeout(HOUR, campaign.elected()).await.is_err());
    assert!(!campaign.is_leader());
    store.set_available(true);
    let second = within(
        2 * SECOND,
        "the campaign is elected again after the outage",
        campaign.elected(),
    )
    .await;
    assert!(second.unwrap().fencing_token() > first.fencing_token());

    store.steal("leader");
    sleep(SECOND).await;
    assert!(timeout(HOUR, campaign.elected()).await.is_err());
    store.remove("leader");
    within(
        SECOND,
        "the campaign is elected once the stolen key is removed",
        campaign.elected(),
    )
    .await
    .unwrap();
}

#[tokio::test(start_paused = true)]
async fn candidates_with_max_hold_take_turns() {
    let store = InMemory::new();
    let candidate = || store.locker().mutex("leader").max_hold(SECOND).campaign();
    let one = candidate();
    one.elected().await.unwrap();
    let other = candidate();
    let began = Instant::now();
    for campaign in [&other, &one, &other] {
        campaign.elected().await.unwrap();
    }
    assert_eq!(began.elapsed().as_secs(), 3);
}

#[tokio::test(start_paused = true)]
async fn very_short_terms_do_not_cause_a_busy_loop() {
    let lock = Locker::in_memory().mutex("leader");
    let campaign = lock.max_hold(Duration::from_millis(1)).campaign();
    let began = Instant::now();
    for _ in 0..11 {
        campaign.elected().await.unwrap().ended().cancelled().await;
    }
    assert!(
        began.elapsed() >= SECOND,
        "the terms should be paced, but took only {:?}",
        began.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn a_term_ends_by_the_clock_before_the_watchdog_has_run() {
    let campaign = Locker::in_memory().mutex("leader").campaign();
    let term = campaign.elected().await.unwrap();
    let ended = term.ended();
    // The first poll advances the clock. The watchdog is a task on this runtime, so it does not
    // run.
    tokio::time::advance(HOUR).now_or_never();
    assert!(!ended.is_cancelled());
    assert!(!campaign.is_leader() && term.has_ended());
    assert!(campaign.elected().now_or_never().is_none());
}

#[tokio::test]
async fn a_campaign_waits_for_a_server_that_starts_later() {
    let mut server = Server::start();
    server.kill();
    let locker = Locker::builder().connect_lazily(server.url()).unwrap();
    let lock = locker.mutex(unique_key()).outage_limit(Duration::ZERO);
    let campaign = lock.campaign();
    assert!(timeout(SECOND / 5, campaign.elected()).await.is_err());
    server.restart();
    within(DEADLINE, "the campaign is elected", campaign.elected())
        .await
        .unwrap();
}

/// This lets a program exit right after the drop.
#[test]
fn dropping_a_campaign_as_the_last_handle_waits_for_redis() {
    let server = Server::start();
    let key = unique_key();
    let candidate = || {
        let builder = blocking::Locker::builder().flush_timeout(DEADLINE);
        let locker = builder.connect(server.url()).unwrap();
        locker.mutex(&key).ttl(DAY).campaign()
    };
    let leader = candidate();
    leader.elected().unwrap();
    let follower = candidate();
    eventually_blocking("the follower is in the queue", || {
        queued(&server, &key) == 1
    });
    drop(follower);
    assert_eq!(queued(&server, &key), 0);
    drop(leader);
    assert!(!server.exists(&key));
    eventually_blocking("both lockers have disconnected", || {
        server
            .info(&["INFO", "clients"], "connected_clients")
            .unwrap()
            == "1"
    });
}

#[test]
fn a_campaign_is_closed_when_the_runtime_of_its_watchdog_ends() {
    let mut paused = tokio::runtime::Builder::new_current_thread();
    let runtime = paused.enable_all().start_paused(true).build().unwrap();
    let campaign = runtime.block_on(async {
        let campaign = Locker::in_memory().mutex("leader").campaign();
        campaign.elected().await.unwrap();
        campaign
    });
    drop(runtime);
    assert!(!campaign.is_leader());
    let outcome = campaign.elected().now_or_never();
    assert!(matches!(outcome, Some(Err(Error::Closed { .. }))));
}

/// An executor may drop a task when it is woken, which also drops the campaign that the task is
/// waiting on.
#[test]
fn a_waker_may_drop_the_campaign() {
    struct Owner(Mutex<Option<Elected>>);
    type Elected = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;
    impl Wake for Owner {
        fn wake(self: Arc<Self>) {
            drop(self.0.lock().take());
        }
    }

    let lock = blocking::Locker::in_memory().mutex("leader").ttl(DAY);
    let guard = lock.lock().unwrap();
    let campaign = Campaign::from(lock.campaign());
    let mut task: Elected = Box::pin(async move { drop(campaign.elected().await) });
    let owner = Arc::new(Owner(Mutex::new(None)));
    let waker = Waker::from(Arc::clone(&owner));
    assert!(
        task.as_mut()
            .poll(&mut Context::from_waker(&waker))
            .is_pending()
    );
    *owner.0.lock() = Some(task);
    drop(guard);
    eventually_blocking("the campaign is dropped", || owner.0.lock().is_none());
    assert!(lock.try_lock_for(DEADLINE).unwrap().is_some());
}

#[tokio::test]
async fn a_commit_overtaken_by_step_down_fails_with_released() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let builder = Locker::builder().command_timeout(4 * DEADLINE).ttl(DAY);
    let locker = builder.connect(proxy.url()).await.unwrap();
    let campaign = locker.mutex("leader").campaign();
    let term = campaign.elected().await.unwrap();
    let next = connect(&server).await.mutex("leader").campaign();
    until_queued(&server, "leader", 1).await;

    // Stall this runtime's connection. The watchdog releases over a different one.
    proxy.hold_connection(0);
    let mut write = redis::pipe();
    write.set("data", 1);
    let overtake = async {
        eventually("the proxy is holding the commit", || proxy.waiting() == 1).await;
        campaign.step_down();
        next.elected().await.unwrap();
        proxy.resume_connection(0);
    };
    let (committed, ()) = tokio::join!(term.commit::<()>(&write), overtake);
    let Err(redlease::Error::Lost(lost)) = committed else {
        panic!("{committed:?}");
    };
    assert_eq!(lost.reason(), redlease::LostReason::Released);
    assert!(!server.exists("data"));
}
