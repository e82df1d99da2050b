//! The guide's `with_guard`, which holds a lock while a response is streamed.

use std::cell::Cell;
use std::convert::Infallible;
use std::mem::DropGuard;
use std::pin::pin;
use std::task::Poll;

use futures_util::{FutureExt, StreamExt};
use redlease::{Locker, Lost};

include!("../guide/with_guard.rs");

#[test]
fn the_tested_example_is_the_one_in_the_guide() {
    let block = format!("```rust\n{}```", include_str!("../guide/with_guard.rs"));
    assert!(
        include_str!("../../docs/pitfalls.md").contains(&block),
        "copy the example in docs/pitfalls.md to tests/guide/with_guard.rs"
    );
}

#[tokio::test]
async fn the_lock_is_held_until_the_stream_ends() {
    let lock = Locker::in_memory().mutex("export");
    let rows = stream::iter([1, 2].map(Ok::<_, Infallible>));
    let mut body = pin!(with_guard(rows, lock.lock().await.unwrap()));
    for row in [1, 2] {
        assert_eq!(body.try_next().await.unwrap(), Some(row));
        assert!(lock.try_lock().await.unwrap().is_none());
    }
    assert!(body.next().await.is_none());
    assert!(lock.try_lock().await.unwrap().is_some());
}

#[tokio::test]
async fn p16_the_stream_ends_with_an_error_when_the_lock_is_lost() {
    let lock = Locker::in_memory().mutex("export");
    let produced = Cell::new(0);
    let rows = stream::repeat_with(|| Ok::<_, Infallible>(produced.replace(produced.get() + 1)));
    let mut body = pin!(with_guard(rows, lock.lock().await.unwrap()));
    body.try_next().await.unwrap();

    lock.force_release().await.unwrap();
    assert!(body.try_next().await.unwrap_err().is::<Lost>());
    assert!(body.next().await.is_none());
    assert_eq!(produced.get(), 1);
}

/// A stream may save its state when it is dropped, and the next holder must find that state.
#[tokio::test]
async fn the_stream_is_dropped_before_the_lock_is_released() {
    let lock = Locker::in_memory().mutex("export");
    for (case, reply) in [
        ("the client leaves during a wait", Poll::Pending),
        ("the client leaves after an item", Poll::Ready(Some(Ok(())))),
        ("the stream fails", Poll::Ready(Some(Err("no more rows")))),
        ("the stream ends", Poll::Ready(None)),
    ] {
        let guard = lock.lock().await.unwrap();
        let (ended, was_held) = (guard.ended(), Cell::new(false));
        let reply = DropGuard::new(reply, |_| was_held.set(!ended.is_cancelled()));
        let mut body = Box::pin(with_guard(stream::poll_fn(move |_| *reply), guard));
        body.next().now_or_never();
        drop(body);
        assert!(was_held.get(), "the lock must outlast the stream if {case}");
    }
}
