//! The helpers that wait for a release must tell a deleted key from an expired one.

use testkit::{Server, eventually, until_all_released, until_released};

/// Returns a server with the key `k`, which does not expire during a test.
fn server_with_key() -> Server {
    let server = Server::start();
    server.command::<()>(&["SET", "k", "v", "EX", "600"]);
    server
}

/// Runs a command once the helper under test has seen the key.
async fn after_first_poll(server: &Server, command: &[&str]) {
    eventually("the TTL has been read", || server.calls("pttl") > 0).await;
    server.command::<()>(command);
}

#[tokio::test]
async fn a_deleted_key_counts_as_released() {
    let server = server_with_key();
    let wait = async {
        until_released([&server], ["missing", "k"]).await;
        assert!(!server.exists("k"));
    };
    tokio::join!(biased; wait, after_first_poll(&server, &["DEL", "k"]));
}

#[tokio::test]
#[should_panic = "k should have been released, but remained until it expired"]
async fn an_expired_key_does_not_count_as_released() {
    let server = server_with_key();
    let expire = after_first_poll(&server, &["EXPIRE", "k", "2"]);
    tokio::join!(until_released([&server], ["k"]), expire);
}

#[tokio::test]
#[should_panic = "k should have been released, but remained until it expired"]
async fn an_expired_key_is_noticed_among_all_keys() {
    let server = server_with_key();
    let expire = after_first_poll(&server, &["EXPIRE", "k", "2"]);
    tokio::join!(until_all_released(&server, |_| true), expire);
}
