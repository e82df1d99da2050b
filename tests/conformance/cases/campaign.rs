//! `Lock::campaign` elects one leader at a time.

use std::assert_matches;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use redlease::{Campaign, Error, LostReason, Term};
use testkit::{DEADLINE, eventually, unique_key};
use tokio::time::timeout;

use crate::common::stores::Backend;
use crate::common::waiters::*;
use crate::common::watching::*;

async fn elected(campaign: &Campaign) -> Term {
    let term = within(DEADLINE, "the campaign is elected", campaign.elected()).await;
    term.unwrap()
}

#[track_caller]
fn assert_lost(outcome: Result<(), Error>, reason: LostReason) {
    let is_lost = matches!(&outcome, Err(Error::Lost(lost)) if lost.reason() == reason);
    assert!(is_lost, "{outcome:?}");
}

pub async fn the_next_candidate_leads_after_a_resignation_or_a_drop(b: Backend) {
    let key = unique_key();
    let candidate = |locker, name| b.lock(locker, &key).owner(name).ttl(DAY).campaign();
    let mut watch = b.lock(&b.other, &key).watch();

    let first = candidate(&b.one, "first");
    eventually(
        "the first candidate leads, without a call to `elected`",
        || first.is_leader(),
    )
    .await;
    let first_term = elected(&first).await;
    let ended = first_term.ended();
    let second = candidate(&b.other, "second");
    until_owner(&mut watch, Some("first")).await;
    assert!(second.elected().now_or_never().is_none());
    assert!(!second.is_leader() && !first_term.has_ended() && !ended.is_cancelled());

    let successor = async {
        let term = elected(&second).await;
        assert!(ended.is_cancelled() && first_term.has_ended());
        term
    };
    let (second_term, resigned) = tokio::join!(successor, first.resign());
    resigned.unwrap();
    assert!(second_term.fencing_token() > first_term.fencing_token());
    until_owner(&mut watch, Some("second")).await;

    let third = candidate(&b.other, "third");
    drop(second);
    assert!(second_term.has_ended() && second_term.ended().is_cancelled());
    elected(&third).await;
    until_owner(&mut watch, Some("third")).await;
}

pub async fn a_campaign_is_reelected_after_a_loss(b: Backend) {
    let lock = b.lock(&b.one, &unique_key()).ttl(TTL);
    let campaign = lock.campaign();
    let first = elected(&campaign).await;
    first.ended().cancel();
    assert!(
        !first.has_ended(),
        "cancelling the `ended` token must not end the term"
    );

    assert!(lock.force_release().await.unwrap());
    assert!(first.has_ended());
    for term in join_all((0..100).map(|_| elected(&campaign))).await {
        assert!(term.fencing_token() > first.fencing_token());
    }
    assert!(first.has_ended() && first.ended().is_cancelled());
}

pub async fn a_follower_that_resigns_leaves_the_queue(b: Backend) {
    let key = unique_key();
    let lock = b.lock(&b.one, &key).ttl(DAY);
    let leader = lock.campaign();
    elected(&leader).await;
    assert_leaves_queue(&lock, async || {
        let follower = b.lock(&b.other, &key).ttl(DAY).campaign();
        until_one_waits(&lock).await;
        follower.resign().await.unwrap();
    })
    .await;
    leader.resign().await.unwrap();
    assert!(lock.try_lock_for(DEADLINE).await.unwrap().is_some());
}

pub async fn close_and_bad_options_end_a_campaign(b: Backend) {
    let lock = b.lock(&b.one, &unique_key()).ttl(TTL);
    let invalid = lock.clone().ttl(Duration::ZERO).campaign().elected().await;
    assert_matches!(invalid, Err(Error::Invalid { .. }));

    let leader = lock.campaign();
    let term = elected(&leader).await;
    let follower = lock.campaign();
    b.one.close(DEADLINE).await.unwrap();
    assert!(term.ended().is_cancelled());
    for campaign in [leader, follower, lock.campaign()] {
        assert!(!campaign.is_leader());
        let outcome = within(
            DEADLINE,
            "`elected` returns after the close",
            campaign.elected(),
        )
        .await;
        assert_matches!(outcome, Err(Error::Closed { .. }));
        campaign.resign().await.unwrap();
    }
}

