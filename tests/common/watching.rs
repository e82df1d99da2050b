//! What tests of watches and campaigns share.

use std::time::{Duration, Instant};

use redlease::{Holders, Watch};
use testkit::DEADLINE;

use crate::common::waiters::within;

/// A TTL with which neither a renewal nor an expiry makes a watch ask.
pub const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The owner of the first holder.
pub fn owner_in(holders: &Holders) -> Option<&str> {
    holders.holders.first()?.owner.as_deref()
}

/// Waits until a watch returns holders with this owner, or no holders.
pub async fn until_owner(watch: &mut Watch, owner: Option<&str>) -> Holders {
    let changes = async {
        loop {
            let now = watch.changed().await.unwrap();
            if owner_in(&now) == owner {
                return now;
            }
        }
    };
    within(DEADLINE, &format!("the owner is {owner:?}"), changes).await
}

/// How long a watch took to notice several changes of the same sort.
#[derive(Debug, Default)]
pub struct Delays(Vec<Duration>);

impl Delays {
    pub fn push(&mut self, delay: Duration) {
        self.0.push(delay);
    }

    pub async fn measure(&mut self, noticing: impl Future) {
        let began = Instant::now();
        noticing.await;
        self.push(began.elapsed());
    }

    /// Panics unless most took less than a second. Any of them may be late on a loaded machine, but a watch
    /// that is left to its check takes nearly 3 s each time.
    pub fn assert_prompt(&self, what: &str) {
        let late = self.0.iter().filter(|delay| delay.as_secs() >= 1);
        assert!(2 * late.count() <= self.0.len(), "{what}: {self:?}");
    }
}
