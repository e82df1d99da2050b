//! Checks that the cost per waiter does not grow with the number of waiters and holders of a key.

use std::ops::Range;

use super::notifications::grant;
use super::*;
use crate::backend::PushListener;

#[test]
fn the_cost_of_leaving_does_not_grow_with_the_queue() {
    assert_linear(5_000, |count| {
        let f = Fixture::new();
        let _turn = f.first();
        let mut waiters: Vec<User> = (0..count).map(|_| f.behind()).collect();
        fastrand::shuffle(&mut waiters);
        cpu_time(|| drop(waiters))
    });
}

#[test]
fn the_cost_of_a_grant_does_not_grow_with_the_queue_in_redis() {
    assert_linear(1_000, |count| {
        let f = Fixture::new().with_kind(Kind::Reader);
        let queue_readers = |numbers: Range<usize>| -> Vec<(User, String)> {
            let queue_reader = |number: usize| {
                let (reader, value) = (f.first(), number.to_string());
                reader.queue(&value);
                (reader, value)
            };
            numbers.map(queue_reader).collect()
        };
        // The second batch is granted while the first holds the lock.
        let batches = [0..count / 2, count / 2..count].map(queue_readers);
        let mut holders = Vec::with_capacity(count);
        cpu_time(|| {
            for batch in batches {
                // A script publishes all of its grants before any of the readers is polled.
                for (_, value) in &batch {
                    f.table.granted(grant(&f, value));
                }
                for (reader, value) in batch {
                    assert!(reader.waiter.has_grant());
                    holders.push(reader.win_with(&value, 1));
                }
            }
        })
    });
}

/// Returns the CPU time that this thread spends on `work`, which barely depends on how busy the
/// machine is.
fn cpu_time(work: impl FnOnce()) -> Duration {
    use rustix::time::{ClockId, clock_gettime};

    let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let began = now();
    work();
    now() - began
}

/// Compares the cost of `count` waiters with that of 16 times as many, using the best of three runs
/// of each.
fn assert_linear(count: usize, cost: impl Fn(usize) -> Duration) {
    let best = |count| cost(count).min(cost(count)).min(cost(count));
    let (few, many) = (best(count), best(16 * count));
    // Cache misses can make each waiter several times slower. If each waiter had to scan all the
    // others, the larger load would take 256 times as long.
    assert!(
        many < few * 100,
        "16 times as many waiters should take less than 100 times {few:?}, but took {many:?}"
    );
}
