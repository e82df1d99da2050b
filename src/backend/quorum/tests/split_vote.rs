use super::*;
use crate::types::value::{Owner, Rank};

/// The reply time of a distant member.
const DISTANCE: Duration = Duration::from_millis(100);

/// Returns the values of several calls, sorted by rank.
pub(super) fn ranked_values<const N: usize>() -> [Arc<str>; N] {
    let owner = Owner::new("host".to_owned());
    let mut values = [(); N].map(|()| owner.ranked_value(Kind::Mutex, Rank::now()));
    values.sort();
    values
}

async fn is_granted(f: &Fixture, value: &str) -> bool {
    let claim = f.claim(value);
    let attempt = f.quorum.try_acquire(&claim, Fences::floor(1), TIMEOUT);
    matches!(attempt.await.unwrap(), Attempt::Granted { .. })
}

#[tokio::test(start_paused = true)]
async fn a_member_whose_last_request_failed_is_not_waited_for_until_it_replies_again() {
    let f = Fixture::new(3);
    let lag = InjectedFault::Lag(DISTANCE);
    f.taken_at(1, "other").await;
    f.stores[2].always(Some(lag));
    f.quorum.holder(&f.key, TIMEOUT).await.ok();
    tokio::time::sleep(TIMEOUT).await;

    f.stores[2].always(Some(InjectedFault::Hang));
    let mut waits = Vec::new();
    for value in ["before the failure", "after the failure"] {
        let (claim, start) = (f.claim(value), Instant::now());
        let attempt = f.acquire(&claim).await.unwrap();
        assert!(matches!(attempt, Attempt::NotGranted { .. }));
        waits.push(start.elapsed());
        f.clean_up_claim(&claim).await;
    }
    assert_eq!(waits, [2 * DISTANCE, Duration::ZERO]);

    // The backlog's release shows that the member is back.
    f.stores[2].always(Some(lag));
    tokio::time::sleep(3 * TIMEOUT).await;
    f.granted("a").await;
}

#[tokio::test(start_paused = true)]
async fn p13_the_earlier_call_keeps_its_vote_until_the_later_one_yields() {
    let f = Fixture::new(3);
    let [ours, later] = ranked_values();
    let later = f.taken_at(1, &later).await;
    f.stores[2].always(Some(InjectedFault::Freeze));
    let release = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(f.value_at(0).await.as_deref(), Some(&*ours));
        let memory = &f.stores[1].memory;
        let release = memory.release(slice::from_ref(&later), TIMEOUT);
        release.only().await.unwrap();
    };
    assert!(tokio::join!(is_granted(&f, &ours), release).0);
}

#[tokio::test(start_paused = true)]
async fn the_later_call_releases_its_vote_after_one_ballot() {
    let [earlier, ours] = ranked_values();
    for rival in [&*earlier, "a value without a rank"] {
        let f = Fixture::new(3);
        f.taken_at(1, rival).await;
        f.stores[2].always(Some(InjectedFault::Fail));
        assert!(!is_granted(&f, &ours).await);
        assert_eq!(f.stores[1].calls("acquire"), 1);
        assert_eq!(f.value_at(0).await, None);
    }
}

/// The holder's rank is later than ours, which happens when its clock is ahead.
#[tokio::test(start_paused = true)]
async fn a_holder_with_a_bare_majority_is_reported_after_one_ballot() {
    let f = Fixture::new(3);
    let [ours, holder] = ranked_values();
    for member in 1..3 {
        f.taken_at(member, &holder).await;
    }
    assert!(!is_granted(&f, &ours).await);
    assert!(f.stores.iter().all(|store| store.calls("acquire") == 1));
}

