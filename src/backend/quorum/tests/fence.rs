use std::io;
use std::slice;
use std::sync::atomic::{AtomicUsize, Ordering};

use tracing::Level;

use super::*;
use crate::util::test_subscriber::set_default;

#[tokio::test(start_paused = true)]
async fn a_write_back_is_logged_only_if_the_servers_granted_different_tokens() {
    let f = Fixture::new(3);
    let reports = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&reports);
    let writer = move || {
        count.fetch_add(1, Ordering::SeqCst);
        io::sink()
    };
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(Level::DEBUG)
        .with_writer(writer);
    let _listening = set_default(subscriber.finish());

    let claim = f.granted("a").await;
    let claims = slice::from_ref(&claim);
    let raised = f.quorum.raise_all(claims, 1_000, TIMEOUT).only().await;
    assert!(raised.unwrap());
    assert_eq!(reports.load(Ordering::SeqCst), 0);

    f.quorum.release_one(&claim, TIMEOUT).await.unwrap();
    settle().await;
    // Advance the counters so that each member has a different next token.
    for (store, count) in f.stores.iter().zip([1, 2]) {
        let (other, fences) = (f.claim("other"), Fences { first: 0, count });
        store.memory.acquire(&other, fences, TIMEOUT).await.unwrap();
        store
            .memory
            .release(slice::from_ref(&other), TIMEOUT)
            .only()
            .await
            .unwrap();
    }
    f.granted("b").await;
    assert_eq!(reports.load(Ordering::SeqCst), 1);
}

/// Returns a fixture whose first two members grant different tokens, and whose third votes late.
async fn with_a_write_back_and_a_late_vote(lag: Duration) -> Fixture {
    let f = Fixture::new(3);
    let (other, fences) = (f.claim("other"), Fences { first: 0, count: 9 });
    let memory = &f.stores[0].memory;
    memory.acquire(&other, fences, TIMEOUT).await.unwrap();
    let release = memory.release(slice::from_ref(&other), TIMEOUT);
    release.only().await.unwrap();
    f.stores[2].next([InjectedFault::Lag(lag)]);
    f
}

#[tokio::test(start_paused = true)]
async fn a_member_gets_the_write_back_only_after_it_has_voted() {
    let f = with_a_write_back_and_a_late_vote(TIMEOUT / 2).await;
    let start = Instant::now();
    let _claim = f.granted("a").await;
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert_eq!(f.stores[2].calls("raise"), 0);
    tokio::time::sleep(TIMEOUT).await;
    assert_eq!(f.stores[2].calls("raise"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_late_voter_replaces_a_member_that_fails_during_the_write_back() {
    let f = with_a_write_back_and_a_late_vote(TIMEOUT / 2).await;
    f.stores[1].next([InjectedFault::YieldOnce]);
    f.stores[1].always(Some(InjectedFault::Hang));
    let start = Instant::now();
    let _claim = f.granted("a").await;
    assert!(start.elapsed() < TIMEOUT);
}

/// Makes a member lose the key, and returns the last token that its repair reserves.
async fn token_after_repair(f: &Fixture, claim: &Arc<Claim>, member: usize) -> u64 {
    f.remove_key_at(member);
    let renewal = f.quorum.renew_one(claim, LeaseRequest::Renew, TIMEOUT);
    renewal.await.unwrap();
    tokio::time::sleep(TIMEOUT).await;
    let fences = f.stores[member].restored_fences.lock().pop();
    let fences = fences.expect("the member should be repaired");
    fences.first + fences.count - 1
}

/// The repaired member may be the only one that the next holder's majority shares with ours.
#[tokio::test(start_paused = true)]
async fn p8_a_repair_restores_the_largest_token_that_the_holder_may_use() {
    for member in 0..3 {
        let f = with_a_write_back_and_a_late_vote(TIMEOUT / 2).await;
        let claim = f.claim("a");
        let attempt = f.quorum.acquire(&claim, Fences::floor(5), TIMEOUT).await;
        let Ok(Attempt::Granted { fences, .. }) = attempt else {
            panic!("{attempt:?}");
        };
        tokio::time::sleep(TIMEOUT).await;
        let reserved = fences.first + fences.count - 1;
        assert!(token_after_repair(&f, &claim, member).await >= reserved);

        let common = reserved + 1_000;
        let raised = f.quorum.raise_all(slice::from_ref(&claim), common, TIMEOUT);
        assert!(raised.only().await.unwrap());
        assert!(token_after_repair(&f, &claim, member).await >= common);
    }
}
