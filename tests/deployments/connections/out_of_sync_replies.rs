//! A server that mixes other messages into its replies, which could deliver later replies to the
//! wrong callers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Error, Lock, Locker};
use testkit::*;
use tokio::time::sleep;

use crate::common::rules::refusal_cause;
use crate::common::waiters::*;

/// Acquires the lock a few times. `is_held` is shared by all tasks that use the lock.
async fn take_turns(lock: Lock, is_held: Arc<AtomicBool>) -> Result<(), Error> {
    for _ in 0..5 {
        let guard = lock.lock().await?;
        assert!(
            !is_held.swap(true, Ordering::SeqCst),
            "P1: two tasks must not hold the lock at the same time"
        );
        sleep(Duration::from_millis(2)).await;
        is_held.store(false, Ordering::SeqCst);
        guard.unlock().await?;
    }
    Ok(())
}

/// Has one locker per URL contend for several locks concurrently, so that grants are interleaved
/// with replies.
async fn all_take_turns(urls: &[String]) {
    let mut lockers = Vec::new();
    for url in urls {
        lockers.push(Locker::connect(url).await.unwrap());
    }
    let mut tasks = Vec::new();
    for number in 0..12 {
        let (key, is_held) = (unique_key(), Arc::default());
        for locker in &lockers {
            let lock = match number % 3 {
                0 => locker.mutex(&key),
                1 => locker.writer(&key),
                _ => locker.permit(&key, 1),
            };
            tasks.push(take_turns(lock.ttl(TTL), Arc::clone(&is_held)));
        }
    }
    for outcome in within(
        DEADLINE,
        "every task has finished its turns",
        join_all(tasks),
    )
    .await
    {
        outcome.unwrap();
    }
}

#[tokio::test]
async fn p1_locks_are_exclusive_if_pubsub_messages_are_not_sent_as_pushes() {
    let server = Server::start();
    for messages in [Messages::Plain, Messages::Swallowed] {
        let proxy = Proxy::in_front_of(server.port);
        proxy.send_messages(messages);
        all_take_turns(&vec![proxy.url(); 3]).await;
    }
}

/// This user cannot probe how messages are delivered, but other users can still publish to it.
#[tokio::test]
async fn p1_a_user_who_may_not_publish_gets_no_message_among_its_replies() {
    let server = Server::start();
    server.add_user("ann", &["~*", "&*", "+@all", "-publish"]);
    let proxy = Proxy::in_front_of(server.port);
    proxy.send_messages(Messages::Plain);
    let as_ann = proxy.url().replace("//", "//ann:pw@");
    all_take_turns(&[as_ann, server.url(), server.url()]).await;
}

#[tokio::test]
async fn a_connection_is_discarded_after_an_unexpected_reply() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let lock = locker.mutex(unique_key());
    let before = proxy.accepted();
    proxy.replace("EVALSHA", &["ECHO", "for somebody else"]);
    let error = lock.try_lock().await.unwrap_err();
    assert!(
        refusal_cause(&error).contains("unexpected reply"),
        "{error:?}"
    );
    proxy.unblock_command("EVALSHA");
    lock.lock().await.unwrap().unlock().await.unwrap();
    assert!(
        proxy.accepted() > before,
        "the locker should open a new connection after an unexpected reply"
    );
}
