//! What is logged about a sentinel that monitors `0.0.0.0`, and has not reached a master there.

use redlease::Locker;
use testkit::*;

use crate::common::logs;

/// Starts a sentinel that never learns its master's run ID, and a link to it.
fn sentinel_of(host: &str, master: &Server) -> (Server, Proxy) {
    let configuration = format!(
        "sentinel monitor {MASTER} {host} {} 2\nsentinel rename-command {MASTER} INFO ECHO\n",
        master.port
    );
    let launch = Launch::with(&["--sentinel"]).configuration(configuration);
    let sentinel = launch.start().unwrap();
    let link = Proxy::in_front_of(sentinel.port);
    (sentinel, link)
}

#[tokio::test]
#[ignore = "extended: waits 12 s for the warning"]
async fn a_lasting_placeholder_is_reported_but_a_local_master_is_not() {
    logs::capture();
    let [master, local_master, mut nowhere] = [(); 3].map(|()| Server::start());
    nowhere.kill();
    let (_local, local) = sentinel_of("0.0.0.0", &local_master);
    let (_working, working) = sentinel_of("127.0.0.1", &master);
    let (sentinel, failing) = sentinel_of("0.0.0.0", &nowhere);
    let connect = async |urls: &[String]| {
        let builder = Locker::builder().command_timeout(DEADLINE);
        builder.sentinel(urls, MASTER).await.unwrap()
    };
    let _lockers = [
        connect(&[local.url()]).await,
        connect(&[working.url(), failing.url()]).await,
    ];

    let lines = |event| logs::server_lines(&failing.server(), event);
    eventually("the locker warns", || !lines("server_failing").is_empty()).await;
    let warning = lines("server_failing").remove(0);
    assert!(warning.contains("placeholder 0.0.0.0"), "{warning}");
    sentinel.command::<()>(&["SENTINEL", "REMOVE", MASTER]);
    sentinel.monitor(&master);
    eventually("the recovery is logged", || {
        !lines("server_recovered").is_empty()
    })
    .await;
    for link in [local, working] {
        assert_eq!(logs::server_lines(&link.server(), "WARN"), [""; 0]);
    }
}
