//! The `status`, `list` and `release` subcommands.

use std::io::{self, Write};

use redlease::{Error, Holder, Holders, Holds, Lock, Locker};
use tokio::task::JoinSet;

use crate::command_line::arguments::{List, Release, Status};
use crate::connecting::redis_options::Client;
use crate::exit::{Failure, REFUSED, check_output, print_diagnostic};
use crate::output::report::{self, in_one_line, shortened};
use crate::tasks::queries::first_holders;
use crate::tasks::survey::Survey;

impl Status {
    pub(crate) async fn run(&self) -> Result<(), Failure> {
        let client = self.redis.client()?;
        let (_, holders) = find(&client.locker, &self.key).await;
        let holders = holders.map_err(|error| client.explain(error))?;
        if self.json {
            print(&report::status_json(&self.key, &holders))
        } else {
            print(&report::status_text(&holders))
        }
    }
}

impl List {
    pub(crate) async fn run(&self) -> Result<(), Failure> {
        let client = self.redis.client()?;
        let locks = client.locker.list(self.prefix()).await;
        let locks = locks.map_err(|error| client.explain(error))?;
        if self.json {
            print(&report::list_json(&locks))
        } else {
            print(&report::list_text(&locks))
        }
    }
}

impl Release {
    pub(crate) async fn run(&self) -> Result<(), Failure> {
        match &self.holder {
            Some(owner) => self.take_from(owner).await,
            None => self.take_from_all().await,
        }
    }

    async fn take_from(&self, owner: &str) -> Result<(), Failure> {
        let client = self.redis.client()?;
        // There is no need to check that the key is a lock. If it is not, `force_release_owner`
        // deletes nothing.
        let (lock, holders) = find(&client.locker, &self.key).await;
        match lock.force_release_owner(owner).await {
            Ok(true) => print("released"),
            Ok(false) => {
                let state = match holders {
                    Ok(holders) if holders.holders.is_empty() => "free".to_owned(),
                    Ok(holders) => in_one_line(&holders),
                    Err(_) => "not held by that owner".to_owned(),
                };
                // Report this on stderr too, because the exit status is 0 and scripts often discard
                // stdout.
                print_diagnostic(format_args!(
                    "lock {:?}: nothing was released, because the lock is {state}",
                    self.key
                ));
                print("not held by that owner")
            }
            Err(error) => Err(client.explain(error)),
        }
    }

    async fn take_from_all(&self) -> Result<(), Failure> {
        let client = self.redis.client()?;
        let explain = |error| client.explain(error);
        let members = client.quorum_members()?;
        if !members.is_empty() {
            return self.take_from_quorum(&client, &members).await;
        }
        // `force_release` deletes the key whatever it holds, so first check that it is a lock.
        let (lock, holders) = find(&client.locker, &self.key).await;
        let holders = holders.map_err(explain)?;
        // Do not delete a key that has no holders. It could be an application's sorted set that
        // only looks like a list of expired readers.
        if holders.holders.is_empty() {
            return print("was free");
        }
        self.check_may_delete(holders.holders.iter().find(|holder| holder.owner.is_none()))?;
        if !lock.force_release().await.map_err(explain)? {
            return print("was free");
        }
        self.print_released(&holders)
    }

    /// Releases the owners that a survey finds. If the lock passes to another label in the meantime,
    /// that owner keeps it. A waiter that had one vote during the survey counts as an owner, so it can
    /// lose a lock that it has just won.
    async fn take_from_quorum(&self, client: &Client, members: &[Locker]) -> Result<(), Failure> {
        let (key, explain) = (&*self.key, |error| client.explain(error));
        let lock = client.locker.mutex(key);
        let members = members.iter().map(|member| member.mutex(key)).collect();
        let survey = Survey::take(&lock, members).await.map_err(explain)?;
        let found = survey.holders();
        let foreign = found.holders.iter().find(|it| !is_releasable_by_owner(it));
        self.check_may_delete(foreign)?;

        let verdict = match foreign {
            Some(_) => lock.force_release().await,
            None => release_owners(&lock, &survey).await,
        };
        let after = survey.recheck().await;

        // A verdict is the majority's. If no holder had one, it can be `false` or an error although
        // keys were deleted.
        let is_confirmed = matches!(verdict, Ok(true));
        let is_split = survey.majority_holder().is_none();
        let is_released = match verdict {
            Ok(was_held) => was_held || (is_split && survey.is_taken()),
            Err(_) if is_split && after.remaining == 0 => true,
            Err(error) => return Err(explain(error)),
        };
        if after.remaining > 0 {
            print_diagnostic(format_args!(
                "warning: lock {key:?}: the key may remain on {} of the servers that were checked",
                after.remaining
            ));
        }
        let has_passed_on = !is_confirmed && !after.newcomers.holders.is_empty();
        if is_released {
            self.print_released(&found)?;
        } else if has_passed_on && survey.is_taken() {
            print("not held by that owner")?;
        } else {
            print("was free")?;
        }
        if has_passed_on {
            print_diagnostic(format_args!(
                "lock {key:?}: the lock was left to its new owner, and is now {}",
                in_one_line(&after.newcomers)
            ));
        }
        Ok(())
    }

