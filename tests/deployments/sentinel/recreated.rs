//! Sentinels that are replaced by new ones, which count their epochs from zero again.

use std::iter::repeat_n;
use std::slice;
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Builder, Locker};
use testkit::*;
use tokio::time::sleep;

use crate::common::waiters::until_renewed;
use crate::sentinel::manual_failover::until_listening;
use crate::sentinel::shared_address::{
    announce, builder, connect, isolating_master, ports, until_connections, until_found,
};
use crate::sentinel::stale::{locks_on, reconnect, sentinel_of};
use crate::sentinel::uses_master;

const SECOND: Duration = Duration::from_secs(1);

/// Waits until the locker has stopped checking the sentinel. It does that every 2 s, and in some of
/// these tests, a timeout and the backoff can add 5 s.
pub(super) async fn until_checked(link: &Proxy) {
    until_only_pings(link, 8).await;
}

/// Waits until the locker has sent `count` `PING`s since its last new connection. The task that checks
/// the sentinel sends one a second after each reply, so a stall on either side does not count as time.
pub(super) async fn until_only_pings(link: &Proxy, count: usize) {
    let (mut connections, mut pings) = (link.accepted(), link.pings());
    eventually("the locker only sends PINGs", || {
        if link.accepted() != connections {
            (connections, pings) = (link.accepted(), link.pings());
        }
        link.pings() >= pings + count
    })
    .await;
}

pub(super) fn link_to(sentinel: &Server) -> Proxy {
    Proxy::in_front_of(sentinel.port)
}

pub(super) async fn connect_to_listed(links: &[Proxy]) -> Locker {
    let urls = links.iter().map(Proxy::url);
    builder().sentinel(urls, MASTER).await.unwrap()
}

/// Announces a failover in epoch 1. The old master keeps working.
pub(super) async fn assert_first_failover_is_followed(locker: &Locker, sentinels: &[Server]) {
    let new = isolating_master();
    sentinels.iter().for_each(|it| announce(it, &new, 1));
    eventually("the locker has switched", || uses_master(locker, &new)).await;
    assert!(locks_on(locker, &new).await);
}

#[tokio::test]
async fn p1_listed_sentinels_are_followed_if_they_learn_of_the_master_one_at_a_time() {
    let master = isolating_master();
    let mut sentinels = [(); 3].map(|()| sentinel_of(&master, 2));
    let links = sentinels.each_ref().map(link_to);
    let locker = connect_to_listed(&links).await;
    sentinels.iter_mut().for_each(Server::recreate_sentinel);
    join_all(sentinels.iter().map(|it| until_listening(it, 1))).await;

    sentinels[0].monitor(&master);
    until_connections(&links[1], 2).await;
    sentinels[1..].iter().for_each(|it| it.monitor(&master));
    until_checked(&links[2]).await;
    assert_first_failover_is_followed(&locker, &sentinels).await;
}

#[tokio::test]
async fn p1_new_sentinels_are_followed_if_the_inquiry_after_subscribing_hangs() {
    let master = isolating_master();
    let (old, new) = (sentinel_of(&master, 2), sentinel_of(&master, 0));
    let (address, hanging) = (link_to(&old), link_to(&new));
    // This turns off the search, whose connection could otherwise be the one that hangs.
    address.refuse_hello();
    let builder = builder().command_timeout(2 * SECOND);
    let locker = builder.sentinel([address.url()], MASTER).await.unwrap();
    until_listening(&old, 1).await;

    hanging.go_silent_after("get-master-addr-by-name");
    address.redirect_to(hanging.port());
    drop(old);
    until_listening(&new, 1).await;
    address.redirect_to(new.port);
    until_checked(&address).await;
    assert_first_failover_is_followed(&locker, &[new]).await;
}

