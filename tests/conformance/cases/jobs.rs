//! A job takes no step once its lease has ended. The causes that depend on time are tested with a
//! paused clock, in `in_memory/jobs.rs`.

use testkit::{DEADLINE, unique_key};

use crate::common::jobs::{Job, Runner};
use crate::common::stores::Backend;
use crate::common::waiters::within;

pub async fn p16_a_job_takes_no_step_after_a_forced_release_or_a_close(b: Backend) {
    let mut closed = Vec::new();
    for runner in Runner::ALL {
        let (case, key) = (format!("{runner:?}"), unique_key());
        let lock = b.lock(&b.one, &key);
        let mut job = Job::start(runner, lock.clone()).await;
        job.assert_takes_a_step(&case);
        lock.force_release().await.unwrap();
        within(DEADLINE, "the lease ends", job.ended.cancelled()).await;
        job.assert_takes_no_step(&case);

        let job = Job::start(runner, b.lock(&b.other, &unique_key())).await;
        closed.push((case, job));
    }
    b.other.close(DEADLINE).await.unwrap();
    for (case, job) in closed {
        job.assert_takes_no_step(&case);
    }
}
