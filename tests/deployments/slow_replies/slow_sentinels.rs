//! Sentinel failovers while the holders have a slow link to the sentinels as well as the servers.

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::*;
use crate::common::short_waits::lock_or_give_up;
use crate::common::waiters::within;
use crate::sentinel::manual_failover::{begin_failover, until_listening};
use crate::sentinel::shared_address::until_found;

/// Returns the number of connections that lockers have to a server.
fn locker_connections(server: &Server) -> usize {
    let channels: Vec<String> = server.command(&["PUBSUB", "CHANNELS", "redlease:*"]);
    channels.len()
}

#[tokio::test]
async fn p1_a_subscription_whose_ping_is_late_still_reports_a_failover() {
    let set = sentinels();
    let links = Links::to(&set.servers);
    let [slow, hanging] = [(); 2].map(|()| Proxy::in_front_of(set.sentinels[0].port));
    let sentinel = Proxy::in_front_of(slow.port());
    let builder = links.route(scaled_down());
    let locker = builder.sentinel([sentinel.url()], MASTER).await.unwrap();
    let guard = hold(locker.mutex("k")).await;
    until_listening(&set.sentinels[0], 1).await;

    hanging.hold();
    sentinel.redirect_to(hanging.port());
    slow.set(Mode::Pass, Mode::Delay(ROUND_TRIP));
    eventually("the locker tries to subscribe again", || {
        hanging.accepted() > 0
    })
    .await;
    links.slow_down(ROUND_TRIP);
    until_renewed([&guard], TTL).await;

    set.failover(0).await;
    // Demoting the old master would close its connections too.
    set.cut_off(0);
    let has_left = || locker_connections(&set.servers[0]) == 0;
    eventually("the locker leaves the old master", has_left).await;
}

#[tokio::test]
async fn p1_the_old_master_is_not_used_while_the_rounds_after_a_failover_fail() {
    let set = sentinels();
    let sentinel = Proxy::in_front_of(set.sentinels[0].port);
    let builder = scaled_down().command_timeout(Duration::from_secs(1));
    let locker = builder.sentinel([sentinel.url()], MASTER).await.unwrap();
    let guard = hold(locker.mutex("k")).await;
    until_listening(&set.sentinels[0], 1).await;
    set.replicated().await;

    sentinel.answer("SENTINEL", "BUSY try again later");
    set.failover(0).await;
    set.cut_off(0);
    let has_left = || locker_connections(&set.servers[0]) == 0;
    eventually("the locker leaves the old master", has_left).await;
    let free = locker.mutex("free");
    free.try_lock_for(ROUND_TRIP).await.unwrap_err();

    sentinel.unblock_command("SENTINEL");
    until_renewed([&guard], TTL).await;
    let _free = free.lock().await.unwrap();
    assert!(set.servers[1].exists("free"));
}

#[tokio::test]
async fn a_late_subscription_is_closed_once_a_new_one_works() {
    let set = sentinels();
    let slow = Proxy::in_front_of(set.sentinels[0].port);
    let sentinel = Proxy::in_front_of(slow.port());
    let _locker = Locker::sentinel([sentinel.url()], MASTER).await.unwrap();
    until_listening(&set.sentinels[0], 1).await;
    let subscribers = || set.sentinels[0].command::<String>(&["CLIENT", "LIST", "TYPE", "PUBSUB"]);
    let first = subscribers().split(' ').next().unwrap().to_owned() + " ";

    sentinel.redirect_to(set.sentinels[0].port);
    slow.swallow_replies();
    eventually("only a new subscription is open", || {
        let subscribers = subscribers();
        subscribers.lines().count() == 1 && !subscribers.starts_with(&first)
    })
    .await;
}

/// Holders whose renewals are spread evenly over the renewal interval, behind slow links.
struct SlowHolders {
    guards: Vec<LockGuard>,
    _links: [Links; 2],
    _address: Proxy,
}

impl SlowHolders {
    const COUNT: u32 = 12;

