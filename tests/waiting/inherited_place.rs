//! Where a waiter joins the queue after the call ahead of it in its process has given up (K13).

use std::time::Duration;

use futures_util::future::join_all;
use redlease::{InMemory, Lock, LockGuard, Locker};
use testkit::{Cluster, DEADLINE, Server, unique_key};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::common::stores::{hosts, without_node_failures};
use crate::common::waiters::*;

/// An inherited place is later by the time that its request takes to reach the server, so a rival
/// has to arrive well after it.
const GAP: Duration = Duration::from_secs(1);

type Kind = fn(&Locker, &str) -> Lock;
const MUTEX: Kind = |locker, key| locker.mutex(key);
const READER: Kind = |locker, key| locker.reader(key);
const WRITER: Kind = |locker, key| locker.writer(key);
const ONLY_PERMIT: Kind = |locker, key| locker.permit(key, 1);
const ONE_OF_TWO: Kind = |locker, key| locker.permit(key, 2);
const TWO_OF_TWO: Kind = |locker, key| locker.permits(key, 2, 2);

/// Three processes that use one key.
struct Processes {
    holder: Locker,
    service: Locker,
    rival: Locker,
    key: String,
}

impl Processes {
    async fn new(locker: impl AsyncFn() -> Locker) -> Self {
        Self {
            holder: locker().await,
            service: locker().await,
            rival: locker().await,
            key: unique_key(),
        }
    }

    async fn at(url: &str) -> Self {
        let builder = || Locker::builder().command_timeout(DEADLINE);
        Self::new(async || builder().connect(url).await.unwrap()).await
    }

    async fn hold(&self, kind: Kind) -> LockGuard {
        kind(&self.holder, &self.key).lock().await.unwrap()
    }

    /// Starts a call in the service. It is in the local queue, or has a turn, when this returns.
    fn call(&self, kind: Kind, owner: &str) -> JoinHandle<LockGuard> {
        let lock = kind(&self.service, &self.key).owner(owner);
        let mut call = Box::pin(async move { lock.lock().await.unwrap() });
        poll_pending(&mut call);
        tokio::spawn(call)
    }

    async fn late_rival(&self, kind: Kind) -> JoinHandle<LockGuard> {
        sleep(GAP).await;
        wait_for(&kind(&self.rival, &self.key).owner("rival"))
    }

    /// Waits until exactly these owners are queued, and asserts their order.
    async fn assert_queue(&self, kind: Kind, expected: &[&str]) {
        let lock = kind(&self.holder, &self.key);
        let queued = async {
            loop {
                let waiters = lock.holders().await.unwrap().waiters;
                let owners: Vec<_> = waiters.into_iter().filter_map(|it| it.owner).collect();
                let is_expected = |owner: &String| expected.contains(&owner.as_str());
                if owners.len() == expected.len() && owners.iter().all(is_expected) {
                    return owners;
                }
                sleep(Duration::from_millis(5)).await;
            }
        };
        let owners = within(DEADLINE, &format!("{expected:?} are queued"), queued).await;
        assert_eq!(owners, expected, "{lock:?}");
    }
}

/// Runs a case for each kind, both on Redis and in memory.
#[expect(clippy::future_not_send, reason = "the cases run on the test's thread")]
async fn on_both_stores(kinds: &[Kind], case: impl AsyncFn(Processes, Kind)) {
    let (server, memory) = (Server::start(), InMemory::new());
    let mut cases = Vec::new();
    for &kind in kinds {
        cases.push(case(Processes::at(&server.url()).await, kind));
        cases.push(case(Processes::new(async || memory.locker()).await, kind));
    }
    join_all(cases).await;
}

async fn assert_place_is_kept_for_one_turn(p: Processes, kind: Kind) {
    let held = p.hold(kind).await;
    let [first, second, third, _fourth] = ["1", "2", "3", "4"].map(|owner| p.call(kind, owner));
    p.assert_queue(kind, &["1"]).await;
    let rival = p.late_rival(kind).await;
    p.assert_queue(kind, &["1", "rival"]).await;
    first.abort();
    p.assert_queue(kind, &["2", "rival"]).await;
    second.abort();
    p.assert_queue(kind, &["3", "rival"]).await;
    drop(held);
    drop(done(third).await);
    done(rival).await.unlock().await.unwrap();
}

#[tokio::test]
async fn p11_a_process_keeps_its_place_for_one_turn_when_its_calls_give_up() {
    on_both_stores(
        &[MUTEX, WRITER, ONLY_PERMIT],
        assert_place_is_kept_for_one_turn,
    )
    .await;
}

#[tokio::test]
async fn p11_a_process_keeps_its_place_in_a_cluster_and_without_pushes() {
    let cluster = Cluster::with(&without_node_failures());
    let url = format!("redis+cluster://{}", hosts(&cluster.urls()));
    let mut cases = Vec::new();
    for url in [format!("{url}?protocol=resp2"), url] {
        for kind in [MUTEX, WRITER] {
            cases.push(assert_place_is_kept_for_one_turn(
                Processes::at(&url).await,
                kind,
            ));
        }
    }
    join_all(cases).await;
}

#[tokio::test]
async fn p11_a_process_whose_calls_do_not_give_up_rejoins_at_the_back() {
    on_both_stores(&[ONLY_PERMIT], async |p, kind| {
        let held = p.hold(kind).await;
        let _calls = ["1", "2"].map(|owner| p.call(kind, owner));
        p.assert_queue(kind, &["1"]).await;
        let _rival = p.late_rival(kind).await;
        p.assert_queue(kind, &["1", "rival"]).await;
        drop(held);
        p.assert_queue(kind, &["rival", "2"]).await;
    })
    .await;
}