    fn print_released(&self, holders: &Holders) -> Result<(), Failure> {
        // Print the details to stderr, because scripts compare stdout with "released".
        let holders = in_one_line(holders);
        print_diagnostic(format_args!("lock {:?}: the lock was {holders}", self.key));
        print("released")
    }

    /// Fails if there is a `foreign` value, unless `--foreign` allows deleting it.
    fn check_may_delete(&self, foreign: Option<&Holder>) -> Result<(), Failure> {
        let Some(foreign) = foreign else {
            return Ok(());
        };
        let held = match foreign.holds {
            Holds::Mutex if self.foreign => return Ok(()),
            Holds::Mutex => format!(
                "{}, which redlease did not write. If that is another library's lock, add --foreign",
                shortened(foreign)
            ),
            _ => "a sorted set that is not a lock".to_owned(),
        };
        let message = format!(
            "lock {:?}: nothing was deleted, because the key holds {held}",
            self.key
        );
        Err(Failure::new(REFUSED, message))
    }
}

/// Detects which kind of lock `key` holds, and returns that lock together with its holders.
async fn find(locker: &Locker, key: &str) -> (Lock, Result<Holders, Error>) {
    let mutex = locker.mutex(key);
    let holders = first_holders(&mutex).await;
    if !matches!(holders, Err(Error::Refused { .. })) {
        return (mutex, holders);
    }
    for shared in [locker.reader(key), locker.permit(key, 1)] {
        if let Ok(holders) = shared.holders().await {
            return (shared, Ok(holders));
        }
    }
    (mutex, holders)
}

/// Releases each owner that `survey` found, even after an error. Returns whether the quorum confirmed
/// any of the releases. The owner with a majority goes last, and only its error counts.
///
/// A server that did not answer may hold application data, so this uses the script that checks and
/// deletes in one step.
async fn release_owners(lock: &Lock, survey: &Survey) -> Result<bool, Error> {
    let last = survey.majority_holder().and_then(|it| it.owner.as_deref());
    // One of these owners may be a waiter with a single vote. If we released them one at a time, it
    // could win the lock in between, and then lose it to us.
    let mut releases = JoinSet::new();
    for owner in survey.owners().into_iter().filter(|&it| Some(it) != last) {
        let (lock, owner) = (lock.clone(), owner.to_owned());
        releases.spawn(async move { lock.force_release_owner(&owner).await });
    }
    let verdicts = releases.join_all().await;
    let is_confirmed = verdicts.iter().any(|it| matches!(it, Ok(true)));
    match last {
        Some(owner) => Ok(lock.force_release_owner(owner).await? || is_confirmed),
        None if is_confirmed => Ok(true),
        None => verdicts
            .into_iter()
            .find(Result::is_err)
            .unwrap_or(Ok(false)),
    }
}

/// Returns whether `force_release_owner` can release this holder of a mutex. The library also finds
/// an owner in values that it would not write for one: with a control character in the label, or
/// with the prefix of a shared lock.
fn is_releasable_by_owner(holder: &Holder) -> bool {
    let label = holder.value.splitn(2, |&byte| byte == b':').nth(1);
    let is_valid =
        |owner: &str| label == Some(owner.as_bytes()) && !owner.contains(char::is_control);
    holder.owner.as_deref().is_some_and(is_valid)
}

fn print(text: &str) -> Result<(), Failure> {
    check_output(writeln!(io::stdout(), "{text}"))
}
