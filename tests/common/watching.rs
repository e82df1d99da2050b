//! Helpers shared by the tests for watches and campaigns.

use std::time::{Duration, Instant};

use redlease::{Holders, Watch};
use testkit::DEADLINE;

use crate::common::waiters::within;

/// A TTL so long that no renewal or expiry triggers a request from a watch.
pub const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the owner label of the first holder.
pub fn owner_in(holders: &Holders) -> Option<&str> {
    holders.holders.first()?.owner.as_deref()
}

/// Waits until the watch reports this owner, or no holders if `owner` is `None`.
pub async fn until_owner(watch: &mut Watch, owner: Option<&str>) -> Holders {
    let changes = async {
        loop {
            let now = watch.changed().await.unwrap();
            if owner_in(&now) == owner {
                return now;
            }
        }
    };
    within(
        DEADLINE,
        &format!("the watch reports the owner {owner:?}"),
        changes,
    )
    .await
}

/// The times that a watch took to notice several changes of the same kind.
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

    /// Panics unless most delays were under 2 s. Any one of them may be longer on a loaded
    /// machine, but a watch that falls back on its periodic check takes nearly 3 s every time.
    pub fn assert_prompt(&self, what: &str) {
        let late = self.0.iter().filter(|delay| delay.as_secs() >= 2);
        assert!(
            2 * late.count() <= self.0.len(),
            "at least half of the changes should be noticed within 2 s ({what}): {self:?}"
        );
    }
}
