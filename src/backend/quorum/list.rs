//! Lists the locks that are held on a majority of the servers.
//!
//! Any two majorities overlap, so scanning a majority finds the name of every such lock. However,
//! the scans reach a key at different times and may see different holders, so each name is then
//! looked up on all servers concurrently.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use crate::backend::quorum::Quorum;
use crate::backend::quorum::holder::Verdict;
use crate::backend::{LIST_BATCH_SIZE, Listing, MAX_LISTED_WAITERS};
use crate::error::Fault;
use crate::types::holder::{Holders, Holds};
use crate::types::key::Key;
use crate::types::value::kind_of_value;

/// How long to wait before asking the servers again about a lock that they disagree on.
const RETRY_DELAY: Duration = Duration::from_millis(10);

impl Quorum {
    pub(super) async fn list(&self, prefix: &str, timeout: Duration) -> Result<Listing, Fault> {
        let names = Vec::from_iter(self.scan_majority(prefix, timeout).await?);
        let mut listing = Listing::new();
        for names in names.chunks(LIST_BATCH_SIZE) {
            let requests = names.iter().map(|name| self.holders_of(name, timeout));
            let replies = try_join_all(Vec::from_iter(requests)).await?;
            for (name, all) in names.iter().zip(replies) {
                let holder = all.holders.first();
                if holder.is_some_and(|holder| kind_of_value(&holder.value).is_some()) {
                    listing.insert(name.clone(), all);
                }
            }
        }
        Ok(listing)
    }

    /// Scans all servers, and returns the names of the mutexes that the fastest majority found.
    async fn scan_majority(
        &self,
        prefix: &str,
        timeout: Duration,
    ) -> Result<BTreeSet<String>, Fault> {
        let mut scans = self.send_to_all(|server| {
            let prefix = prefix.to_owned();
            async move { server.backend.list(&prefix, timeout).await }
        });
        let is_mutex = |all: &Holders| all.holders.iter().all(|one| one.holds == Holds::Mutex);
        let mut names = BTreeSet::new();
        let add_names = |_, listing: Listing| {
            let mutexes = listing.into_iter().filter(|(_, all)| is_mutex(all));
            names.extend(mutexes.map(|(name, _)| name));
            true
        };
        self.majority_of(&mut scans, add_names).await?;
        Ok(names)
    }

    /// Returns the holders of a lock, or none if the lock changes hands during the call.
    ///
    /// While one server is down, the others cannot form a majority for a lock that is in the middle
    /// of being acquired or released, which is nearly always the case for a busy lock. We therefore
    /// keep asking until they agree, or until no value could have held the lock in every ballot.
    async fn holders_of(&self, name: &str, timeout: Duration) -> Result<Holders, Fault> {
        let key = Arc::new(Key::new("", name.to_owned()));
        let deadline = Instant::now() + timeout;
        let mut earlier: Option<Vec<Vec<u8>>> = None;
        loop {
            let (mut values, fault) = match self
                .query_holders(&key, MAX_LISTED_WAITERS, timeout)
                .await?
            {
                Verdict::Agreed(holders) => return Ok(holders),
                Verdict::Undecided { values, fault } => (values, fault),
            };
            if let Some(earlier) = &earlier {
                values.retain(|value| earlier.contains(value));
                if values.is_empty() {
                    return Ok(Holders::default());
                }
                if Instant::now() >= deadline {
                    return Err(fault);
                }
            }
            earlier = Some(values);
            sleep(RETRY_DELAY).await;
        }
    }
}
