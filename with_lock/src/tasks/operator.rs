//! The `status`, `list` and `release` subcommands.

use std::io::{self, Write};

use redlease::{Error, Holder, Holders, Holds, Lock, Locker};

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

    async fn take_from_quorum(&self, client: &Client, members: &[Locker]) -> Result<(), Failure> {
        let (key, explain) = (&*self.key, |error| client.explain(error));
        let lock = client.locker.mutex(key);
        let members = members.iter().map(|member| member.mutex(key)).collect();
        let survey = Survey::take(&lock, members).await.map_err(explain)?;
        let found = survey.holders();
        let foreign = found.holders.iter().find(|it| !is_releasable_by_owner(it));
        self.check_may_delete(foreign)?;

        let mut verdicts = Vec::new();
        if foreign.is_some() {
            verdicts.push(lock.force_release().await);
        } else {
            // A server that did not answer may hold application data, so use the script that checks
            // and deletes in one step. The majority's owner goes last, because its release can
            // pass the lock to one of the others.
            for owner in survey.owners() {
                verdicts.push(lock.force_release_owner(owner).await);
            }
        }
        let after = survey.recheck().await;

        // A verdict is the majority's, so it can be `false` or an error although keys were deleted.
        let is_confirmed = verdicts.iter().any(|verdict| matches!(verdict, Ok(true)));
        let is_released = match verdicts.into_iter().filter_map(Result::err).next_back() {
            _ if is_confirmed => true,
            Some(error) if after.remaining > 0 => return Err(explain(error)),
            Some(_) => true,
            // Several owners can block the lock together, without any of them having a majority.
            None => survey.is_taken() && !survey.is_agreed(),
        };
        if after.remaining > 0 {
            print_diagnostic(format_args!(
                "warning: lock {key:?}: the key may remain on {} of the servers that were checked",
                after.remaining
            ));
        }
        let has_passed_on = !is_confirmed && !after.newcomers.holders.is_empty();
        if has_passed_on {
            print_diagnostic(format_args!(
                "lock {key:?}: the lock was left to its new owner, and is now {}",
                in_one_line(&after.newcomers)
            ));
        }
        if is_released {
            self.print_released(&found)
        } else if has_passed_on && survey.is_taken() {
            print("not held by that owner")
        } else {
            print("was free")
        }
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
