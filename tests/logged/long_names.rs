//! Very long names are abbreviated in errors, events and spans, so that they cannot flood a log.

use std::error::Error as _;
use std::iter::successors;
use std::time::Duration;

use redlease::redis::{self, RedisError};
use redlease::{Error, InMemory, Locker};
use testkit::{Proxy, Server, eventually, unique_key};

use crate::common::logs;
use crate::common::waiters::until_lost;

const KIB: usize = 1024;
const HUGE: usize = 100 * KIB;
/// More than any message or log line needs if its names are abbreviated.
const MAX_OUTPUT: usize = 8 * KIB;

/// Returns a unique ID, and a name of `length` bytes that starts with it.
fn name_of(length: usize) -> (String, String) {
    let id = format!("{}:", unique_key());
    let name = format!("{id}{}", "x".repeat(length - id.len()));
    (id, name)
}

/// Returns the output of every way to print an error.
fn outputs(error: &Error) -> Vec<String> {
    let mut outputs = vec![format!("{error}"), format!("{error:?}")];
    if let Error::Pipeline { source, .. } | Error::Refused { source, .. } = error {
        outputs.extend([format!("{source}"), format!("{source:?}")]);
    }
    for source in successors(error.source(), |&error| error.source()) {
        outputs.extend([format!("{source}"), format!("{source:?}")]);
    }
    outputs
}

#[track_caller]
fn assert_short(outputs: Vec<String>) {
    for output in outputs {
        let length = output.len();
        assert!(
            length < MAX_OUTPUT,
            "long names must be abbreviated, but the output has {length} bytes: {output:.200}"
        );
    }
}

async fn expect_line(words: &[&str]) {
    let what = format!("a log line contains {words:?}");
    eventually(&what, || !logs::lines(words).is_empty()).await;
}

/// Returns an error of each variant that an in-memory locker can produce.
async fn errors_about(name: &str) -> Vec<Error> {
    let locker = Locker::in_memory();
    let lock = locker.mutex(name);
    let guard = lock.lock().await.unwrap();
    assert!(guard.key() == name, "the guard should have the full name");
    let mut errors = vec![
        lock.clone().ttl(Duration::ZERO).lock().await.unwrap_err(),
        (lock.clone().wait_limit(Duration::ZERO).lock().await).unwrap_err(),
        locker.reader(name).lock().await.unwrap_err(),
    ];
    lock.force_release().await.unwrap();
    errors.push(guard.renew().await.unwrap_err());
    locker.close(Duration::from_secs(30)).await.unwrap();
    errors.push(lock.lock().await.unwrap_err());
    errors
}

#[tokio::test]
async fn errors_events_and_spans_abbreviate_a_long_name() {
    logs::capture();
    for length in [KIB + 1, HUGE] {
        let (id, name) = name_of(length);
        let note = format!("({length} bytes)");
        for error in errors_about(&name).await {
            assert!(error.key() == Some(&name), "key() should be the full name");
            assert_short(outputs(&error));
            for output in [format!("{error}"), format!("{error:?}")] {
                assert!(output.contains(&id) && output.contains(&note), "{output}");
            }
        }
        for words in ["lock_acquired", "lease_lost", "lock{lock="] {
            expect_line(&[words, &id, &note]).await;
        }
        assert_short(logs::lines(&[&id]));
    }
}

#[tokio::test]
async fn a_name_of_1_kib_is_printed_in_full() {
    logs::capture();
    let (_, name) = name_of(KIB);
    for error in errors_about(&name).await {
        assert!(format!("{error}").starts_with(&format!("lock {name:?}: ")));
        assert!(format!("{error:?}").contains(&format!("{name:?}")));
    }
    for words in ["lock_acquired", "lease_lost", "lock{lock="] {
        expect_line(&[words, &format!("lock={name} ")]).await;
    }

    // The names of its companion keys are longer than 1 KiB.
    let server = Server::start();
    let counter = format!("{{{name}}}:fence");
    server.command::<()>(&["SET", &counter, "not a number"]);
    let locker = Locker::connect(server.url()).await.unwrap();
    let error = locker.mutex(name).lock().await.unwrap_err();
    assert!(error.source().unwrap().to_string().contains(&counter));
}

#[tokio::test]
async fn a_name_is_cut_between_characters() {
    for padding in ["", "a", "aa", "aaa"] {
        let name = format!("{padding}{}{padding}", "🔒".repeat(5 * KIB));
        let lock = Locker::in_memory().mutex(name).ttl(Duration::ZERO);
        let error = lock.lock().await.unwrap_err();
        assert_short(outputs(&error));
        assert!(error.to_string().contains("🔒…🔒"), "{error}");
    }
}