/// Returns a locker, its address, and an old and a new sentinel. Only the search hears the old one.
async fn with_one_old_peer(builder: Builder, master: &Server) -> (Locker, Proxy, [Server; 2]) {
    let [old, mut new] = [(); 2].map(|()| sentinel_of(master, 2));
    let (locker, address) = connect(builder, slice::from_ref(&new)).await;
    // Leave the ordinary subscription on the new sentinel, and everything else on the old one.
    new.recreate_sentinel();
    until_listening(&new, 1).await;
    address.redirect_to(old.port);
    until_found(slice::from_ref(&old), 1).await;
    until_checked(&address).await;
    new.monitor(master);
    (locker, address, [old, new])
}

#[tokio::test]
async fn p1_new_sentinels_are_followed_if_only_the_search_sees_the_last_old_one_go() {
    let master = isolating_master();
    let (locker, address, [old, new]) = with_one_old_peer(builder(), &master).await;
    address.redirect_to(new.port);
    drop(old);
    until_checked(&address).await;
    assert_first_failover_is_followed(&locker, &[new]).await;
}

#[tokio::test]
async fn p1_new_sentinels_are_followed_if_the_last_old_one_freezes_while_a_new_one_is_added() {
    let master = isolating_master();
    let builder = builder().command_timeout(2 * SECOND);
    let (locker, address, [old, new]) = with_one_old_peer(builder, &master).await;
    // Each step of adding the new peer is in time, but the old one is late before the last of them.
    let slow = link_to(&new);
    slow.set(Mode::Pass, Mode::Delay(SECOND));
    address.redirect_to(slow.port());
    // This adds a sentinel to the count, so the search resumes.
    announce(&old, &master, 2);
    eventually("the search connects", || slow.accepted() > 0).await;
    old.freeze();
    address.redirect_to(new.port);
    until_found(slice::from_ref(&new), 1).await;
    slow.pass();
    until_checked(&address).await;
    assert_first_failover_is_followed(&locker, &[new]).await;
}

#[tokio::test]
async fn p1_a_missed_failover_is_followed_if_the_inquiry_after_subscribing_fails() {
    let (old, new) = (isolating_master(), isolating_master());
    let sentinels = [(); 2].map(|()| sentinel_of(&old, 0));
    let links = sentinels.each_ref().map(link_to);
    let locker = connect_to_listed(&links).await;
    links[0].refuse();
    until_listening(&sentinels[0], 0).await;
    announce(&sentinels[0], &new, 1);
    links[0].answer("SENTINEL", "ERR not now");
    links[0].pass();
    until_listening(&sentinels[0], 1).await;
    links[0].unblock_command("SENTINEL");
    eventually("the locker has switched", || uses_master(&locker, &new)).await;
}

#[tokio::test]
async fn p1_replacing_listed_sentinels_one_at_a_time_does_not_let_a_stale_one_win() {
    let (old, master) = (isolating_master(), isolating_master());
    let mut sentinels = [(&master, 2), (&master, 2), (&old, 1)].map(|(of, at)| sentinel_of(of, at));
    let links = sentinels.each_ref().map(link_to);
    // Otherwise the stale sentinel could be the only one that replies in time.
    links[2].refuse();
    let locker = connect_to_listed(&links).await;
    links[2].pass();
    let held = locker.mutex(unique_key()).lock().await.unwrap();
    for (sentinel, link) in sentinels[..2].iter_mut().zip(&links) {
        sentinel.recreate_sentinel();
        until_listening(sentinel, 1).await;
        sentinel.monitor(&master);
        until_connections(link, 1).await;
        reconnect(&master).await;
        assert!(locks_on(&locker, &master).await);
    }
    held.unlock().await.unwrap();
}

