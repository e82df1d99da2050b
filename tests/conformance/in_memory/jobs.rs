//! What a job does when its lease ends, for each kind of lock and each cause.

use std::future::{pending, ready};
use std::time::Duration;

use futures_util::FutureExt;
use redlease::{Campaign, Error, InMemory, Lock, LockGuard, Locker, LostReason, blocking};
use tokio::task::yield_now;
use tokio::time::{advance, sleep};

use crate::common::jobs::{Job, Runner};
use crate::in_memory::{KEY, done, exclusive_locks};

const TTL: Duration = Duration::from_secs(6);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Shorter than the interval between renewals.
const MAX_HOLD: Duration = Duration::from_secs(1);

/// Runs `case` for each runner and each kind of lock, on a new store.
async fn for_each_job(case: impl AsyncFn(Runner, Lock, (&InMemory, &Locker), &str)) {
    for runner in Runner::ALL {
        for kind in 0..5 {
            let store = InMemory::new();
            let locker = store.locker();
            let mut locks = Vec::from(exclusive_locks(&locker));
            locks.push(locker.reader("reader"));
            let lock = locks.remove(kind).ttl(TTL);
            let name = format!("{runner:?} on {lock:?}");
            case(runner, lock, (&store, &locker), &name).await;
        }
    }
}

/// Moves the clock without running any other task, as if the process had been suspended.
fn suspend_for(time: Duration) {
    advance(time).now_or_never();
}

#[tokio::test(start_paused = true)]
async fn p16_a_job_that_resumes_before_the_watchdog_takes_no_step() {
    for_each_job(async |runner, lock, _, case| {
        let pauses = [
            (lock.clone(), TTL),
            (lock.clone().ttl(DAY), DAY),
            (lock.clone().auto_renew(false), TTL),
            (lock.max_hold(MAX_HOLD), MAX_HOLD),
        ];
        for (lock, pause) in pauses {
            let mut job = Job::start(runner, lock).await;
            job.assert_takes_a_step(case);
            suspend_for(pause);
            assert!(
                !job.ended.is_cancelled(),
                "the watchdog should not have run yet: {case}"
            );
            let was_cancelled = job.assert_takes_no_step(case);
            assert!(
                was_cancelled,
                "the job's cleanup should see the cancelled token: {case}"
            );
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_job_continues_after_a_pause_that_its_lease_survives() {
    for_each_job(async |runner, lock, _, case| {
        let mut job = Job::start(runner, lock).await;
        suspend_for(TTL / 2);
        job.assert_takes_a_step(case);
        sleep(10 * TTL).await;
        job.assert_takes_a_step(case);
    })
    .await;
}

#[derive(Clone, Copy, Debug)]
enum Cause {
    Closed,
    MaxHold,
    Outage,
    Removed,
    Stolen,
}

#[tokio::test(start_paused = true)]
async fn p16_a_job_takes_no_step_after_any_kind_of_loss() {
    use Cause::*;

    for cause in [Closed, MaxHold, Outage, Removed, Stolen] {
        for_each_job(async |runner, lock, (store, locker), case| {
            let case = format!("{cause:?}, {case}");
            let key = lock.keys().last().unwrap().to_owned();
            let lock = match cause {
                MaxHold => lock.max_hold(MAX_HOLD),
                _ => lock,
            };
            let mut job = Job::start(runner, lock).await;
            job.assert_takes_a_step(&case);
            match cause {
                Closed => locker.close(TTL).await.unwrap(),
                MaxHold => {}
                Outage => store.set_available(false),
                Removed => assert!(store.remove(key)),
                Stolen => assert!(store.steal(key)),
            }
            done("the lease ends", job.ended.cancelled()).await;
            job.assert_was_woken(&case);
            job.assert_takes_no_step(&case);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn p16_a_leader_takes_no_step_after_it_has_given_up_its_term() {
    let endings: [fn(Campaign) -> Option<Campaign>; 3] = [
        |campaign| {
            campaign.step_down();
            Some(campaign)
        },
        |campaign| {
            campaign.resign().now_or_never();
            None
        },
        |_dropped| None,
    ];
    for (number, end) in endings.into_iter().enumerate() {
        for lock in exclusive_locks(&Locker::in_memory()) {
            let case = format!("ending {number} on {lock:?}");
            let campaign = lock.campaign();
            let term = campaign.elected().await.unwrap();
            let mut job = Job::start_in(term.clone()).await;
            job.assert_takes_a_step(&case);
            let campaign = end(campaign);
            job.assert_takes_no_step(&case);

            if let Some(campaign) = campaign {
                campaign.elected().await.unwrap();
                let old = term.run_until_ended(ready(())).await;
                assert_eq!(old, None, "a new term must not revive the old one: {case}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_leader_is_woken_when_its_term_ends() {
    let store = InMemory::new();
    let campaign = store.locker().mutex(KEY).campaign();
    let endings: [&dyn Fn(); 2] = [&|| campaign.step_down(), &|| store.set_available(false)];
    for end in endings {
        let term = campaign.elected().await.unwrap();
        let task = tokio::spawn(async move { term.run_until_ended(pending::<()>()).await });
        yield_now().await;
        end();
        assert_eq!(done("the job is dropped", task).await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_completes_as_its_lease_ends_keeps_its_output_except_in_run() {
    for_each_job(async |runner, lock, _, case| {
        let job = async |_| {
            suspend_for(TTL);
            "receipt"
        };
        let expected = match runner {
            Runner::Run => None,
            Runner::RunUntilLost | Runner::RunUntilEnded => Some("receipt"),
        };
        assert_eq!(runner.run(lock, job).await, expected, "{case}");
    })
    .await;
}

/// A routine that does some of its work before it returns a future.
fn eager_routine(_: &LockGuard) -> std::future::Ready<()> {
    panic!("P16: a routine must not start with a lease that is already lost");
}

#[tokio::test]
async fn p16_a_routine_is_not_started_with_a_lease_that_is_already_lost() {
    let lock = Locker::in_memory().mutex(KEY);
    let lock = lock.max_hold(Duration::from_nanos(1));
    let not_blocking = lock.run(eager_routine).await;
    let lock = blocking::Lock::from(lock);
    let blocking = lock.run_checked(|_| panic!("P16: `run_checked` must not start the routine"));
    for outcome in [not_blocking, blocking] {
        let is_lost =
            matches!(&outcome, Err(Error::Lost(lost)) if lost.reason() == LostReason::MaxHold);
        assert!(is_lost, "{outcome:?}");
    }
}