#[tokio::test]
async fn an_owner_label_that_is_too_long_is_abbreviated() {
    logs::capture();
    let (id, label) = name_of(HUGE);
    let lock = Locker::in_memory().mutex("k").owner(label);
    assert_short(outputs(&lock.lock().await.unwrap_err()));
    let _campaign = lock.campaign();
    expect_line(&["lock{lock=", &id]).await;
    expect_line(&["campaign_failed", &id]).await;
    assert_short(logs::lines(&[&id]));
}

#[tokio::test(start_paused = true)]
async fn the_summary_of_lost_leases_abbreviates_names() {
    logs::capture();
    let (id, name) = name_of(HUGE);
    let locker = InMemory::new().locker();
    for number in 0..3 {
        let lock = locker.mutex(format!("{name}{number}"));
        let guard = lock.lock().await.unwrap();
        lock.force_release().await.unwrap();
        until_lost(&guard).await;
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    expect_line(&["more_leases_lost", &id]).await;
    assert_short(logs::lines(&[&id]));
}

#[tokio::test]
async fn conflicts_between_long_names_are_abbreviated() {
    logs::capture();
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let (id, name) = name_of(HUGE);
    let (counter, queue) = (
        format!("{{{name}}}:fence"),
        format!("{{{name}}}:lock-queue"),
    );
    let guard = locker.mutex(&name).lock().await.unwrap();
    let mut errors = vec![
        locker.mutex(&counter).try_lock().await.unwrap_err(),
        locker.reader(&counter).try_lock().await.unwrap_err(),
    ];
    guard.unlock().await.unwrap();
    server.command::<()>(&["SET", &counter, "not a number"]);
    errors.push(locker.mutex(&name).try_lock().await.unwrap_err());
    server.command::<()>(&["DEL", &counter]);
    server.command::<()>(&["SET", &name, "another holder"]);
    server.command::<()>(&["SET", &queue, "not a queue"]);
    errors.push(locker.mutex(&name).lock().await.unwrap_err());
    server.command::<()>(&["DEL", &name]);
    server.command::<()>(&["HSET", &name, "field", "value"]);
    errors.push(locker.all(["a", &name]).try_lock().await.unwrap_err());
    assert_short(errors.iter().flat_map(outputs).collect());
    expect_line(&["key_collision", &id]).await;
    assert_short(logs::lines(&[&id]));
}

#[tokio::test]
async fn the_list_of_forbidden_keys_is_abbreviated() {
    let Some(server) = Server::with_command("ACL") else {
        return;
    };
    server.add_user("locks", &["nopass", "~mine", "&*", "+@all"]);
    let url = format!("redis://locks@127.0.0.1:{}/", server.port);
    let locker = Locker::connect(url).await.unwrap();
    let many = (0..100).map(|_| name_of(100).1);
    for lock in [locker.mutex(name_of(HUGE).1), locker.all(many)] {
        assert_short(outputs(&lock.lock().await.unwrap_err()));
    }
}

#[tokio::test]
async fn the_errors_of_a_commit_are_abbreviated() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let (_, name) = name_of(HUGE);
    let guard = locker.mutex(&name).lock().await.unwrap();
    server.command::<()>(&["XADD", "stream", "1-1", "a", "b"]);
    // Our messages quote the first two names, and Redis's reply quotes the third.
    for words in [
        &["DEL", &name][..],
        &[&name, "argument"],
        &["XGROUP", "SETID", "stream", &name, "0"],
    ] {
        let mut pipeline = redis::pipe();
        pipeline.cmd(words[0]).arg(&words[1..]);
        assert_short(outputs(&guard.commit::<()>(&pipeline).await.unwrap_err()));
    }
}

#[tokio::test]
async fn a_reply_that_echoes_a_name_is_abbreviated_and_can_still_be_downcast() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let (_, name) = name_of(HUGE);
    // For this reply, our own message lists the keys.
    proxy.answer("EVALSHA", "CROSSSLOT Keys don't hash to the same slot");
    assert_short(outputs(&locker.mutex(&name).lock().await.unwrap_err()));

    proxy.answer("EVALSHA", &format!("ERR the key '{name}' is not supported"));
    let error = locker.mutex(&name).lock().await.unwrap_err();
    assert_short(outputs(&error));
    let Error::Refused { source, .. } = &error else {
        panic!("{error:?}");
    };
    let detail = source.downcast_ref().and_then(RedisError::detail);
    assert!(detail.is_some_and(|detail| detail.contains(&name)));
}
