//! Turns that have more holders than their grant has fencing tokens, and so have to request more.

#![expect(clippy::future_not_send, reason = "the tests never spawn them")]

use std::cell::Cell;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, join_all};
use redlease::{Builder, Error, InMemory, Lock, LockGuard, Locker};
use testkit::{DEADLINE, Mode, Proxy, Replicated, Server, eventually, unique_key, until_released};
use tokio::time::timeout;

use crate::common::stores;
use crate::common::waiters::{done, poll_pending, until_one_waits, wait_for, within};
use crate::common::watching::DAY;

const TOKENS_PER_GRANT: usize = 100;
const BACKLOG: usize = 250;
const KINDS: [fn(&Locker, String) -> Lock; 2] = [Locker::mutex, Locker::writer];

type Call = LocalBoxFuture<'static, Result<LockGuard, Error>>;

/// A locker's turn, at the point where its next release has to request more tokens.
struct Turn {
    key: String,
    /// The guard with the last token of the grant.
    guard: LockGuard,
    /// The calls that are waiting behind that guard.
    backlog: Vec<Call>,
    /// A call of another locker, which is waiting in the store.
    rival: Call,
}

impl Turn {
    async fn out_of_tokens(
        kind: fn(&Locker, String) -> Lock,
        ours: &Locker,
        theirs: &Locker,
    ) -> Self {
        load_script(&kind(ours, unique_key())).await;
        let key = unique_key();
        let lock = kind(ours, key.clone()).ttl(DAY).handover_for(DAY);
        let rival = kind(theirs, key.clone()).ttl(DAY);
        let blocker = rival.lock().await.unwrap();
        let call = |lock: Lock| Box::pin(async move { lock.lock().await });
        let mut calls = Vec::from_iter((0..=BACKLOG).map(|_| call(lock.clone())));
        calls.iter_mut().for_each(poll_pending);
        // The first call may have asked for a single token, before the others were waiting.
        drop(calls.remove(0));
        let mut calls = calls.into_iter().map(|call| call as Call);
        let release = async {
            until_one_waits(&rival).await;
            blocker.unlock().await.unwrap();
        };
        let mut guard = tokio::join!(calls.next().unwrap(), release).0.unwrap();
        // This also replaces the short lease of a grant with a full one.
        guard.renew().await.unwrap();
        let waiter = wait_for(&rival);
        until_one_waits(&rival).await;
        for call in calls.by_ref().take(TOKENS_PER_GRANT - 1) {
            drop(guard);
            guard = within(DEADLINE, "the lock is handed over", call)
                .await
                .unwrap();
        }
        Self {
            key,
            guard,
            backlog: calls.collect(),
            rival: done(waiter).map(Ok).boxed_local(),
        }
    }
}

/// Makes one request to keep a lock, so that later ones run even if their replies are lost.
async fn load_script(lock: &Lock) {
    let guard = lock.lock().await.unwrap();
    let mut next = Box::pin(lock.lock());
    poll_pending(&mut next);
    guard.unlock().await.unwrap();
    next.await.unwrap().unlock().await.unwrap();
}

/// Drops the last guard of a grant, and waits until `server` has reserved more tokens.
async fn drop_until_reserved(guard: LockGuard, key: &str, server: &Server) {
    let counter = || server.get(&format!("{{{key}}}:fence"));
    let before = counter();
    drop(guard);
    eventually("more tokens are reserved", || counter() != before).await;
}

/// Serves the calls, and checks that their guards do not overlap and that their tokens increase from
/// `last_token`. Returns the tokens in the order of the calls.
async fn serve(calls: impl IntoIterator<Item = Call>, last_token: u64) -> Vec<u64> {
    let (is_held, last_token) = (Cell::new(false), Cell::new(last_token));
    let hold = async |call: Call| {
        let guard = call.await.unwrap();
        let token = guard.fencing_token();
        assert!(!is_held.replace(true), "P1: the lock has two holders");
        assert!(
            token > last_token.replace(token),
            "P8: the token has fallen"
        );
        tokio::task::yield_now().await;
        is_held.set(false);
        token
    };
    let all = join_all(calls.into_iter().map(hold));
    within(DEADLINE, "every call gets the lock", all).await
}

fn builder() -> Builder {
    let builder = Locker::builder().command_timeout(DEADLINE);
    builder.outage_limit(DEADLINE)
}

/// Returns a locker that reaches `server` through the proxy, and one that reaches it directly.
async fn two_lockers(server: &Server, ours: Builder) -> (Proxy, Locker, Locker) {
    let proxy = Proxy::in_front_of(server.port);
    let ours = ours.connect(proxy.url()).await.unwrap();
    let theirs = builder().connect(server.url()).await.unwrap();
    (proxy, ours, theirs)
}