    /// Returns once every lease has been renewed over the slow link. If there are several sentinels,
    /// they share one address.
    async fn start(set: &Sentinels, builder: Builder, ttl: Duration, round_trip: Duration) -> Self {
        let links = [Links::to(&set.servers), Links::to(&set.sentinels)];
        let builder = builder.ttl(ttl).flush_timeout(Duration::ZERO);
        // The first sentinel leads the failover, so give the ordinary subscription to the last.
        let last = set.sentinels.len() - 1;
        let address = Proxy::in_front_of(links[1].proxies[last].port());
        let locker = links[0].route(builder).sentinel([address.url()], MASTER);
        let locker = locker.await.unwrap();
        until_listening(&set.sentinels[last], 1).await;
        if last > 0 {
            address.balance(links[1].proxies.iter().map(Proxy::port));
            until_found(&set.sentinels, 1).await;
        }
        let guards = join_all((0..Self::COUNT).map(async |number| {
            sleep(ttl / 3 * number / Self::COUNT).await;
            hold(locker.mutex(number.to_string())).await
        }))
        .await;
        links.iter().for_each(|links| links.slow_down(round_trip));
        until_renewed(&guards, ttl).await;
        Self {
            guards,
            _links: links,
            _address: address,
        }
    }

    /// Lets a rival with a fast link wait for each lock. Returns how long each holder that overlaps
    /// with the rival keeps working.
    async fn overlaps(&self, set: &Sentinels, ttl: Duration) -> Vec<Duration> {
        let rival = Locker::sentinel(set.urls(), MASTER).await.unwrap();
        let overlaps = join_all(self.guards.iter().map(async |guard| {
            // A holder that reaches the new master keeps its lock.
            let _second = lock_or_give_up(2 * ttl, &rival.mutex(guard.key())).await?;
            let acquired = (!guard.is_lost()).then(Instant::now)?;
            let job = guard.run_until_lost(std::future::pending::<()>());
            within(2 * ttl, "the job is stopped", job)
                .await
                .unwrap_err();
            Some(acquired.elapsed())
        }));
        overlaps.await.into_iter().flatten().collect()
    }
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p1_a_failover_behind_a_slow_link_gives_no_second_holder() {
    assert_no_overlaps(sentinels).await;
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p1_a_failover_behind_a_slow_link_and_one_address_gives_no_second_holder() {
    assert_no_overlaps(|| {
        Sentinels::with(&SentinelOptions {
            replicas: 1,
            ..without_failovers()
        })
    })
    .await;
}

async fn assert_no_overlaps(sentinels: fn() -> Sentinels) {
    let ms = Duration::from_millis;
    // Waiting for a replica doubles the round trips, which the last three leases would not survive.
    let unreplicated = || Locker::builder().wait_for_replicas(0);
    let cases = [
        (Locker::builder(), 1200, 10_000, false),
        (Locker::builder(), 2000, 30_000, false),
        (unreplicated(), 2000, 10_000, false),
        (unreplicated(), 5000, 30_000, false),
        (unreplicated(), 5000, 30_000, true),
    ];
    let cases = cases.map(|(builder, round_trip, ttl, pauses)| {
        (builder, ms(round_trip), ms(ttl), pauses, sentinels())
    });
    let results = join_all(cases.iter().map(
        async |&(ref builder, round_trip, ttl, pauses, ref set)| {
            let holders = SlowHolders::start(set, builder.clone(), ttl, round_trip).await;
            if pauses {
                let () = set.servers[0].command(&["CLIENT", "PAUSE", "5000", "WRITE"]);
            }
            set.failover(0).await;
            (round_trip, pauses, holders.overlaps(set, ttl).await)
        },
    ))
    .await;
    let is_exclusive = results.iter().all(|(.., overlaps)| overlaps.is_empty());
    assert!(
        is_exclusive,
        "no holder may overlap with the rival: {results:?}"
    );
}

#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_an_aborted_failover_of_a_slow_master_loses_no_lease() {
    let set = Sentinels::with(&SentinelOptions {
        sentinels: 1,
        failover_timeout: Duration::from_secs(3),
        ..without_failovers()
    });
    let ttl = Duration::from_secs(10);
    // By default, neither the frozen replicas nor this slow sentinel could confirm a renewal.
    let builder = Locker::builder().wait_for_replicas(0);
    let holders = SlowHolders::start(&set, builder, ttl, Duration::from_secs(2)).await;
    set.servers[1..].iter().for_each(Server::freeze);
    begin_failover(&set).await;
    until_renewed(&holders.guards, 2 * ttl).await;
    let flags: HashMap<String, String> = set.sentinels[0].command(&["SENTINEL", "MASTER", MASTER]);
    assert_eq!(
        flags["flags"], "master",
        "the failover should have been aborted"
    );
}
