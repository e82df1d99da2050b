//! Reads a key on each server of a quorum, before and after a forced release.
//!
//! The quorum's own answer is not enough, because it hides what a minority holds. That can be
//! application data, or a key that blocks every acquire while another server is down.

use std::collections::BTreeSet;
use std::time::Duration;

use redlease::{Error, Holder, Holders, Lock};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::tasks::queries::{RETRY_PAUSE, is_timeout, is_wrong_type};

/// How long to keep asking a server that times out.
const TIME_FOR_MAJORITY: Duration = Duration::from_secs(10);
/// How long to wait for the other servers once a majority has answered.
const TIME_FOR_REST: Duration = Duration::from_secs(1);
const NO_PANIC: &str = "querying the holder should not panic";

/// What the key holds on at least a majority of the servers.
pub(crate) struct Survey {
    /// The lock on each server that has answered, and its holder there.
    answers: Vec<(Lock, Option<Holder>)>,
    majority: usize,
}

/// What the servers of a [`Survey`] hold after a release.
#[derive(Default)]
pub(crate) struct Recheck {
    /// The number of servers that may still have a value that the survey found.
    pub(crate) remaining: usize,
    /// The holders that the survey did not find.
    pub(crate) newcomers: Holders,
}

impl Survey {
    /// Asks each of the `members` of `quorum` for its holder. Fails if one of them has a key of
    /// another type, or if no majority answers.
    pub(crate) async fn take(quorum: &Lock, members: Vec<Lock>) -> Result<Self, Error> {
        let limit = Instant::now() + TIME_FOR_MAJORITY;
        // A forced release is not safe to retry, so let a query open its connections. A quorum's
        // error does not say whether it stands for timeouts.
        let is_unavailable = |error: &Error| matches!(error, Error::Unavailable { .. });
        let connecting = tokio::spawn(holder_by(limit, quorum.clone(), is_unavailable));
        let mut survey = Self {
            answers: Vec::new(),
            majority: members.len() / 2 + 1,
        };
        let mut queries = JoinSet::new();
        for member in members {
            queries
                .spawn(async move { (holder_by(limit, member.clone(), is_timeout).await, member) });
        }
        while survey.answers.len() < survey.majority {
            let query = queries
                .join_next()
                .await
                .expect("a majority should be left");
            match query.expect(NO_PANIC) {
                (Ok(holder), member) => survey.answers.push((member, holder)),
                (Err(error), _) if is_wrong_type(&error) => return Err(error),
                (Err(_), _) if survey.answers.len() + queries.len() >= survey.majority => {}
                (Err(error), _) => {
                    // Prefer the quorum's error, which names every server that failed.
                    let combined = if Instant::now() < limit {
                        quorum.holder().await
                    } else {
                        connecting.await.expect(NO_PANIC)
                    };
                    return Err(combined.err().unwrap_or(error));
                }
            }
        }
        let deadline = Instant::now() + TIME_FOR_REST;
        while let Ok(Some(query)) = timeout_at(deadline, queries.join_next()).await {
            match query.expect(NO_PANIC) {
                (Ok(holder), member) => survey.answers.push((member, holder)),
                (Err(error), _) if is_wrong_type(&error) => return Err(error),
                (Err(_), _) => {}
            }
        }
        // If the servers disagree, the quorum's query can keep failing although it has connected.
        let deadline = if survey.is_agreed() { limit } else { deadline };
        let _ = timeout_at(deadline, connecting).await;
        Ok(survey)
    }

    /// Returns one holder for each distinct value.
    pub(crate) fn holders(&self) -> Holders {
        let mut all = Holders::default();
        for holder in self.keys() {
            add_if_new(&mut all, holder);
        }
        all
    }

    pub(crate) fn owners(&self) -> BTreeSet<&str> {
        self.keys().filter_map(|it| it.owner.as_deref()).collect()
    }

    /// Returns the holder whose value is on a majority of the servers.
    pub(crate) fn majority_holder(&self) -> Option<&Holder> {
        let count = |holder: &Holder| self.keys().filter(|it| it.value == holder.value).count();
        self.keys().find(|holder| count(holder) >= self.majority)
    }

    /// Returns whether a majority has the key, whatever its values.
    pub(crate) fn is_taken(&self) -> bool {
        self.keys().count() >= self.majority
    }

    /// Returns whether a majority has the same value, or has no key.
    fn is_agreed(&self) -> bool {
        let without_key = self.answers.len() - self.keys().count();
        without_key >= self.majority || self.majority_holder().is_some()
    }

    /// Waits briefly for the values that the survey found to disappear.
    ///
    /// A release returns as soon as a majority agrees, and exiting then would cancel its requests
    /// to the other servers.
    pub(crate) async fn recheck(&self) -> Recheck {
        let deadline = Instant::now() + TIME_FOR_REST;
        let is_old = |holder: &Holder| self.keys().any(|old| old.value == holder.value);
        let mut recheck = Recheck::default();
        for (member, before) in &self.answers {
            loop {
                match member.holder().await {
                    Ok(Some(holder)) if !is_old(&holder) => {
                        add_if_new(&mut recheck.newcomers, &holder)
                    }
                    Ok(Some(_)) if Instant::now() < deadline => {
                        sleep(RETRY_PAUSE).await;
                        continue;
                    }
                    Ok(after) => recheck.remaining += usize::from(after.is_some()),
                    Err(_) => recheck.remaining += usize::from(before.is_some()),
                }
                break;
            }
        }
        recheck
    }

    fn keys(&self) -> impl Iterator<Item = &Holder> {
        self.answers
            .iter()
            .filter_map(|(_, holder)| holder.as_ref())
    }
}

/// Asks for the holder, and keeps asking until `deadline` after errors that pass `is_retried`.
async fn holder_by(
    deadline: Instant,
    lock: Lock,
    is_retried: fn(&Error) -> bool,
) -> Result<Option<Holder>, Error> {
    let mut holder = lock.holder().await;
    let retries = async {
        while holder.as_ref().is_err_and(is_retried) {
            sleep(RETRY_PAUSE).await;
            holder = lock.holder().await;
        }
    };
    let _ = timeout_at(deadline, retries).await;
    holder
}

fn add_if_new(all: &mut Holders, holder: &Holder) {
    if all.holders.iter().all(|known| known.value != holder.value) {
        all.holders.push(holder.clone());
    }
}
