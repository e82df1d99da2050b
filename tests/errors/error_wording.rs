//! The wording of our errors, and how we interpret errors from servers other than Redis.

use redlease::{Error, Locker};
use testkit::*;

use crate::common::rules::refusal_cause;

/// Asserts that the error's own message ends with `reason`, and shows neither its source nor a
/// password.
fn assert_names(error: &Error, reason: &str) {
    let message = error.to_string();
    let end = format!("refuses the request: {reason}");
    assert!(message.ends_with(&end), "{message} ({error:?})");
    assert!(
        !message.contains(&refusal_cause(error)),
        "the message must not repeat its source: {message}"
    );
    let printed = format!("{message} {error:?}");
    assert!(!printed.contains("hunter"), "{printed}");
}

async fn refusal_at(url: String, key: &str) -> Error {
    let locker = Locker::builder().connect_lazily(&url).unwrap();
    locker.mutex(key).try_lock().await.expect_err(&url)
}

const WRONG_PASSWORD: &str = "the user or the password is wrong";
const NO_COLON: &str = "the user or the password is wrong: the url has a user but no password, which \
                        needs a colon before it, as in redis://:PASSWORD@HOST";
const NO_PASSWORD: &str = "no password was given";
const NO_PERMISSION: &str = "the user lacks a permission";
const NO_COMMAND: &str = "a command is forbidden or missing";
const WRONG_TYPE: &str = "a key is in use for something else";
const WRONG_URL: &str = "the url does not match the server's configuration";

#[tokio::test]
async fn the_message_of_a_refusal_names_its_cause() {
    let server = Server::start();
    server.add_user("nokeys", &["~other", "&*", "+@all"]);
    server.add_user("noscripts", &["~*", "&*", "+@all", "-evalsha", "-eval"]);
    server.add_user("nodel", &["~*", "&*", "+@all", "-del"]);
    server.command::<()>(&["HSET", "hash", "field", "value"]);
    server.command::<()>(&["SET", "{counted}:fence", "text"]);
    server.command::<()>(&["CONFIG", "SET", "requirepass", "hunter2"]);
    for (login, database, key, reason) in [
        (":hunter3@", 0, "k", WRONG_PASSWORD),
        ("nobody:hunter2@", 0, "k", WRONG_PASSWORD),
        ("hunter2@", 0, "k", NO_COLON),
        ("", 0, "k", NO_PASSWORD),
        ("nokeys:pw@", 0, "k", NO_PERMISSION),
        ("noscripts:pw@", 0, "k", NO_PERMISSION),
        ("nodel:pw@", 0, "k", NO_COMMAND),
        (":hunter2@", 0, "hash", WRONG_TYPE),
        (":hunter2@", 0, "counted", WRONG_TYPE),
        (":hunter2@", 99, "k", WRONG_URL),
    ] {
        for query in ["", "?protocol=resp2"] {
            let url = format!("redis://{login}127.0.0.1:{}/{database}{query}", server.port);
            assert_names(&refusal_at(url, key).await, reason);
        }
    }
}

#[tokio::test]
async fn the_message_of_a_refusal_names_its_cause_in_each_deployment() {
    let servers = Servers::start(3);
    for server in &servers.0 {
        server.command::<()>(&["CONFIG", "SET", "requirepass", "hunter2"]);
    }
    let address = |server: &Server| format!("127.0.0.1:{}", server.port);
    let hosts: Vec<_> = servers.0.iter().map(address).collect();
    let hosts = hosts.join(",");
    for (url, reason) in [
        (format!("redis+quorum://:hunter3@{hosts}"), WRONG_PASSWORD),
        (format!("redis+cluster://:hunter3@{hosts}"), WRONG_PASSWORD),
        (format!("redis+cluster://:hunter2@{hosts}"), WRONG_URL),
        (format!("redis+quorum://hunter2@{hosts}"), NO_COLON),
        (format!("redis+cluster://hunter2@{hosts}"), NO_COLON),
        (format!("redis+quorum://{hosts}"), NO_PASSWORD),
        (
            format!("redis+sentinel://{hosts}/master?sentinel_password=hunter3"),
            WRONG_PASSWORD,
        ),
    ] {
        assert_names(&refusal_at(url, "k").await, reason);
    }
    let sentinel = format!("redis://hunter2@{}", address(&servers.0[0]));
    let error = Locker::sentinel([sentinel], "master").await.unwrap_err();
    assert_names(&error, NO_COLON);
    let in_memory = Locker::in_memory();
    let _reader = in_memory.reader("k").lock().await.unwrap();
    let error = in_memory.mutex("k").try_lock().await.unwrap_err();
    assert_names(&error, WRONG_TYPE);
}

#[cfg(unix)]
#[tokio::test]
async fn a_colon_is_not_suggested_where_it_would_not_help() {
    let server = Server::with(&["--requirepass", "hunter2"]);
    let url = format!("unix://{}?user=ann", server.socket().display());
    assert_names(&refusal_at(url, "k").await, WRONG_PASSWORD);

    let empty = || async { std::io::Result::Ok(redlease::Credentials::new("").user("ann")) };
    let connecting = Locker::builder().credentials(empty).connect(server.url());
    assert_names(&connecting.await.unwrap_err(), WRONG_PASSWORD);
}

/// Valkey 8 and later word this error differently from Redis.
#[tokio::test]
async fn p10_valkeys_unknown_command_error_is_recognized_on_connecting() {
    const VALKEYS_WORDS: &str = "Unknown command called";
    let server = Server::with(&["--rename-command", "ZPOPMIN", ""]);
    let proxy = Proxy::in_front_of(server.port);
    let own_error = server.query::<()>(&["EVAL", "redis.call('ZPOPMIN', 'k')", "0"]);
    if !own_error.unwrap_err().to_string().contains(VALKEYS_WORDS) {
        proxy.rewrite_replies("Unknown Redis command called", VALKEYS_WORDS);
    }
    let error = Locker::connect(proxy.url())
        .await
        .expect_err("connecting should fail on a server without ZPOPMIN");
    assert!(refusal_cause(&error).contains("ZPOPMIN"), "{error:?}");
}

#[tokio::test]
async fn a_service_that_rejects_our_scripts_is_refused_immediately() {
    let server = Server::start();
    for words in [
        "ERR bad lua script for redis cluster, all the keys that the script uses should be passed \
         using the KEYS array, and KEYS should not be in expression",
        "ERR command eval not support for normal user",
        "ERR EVAL is not supported",
        "ERR command 'EVAL' is disabled",
    ] {
        let proxy = Proxy::in_front_of(server.port);
        proxy.answer("EVAL", words);
        server.command::<()>(&["SCRIPT", "FLUSH"]);
        let refused = Locker::connect(proxy.url()).await;
        assert!(
            matches!(refused, Err(Error::Refused { .. })),
            "{words}: {refused:?}"
        );
        let lazily = Locker::builder().connect_lazily(proxy.url()).unwrap();
        let refused = lazily.mutex(unique_key()).lock().await;
        assert!(
            matches!(refused, Err(Error::Refused { .. })),
            "{words}: {refused:?}"
        );
    }
}
