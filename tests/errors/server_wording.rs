//! Redis, Valkey and Kvrocks word their errors differently, but the same mistake has the same
//! result on all of them. `.ci/full` runs these tests on each of these servers.

use redlease::{Error, Locker};
use testkit::{Proxy, Server};

/// Asserts that both connecting and a lazy locker's first call are refused for `reason`.
async fn assert_refused(url: &str, reason: &str) {
    let lazy = Locker::builder().connect_lazily(url).unwrap();
    let connected = Locker::connect(url).await.map(drop);
    let locked = lazy.mutex("k").lock().await.map(drop);
    for outcome in [connected, locked] {
        let error = outcome.expect_err(url);
        assert!(matches!(error, Error::Refused { .. }), "{url}: {error:?}");
        assert!(error.to_string().ends_with(reason), "{url}: {error}");
    }
}

#[tokio::test]
async fn a_wrong_or_missing_password_is_refused() {
    let server = Server::with(&["--requirepass", "hunter2"]);
    for (login, reason) in [
        (":hunter3@", "the user or the password is wrong"),
        ("default:hunter3@", "the user or the password is wrong"),
        ("", "no password was given"),
    ] {
        for query in ["", "?protocol=resp2"] {
            let url = format!("redis://{login}127.0.0.1:{}/{query}", server.port);
            assert_refused(&url, reason).await;
        }
    }
}

#[tokio::test]
async fn a_password_for_a_server_without_one_is_refused() {
    let server = Server::start();
    let url = format!("redis://:hunter2@127.0.0.1:{}/?protocol=resp2", server.port);
    assert_refused(&url, "the user or the password is wrong").await;
}

/// Valkey 9.1 has Lua in a module, which can be left out. This is its reply in that case.
#[tokio::test]
async fn a_server_without_lua_is_refused() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.answer("EVAL", "ERR Could not find scripting engine 'lua'");
    assert_refused(&proxy.url(), "a command is forbidden or missing").await;
}

#[tokio::test]
async fn a_cluster_url_for_a_standalone_server_is_refused() {
    let server = Server::start();
    let url = format!("redis+cluster://127.0.0.1:{}", server.port);
    assert_refused(&url, "the url does not match the server's configuration").await;
}
