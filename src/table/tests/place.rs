//! Which contenders inherit the process's place in the queue in Redis (K13).

use super::notifications::grant;
use super::*;
use crate::backend::{Grant, PushListener};

/// Queues a user in Redis, and returns the place that it inherits.
fn join(user: &User, value: &str) -> Option<InheritedPlace> {
    let place = user.f.table.take_place(&user.waiter);
    user.queue(value);
    place
}

/// Returns a contender that is queued as "first", and the waiter behind it.
fn contender_and_waiter(f: &Fixture) -> (User, User) {
    let (first, second) = (f.first(), f.behind());
    assert!(join(&first, "first").is_none());
    (first, second)
}

#[test]
fn a_grant_uses_up_the_place_although_its_waiter_gives_up() {
    let f = Fixture::new();
    let (first, second) = contender_and_waiter(&f);
    f.table.granted(grant(&f, "first"));
    drop(first);
    assert!(join(&second, "second").is_none());
}

#[test]
fn a_grant_uses_up_the_place_although_its_waiter_has_left() {
    let f = Fixture::new();
    let (first, second) = contender_and_waiter(&f);
    drop(first);
    f.table.granted(grant(&f, "first"));
    assert!(join(&second, "second").is_none());
}

#[test]
fn a_nomination_uses_up_the_place() {
    let f = Fixture::new();
    let (first, second) = contender_and_waiter(&f);
    f.table.granted(Grant {
        life: Duration::ZERO,
        fences: Fences { first: 0, count: 0 },
        ..grant(&f, "first")
    });
    drop(first);
    assert!(join(&second, "second").is_none());
}

#[test]
fn the_place_survives_a_prompt_and_a_grant_to_another_process() {
    let f = Fixture::new();
    let (first, second) = contender_and_waiter(&f);
    f.table.granted(Grant {
        life: Duration::ZERO,
        ..grant(&f, "first")
    });
    f.table.granted(grant(&f, "another"));
    drop(first);
    assert_eq!(&*join(&second, "second").unwrap().predecessor, "first");
}

#[test]
fn a_grant_in_a_reply_uses_up_the_place() {
    let f = Fixture::new().with_kind(Kind::Permits { count: 1, limit: 1 });
    let (first, second) = contender_and_waiter(&f);
    let third = f.behind();
    drop(first);
    assert!(join(&second, "second").is_some());
    let _holder = second.win();
    assert!(join(&third, "third").is_none());
}

#[test]
fn a_call_that_starts_after_the_contender_gave_up_inherits_nothing() {
    let f = Fixture::new();
    join(&f.first(), "first");
    assert!(join(&f.first(), "second").is_none());
}

#[tokio::test(start_paused = true)]
async fn a_contender_that_replaces_its_claim_moves_the_place_to_the_back() {
    let f = Fixture::new();
    let (first, second) = contender_and_waiter(&f);
    tokio::time::advance(SECOND).await;
    first.queue("replacement");
    drop(first);
    assert_eq!(join(&second, "second").unwrap().since, Instant::now());
}

#[test]
fn a_writer_stays_behind_an_earlier_local_reader() {
    let f = Fixture::new().with_kind(Kind::Writer);
    let reader = f.with_kind(Kind::Reader).first();
    let (first, second) = contender_and_waiter(&f);
    join(&reader, "reader");
    drop(first);
    assert_eq!(
        join(&second, "second").unwrap().behind,
        [Arc::<str>::from("reader")]
    );
}