#[tokio::test(start_paused = true)]
async fn p13_successive_claims_of_one_call_are_not_mistaken_for_a_holder() {
    let f = Fixture::new(3);
    let [ours, first] = ranked_values();
    let rank = Rank::of(first.as_bytes()).unwrap();
    let second = Owner::new("host".to_owned()).ranked_value(Kind::Mutex, rank);
    f.taken_at(1, &first).await;
    f.taken_at(2, &second).await;
    let release = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        f.remove_key_at(1);
    };
    assert!(tokio::join!(is_granted(&f, &ours), release).0);
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_crashed_later_call_is_bounded() {
    let f = Fixture::new(3);
    let [ours, crashed] = ranked_values();
    f.taken_at(1, &crashed).await;
    f.stores[2].always(Some(InjectedFault::Fail));
    let start = Instant::now();
    assert!(!is_granted(&f, &ours).await);
    assert!(start.elapsed() < TTL / 4);
    let attempts = f.stores[1].calls("acquire");
    assert!(
        attempts < 250,
        "the call must slow down, but made {attempts} attempts"
    );
    assert_eq!(f.value_at(0).await, None);
}

/// The slow member's vote arrives after the ballot has ended, while the other vote is being
/// released.
#[tokio::test(start_paused = true)]
async fn p13_a_call_that_yields_retries_after_a_late_vote() {
    let f = Fixture::new(3);
    let [earlier, ours] = ranked_values();
    f.taken_at(1, &earlier).await;
    f.stores[0].always(Some(InjectedFault::Lag(Duration::from_millis(10))));
    f.stores[2].always(Some(InjectedFault::Lag(Duration::from_millis(57))));
    assert!(is_granted(&f, &ours).await);
    assert_eq!(f.stores[0].calls("release"), 1);
}

#[tokio::test(start_paused = true)]
async fn the_earlier_call_asks_again_as_soon_as_a_slow_ballot_ends() {
    const ROUND_TRIP: Duration = Duration::from_millis(10);
    let f = Fixture::new(3);
    let [ours, later] = ranked_values();
    f.taken_at(1, &later).await;
    f.stores[1].always(Some(InjectedFault::Lag(ROUND_TRIP)));
    f.stores[2].always(Some(InjectedFault::Fail));
    let call = tokio::time::timeout(ROUND_TRIP * 20, is_granted(&f, &ours));
    assert!(call.await.is_err(), "the call should still be asking");
    assert!(f.stores[1].calls("acquire") >= 20);
}

#[tokio::test(start_paused = true)]
async fn only_a_call_that_loses_a_split_vote_pauses() {
    const ROUND_TRIP: Duration = Duration::from_millis(10);
    let [first, second, ours] = ranked_values();
    for (rivals, expected) in [
        ([&first, &second], Some(ROUND_TRIP)),
        ([&first, &first], None),
    ] {
        let f = Fixture::new(3);
        for (member, rival) in rivals.into_iter().enumerate() {
            f.taken_at(member, rival).await;
            f.stores[member].always(Some(InjectedFault::Lag(ROUND_TRIP)));
        }
        let claim = f.claim(&ours);
        let attempt = f.quorum.try_acquire(&claim, Fences::floor(1), TIMEOUT);
        assert!(matches!(attempt.await, Ok(Attempt::NotGranted { .. })));
        assert_eq!(f.quorum.yielded(&claim).map(|it| it.pause), expected);
    }
}

/// Both triers and waiters ask for the missing votes in this way.
#[tokio::test(start_paused = true)]
async fn p2_a_vote_from_an_earlier_ballot_only_counts_if_its_key_is_still_there() {
    for is_removed in [false, true] {
        let f = Fixture::new(3);
        f.taken_at(1, "one rival").await;
        f.taken_at(2, "another rival").await;
        // Advance the first member's counter too, so that the next token is the same on the first
        // two members and does not need to be written back.
        f.taken_at(0, "an earlier rival").await;
        f.remove_key_at(0);
        let claim = f.claim("ours");
        let fences = Fences::floor(1);
        let ballot = async || f.quorum.request_votes(&claim, fences, TIMEOUT).await;
        assert!(matches!(ballot().await, Ok(Attempt::NotGranted { .. })));
        f.remove_key_at(1);
        if is_removed {
            f.remove_key_at(0);
        }
        let is_granted = matches!(ballot().await, Ok(Attempt::Granted { .. }));
        assert_eq!(is_granted, !is_removed);
    }
}