#[tokio::test]
async fn a_turn_serves_its_whole_backlog_before_a_rival() {
    let stores = [
        stores::tcp().await,
        stores::tcp_resp2().await,
        stores::memory().await,
    ];
    for store in stores.map(Option::unwrap) {
        for kind in KINDS {
            let turn = Turn::out_of_tokens(kind, &store.one, &store.other).await;
            let last_token = turn.guard.fencing_token();
            drop(turn.guard);
            let tokens = serve(turn.backlog.into_iter().chain([turn.rival]), last_token).await;
            assert!(tokens.is_sorted(), "the rival should be served last");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn p11_a_turn_ends_even_if_time_stands_still() {
    let store = InMemory::new();
    let (lock, rival) = (store.locker().mutex("k"), store.locker().mutex("k"));
    let blocker = rival.lock().await.unwrap();
    let has_rival_won = Cell::new(false);
    let keep_locking = async || {
        for _ in 0..20_000 {
            let _guard = lock.lock().await.unwrap();
            tokio::task::yield_now().await;
            if has_rival_won.get() {
                return;
            }
        }
        panic!("P11: the rival should get a turn");
    };
    let compete = async {
        until_one_waits(&rival).await;
        blocker.unlock().await.unwrap();
        let _guard = rival.lock().await.unwrap();
        has_rival_won.set(true);
    };
    tokio::join!(keep_locking(), keep_locking(), compete);
}

#[tokio::test]
async fn p1_p9_an_outage_during_the_request_leaves_no_second_holder_and_no_key() {
    let server = Server::start();
    // The request is lost, or only its reply is, or it arrives after it has timed out.
    let outages = [
        (Mode::Swallow, Mode::Pass),
        (Mode::Pass, Mode::Swallow),
        (Mode::Hold, Mode::Pass),
    ];
    let case = async |kind, (requests, replies)| {
        let impatient = builder().command_timeout(Duration::from_secs(2));
        let (proxy, ours, theirs) = two_lockers(&server, impatient).await;
        let mut turn = Turn::out_of_tokens(kind, &ours, &theirs).await;
        let last_token = turn.guard.fencing_token();
        proxy.set(requests, replies);
        drop(turn.guard);
        let early = timeout(Duration::from_millis(2500), &mut turn.backlog[0]).await;
        assert!(early.is_err(), "K8: the lock was handed over: {early:?}");
        if !matches!(requests, Mode::Hold) {
            proxy.cut();
        }
        proxy.pass();
        serve(turn.backlog.into_iter().chain([turn.rival]), last_token).await;
        until_released([&server], [&turn.key]).await;
    };
    let cases = KINDS
        .iter()
        .flat_map(|&kind| outages.map(|outage| case(kind, outage)));
    join_all(cases).await;
}

#[tokio::test]
async fn p9_closing_during_the_request_frees_the_lock() {
    let server = Server::start();
    for has_request_run in [false, true] {
        for kind in KINDS {
            let (proxy, ours, theirs) = two_lockers(&server, builder()).await;
            let turn = Turn::out_of_tokens(kind, &ours, &theirs).await;
            let last_token = turn.guard.fencing_token();
            let connections = 0..proxy.accepted();
            if has_request_run {
                proxy.set(Mode::Pass, Mode::Hold);
                drop_until_reserved(turn.guard, &turn.key, &server).await;
            } else {
                connections
                    .clone()
                    .for_each(|one| proxy.hold_connection(one));
                drop(turn.guard);
                eventually("the request is held back", || proxy.waiting() > 0).await;
            }
            let mut closing = Box::pin(ours.close(DEADLINE));
            poll_pending(&mut closing);
            connections.for_each(|one| proxy.resume_connection(one));
            proxy.pass();
            let (closed, outcomes) = tokio::join!(closing, join_all(turn.backlog));
            closed.unwrap();
            for outcome in outcomes {
                assert!(matches!(outcome, Err(Error::Closed { .. })), "{outcome:?}");
            }
            serve([turn.rival], last_token).await;
            until_released([&server], [&turn.key]).await;
        }
    }
}

#[tokio::test]
async fn p9_a_failover_during_the_request_frees_the_lock_on_the_new_master() {
    for kind in KINDS {
        let replicated = Replicated::start(1);
        let [old, new] = &replicated.servers[..] else {
            unreachable!()
        };
        let proxy = Proxy::in_front_of(old.port);
        let ours = builder().connect(proxy.url()).await.unwrap();
        let theirs = builder().connect(proxy.url()).await.unwrap();
        let turn = Turn::out_of_tokens(kind, &ours, &theirs).await;
        let last_token = turn.guard.fencing_token();
        replicated.replicated(0).await;
        new.promote();

        proxy.swallow_replies();
        drop_until_reserved(turn.guard, &turn.key, old).await;
        proxy.redirect_to(new.port);
        proxy.cut();
        proxy.pass();
        serve(turn.backlog.into_iter().chain([turn.rival]), last_token).await;
        until_released([new], [&turn.key]).await;
    }
}

#[tokio::test]
async fn p14_tokens_from_an_old_master_are_not_used() {
    for kind in KINDS {
        let replicated = Replicated::start(1);
        let [old, new] = &replicated.servers[..] else {
            unreachable!()
        };
        let confirming = builder().wait_for_replicas(1);
        let confirming = confirming.command_timeout(Duration::from_secs(2));
        let (_proxy, ours, theirs) = two_lockers(old, confirming).await;
        let mut turn = Turn::out_of_tokens(kind, &ours, &theirs).await;
        new.promote();
        let value = turn.guard.value().to_owned();
        drop(turn.guard);
        // The rival does not wait for replicas, so it gets the lock when our claim is given up.
        tokio::select! {
            outcome = &mut turn.backlog[0] => panic!("P14: no replica has confirmed {outcome:?}"),
            rival = turn.rival => assert_ne!(rival.unwrap().value(), value),
        }
    }
}