/// With a paused clock, the successor joins the queue before the cancelled call's grant is passed on.
#[tokio::test(start_paused = true)]
async fn p11_a_grant_to_a_call_that_is_then_cancelled_uses_up_the_place() {
    let memory = InMemory::new();
    let p = Processes::new(async || memory.locker()).await;
    let held = p.hold(MUTEX).await;
    let lock = p.service.mutex(&p.key).auto_renew(false).owner("service");
    let (mut first, mut second) = (Box::pin(lock.lock()), Box::pin(lock.lock()));
    poll_pending(&mut first);
    poll_pending(&mut second);
    let _rival = p.late_rival(MUTEX).await;
    p.assert_queue(MUTEX, &["service", "rival"]).await;
    held.unlock().await.unwrap();
    sleep(Duration::from_millis(1)).await;
    drop(first);
    poll_pending(&mut second);
    p.assert_queue(MUTEX, &["rival", "service"]).await;
}

#[tokio::test]
async fn p11_no_call_is_placed_before_its_own_start() {
    on_both_stores(&[MUTEX, WRITER, ONLY_PERMIT], async |p, kind| {
        let _held = p.hold(kind).await;
        let first = p.call(kind, "1");
        p.assert_queue(kind, &["1"]).await;
        let _rival = p.late_rival(kind).await;
        p.assert_queue(kind, &["1", "rival"]).await;
        let _second = p.call(kind, "2");
        first.abort();
        p.assert_queue(kind, &["rival", "2"]).await;
    })
    .await;
}

/// The request for two permits inherits nothing, and the one after it must stay behind it.
#[tokio::test]
async fn p11_a_successor_does_not_overtake_an_earlier_local_request_for_permits() {
    on_both_stores(
        &[|locker, key| locker.permits(key, 3, 3)],
        async |p, all| {
            let _held = p.hold(all).await;
            let first = p.call(all, "1");
            let _second = p.call(|locker, key| locker.permits(key, 2, 3), "2");
            let _third = p.call(|locker, key| locker.permit(key, 3), "3");
            p.assert_queue(all, &["1"]).await;
            let _rival = p.late_rival(all).await;
            p.assert_queue(all, &["1", "rival"]).await;
            first.abort();
            p.assert_queue(all, &["rival", "2", "3"]).await;
        },
    )
    .await;
}

#[tokio::test]
async fn p11_several_local_contenders_keep_their_order_and_their_place() {
    on_both_stores(&[ONE_OF_TWO], async |p, kind| {
        let _held = p.hold(TWO_OF_TWO).await;
        let first = p.call(kind, "1");
        p.assert_queue(kind, &["1"]).await;
        let [second, _third, _fourth] = ["2", "3", "4"].map(|owner| p.call(kind, owner));
        p.assert_queue(kind, &["1", "2"]).await;
        let _rival = p.late_rival(kind).await;
        p.assert_queue(kind, &["1", "2", "rival"]).await;
        first.abort();
        p.assert_queue(kind, &["2", "3", "rival"]).await;
        second.abort();
        p.assert_queue(kind, &["3", "4", "rival"]).await;
    })
    .await;
}

#[tokio::test]
async fn p11_a_reader_stays_behind_a_local_writer_that_inherits_a_place() {
    on_both_stores(&[WRITER], async |p, kind| {
        let _held = p.hold(kind).await;
        let [first, _second] = ["1", "2"].map(|owner| p.call(kind, owner));
        let _reader = p.call(READER, "reader");
        p.assert_queue(kind, &["1"]).await;
        let _rival = p.late_rival(kind).await;
        p.assert_queue(kind, &["1", "rival"]).await;
        first.abort();
        p.assert_queue(kind, &["2", "rival", "reader"]).await;
    })
    .await;
}

#[tokio::test]
async fn p11_writers_that_give_up_during_a_long_read_do_not_keep_other_readers_out() {
    on_both_stores(&[WRITER], async |p, kind| {
        let _long_read = p.hold(READER).await;
        // With a second process whose writer is ahead, the reader is not admitted as soon as the
        // first call leaves.
        let ahead = wait_for(&kind(&p.holder, &p.key).owner("ahead"));
        p.assert_queue(kind, &["ahead"]).await;
        let [first, _second] = ["1", "2"].map(|owner| p.call(kind, owner));
        p.assert_queue(kind, &["ahead", "1"]).await;
        let reader = p.late_rival(READER).await;
        p.assert_queue(kind, &["ahead", "1", "rival"]).await;
        first.abort();
        p.assert_queue(kind, &["ahead", "rival", "2"]).await;
        ahead.abort();
        done(reader).await.unlock().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn p11_a_successor_that_is_dropped_from_the_queue_rejoins_at_the_back() {
    let server = Server::start();
    let p = Processes::at(&server.url()).await;
    let _held = p.hold(MUTEX).await;
    let [first, _second] = ["1", "2"].map(|owner| p.call(MUTEX, owner));
    p.assert_queue(MUTEX, &["1"]).await;
    let _rival = p.late_rival(MUTEX).await;
    p.assert_queue(MUTEX, &["1", "rival"]).await;
    first.abort();
    p.assert_queue(MUTEX, &["2", "rival"]).await;
    // The scripts do this to a waiter whose heartbeats have stopped.
    server.command::<()>(&["ZPOPMIN", &format!("{{{}}}:lock-queue", p.key)]);
    p.assert_queue(MUTEX, &["rival", "2"]).await;
}