#[tokio::test]
async fn p1_replacing_one_sentinel_behind_an_address_does_not_let_a_stale_one_win() {
    let (old, master) = (isolating_master(), isolating_master());
    let stale = sentinel_of(&old, 1);
    let mut current = [(); 2].map(|()| sentinel_of(&master, 2));
    // This adds a sentinel to the count, so the search looks for two.
    current.iter().for_each(|it| announce(it, &master, 2));
    let (locker, address) = connect(builder(), &current[..1]).await;
    until_listening(&current[0], 1).await;
    address.redirect_to(current[1].port);
    until_found(&current, 1).await;

    address.redirect_to(current[0].port);
    current[0].recreate_sentinel();
    until_listening(&current[0], 1).await;
    current[0].monitor(&master);
    until_checked(&address).await;
    address.redirect_to(stale.port);
    reconnect(&master).await;
    assert!(locks_on(&locker, &master).await);
}

#[tokio::test]
async fn p1_checking_new_sentinels_behind_one_address_does_not_let_a_stale_one_win() {
    let (earlier, master) = (isolating_master(), isolating_master());
    let stale = sentinel_of(&earlier, 1);
    let (locker, address, [old, new]) = with_one_old_peer(builder(), &master).await;
    address.redirect_to(new.port);
    drop(old);
    until_checked(&address).await;

    address.redirect_to(stale.port);
    reconnect(&master).await;
    assert!(locks_on(&locker, &master).await);
    address.redirect_to(new.port);
    assert_first_failover_is_followed(&locker, &[new]).await;
}

#[tokio::test]
async fn p1_checking_new_listed_sentinels_does_not_let_one_that_was_cut_off_win() {
    let (old, master) = (isolating_master(), isolating_master());
    let mut sentinels = [(&master, 2), (&master, 2), (&old, 1)].map(|(of, at)| sentinel_of(of, at));
    let links = sentinels.each_ref().map(link_to);
    links[2].refuse();
    let locker = connect_to_listed(&links).await;
    let new = &mut sentinels[..2];
    new.iter_mut().for_each(Server::recreate_sentinel);
    join_all(new.iter().map(|it| until_listening(it, 1))).await;
    // Let the inquiries that follow the subscriptions fail.
    until_only_pings(&links[0], 1).await;
    new.iter().for_each(|it| it.monitor(&master));
    until_checked(&links[0]).await;

    // If an inquiry did not wait for this answer, it would adopt the lower epoch and then accept it.
    links[2].pass();
    links[2].set(Mode::Pass, Mode::Delay(SECOND / 10));
    until_listening(&sentinels[2], 1).await;
    until_only_pings(&links[2], 1).await;
    reconnect(&master).await;
    assert!(locks_on(&locker, &master).await);
}

#[tokio::test]
async fn p1_a_failed_epoch_check_does_not_let_a_stale_sentinel_win() {
    let (earlier, master) = (isolating_master(), isolating_master());
    let [new, mut unconfigured] = [(); 2].map(|()| sentinel_of(&master, 0));
    unconfigured.recreate_sentinel();
    let stale = sentinel_of(&earlier, 1);
    let (locker, _address) = after_checks(&new, &unconfigured, &stale).await;
    assert!(uses_master(&locker, &master));
}

#[tokio::test]
async fn p1_an_epoch_check_does_not_return_to_the_epoch_of_an_old_sentinel() {
    let master = isolating_master();
    let (old, new) = (sentinel_of(&master, 2), sentinel_of(&master, 0));
    let (locker, address) = after_checks(&new, &old, &old).await;
    address.redirect_to(new.port);
    assert_first_failover_is_followed(&locker, &[new]).await;
}

/// Returns an idle locker that has had to subscribe to `new` again, and its address. The check that
/// followed has reached `first`, and any further queries have reached `later`.
async fn after_checks(new: &Server, first: &Server, later: &Server) -> (Locker, Proxy) {
    let address = link_to(new);
    // This turns off the search, so that the connections have a known order.
    address.refuse_hello();
    let locker = builder().sentinel([address.url()], MASTER).await.unwrap();
    // This ends just after the timer of the checks has fired, so the next one is not due for 2 s.
    until_only_pings(&address, 2).await;

    // The subscription and its inquiry come first.
    let check = address.accepted() + 2;
    let route = repeat_n(new.port, check).chain([first.port]);
    address.balance(route.chain(repeat_n(later.port, 100)));
    address.cut();
    eventually("the locker checks", || address.accepted() > check).await;
    until_checked(&address).await;
    (locker, address)
}

