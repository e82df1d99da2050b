//! Read-write locks on a real server: the order in which readers and writers acquire the lock, and
//! the keys that they leave behind.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use redlease::{Error, Holds, Locker, LostReason};
use testkit::*;

use crate::common::waiters::*;
use crate::common::watching::DAY;

#[tokio::test]
async fn readers_share_the_lock_and_a_writer_holds_it_exclusively() {
    let server = Server::start();
    let [a, b, c] = three_lockers(&server).await;
    let key = unique_key();
    let first = a.reader(&key).ttl(TTL).lock().await.unwrap();
    let second = b.reader(&key).ttl(TTL).lock().await.unwrap();
    let here_too = b.reader(&key).ttl(TTL).try_lock().await.unwrap();
    assert!(
        here_too.is_some(),
        "two readers in the same process should share the lock"
    );
    let writer = c.writer(&key).ttl(TTL);
    assert!(writer.try_lock().await.unwrap().is_none());
    for guard in [first, second, here_too.unwrap()] {
        guard.unlock().await.unwrap();
    }
    let guard = writer
        .try_lock()
        .await
        .unwrap()
        .expect("the writer should get the lock once the readers are gone");
    for locker in [&a, &b, &c] {
        assert!(locker.reader(&key).try_lock().await.unwrap().is_none());
        assert!(locker.writer(&key).try_lock().await.unwrap().is_none());
    }
    guard.unlock().await.unwrap();
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn a_writer_waits_for_readers_and_later_readers_wait_for_it() {
    let server = Server::start();
    let [a, b, c] = three_lockers(&server).await;
    let key = unique_key();
    let readers = [&a, &b].map(|locker| locker.reader(&key).ttl(TTL));
    let first = readers[0].lock().await.unwrap();
    let second = readers[1].lock().await.unwrap();
    let writer = queue(&server, &c.writer(&key).ttl(TTL), 1).await;
    // Not even `try_lock` overtakes the waiting writer, so the writer cannot starve.
    assert!(readers[0].try_lock().await.unwrap().is_none());
    let mut later = Vec::new();
    for place in 2..10 {
        later.push(queue(&server, &readers[place as usize % 2], place).await);
    }
    first.unlock().await.unwrap();
    assert!(
        !writer.is_finished(),
        "the writer must wait while a reader still holds the lock"
    );
    second.unlock().await.unwrap();
    let writer = done(writer).await;
    assert!(later.iter().all(|reader| !reader.is_finished()));
    assert_eq!(queued(&server, &key), 8);
    // A single release grants the lock to all of the readers.
    writer.unlock().await.unwrap();
    assert_eq!(queued(&server, &key), 0);
    for reader in later {
        let reader = done(reader).await;
        assert!(!reader.is_lost());
        reader.unlock().await.unwrap();
    }
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn p8_a_reader_gets_the_last_writers_token_and_a_writer_a_new_one() {
    let server = Server::start();
    let [a, b, _] = three_lockers(&server).await;
    let key = unique_key();
    let mut last = 0;
    for _ in 0..5 {
        let writer = a.writer(&key).lock().await.unwrap();
        assert!(writer.fencing_token() > last);
        last = writer.fencing_token();
        let waiting = queue(&server, &b.reader(&key), 1).await;
        writer.unlock().await.unwrap();
        let granted = done(waiting).await;
        let acquired = b.reader(&key).lock().await.unwrap();
        assert_eq!(
            [granted.fencing_token(), acquired.fencing_token()],
            [last; 2]
        );
        granted.unlock().await.unwrap();
        acquired.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn a_downgrade_admits_waiting_readers_but_no_writer() {
    let server = Server::start();
    let [a, b, c] = three_lockers(&server).await;
    let key = unique_key();
    let guard = a.writer(&key).ttl(TTL).lock().await.unwrap();
    let reader = queue(&server, &b.reader(&key).ttl(TTL), 1).await;
    let writer = queue(&server, &c.writer(&key).ttl(TTL), 2).await;
    guard.downgrade().await.unwrap();
    let reader = done(reader).await;
    assert_eq!(reader.fencing_token(), guard.fencing_token());
    // Downgrade again, as a retry would after a lost reply.
    guard.downgrade().await.unwrap();
    assert!(!writer.is_finished());
    let holders = a.reader(&key).holders().await.unwrap();
    let holds: Vec<_> = holders.holders.iter().map(|holder| holder.holds).collect();
    assert_eq!(holds, [Holds::Reader; 2]);
    assert_eq!(holders.waiting, 1);
    guard.unlock().await.unwrap();
    assert!(!writer.is_finished());
    reader.unlock().await.unwrap();
    done(writer).await.unlock().await.unwrap();
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn p8_a_writer_after_a_downgrade_gets_a_larger_token_than_the_readers() {
    let server = Server::start();
    let [a, b, _] = three_lockers(&server).await;
    let key = unique_key();
    // Having a local waiter makes the writer reserve fencing tokens for handovers.
    let holder = b.writer(&key).ttl(TTL).lock().await.unwrap();
    let first = wait_for(&a.writer(&key).ttl(TTL));
    until_queued(&server, &key, 1).await;
    let second = wait_for(&a.writer(&key).ttl(TTL));
    tokio::task::yield_now().await;
    holder.unlock().await.unwrap();
    let first = done(first).await;
    first.downgrade().await.unwrap();
    let reader = wait_for(&b.reader(&key).ttl(TTL));
    first.unlock().await.unwrap();
    let second = done(second).await;
    second.unlock().await.unwrap();
    let reader = done(reader).await;
    let token = reader.fencing_token();
    reader.unlock().await.unwrap();
    let last = b.writer(&key).lock().await.unwrap();
    assert!(last.fencing_token() > token);
}

#[tokio::test]
async fn local_writers_get_increasing_tokens_and_then_admit_a_remote_reader() {
    let server = Server::start();
    let [a, b, _] = three_lockers(&server).await;
    let key = unique_key();
    let lock = a.writer(&key).ttl(TTL).handover_for(TTL / 2);
    let first = lock.lock().await.unwrap();
    first.unlock().await.unwrap();
    let first = lock.lock().await.unwrap();
    let mut others = Vec::new();
    for _ in 0..5 {
        let lock = lock.clone();
        let mut call = Box::pin(async move { lock.lock().await.unwrap() });
        // The first poll puts the call into the local queue.
        poll_pending(&mut call);
        others.push(tokio::spawn(call));
    }
    first.unlock().await.unwrap();
    let mut before = 0;
    for other in others {
        let guard = done(other).await;
        assert!(guard.fencing_token() > before);
        before = guard.fencing_token();
        guard.unlock().await.unwrap();
    }
    let reader = b.reader(&key).ttl(TTL).lock().await.unwrap();
    assert!(reader.fencing_token() >= before);
    reader.unlock().await.unwrap();
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn force_release_removes_all_readers_and_admits_a_waiting_writer() {
    let server = Server::start();
    let [a, b, c] = three_lockers(&server).await;
    let key = unique_key();
    let lock = a.reader(&key).ttl(TTL);
    let readers = [lock.lock().await.unwrap(), lock.lock().await.unwrap()];
    let writer = queue(&server, &b.writer(&key).ttl(TTL), 1).await;
    assert!(c.writer(&key).force_release().await.unwrap());
    let writer = done(writer).await;
    for reader in readers {
        let error = reader.renew().await.unwrap_err();
        assert!(matches!(error, redlease::Error::Lost { .. }), "{error:?}");
        assert_eq!(reader.lost_reason(), Some(LostReason::Removed));
        assert!(matches!(reader.unlock().await, Err(Error::Lost(_))));
    }
    assert!(!writer.is_lost());
    writer.renew().await.unwrap();
    writer.unlock().await.unwrap();
    assert!(!c.writer(&key).force_release().await.unwrap());
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn p11_all_readers_get_the_lock_when_more_wait_than_one_release_admits() {
    const READERS: u64 = 3_000;
    let server = Server::start();
    let builder = Locker::builder().ttl(DAY).command_timeout(4 * DEADLINE);
    let locker = builder.outage_limit(DAY).connect(server.url()).await;
    let lock = locker.unwrap().reader("key");
    let writer = connect(&server).await.writer("key").ttl(DAY);
    let writer = writer.lock().await.unwrap();
    let readers: Vec<_> = (0..READERS).map(|_| wait_for(&lock)).collect();
    until_queued(&server, "key", READERS).await;
    writer.unlock().await.unwrap();
    // The guards are kept, so there is no further release that could admit the other readers.
    let _guards = done(try_join_all(readers)).await;
}

#[tokio::test]
async fn a_cancelled_writer_unblocks_the_readers_queued_behind_it() {
    let server = Server::start();
    let [a, b, c] = three_lockers(&server).await;
    let key = unique_key();
    let held = a.reader(&key).ttl(TTL).lock().await.unwrap();
    let writer = queue(&server, &b.writer(&key).ttl(TTL), 1).await;
    let reader = queue(&server, &c.reader(&key).ttl(TTL), 2).await;
    writer.abort();
    let reader = done(reader).await;
    reader.unlock().await.unwrap();
    held.unlock().await.unwrap();
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

#[tokio::test]
async fn a_writer_cancelled_after_its_grant_passes_the_lock_to_the_next_waiter() {
    let server = Server::start();
    let [a, b, c] = three_lockers(&server).await;
    let key = unique_key();
    let held = a.reader(&key).ttl(TTL).lock().await.unwrap();
    let leaver = b.writer(&key).ttl(TTL);
    let mut leaver = Box::pin(leaver.lock());
    for _ in 0..1_000 {
        poll_pending(&mut leaver);
        if queued(&server, &key) == 1 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let reader = queue(&server, &c.reader(&key).ttl(TTL), 2).await;
    held.unlock().await.unwrap();
    // Redis has granted the lock to `leaver`, which has not been polled since.
    assert_eq!(queued(&server, &key), 1);
    assert!(!reader.is_finished());
    drop(leaver);
    let next = within(
        Duration::from_secs(2),
        "the reader behind the cancelled writer gets the lock",
        reader,
    );
    next.await.unwrap().unlock().await.unwrap();
}

#[tokio::test]
async fn holders_reports_the_writer_and_the_number_of_waiters() {
    let server = Server::start();
    let [a, b, c] = three_lockers(&server).await;
    let key = unique_key();
    let lock = a.reader(&key).ttl(TTL);
    assert_eq!(lock.holders().await.unwrap().holders, []);
    let writer = b.writer(&key).ttl(TTL).lock().await.unwrap();
    let holders = lock.holders().await.unwrap();
    assert_eq!(holders.holders[0].holds, Holds::Writer);
    assert_eq!(holders.holders[0].value, writer.value().as_bytes());
    assert!(holders.holders[0].ttl.unwrap() <= TTL);
    assert!(holders.holders[0].owner.is_some());
    let waiting = [
        queue(&server, &lock, 1).await,
        queue(&server, &c.reader(&key).ttl(TTL), 2).await,
    ];
    assert_eq!(lock.holders().await.unwrap().waiting, 2);
    writer.unlock().await.unwrap();
    for waiter in waiting {
        done(waiter).await.unlock().await.unwrap();
    }
    assert_eq!(lock.holder().await.unwrap(), None);
}

#[tokio::test]
async fn hold_at_least_on_a_reader_blocks_writers_only_for_the_minimum_hold() {
    let server = Server::start();
    let [a, b, _] = three_lockers(&server).await;
    let key = unique_key();
    let least = Duration::from_millis(600);
    let lock = a.reader(&key).ttl(TTL).hold_at_least(least);
    let began = std::time::Instant::now();
    let guard = lock.lock().await.unwrap();
    let other = b.reader(&key).ttl(TTL).lock().await.unwrap();
    guard.unlock().await.unwrap();
    // The other reader's lease is longer, and the key must not expire before it does.
    let ttl: i64 = server.command(&["PTTL", &key]);
    assert!(ttl > 20_000, "{ttl}");
    assert!(other.renew().await.is_ok());
    other.unlock().await.unwrap();
    let writer = b.writer(&key).ttl(TTL).lock().await.unwrap();
    assert!(began.elapsed() >= least, "{:?}", began.elapsed());
    assert!(began.elapsed() < DEADLINE);
    writer.unlock().await.unwrap();
    assert_eq!(until_only_fences_are_left(&server).await, 1);
}

/// Each reader may have been granted the lock before the writer queued, without having incremented
/// the counter yet. However, no reader may get the lock twice ahead of the writer.
#[tokio::test]
async fn a_writer_is_not_starved_by_64_busy_readers() {
    const READERS: u64 = 64;
    const HOLD: Duration = Duration::from_millis(20);
    let server = Server::start();
    let lockers = three_lockers(&server).await;
    let key = unique_key();
    let entered = Arc::new(AtomicU64::new(0));
    let readers: Vec<_> = (0..READERS)
        .zip(lockers.iter().cycle())
        .map(|(_, locker)| {
            let (lock, entered) = (locker.reader(&key), Arc::clone(&entered));
            tokio::spawn(async move {
                loop {
                    let guard = lock.lock().await.unwrap();
                    entered.fetch_add(1, Ordering::SeqCst);
                    tokio::time::sleep(HOLD).await;
                    unlock_or_expire(guard).await;
                }
            })
        })
        .collect();
    eventually(
        "the readers have acquired the lock twice each on average",
        || entered.load(Ordering::SeqCst) > 2 * READERS,
    )
    .await;
    for _ in rounds(5) {
        let (began, writer) = (Instant::now(), wait_for(&lockers[0].writer(&key)));
        let queue = format!("{{{key}}}:lock-queue");
        eventually("the writer is queued or has the lock", || {
            let queued: Vec<String> = server.command(&["ZRANGE", &queue, "0", "-1"]);
            writer.is_finished() || queued.iter().any(|value| value.starts_with("writer:"))
        })
        .await;
        let before = entered.load(Ordering::SeqCst);
        let guard = done(writer).await;
        let passed = entered.load(Ordering::SeqCst) - before;
        println!("in after {:?}, {passed} counted meanwhile", began.elapsed());
        assert!(
            passed <= READERS,
            "at most {READERS} readers may enter ahead of the queued writer, but {passed} did"
        );
        unlock_or_expire(guard).await;
    }
    for reader in readers {
        reader.abort();
    }
}