#[tokio::test(start_paused = true)]
async fn p13_losing_a_kept_vote_does_not_report_a_free_lock_as_taken() {
    let f = Fixture::new(3);
    let [ours, second, third] = ranked_values();
    f.taken_at(1, &second).await;
    f.taken_at(2, &third).await;
    let claim = f.claim(&ours);
    let call = f.quorum.try_acquire(&claim, Fences::floor(1), TIMEOUT);
    let remove_keys = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        f.remove_key_at(0);
        f.remove_key_at(1);
    };
    let (attempt, ()) = tokio::join!(call, remove_keys);
    let is_retried = attempt.is_err_and(|fault| !fault.permanent);
    assert!(is_retried, "the call must retry with a new claim");
}

/// Makes member 2 a distant one, which has recovered since its last request failed.
async fn fail_once_and_recover(f: &Fixture) {
    for fault in [InjectedFault::Lag(DISTANCE), InjectedFault::Fail] {
        f.stores[2].always(Some(fault));
        let _ = f.quorum.holder(&f.key, TIMEOUT).await;
        tokio::time::sleep(TIMEOUT).await;
    }
    f.stores[2].always(Some(InjectedFault::Lag(DISTANCE)));
}

/// The others may have seen the call on a majority, and given up.
#[tokio::test(start_paused = true)]
async fn p13_a_call_releases_its_vote_and_then_waits_for_a_member_that_may_have_recovered() {
    let f = Fixture::new(3);
    let [first, ours] = ranked_values();
    f.taken_at(1, &first).await;
    fail_once_and_recover(&f).await;
    let (has_won, ()) = tokio::join!(is_granted(&f, &ours), async {
        tokio::time::sleep(DISTANCE / 2).await;
        assert_eq!(f.value_at(0).await, None, "the vote must be released");
    });
    assert!(has_won);
}

/// The first call may have given up, because it saw this one on a majority.
#[tokio::test(start_paused = true)]
async fn p13_a_call_with_the_vote_of_a_recovered_member_keeps_asking_after_it_yields() {
    let f = Fixture::new(3);
    let [first, second, ours] = ranked_values();
    let rivals = [f.claim(&second), f.taken_at(1, &first).await];
    fail_once_and_recover(&f).await;
    let (has_won, ()) = tokio::join!(is_granted(&f, &ours), async {
        tokio::time::sleep(DISTANCE / 2).await;
        f.taken_at(0, &second).await;
        tokio::time::sleep(DISTANCE).await;
        for (store, rival) in f.stores.iter().zip(&rivals) {
            let release = store.memory.release(slice::from_ref(rival), TIMEOUT);
            release.only().await.unwrap();
        }
    });
    assert!(has_won);
}

/// The later call yields as well, so no call would win if this one gave up.
#[tokio::test(start_paused = true)]
async fn p13_a_call_asks_again_if_a_recovered_member_has_voted_for_a_later_call() {
    let f = Fixture::new(3);
    let [ours, later] = ranked_values();
    f.taken_at(1, "a leftover key").await;
    f.taken_at(2, &later).await;
    fail_once_and_recover(&f).await;
    let (has_won, ()) = tokio::join!(is_granted(&f, &ours), async {
        tokio::time::sleep(DISTANCE * 3 / 2).await;
        f.remove_key_at(2);
    });
    assert!(has_won);
}