#[tokio::test]
async fn a_sentinel_that_keeps_disagreeing_causes_fewer_inquiries_but_is_still_checked() {
    let master = isolating_master();
    let sentinels = [2, 2, 0].map(|epoch| sentinel_of(&master, epoch));
    let links = sentinels.each_ref().map(link_to);
    links[2].refuse();
    let _locker = connect_to_listed(&links).await;
    until_listening(&sentinels[0], 1).await;
    let before = links[0].accepted();
    links[2].pass();
    // One inquiry follows the subscription. After five more, the pause is at least 8 s.
    for inquiries in 1..=6 {
        eventually("an inquiry starts", || {
            links[0].accepted() >= before + inquiries
        })
        .await;
    }
    until_only_pings(&links[0], 1).await;

    let (connections, pings) = (links[2].accepted(), links[0].pings());
    links[2].answer("SENTINEL", "ERR not now");
    links[2].cut();
    // The subscription and its inquiry come first.
    eventually("the locker checks", || {
        links[2].accepted() > connections + 2
    })
    .await;
    assert!(
        links[0].pings() < pings + 6,
        "the check must not wait for the pause"
    );
    links[2].unblock_command("SENTINEL");
    until_only_pings(&links[0], 4).await;
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p1_a_failover_by_new_listed_sentinels_gives_no_second_holder() {
    let set = tolerant_sentinels();
    assert_one_holder(&set.urls(), set).await;
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p1_a_failover_by_new_sentinels_behind_one_address_gives_no_second_holder() {
    let set = tolerant_sentinels();
    let address = link_to(&set.sentinels[0]);
    address.balance(ports(&set.sentinels));
    assert_one_holder(&[address.url()], set).await;
}

/// Starts sentinels that do not fail over by themselves when the machine stalls.
fn tolerant_sentinels() -> Sentinels {
    Sentinels::with(&SentinelOptions {
        down_after: DEADLINE,
        ..SentinelOptions::default()
    })
}

/// Replaces all sentinels after two failovers, as an operator does, and fails over again.
async fn assert_one_holder(urls: &[String], mut set: Sentinels) {
    let connect = async || Locker::sentinel(urls, MASTER).await.unwrap();
    let lockers = join_all((0..6).map(|_| connect())).await;
    let mut master = 0;
    for _ in 0..2 {
        master = set.failover(master).await.master;
        set.settled().await;
    }
    let acquire = async |locker: &Locker| {
        let lock = locker.mutex(unique_key()).ttl(2 * DEADLINE);
        lock.renew_every(SECOND).lock().await.unwrap()
    };
    let mut guards = join_all(lockers.iter().map(acquire)).await;
    // Opening the watchdog's connection later would start an inquiry, and hide the fault.
    until_renewed(&guards, 2 * DEADLINE + SECOND).await;

    set.sentinels.iter_mut().for_each(Server::recreate_sentinel);
    sleep(3 * SECOND).await;
    for sentinel in &set.sentinels {
        sentinel.monitor(&set.servers[master]);
    }
    tokio::join!(set.settled(), sleep(10 * SECOND));

    set.replicated().await;
    set.failover(master).await;
    guards.extend(join_all(lockers.iter().map(acquire)).await);
    let (rival, mut held_twice) = (connect().await, 0);
    for guard in &guards {
        let second = rival.mutex(guard.key()).try_lock().await.unwrap();
        held_twice += usize::from(second.is_some() && !guard.is_lost());
    }
    set.settled().await;
    let unlocked = join_all(guards.into_iter().map(|guard| guard.unlock())).await;
    let errors = Vec::from_iter(unlocked.into_iter().filter_map(Result::err));
    assert_eq!(held_twice, 0);
    assert!(errors.is_empty(), "{errors:?}");
}
