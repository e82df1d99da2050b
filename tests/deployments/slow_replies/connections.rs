//! Patient renewals on connections that are broken, closed or dead.

use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};

use super::*;
use crate::common::waiters::{tracked, within};

#[tokio::test]
async fn p13_a_lease_is_renewed_while_new_connections_are_refused() {
    let server = [Server::start()];
    let links = Links::to(&server);
    let locker = scaled_down().connect(links.proxies[0].url()).await.unwrap();
    let guard = hold(locker.mutex("k")).await;
    let refusing = Proxy::in_front_of(server[0].port);
    refusing.refuse();
    links.slow_down(ROUND_TRIP);
    links.proxies[0].redirect_to(refusing.port());
    for _ in 0..2 {
        until_renewed([&guard], TTL).await;
    }
}

#[tokio::test]
async fn the_patient_renewals_of_many_locks_need_no_connections_of_their_own() {
    let server = [Server::start()];
    let links = Links::to(&server);
    let locker = scaled_down().connect(links.proxies[0].url()).await.unwrap();
    let guards = join_all((0..40).map(|_| hold(locker.mutex(unique_key())))).await;
    let (before, began) = (links.proxies[0].accepted(), Instant::now());
    links.slow_down(ROUND_TRIP);
    until_renewed(&guards, TTL).await;
    let opened = links.proxies[0].accepted() - before;
    // Another attempt to connect starts if one has been hanging for at least 250 ms.
    let limit = 4 * (began.elapsed().as_secs() as usize + 2);
    assert!(opened <= limit, "{opened} connections were opened");
}

#[tokio::test]
async fn p5_a_patient_renewal_is_not_resent_for_a_released_lock() {
    let server = Server::start();
    let withholding = Proxy::in_front_of(server.port);
    let link = Proxy::in_front_of(withholding.port());
    let url = testkit::bare(link.url()) + "?protocol=resp2";
    let locker = scaled_down().connect(url).await.unwrap();
    // The readers usually share a request, whereas the mutex has its own.
    let locks = [locker.mutex("m"), locker.reader("k"), locker.reader("k")];
    for lock in locks.clone() {
        // Load the scripts for releasing.
        hold(lock).await.unlock().await.unwrap();
    }
    let mut released = join_all(locks.map(hold)).await;
    let kept = released.pop().unwrap();
    withhold_replies(&withholding, &server, 2, || ()).await;

    let values = Vec::from_iter(released.iter().map(|guard| guard.value().to_owned()));
    drop(released);
    // The proxy records the requests that it refuses.
    let recording = Proxy::in_front_of(server.port);
    recording.answer("EVAL", "LOADING Redis is loading the dataset in memory");
    recording.set(Mode::Pass, Mode::Delay(ROUND_TRIP));
    link.redirect_to(recording.port());
    link.cut();
    let is_resent = || recording.refused(kept.value()) > 0;
    eventually("the other lock's renewal is resent", is_resent).await;
    // The proxy records a request when it is its turn to be answered.
    sleep(ROUND_TRIP).await;
    for value in values {
        assert_eq!(recording.refused(&value), 0, "{value}");
    }
}

#[tokio::test]
async fn p5_a_patient_renewal_is_not_resent_after_noscript_for_a_released_lock() {
    let server = Server::start();
    let refusing = Proxy::in_front_of(server.port);
    let link = Proxy::in_front_of(refusing.port());
    let url = testkit::bare(link.url()) + "?protocol=resp2";
    let locker = scaled_down().connect(url).await.unwrap();
    // A request only outlives a release if another lease shares it. Leases that were renewed at the
    // same time usually do.
    let mut guards = join_all((0..10).map(|_| hold(locker.reader("k")))).await;
    try_join_all(guards.iter().map(LockGuard::renew))
        .await
        .unwrap();
    link.set(Mode::Pass, Mode::Hold);
    // Redis only sends this error for `EVALSHA`, but those requests look like ordinary renewals.
    refusing.set_filter(|words| {
        let is_patient = words[0] == "EVAL" && words.contains(&&*TTL.as_millis().to_string());
        is_patient.then(|| "NOSCRIPT No matching script".to_owned())
    });
    let is_refused = |guard: &LockGuard| refusing.refused(guard.value()) > 0;
    eventually("a renewal is refused", || guards.iter().any(is_refused)).await;

    let released = guards.remove(guards.iter().position(is_refused).unwrap());
    let value = released.value().to_owned();
    drop(released);
    // A resend tries `EVALSHA` first. This makes it fall back to `EVAL`, which the proxy records.
    let () = server.command(&["SCRIPT", "FLUSH"]);
    let kept = guards.iter().find(|guard| is_refused(guard));
    let kept = kept.unwrap_or(&guards[0]).value();
    let before = refusing.refused(kept);
    // Deliver the error, but keep ordinary renewals from succeeding and ending the patient one.
    link.set(Mode::Pass, Mode::Delay(ROUND_TRIP));
    let is_resent = || refusing.refused(kept) > before;
    eventually("another lock's renewal is resent", is_resent).await;
    assert_eq!(
        refusing.refused(&value),
        1,
        "the released lock must not be renewed again"
    );
}

/// The leases that a connection was tracking are only checked again once it is closed.
#[tokio::test]
async fn p4_a_patient_renewal_does_not_keep_a_replaced_connection_open() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let locker = scaled_down().connect(link.url()).await.unwrap();
    let day = Duration::from_secs(24 * 3600);
    let rarely_renewed = locker.mutex("rare").ttl(day).renew_every(day / 3);
    let before = tracked(&server);
    let guard = rarely_renewed.lock().await.unwrap();
    eventually("the key is tracked", || tracked(&server) > before).await;
    let often_renewed = hold(locker.mutex("often")).await;
    until_renewed([&often_renewed], TTL).await;
    link.blackhole_connections();
    let () = server.command(&["DEL", "rare"]);
    // A patient renewal would time out after 20 s.
    let limit = Duration::from_secs(15);
    within(limit, "the loss is noticed", guard.lost().cancelled()).await;
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p13_a_dead_connection_is_replaced_in_time_for_a_short_lease() {
    let server = Server::start();
    join_all([3, 10].map(async |seconds| {
        let ttl = Duration::from_secs(seconds);
        let link = Proxy::in_front_of(server.port);
        let locker = Locker::connect(link.url()).await.unwrap();
        let guard = hold(locker.mutex(unique_key()).ttl(ttl)).await;
        until_renewed([&guard], ttl).await;
        link.blackhole_connections();
        until_renewed([&guard], ttl).await;
    }))
    .await;
}
