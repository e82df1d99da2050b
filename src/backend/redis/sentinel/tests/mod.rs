//! Tests how inquiries and announcements change the known master, and how long finding it takes.

mod example;
mod history;
mod invariants;
mod steps;
mod subject;

use std::sync::atomic::{AtomicU64, Ordering};

use redis::{ConnectionAddr, IntoConnectionInfo};
use tokio::time::timeout_at;

use super::*;
use crate::backend::Grant;
use crate::backend::redis::sentinel::choice::{
    INQUIRIES_FOR_MAJORITY, MAX_FAILOVER, TIME_TO_CATCH_UP, TIME_TO_CONFIRM,
};
use crate::backend::redis::sentinel::epoch::Epoch;
use crate::util::dns::Resolver;

/// Counts how many times the leases have to be verified on a new server.
#[derive(Debug, Default)]
struct ServerChanges(AtomicU64);

impl PushListener for ServerChanges {
    fn changed(&self, _key: &str) {}

    fn pushes_missed(&self, _connection: Option<u64>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn granted(&self, _grant: Grant) {}
}

fn sentinels() -> (Arc<Sentinels>, Arc<Connections>, Arc<ServerChanges>) {
    sentinels_at(&["redis://127.0.0.1/"], Resolver::default())
}

fn sentinels_at(
    urls: &[&str],
    resolver: Resolver,
) -> (Arc<Sentinels>, Arc<Connections>, Arc<ServerChanges>) {
    let parse = |url: &str| Ok(url.into_connection_info().unwrap());
    let deployment = Deployment::new(urls.iter().copied(), "mymaster", parse);
    let options = ConnectOptions::for_tests(Duration::from_secs(1), resolver);
    let server_changes = Arc::new(ServerChanges::default());
    let listener = Arc::clone(&server_changes) as _;
    let deployment = deployment.unwrap();
    let (sentinels, connections) = Sentinels::new(deployment, listener, options);
    (sentinels, connections, server_changes)
}

fn reported(port: u16) -> ReportedMaster {
    let (host, epoch) = ("127.0.0.1".to_owned(), Epoch::Unknown);
    ReportedMaster {
        address: MasterAddress { host, port, epoch },
        votes: 1,
        is_failing_over: false,
        may_be_placeholder: false,
        dns_delay: Duration::ZERO,
    }
}

fn server(port: u16) -> String {
    format!("mymaster at 127.0.0.1:{port}")
}

fn update(sentinels: &Sentinels, inquiry_began: Instant, reported: &ReportedMaster) {
    let reply = sentinels.to_reply(InquiryKind::Ordinary, inquiry_began, reported);
    sentinels.handle(Event::Reply(reply));
}

#[test]
fn only_a_newer_inquiry_with_a_different_master_changes_the_server() {
    let (sentinels, connections, server_changes) = sentinels();
    let start = Instant::now();
    let name = |inquiry, port| {
        update(
            &sentinels,
            start + Duration::from_secs(inquiry),
            &reported(port),
        );
        let server = connections.connector.current_server().to_string();
        (server, server_changes.0.load(Ordering::Relaxed))
    };
    assert_eq!(
        name(1, 1),
        (server(1), 0),
        "the first master must not count as a change"
    );
    assert_eq!(
        name(3, 1),
        (server(1), 0),
        "naming the same master again must not count as a change"
    );
    assert_eq!(
        name(4, 2),
        (server(2), 1),
        "a newer inquiry with another master must change the server"
    );
    assert_eq!(
        name(2, 1),
        (server(2), 1),
        "the result of an older inquiry must be ignored"
    );
}

#[test]
fn an_announced_promotion_counts_until_a_later_inquiry_has_ended() {
    let (sentinels, _connections, server_changes) = sentinels();
    let before = Instant::now() - Duration::from_secs(1);
    update(&sentinels, before, &reported(1));
    sentinels.handle(Event::Promotion { old: &server(1) });
    update(&sentinels, before, &reported(1));
    sentinels.handle(Event::Promotion { old: &server(1) });
    update(&sentinels, before, &reported(1));
    assert!(!sentinels.is_current(&server(1)));
    assert!(sentinels.recently_named().is_none());
    assert_eq!(server_changes.0.load(Ordering::Relaxed), 1);

    update(&sentinels, Instant::now(), &reported(1));
    assert!(sentinels.is_current(&server(1)));
}

#[tokio::test(start_paused = true)]
async fn late_announcements_do_not_count_against_the_new_master() {
    let (sentinels, _connections, server_changes) = sentinels();
    for port in [1, 2, 2] {
        update(&sentinels, Instant::now(), &reported(port));
    }
    sentinels.handle(Event::FailoverBegun { old: &server(1) });
    sentinels.handle(Event::Promotion { old: &server(1) });
    assert!(sentinels.is_current(&server(2)));
    assert_eq!(sentinels.failover_ends_by(), None);
    assert_eq!(server_changes.0.load(Ordering::Relaxed), 1);

    sentinels.handle(Event::FailoverBegun { old: &server(2) });
    assert_eq!(
        sentinels.failover_ends_by(),
        Some(Instant::now() + MAX_FAILOVER)
    );
}

/// Returns sentinels that share an address, and have named the master on port 1 in epoch 0.
fn behind_one_address() -> Arc<Sentinels> {
    let (sentinels, ..) = sentinels();
    sentinels.handle(Event::AddressIsShared);
    inquiry(&sentinels, 1, 0);
    sentinels
}

/// Acts as a peer that says that the master on port 1 was replaced in epoch 1.
fn replaced_according_to_peer(sentinels: &Sentinels) {
    let mut named = sentinels.master_at(&reported(2).address);
    named.epoch = Epoch::Known(1);
    let agreed = &server(1);
    sentinels.handle(Event::PeerDisagrees { agreed, named });
}

fn inquiry(sentinels: &Sentinels, port: u16, epoch: u64) {
    let mut reply = reported(port);
    reply.address.epoch = Epoch::Known(epoch);
    update(sentinels, Instant::now(), &reply);
}

#[tokio::test(start_paused = true)]
async fn p1_behind_one_address_inquiries_are_repeated_before_an_announcement_counts_as_late() {
    let sentinels = behind_one_address();
    sentinels.handle(Event::Promotion { old: &server(1) });
    sleep(TIME_TO_CONFIRM / 2).await;
    inquiry(&sentinels, 1, 0);
    assert!(!sentinels.is_current(&server(1)));
    assert!(sentinels.inquiry_pause().is_some());

    sleep(TIME_TO_CONFIRM / 2).await;
    inquiry(&sentinels, 1, 0);
    assert!(sentinels.is_current(&server(1)));
    assert!(sentinels.inquiry_pause().is_some());
    sleep(TIME_TO_CATCH_UP).await;
    assert_eq!(sentinels.inquiry_pause(), None);
}

#[tokio::test(start_paused = true)]
async fn p13_one_inquiry_settles_a_late_announcement_if_it_is_slow_or_shows_a_failback() {
    for (duration, epoch) in [(TIME_TO_CONFIRM, 0), (TIME_TO_CONFIRM / 10, 2)] {
        let sentinels = behind_one_address();
        sentinels.handle(Event::Promotion { old: &server(1) });
        let (began, mut reply) = (Instant::now(), reported(1));
        reply.address.epoch = Epoch::Known(epoch);
        sleep(duration).await;
        if epoch > 0 {
            // A second subscription to the same sentinel repeats the announcement.
            sentinels.handle(Event::Promotion { old: &server(1) });
        }
        update(&sentinels, began, &reply);
        assert!(sentinels.is_current(&server(1)), "{duration:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn p1_the_old_master_is_no_fallback_while_some_inquiries_name_the_new_one() {
    let sentinels = behind_one_address();
    for _ in 0..3 {
        inquiry(&sentinels, 2, 1);
        sleep(TIME_TO_CATCH_UP).await;
        for _ in 1..INQUIRIES_FOR_MAJORITY {
            inquiry(&sentinels, 1, 0);
            sentinels.on_unavailable(&server(2));
            assert!(sentinels.is_current(&server(2)));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn p1_a_lagging_sentinel_does_not_undo_a_failover_but_reinstalled_ones_do() {
    let sentinels = behind_one_address();
    sentinels.handle(Event::Promotion { old: &server(1) });
    inquiry(&sentinels, 2, 1);
    for expected in [2, 1] {
        sleep(TIME_TO_CATCH_UP / 2).await;
        for _ in 0..INQUIRIES_FOR_MAJORITY {
            inquiry(&sentinels, 1, 0);
        }
        sentinels.on_unavailable(&server(2));
        assert!(sentinels.is_current(&server(expected)));
    }
}

#[tokio::test(start_paused = true)]
async fn p1_a_lagging_sentinel_does_not_undo_a_failover_by_reinstalled_ones() {
    let sentinels = behind_one_address();
    inquiry(&sentinels, 1, 5);
    sentinels.handle(Event::Promotion { old: &server(1) });
    inquiry(&sentinels, 2, 1);
    sentinels.on_unavailable(&server(1));
    for _ in 0..INQUIRIES_FOR_MAJORITY {
        inquiry(&sentinels, 1, 0);
    }
    sentinels.on_unavailable(&server(2));
    assert!(sentinels.is_current(&server(2)));
}

#[tokio::test(start_paused = true)]
async fn p1_inquiries_are_not_repeated_once_the_replies_have_no_epoch() {
    for (before, after) in [(Some(1), 1), (Some(1), 2), (None, 1), (None, 2)] {
        let sentinels = behind_one_address();
        if let Some(port) = before {
            update(&sentinels, Instant::now(), &reported(port));
        }
        sentinels.handle(Event::Promotion { old: &server(1) });
        update(&sentinels, Instant::now(), &reported(after));
        let pause = sentinels.inquiry_pause();
        assert_eq!(pause, None, "{before:?}, {after}");
        assert!(sentinels.recently_named().is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn inquiries_without_an_epoch_are_paced_while_a_peer_blocks_the_master() {
    let sentinels = behind_one_address();
    replaced_according_to_peer(&sentinels);
    update(&sentinels, Instant::now(), &reported(1));
    assert!(!sentinels.is_current(&server(1)));
    assert!(sentinels.inquiry_pause().is_some());
}

#[tokio::test(start_paused = true)]
async fn p1_inquiries_are_only_repeated_in_the_background_if_we_know_an_epoch() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}/", silent.local_addr().unwrap());
    for epoch in [Epoch::Unknown, Epoch::Known(0)] {
        let (sentinels, ..) = sentinels_at(&[&url], Resolver::default());
        sentinels.handle(Event::AddressIsShared);
        let mut reply = reported(1);
        reply.address.epoch = epoch;
        update(&sentinels, Instant::now(), &reply);
        // Skip the actions, which would start the first inquiry.
        let promotion = Event::Promotion { old: &server(1) };
        let _ = sentinels.choice.lock().handle(promotion, Instant::now());
        let end = Instant::now() + TIME_TO_CONFIRM;
        let _ = timeout_at(end, listen::query_on_hints(&sentinels)).await;
        assert_eq!(
            sentinels.first_inquiry_started.initialized(),
            epoch.is_known()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_announced_failback_is_followed_immediately() {
    let sentinels = behind_one_address();
    for (from, to, epoch) in [(1, 2, 1), (2, 1, 2)] {
        sentinels.handle(Event::Promotion { old: &server(from) });
        inquiry(&sentinels, to, epoch);
        assert!(sentinels.is_current(&server(to)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_only_blocks_the_master_until_a_failback_or_until_it_falls_silent() {
    for (time, epoch, is_usable) in [(2, 0, false), (2, 2, true), (3, 0, true)] {
        let sentinels = behind_one_address();
        replaced_according_to_peer(&sentinels);
        sleep(Duration::from_secs(time)).await;
        inquiry(&sentinels, 1, epoch);
        assert_eq!(sentinels.is_current(&server(1)), is_usable);
    }
}

/// The peer may lead the next failover, and no other sentinel would announce its start.
#[tokio::test(start_paused = true)]
async fn p1_we_keep_listening_to_a_peer_that_is_slow_to_hear_of_a_failover() {
    let sentinels = behind_one_address();
    inquiry(&sentinels, 2, 1);
    let is_dropped = || {
        let mut named = sentinels.master_at(&reported(1).address);
        named.epoch = Epoch::Known(0);
        let agreed = &server(1);
        let actions = sentinels.handle(Event::PeerDisagrees { agreed, named });
        actions.contains(&Action::DropPeer)
    };
    assert!(!is_dropped(), "the peer must get time to catch up");
    sleep(TIME_TO_CATCH_UP).await;
    assert!(is_dropped(), "a peer that stays behind must be dropped");
}

#[tokio::test(start_paused = true)]
async fn p13_falling_back_to_a_dead_server_does_not_delay_following_recreated_sentinels() {
    let sentinels = behind_one_address();
    inquiry(&sentinels, 1, 5);
    // A stale sentinel answers first, and its master is gone too.
    inquiry(&sentinels, 2, 4);
    sentinels.on_unavailable(&server(1));
    assert!(sentinels.is_current(&server(2)));

    inquiry(&sentinels, 3, 0);
    sentinels.on_unavailable(&server(2));
    assert!(sentinels.is_current(&server(3)));
}

#[tokio::test(start_paused = true)]
async fn an_announcement_that_no_inquiry_confirms_does_not_flood_the_sentinels() {
    let sentinels = behind_one_address();
    sentinels.handle(Event::Promotion { old: &server(1) });
    let (end, mut inquiries) = (Instant::now() + Duration::from_secs(60), 0);
    while Instant::now() < end {
        sleep(sentinels.inquiry_pause().unwrap()).await;
        inquiries += 1;
    }
    assert!(
        inquiries < 200,
        "{inquiries} inquiries in a minute are too many"
    );
}

/// Returns whether DNS counts as slow after these lookups. Each row has the milliseconds that the
/// names of the master and of two sentinels take.
async fn has_slow_dns_after(rows: &[[u16; 3]]) -> bool {
    let resolver = Resolver::new(|_, port| async move {
        tokio::time::sleep(Duration::from_millis(port.into())).await;
        Ok(vec![([127, 0, 0, 1], port).into()])
    });
    let (_sentinels, connections, _) = sentinels_at(&["redis://a/", "redis://b/"], resolver);
    for row in rows {
        for (lookups, millis) in connections.lookups().zip(row) {
            let (name, address) = ("name".into(), ConnectionAddr::Tcp("name".into(), *millis));
            let lookup = lookups.resolve(&name, &address, Instant::now());
            lookup.await.unwrap();
        }
    }
    connections.has_slow_dns()
}

#[tokio::test(start_paused = true)]
async fn p1_dns_is_slow_if_the_lookups_take_as_long_as_the_timeout_for_connecting() {
    for row in [[4999, 0, 0], [0, 5000, 5000], [3000, 3000, 3000]] {
        assert!(has_slow_dns_after(&[row]).await, "{row:?}");
    }
}

/// With slow DNS, renewals are held back during a failover, which can cost a lease.
#[tokio::test(start_paused = true)]
async fn p13_dns_is_not_slow_if_the_lookups_were_ever_faster() {
    assert!(!has_slow_dns_after(&[[4900, 0, 0]]).await);
    assert!(!has_slow_dns_after(&[[0, 5000, 0]]).await);
    assert!(!has_slow_dns_after(&[[0; 3], [5000; 3]]).await);
    assert!(!has_slow_dns_after(&[[5000; 3], [0; 3]]).await);
}
