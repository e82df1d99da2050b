//! A user without `INFO` or channels, on a server that hides the address of its Lua interpreter. That is
//! Redis 8.12, which a proxy imitates.

use std::collections::HashSet;

use redlease::Locker;
use testkit::*;

use super::{
    WITHOUT_CHANNELS, as_ann, assert_a_failover_gives_no_second_holder,
    assert_an_empty_restart_gives_no_second_holder, launch,
};

#[tokio::test]
async fn p1_a_promoted_replica_does_not_vouch_for_the_old_master() {
    assert_a_failover_gives_no_second_holder(WITHOUT_CHANNELS, Proxy::hide_interpreter).await;
}

/// Such a server has no mark until the witness needs one.
#[tokio::test]
async fn p1_nor_does_it_if_info_is_answered_without_a_run_id() {
    assert_a_failover_gives_no_second_holder(WITHOUT_CHANNELS, |address| {
        address.hide_interpreter();
        address.replace("INFO", &["ECHO", "role:master"]);
    })
    .await;
}

#[tokio::test]
async fn p1_an_empty_restart_gives_no_second_holder() {
    let Some(launch) = launch(WITHOUT_CHANNELS) else {
        return;
    };
    assert_an_empty_restart_gives_no_second_holder(launch.start().unwrap(), |link| {
        link.hide_interpreter();
        as_ann(link.url())
    })
    .await;
}

/// Restarts the server once, reconnects several times before and after that, and counts the marks.
async fn marks_in_two_starts(mut server: Server, imitate: fn(&Proxy)) -> usize {
    let address = Proxy::in_front_of(server.port);
    imitate(&address);
    address.record_requests();
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.connect(as_ann(address.url())).await.unwrap();
    let lock = locker.mutex("k");
    let reconnect = async || {
        for _ in 0..4 {
            address.cut();
            lock.run(async |_| ()).await.unwrap();
        }
    };
    reconnect().await;
    server.restart();
    reconnect().await;
    let marks = address.requests_with("-- redlease");
    marks.into_iter().collect::<HashSet<_>>().len()
}

#[tokio::test]
async fn a_locker_leaves_one_mark_for_each_start_however_often_it_reconnects() {
    let Some(launch) = launch(WITHOUT_CHANNELS) else {
        return;
    };
    let server = launch.start().unwrap();
    assert_eq!(
        marks_in_two_starts(server, Proxy::hide_interpreter).await,
        2
    );
}

#[tokio::test]
async fn only_a_server_that_hides_its_interpreter_gets_a_mark() {
    let Some(launch) = launch(WITHOUT_CHANNELS) else {
        return;
    };
    let server = launch.start().unwrap();
    let interpreter: String = server.command(&["EVAL", "return tostring(redis)", "0"]);
    let expected = if interpreter.contains("0x") { 0 } else { 2 };
    assert_eq!(marks_in_two_starts(server, |_| ()).await, expected);
}
