//! Text from users or from Redis cannot forge a log line or control a terminal.

use std::error::Error as _;
use std::io;
use std::time::Duration;

use redlease::redis::{self, RedisError};
use redlease::{Error, Locker};
use testkit::{Proxy, Server, unique_key};

use crate::common::logs;
use crate::common::waiters::{done, wait_for};

const HOSTILE: &str = "a\r\nb\t\0\x1b[2J\x7f\u{85}\u{9b}\u{2028}\u{2029}\u{202e}\u{2066}";
const ESCAPED: &str = r"a\r\nb\t\0\u{1b}[2J\u{7f}\u{85}\u{9b}\u{2028}\u{2029}\u{202e}\u{2066}";
/// Includes a combining accent, a zero-width joiner and a right-to-left mark.
const ORDINARY: &str = "it's \"C:\\new\" né\u{301} 锁 👩\u{200d}💻 שלום\u{200f}";

fn assert_harmless(text: &str) {
    let is_hostile = |c: char| !c.is_ascii_graphic() && HOSTILE.contains(c);
    assert!(!text.contains(is_hostile), "{text:?}");
}

/// Checks every way of printing an error, and returns the text of its source.
fn check_error(error: &Error) -> String {
    assert_harmless(&format!("{error} {error:?}"));
    match error {
        Error::Invalid { problem, .. } => assert_harmless(problem),
        Error::Pipeline { source, .. } | Error::Refused { source, .. } => {
            assert_harmless(&format!("{source} {source:?}"));
        }
        _ => {}
    }
    for source in std::iter::successors(error.source(), |&error| error.source()) {
        assert_harmless(&format!("{source} {source:?}"));
    }
    error.source().map(ToString::to_string).unwrap_or_default()
}

/// Acquires, waits for, hands over and loses a lock that has `text` in its prefix and its name.
async fn check_life_of_a_lock(text: &str, logged: &str) {
    logs::capture();
    let server = Server::start();
    // The colon ensures that this is not a prefix of another test's key.
    let id = format!("{}:", unique_key());
    let mut locks = Vec::new();
    for _ in 0..2 {
        let builder = Locker::builder().prefix(format!("{id}{text}"));
        let locker = builder.connect(server.url()).await.unwrap();
        assert_harmless(&format!("{locker:?}"));
        locks.push(locker.mutex(text));
    }
    let key = format!("{id}{text}{text}");
    let field = format!("lock={id}{logged}{logged} ");

    let guard = locks[0].lock().await.unwrap();
    assert_eq!(guard.key(), key);
    assert!(server.exists(&key));
    assert_harmless(&format!("{guard:?} {:?} {:?}", locks[0], locks[0].watch()));
    assert!(locks[1].try_lock().await.unwrap().is_none());
    let waiter = wait_for(&locks[1]);
    logs::until_lines(&["event=\"waiting\"", &field]).await;
    guard.unlock().await.unwrap();
    let guard = done(waiter).await;
    server.command::<()>(&["DEL", &key]);
    let lost = guard
        .renew()
        .await
        .expect_err("`renew` should fail after the key is deleted");
    assert_eq!(lost.key(), Some(&*key));
    check_error(&lost);

    for event in ["acquired", "refused", "released", "handed_over"] {
        logs::until_lines(&[&format!("event=\"lock_{event}\""), &field]).await;
    }
    logs::until_lines(&["event=\"lease_lost\"", &field]).await;
    logs::until_lines(&[&format!("try_lock{{{field}")]).await;
    for line in logs::lines(&[&id]) {
        assert!(line.contains(&field), "{line:?}");
        assert_harmless(&line);
    }
}

#[tokio::test]
async fn control_characters_in_a_name_or_prefix_are_escaped_in_events_and_spans() {
    check_life_of_a_lock(HOSTILE, ESCAPED).await;
}

#[tokio::test]
async fn ordinary_names_are_logged_unchanged() {
    check_life_of_a_lock(ORDINARY, ORDINARY).await;
}