pub async fn a_leader_that_steps_down_queues_behind_other_candidates(b: Backend) {
    let key = unique_key();
    let lock = |locker| b.lock(locker, &key).ttl(DAY).handover_for(DAY);
    let first = lock(&b.one).campaign();
    let term = elected(&first).await;
    let second = lock(&b.other).campaign();
    until_one_waits(&lock(&b.one)).await;
    second.step_down();
    // A campaign makes at most one attempt per 100 ms. The term has to last longer than that, or
    // this limit alone would keep the leader from overtaking.
    let ended = timeout(Duration::from_millis(100), term.ended().cancelled_owned());
    assert!(ended.await.is_err() && !term.has_ended());

    first.step_down();
    assert!(term.has_ended() && term.ended().is_cancelled() && !first.is_leader());
    let second_term = elected(&second).await;
    assert!(!first.is_leader());
    second.step_down();
    assert!(second_term.has_ended());
    drop(second);
    assert!(elected(&first).await.fencing_token() > second_term.fencing_token());
    assert_lost(term.renew().await, LostReason::Released);
}

pub async fn a_term_lasts_while_it_is_renewed(b: Backend) {
    let ttl = b.short_ttl().await;
    let lock = b.lock(&b.one, &unique_key()).ttl(ttl).auto_renew(false);
    let campaign = lock.campaign();
    let term = elected(&campaign).await;
    for _ in 0..12 {
        tokio::time::sleep(ttl / 10).await;
        term.renew().await.unwrap();
    }
    // Simulate work that hangs.
    within(
        DEADLINE,
        "the term ends without renewals",
        term.ended().cancelled(),
    )
    .await;
    let next = elected(&campaign).await;
    assert_lost(term.renew().await, LostReason::Expired);
    next.renew().await.unwrap();
}

pub async fn a_term_commits_until_it_ends(b: Backend) {
    let key = unique_key();
    let mut count = redis::pipe();
    count.incr(format!("{{{key}}}:count"), 1);
    // Both use the same label, so the second gets the lock by handover and keeps the first one's
    // value.
    let lock = b.lock(&b.one, &key).ttl(DAY).handover_for(DAY);
    let first = lock.campaign();
    let term = elected(&first).await;
    let second = lock.campaign();
    assert_eq!(term.commit::<(u64,)>(&count).await.unwrap(), (1,));

    first.step_down();
    assert_lost(term.commit(&count).await, LostReason::Released);
    drop(first);
    let next = elected(&second).await;
    assert_lost(term.commit(&count).await, LostReason::Released);
    assert_eq!(next.commit::<(u64,)>(&count).await.unwrap(), (2,));
    drop(second);

    b.without_async(move |b| {
        let campaign = b.blocking_lock(&b.one, &key).ttl(DAY).campaign();
        let term = campaign.elected().unwrap();
        assert_eq!(term.commit::<(u64,)>(&count).unwrap(), (3,));
        campaign.resign().unwrap();
        assert_lost(term.commit(&count), LostReason::Released);
    })
    .await;
}

pub async fn a_blocking_leader_renews_and_steps_down(b: Backend) {
    b.without_async(|b| {
        let campaign = b.blocking_lock(&b.one, &unique_key()).ttl(DAY).campaign();
        let term = campaign.elected().unwrap();
        term.renew().unwrap();
        campaign.step_down();
        assert!(term.has_ended());
        campaign.elected().unwrap().renew().unwrap();
        assert_lost(term.renew(), LostReason::Released);
    })
    .await;
}

pub async fn blocking_candidates_lead_one_after_another(b: Backend) {
    b.without_async(|b| {
        let key = unique_key();
        let moment = Duration::from_millis(20);
        let first = b.blocking_lock(&b.one, &key).ttl(DAY).campaign();
        let term = first.elected().unwrap();
        let second = b.blocking_lock(&b.other, &key).ttl(DAY).campaign();
        assert!(second.elected_within(moment).unwrap().is_none());
        assert!(first.is_leader() && !second.is_leader() && !term.ends_within(moment));

        std::thread::scope(|scope| {
            scope.spawn(|| first.resign().unwrap());
            assert!(term.ends_within(DEADLINE));
        });
        let next = second
            .elected_within(DEADLINE)
            .unwrap()
            .expect("the second candidate should lead after the first resigns");
        assert!(next.fencing_token() > term.fencing_token());
        assert!(term.has_ended() && term.ended().is_cancelled() && !next.has_ended());
    })
    .await;
}

pub async fn there_are_as_many_leaders_as_permits(b: Backend) {
    let key = unique_key();
    let candidate = |locker: &redlease::Locker| locker.permit(&key, 2).ttl(TTL).campaign();
    let (first, second) = (candidate(&b.one), candidate(&b.other));
    tokio::join!(elected(&first), elected(&second));
    let third = candidate(&b.one);
    let early = tokio::time::timeout(Duration::from_millis(100), third.elected()).await;
    assert!(
        early.is_err(),
        "the third candidate must not be elected with two permits: {early:?}"
    );
    drop(second);
    elected(&third).await;
    assert!(first.is_leader());
}
