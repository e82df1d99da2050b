//! A holder's calls on a lease that has been lost or released. The key usually still has the holder's
//! value in these tests, so the store would accept any request that was sent.

use futures_util::future::{BoxFuture, FutureExt};
use redis::Pipeline;

use super::*;

type Call = fn(&OwnedLock) -> BoxFuture<'static, Result<(), Error>>;

const RENEW: (&str, Call) = ("renew", OwnedLock::renew);
const EXTEND: (&str, Call) = ("extend", |lock| lock.extend(2 * TTL));
const COMMIT: (&str, Call) = ("commit", |lock| {
    let commit = lock.commit(&Pipeline::new());
    Box::pin(async { commit.await.map(drop) })
});
const MAX_HOLD: Duration = Duration::from_millis(100);

async fn hold_until_max_hold(f: &Fixture) -> OwnedLock {
    let options = Options {
        max_hold: Some(MAX_HOLD),
        ..Options::default()
    };
    f.win(f.user_with("k", options)).await
}

async fn assert_fails_without_a_request(
    f: &Fixture,
    name: &str,
    call: impl Future<Output = Result<(), Error>>,
) {
    let before = f.store.log();
    let outcome = call.await;
    assert!(
        matches!(outcome, Err(Error::Lost(_))),
        "{name}: {outcome:?}"
    );
    assert_eq!(f.store.log(), before, "{name} must not send a request");
}

#[tokio::test(start_paused = true)]
async fn p5_no_call_on_a_lost_lease_sends_a_request() {
    for (name, call) in [RENEW, EXTEND, COMMIT] {
        let f = Fixture::stopped();
        let lock = hold_until_max_hold(&f).await;
        call(&lock).await.unwrap();
        sleep(MAX_HOLD).await;
        assert_fails_without_a_request(&f, name, call(&lock)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn p5_a_renewal_is_not_retried_once_the_lease_is_lost() {
    for (name, call) in [RENEW, EXTEND] {
        let f = Fixture::stopped();
        let lock = hold_until_max_hold(&f).await;
        f.store.next([InjectedFault::Fail]);
        let mut renewal = call(&lock);
        assert!((&mut renewal).now_or_never().is_none());
        sleep(MAX_HOLD).await;
        assert_fails_without_a_request(&f, name, renewal).await;
    }
}

/// A campaign can release its lock while a term's calls are in progress.
#[tokio::test(start_paused = true)]
async fn p6_a_former_holder_neither_commits_nor_retries_a_renewal_after_a_handover() {
    // Without a delay, the lease is handed over without asking the store.
    for delay in [Duration::ZERO, RENEW_EVERY] {
        let f = Fixture::stopped();
        let lock = f.hold("k").await;
        let mut successor = f.user("k");
        sleep(delay).await;
        f.store.next([InjectedFault::Fail]);
        let (mut renewal, commit) = (lock.renew(), COMMIT.1(&lock));
        assert!((&mut renewal).now_or_never().is_none());
        lock.release().await.unwrap();
        let _successor = successor.expect_handover();
        assert_fails_without_a_request(&f, "commit", commit).await;
        assert_fails_without_a_request(&f, "renew", renewal).await;
    }
}

#[tokio::test(start_paused = true)]
async fn releasing_an_expired_lease_reports_the_loss_even_after_a_retry() {
    for fault in [
        None,
        Some(InjectedFault::Fail),
        Some(InjectedFault::LoseReply),
    ] {
        let f = Fixture::stopped();
        let lock = f.hold("k").await;
        sleep(TTL).await;
        f.store.next(fault);
        let outcome = lock.release().await;
        assert!(
            matches!(outcome, Err(Error::Lost(_))),
            "{fault:?}: {outcome:?}"
        );
    }
}