#[tokio::test(start_paused = true)]
async fn p13_a_member_gets_as_long_to_vote_after_a_failure_as_without_one() {
    for has_failed in [false, true] {
        let f = Fixture::new(3);
        let [first, ours] = ranked_values();
        f.taken_at(1, &first).await;
        if has_failed {
            fail_once_and_recover(&f).await;
        }
        for store in &f.stores[..2] {
            store.always(Some(InjectedFault::Lag(DISTANCE / 2)));
        }
        // This is later than the ballot would wait, but within the time that the release then takes.
        f.stores[2].always(Some(InjectedFault::Lag(DISTANCE * 11 / 4)));
        assert!(is_granted(&f, &ours).await, "has_failed: {has_failed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_never_had_a_majority_asks_only_once_more_after_a_member_recovers() {
    let f = Fixture::new(5);
    let [ours] = ranked_values();
    f.stores[4].always(Some(InjectedFault::Hang));
    fail_once_and_recover(&f).await;
    for member in [1, 3] {
        f.taken_at(member, "a leftover key").await;
    }
    assert!(!is_granted(&f, &ours).await);
    assert_eq!(f.stores[0].calls("acquire"), 2);
}

/// Returns whether a claim is undecided after it was refused.
async fn is_undecided(f: &Fixture, value: &str) -> bool {
    let claim = f.claim(value);
    let attempt = f.quorum.try_acquire(&claim, Fences::floor(1), TIMEOUT);
    assert!(matches!(attempt.await, Ok(Attempt::NotGranted { .. })));
    f.quorum.yielded(&claim).is_some_and(|it| it.is_undecided)
}

/// The first call may have given up, because it saw this one on a majority.
#[tokio::test(start_paused = true)]
async fn p13_a_failed_release_leaves_the_claim_undecided_if_a_member_has_recovered() {
    for failure in [InjectedFault::Fail, InjectedFault::Hang] {
        let f = Fixture::new(3);
        let [first, ours] = ranked_values();
        f.taken_at(1, &first).await;
        fail_once_and_recover(&f).await;
        f.stores[0].next([InjectedFault::YieldOnce, failure]);
        assert!(is_undecided(&f, &ours).await, "{failure:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn p13_an_earlier_claim_of_the_same_call_is_not_mistaken_for_a_holder() {
    let f = Fixture::new(3);
    let (owner, rank) = (Owner::new("host".to_owned()), Rank::now());
    let [earlier, ours] = [(); 2].map(|()| owner.ranked_value(Kind::Mutex, rank));
    for member in 0..3 {
        f.taken_at(member, &earlier).await;
    }
    let (has_won, ()) = tokio::join!(is_granted(&f, &ours), async {
        tokio::time::sleep(DISTANCE).await;
        (0..3).for_each(|member| f.remove_key_at(member));
    });
    assert!(has_won);
}

#[tokio::test(start_paused = true)]
async fn an_undecided_call_does_not_wait_for_a_value_without_a_rank() {
    let f = Fixture::new(3);
    let [ours] = ranked_values();
    f.stores[0].always(Some(InjectedFault::Fail));
    f.stores[1].always(Some(InjectedFault::Lag(DISTANCE)));
    f.taken_at(1, "a leftover key").await;
    let claim = f.claim(&ours);
    f.quorum.take_over_undecided(&claim);
    let attempt = f.quorum.try_acquire(&claim, Fences::floor(1), TIMEOUT);
    assert!(matches!(attempt.await, Ok(Attempt::NotGranted { .. })));
    assert_eq!(f.stores[1].calls("acquire"), 1);
}

/// Makes member 4 one that is frozen, and known to be.
async fn freeze_last_of_five(f: &Fixture) {
    f.stores[4].always(Some(InjectedFault::Hang));
    let _ = f.quorum.holder(&f.key, TIMEOUT).await;
    tokio::time::sleep(2 * TIMEOUT).await;
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_final_if_the_skipped_member_stays_silent_until_a_release_times_out() {
    let f = Fixture::new(5);
    let [first, ours] = ranked_values();
    freeze_last_of_five(&f).await;
    for member in [2, 3] {
        f.taken_at(member, &first).await;
    }
    f.stores[0].next([InjectedFault::YieldOnce, InjectedFault::Hang]);
    assert!(!is_undecided(&f, &ours).await);
}

#[tokio::test(start_paused = true)]
async fn the_time_that_a_skipped_member_has_had_counts_from_the_first_ballot() {
    let f = Fixture::new(5);
    let [first, ours, later] = ranked_values();
    freeze_last_of_five(&f).await;
    f.taken_at(2, &first).await;
    f.taken_at(3, &later).await;
    let (is_undecided, ()) = tokio::join!(is_undecided(&f, &ours), async {
        // The call keeps its votes and waits for the later one, until an earlier one replaces that.
        tokio::time::sleep(TIMEOUT * 3 / 2).await;
        f.stores[0].next([InjectedFault::Fail]);
        f.remove_key_at(3);
        f.taken_at(3, &first).await;
    });
    assert!(!is_undecided);
}
