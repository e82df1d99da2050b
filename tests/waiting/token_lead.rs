//! Fencing tokens that are reserved for handovers but never used must not push later tokens ahead of
//! the clock. Tokens would then fall when the counter expires or is lost (P8).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redlease::{Lock, Locker};
use testkit::{DEADLINE, Replicated, Server, eventually, unique_key};

use crate::common::stores;
use crate::common::waiters::{connect, poll_pending, until_one_waits};
use crate::common::watching::DAY;

/// The longest window for which there is a token for every microsecond.
const WINDOW: Duration = Duration::from_secs(1);
/// A lead builds up over several rounds, even on a machine that is slow to get through them.
const ROUNDS: usize = 5;
const KINDS: [fn(&Locker, String) -> Lock; 2] = [Locker::mutex, Locker::writer];

/// Returns the same lock on two lockers.
fn pair(kind: fn(&Locker, String) -> Lock, lockers: [&Locker; 2]) -> [Lock; 2] {
    let key = unique_key();
    lockers.map(|locker| kind(locker, key.clone()).ttl(DAY).handover_for(WINDOW))
}

async fn assert_next_token_has_no_lead(lock: &Lock) {
    let guard = lock.lock().await.unwrap();
    let clock = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let lead = Duration::from_micros(guard.fencing_token()).saturating_sub(clock);
    assert!(
        lead < Duration::from_millis(1),
        "P8: the token is {lead:?} ahead of the clock, for {lock:?}"
    );
    guard.unlock().await.unwrap();
}

/// Has `rival` release the lock to a call that has another local call waiting behind it. Returns both
/// calls before they have seen the grant.
async fn grant_to_two_calls(lock: &Lock, rival: &Lock) -> [impl Future<Output = ()> + Unpin; 2] {
    let guard = rival.lock().await.unwrap();
    let call = async || lock.lock().await.unwrap().unlock().await.unwrap();
    let mut calls = [Box::pin(call()), Box::pin(call())];
    calls.iter_mut().for_each(poll_pending);
    tokio::select! {
        () = &mut calls[0] => panic!("P1: the rival still has the lock"),
        () = until_one_waits(rival) => {}
    }
    guard.unlock().await.unwrap();
    calls
}

#[tokio::test]
async fn p8_waiters_that_give_up_as_they_are_granted_leave_no_lead() {
    let stores = [
        stores::tcp().await,
        stores::tcp_resp2().await,
        stores::cluster().await,
    ];
    for store in stores.map(Option::unwrap) {
        for kind in KINDS {
            let [lock, rival] = pair(kind, [&store.one, &store.other]);
            for _ in 0..ROUNDS {
                drop(grant_to_two_calls(&lock, &rival).await);
                assert_next_token_has_no_lead(&rival).await;
            }
        }
    }
}

/// With `wait_for_replicas`, a waiter collects every grant with a heartbeat, which reserves tokens
/// again.
#[tokio::test]
async fn p8_grants_that_are_collected_with_a_heartbeat_leave_no_lead() {
    let replicated = Replicated::start(1);
    let builder = Locker::builder().wait_for_replicas(1);
    let builder = builder.command_timeout(DEADLINE);
    let url = replicated.servers[0].url();
    let ours = builder.clone().connect(&url).await.unwrap();
    let theirs = builder.connect(&url).await.unwrap();
    for kind in KINDS {
        let [lock, rival] = pair(kind, [&ours, &theirs]);
        for _ in 0..ROUNDS {
            let [first, second] = grant_to_two_calls(&lock, &rival).await;
            tokio::join!(first, second);
            assert_next_token_has_no_lead(&rival).await;
        }
    }
}

#[tokio::test]
async fn p8_an_unlock_that_is_cancelled_while_it_reserves_tokens_leaves_no_lead() {
    let server = Server::start();
    let locker = connect(&server).await;
    for kind in KINDS {
        let [lock, _] = pair(kind, [&locker; 2]);
        let counter = || server.get(&format!("{{{}}}:fence", lock.key()));
        for round in 0..=ROUNDS {
            let guard = lock.lock().await.unwrap();
            let mut next = Box::pin(lock.lock());
            poll_pending(&mut next);
            let before = counter();
            let mut unlock = Box::pin(guard.unlock());
            if round == 0 {
                // This loads the script, so that one poll is enough in the other rounds.
                unlock.await.unwrap();
            } else {
                poll_pending(&mut unlock);
                eventually("the unlock has reserved tokens", || counter() != before).await;
                drop(unlock);
            }
            next.await.unwrap().unlock().await.unwrap();
            assert_next_token_has_no_lead(&lock).await;
        }
    }
}
