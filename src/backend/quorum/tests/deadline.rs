//! A quorum only reports a deadline that a majority of its members outlasts (P3).

use futures_util::StreamExt;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::*;

/// How much later each member runs a request than the one before it. This exceeds the safety margin,
/// which would otherwise hide a deadline that is taken from the wrong member.
const STAGGER: Duration = Duration::from_millis(150);

/// Returns quorums whose members run each request at different times, with and without failed members.
fn staggered_quorums() -> impl Iterator<Item = Fixture> {
    let sizes = [(3, 3), (3, 2), (4, 3), (5, 5), (5, 4), (5, 3)];
    sizes.into_iter().map(|(count, working)| {
        let f = Fixture::new(count);
        for (number, store) in (0..).zip(&f.stores) {
            store.always(Some(if number < working {
                InjectedFault::Lag(number * STAGGER)
            } else {
                InjectedFault::Fail
            }));
        }
        f
    })
}

async fn assert_majority_outlasts(f: &Fixture, claim: &Arc<Claim>, deadline: Moment, how: &str) {
    let mut outlasting = 0;
    for store in &f.stores {
        let status = store
            .memory
            .renew_or_check(slice::from_ref(claim), LeaseRequest::Check, TIMEOUT)
            .only();
        if let LeaseStatus::Ours { deadline: expiry } = status.await.unwrap() {
            outlasting += usize::from(expiry >= Some(deadline));
        }
    }
    let count = f.stores.len();
    assert!(
        outlasting > count / 2,
        "P3: a majority must keep the key until the deadline from {how}, but only {outlasting} of {count} do"
    );
}

/// Checks the replies to a renewal or a check, each as soon as it arrives.
async fn assert_majority_outlasts_all(
    f: &Fixture,
    claims: &[Arc<Claim>],
    mut replies: Replies<'_, LeaseStatus>,
    how: &str,
) {
    for _ in claims {
        let reply = replies.next().await;
        let Some((index, Ok(LeaseStatus::Ours { deadline }))) = reply else {
            panic!("{how} should confirm the lock, got {reply:?}");
        };
        let deadline = deadline.expect("every member that replies should have the key");
        assert_majority_outlasts(f, &claims[index], deadline, how).await;
    }
}

#[tokio::test(start_paused = true)]
async fn p3_a_majority_outlasts_the_deadline_of_an_attempt() {
    for (waits, tries) in staggered_quorums().zip(staggered_quorums()) {
        let claims = [waits.claim("a"), tries.claim("a")];
        let fences = Fences::floor(1);
        let attempts = [
            (&waits, waits.quorum.acquire(&claims[0], fences, TIMEOUT)),
            (
                &tries,
                tries.quorum.try_acquire(&claims[1], fences, TIMEOUT),
            ),
        ];
        for ((f, attempt), claim) in attempts.into_iter().zip(&claims) {
            let attempt = attempt.await;
            let Ok(Attempt::Granted { deadline, .. }) = attempt else {
                panic!("{attempt:?}");
            };
            assert_majority_outlasts(f, claim, deadline, "an attempt").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn p3_a_majority_outlasts_the_deadline_of_a_nominated_waiter() {
    for f in staggered_quorums() {
        let claim = f.claim("a");
        let reply = f.heartbeat(&claim).await;
        let Ok(HeartbeatReply::Granted { deadline, .. }) = reply else {
            panic!("{reply:?}");
        };
        assert_majority_outlasts(&f, &claim, deadline, "a heartbeat").await;
    }
}

#[tokio::test(start_paused = true)]
async fn p3_a_majority_outlasts_the_deadline_of_every_renewal_and_check() {
    for mut f in staggered_quorums() {
        let first = f.granted("a").await;
        f.key = Arc::new(Key::new("", "other".to_owned()));
        let both = [first, f.granted("b").await];
        // Several claims share a request, whose replies are counted separately from a single claim's.
        for claims in [&both[..1], &both[..]] {
            sleep(TTL / 10).await;
            let replies = f
                .quorum
                .renew_or_check(claims, LeaseRequest::Renew, TIMEOUT);
            assert_majority_outlasts_all(&f, claims, replies, "a renewal").await;

            sleep(TTL / 10).await;
            let replies = f
                .quorum
                .renew_or_check(claims, LeaseRequest::Check, TIMEOUT);
            assert_majority_outlasts_all(&f, claims, replies, "a check").await;

            let patient = Vec::from_iter(claims.iter().map(|claim| PatientClaim {
                claim: Arc::clone(claim),
                unanswered_since: Moment::default(),
                ended: CancellationToken::new(),
                is_held: Arc::new(|| true),
            }));
            let replies = f.quorum.renew_patiently(&patient, TTL);
            assert_majority_outlasts_all(&f, claims, replies, "a patient renewal").await;
        }
    }
}