#[tokio::test]
async fn an_invalid_owner_label_is_escaped() {
    logs::capture();
    let lock = Locker::in_memory().mutex(unique_key()).owner(HOSTILE);
    let fields = format!("lock={} owner={ESCAPED}", lock.key());
    check_error(
        &lock
            .lock()
            .await
            .expect_err("an owner label with control characters should be rejected"),
    );
    logs::until_lines(&[&format!("lock{{{fields}")]).await;
    let _campaign = lock.campaign();
    logs::until_lines(&["campaign_failed", &fields]).await;
}

#[tokio::test]
async fn an_owner_label_that_another_program_wrote_is_escaped() {
    logs::capture();
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let lock = locker.mutex(unique_key());
    let value = format!("550e8400-e29b-41d4-a716-446655440000:{HOSTILE}");
    server.command::<()>(&["SET", lock.key(), &value]);
    let waiter = wait_for(&lock);
    logs::until_lines(&[lock.key(), &format!("holder={ESCAPED} ")]).await;
    waiter.abort();
    let holder = lock
        .holder()
        .await
        .unwrap()
        .expect("`holder` should report that the lock is held");
    assert_eq!(holder.owner.as_deref(), Some(HOSTILE));
}

#[tokio::test]
async fn a_name_in_the_source_of_an_error_is_escaped() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    server.command::<()>(&["SET", &format!("{{{HOSTILE}}}:fence"), "not a number"]);
    let error = locker.mutex(HOSTILE).lock().await.unwrap_err();
    assert!(check_error(&error).contains(r"\u{1b}[2J"), "{error:?}");

    let Some(server) = Server::with_command("ACL") else {
        return;
    };
    server.add_user("locks", &["nopass", "~mine", "&*", "+@all"]);
    let url = format!("redis://locks@127.0.0.1:{}/", server.port);
    let locker = Locker::connect(url).await.unwrap();
    let error = locker.mutex(HOSTILE).lock().await.unwrap_err();
    assert!(check_error(&error).contains(ESCAPED), "{error:?}");
    let Error::Refused { source, .. } = &error else {
        panic!("{error:?}");
    };
    assert!(source.is::<io::Error>(), "{source:?}");
}

#[tokio::test]
async fn the_errors_of_a_commit_are_escaped() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let guard = locker.mutex("k").lock().await.unwrap();
    server.command::<()>(&["XADD", "stream", "1-1", "a", "b"]);
    // Our message quotes the unknown command, and Redis's reply quotes the unknown group.
    for words in [&[HOSTILE][..], &["XGROUP", "SETID", "stream", HOSTILE, "0"]] {
        let mut pipeline = redis::pipe();
        pipeline.cmd(words[0]).arg(&words[1..]);
        check_error(&guard.commit::<()>(&pipeline).await.unwrap_err());
    }
}

#[tokio::test]
async fn an_error_reply_is_escaped_and_can_still_be_downcast() {
    logs::capture();
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(3));
    let _guard = lock.lock().await.unwrap();
    proxy.answer("EVALSHA", "DENIED \x1b[2J\u{2028}");
    let error = locker.mutex("other").lock().await.unwrap_err();
    assert!(check_error(&error).ends_with(r"\u{1b}[2J\u{2028}"));
    let Error::Refused { source, .. } = &error else {
        panic!("{error:?}");
    };
    let reply = source.downcast_ref::<RedisError>();
    assert_eq!(reply.and_then(RedisError::code), Some("DENIED"));
    logs::until_lines(&["renewal_failed", lock.key(), r"\u{1b}[2J\u{2028}"]).await;
}

#[cfg(unix)]
#[tokio::test]
async fn the_address_of_a_server_is_escaped() {
    logs::capture();
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path().display();
    let outcome = Locker::connect(format!("unix://{folder}/a%0Ab%1B")).await;
    check_error(&outcome.expect_err("connecting to a socket that does not exist should fail"));
    logs::until_lines(&[&format!(r"server={folder}/a\nb\u{{1b}} ")]).await;
}
