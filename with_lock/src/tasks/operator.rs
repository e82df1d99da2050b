//! The `status`, `list` and `release` subcommands.

use std::io::{self, Write};
use std::time::Duration;

use redlease::redis::RedisError;
use redlease::{Error, Holders, Holds, Lock, Locker};
use tokio::time::{Instant, sleep};

use crate::command_line::arguments::{List, Release, Status};
use crate::exit::{Failure, REFUSED, check_output, print_diagnostic};
use crate::output::report::{self, in_one_line, shortened};

/// How much longer to keep asking for the holders after a DNS lookup was late.
const TIME_FOR_DNS: Duration = Duration::from_secs(9);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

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
        // `force_release` deletes the key whatever it holds, so first check that it is a lock.
        let (lock, holders) = if members.is_empty() {
            let (lock, holders) = find(&client.locker, &self.key).await;
            let holders = holders.map_err(explain)?;
            // Do not delete a key that has no holders. It could be an application's sorted set that
            // only looks like a list of expired readers.
            if holders.holders.is_empty() {
                return print("was free");
            }
            (lock, holders)
        } else {
            let lock = client.locker.mutex(&*self.key);
            // A forced release is not safe to retry, so let a query open its connections.
            let (holders, _) =
                tokio::join!(holders_at_any(&members, &self.key), first_holders(&lock));
            (lock, holders.map_err(explain)?)
        };
        self.check_is_lock(&holders)?;
        if !lock.force_release().await.map_err(explain)? {
            return print("was free");
        }
        // Print the details to stderr, because scripts compare stdout with "released".
        if !holders.holders.is_empty() {
            let holders = in_one_line(&holders);
            print_diagnostic(format_args!("lock {:?}: the lock was {holders}", self.key));
        }
        print("released")
    }

    fn check_is_lock(&self, holders: &Holders) -> Result<(), Failure> {
        let Some(foreign) = holders.holders.iter().find(|holder| holder.owner.is_none()) else {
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

/// Returns the holders of a lock whose locker has not connected yet. A single query times out long
/// before a slow DNS lookup is answered, but the locker keeps connecting in the background.
pub(crate) async fn first_holders(lock: &Lock) -> Result<Holders, Error> {
    let mut holders = lock.holders().await;
    if holders.as_ref().is_err_and(is_late_lookup) {
        let deadline = Instant::now() + TIME_FOR_DNS;
        while matches!(holders, Err(Error::Unavailable { .. })) && Instant::now() < deadline {
            sleep(RETRY_PAUSE).await;
            holders = lock.holders().await;
        }
    }
    holders
}

/// Returns whether `error` means that a DNS lookup has not been answered yet. The library reports
/// this as an I/O error of kind `WouldBlock`.
fn is_late_lookup(error: &Error) -> bool {
    let Error::Unavailable { source, .. } = error else {
        return false;
    };
    let source = source.downcast_ref::<io::Error>();
    source.is_some_and(|source| source.kind() == io::ErrorKind::WouldBlock)
}

/// Returns the holders of `key` on every server in a quorum.
///
/// Asking only a majority is not enough. A forced release deletes the key on all servers, so all of
/// them must be checked for application data. A key on a minority can also block every acquire
/// while another server is down.
async fn holders_at_any(members: &[Locker], key: &str) -> Result<Holders, Error> {
    let mut all = Holders::default();
    let locks = members.iter().map(|member| member.mutex(key));
    let queries: Vec<_> = locks
        .map(|lock| tokio::spawn(async move { first_holders(&lock).await }))
        .collect();
    for query in queries {
        let found = match query.await.expect("querying the holders should not panic") {
            Ok(found) => found,
            Err(error) if is_wrong_type(&error) => return Err(error),
            // Skip this server. The release will fail there too, and it only needs a majority.
            Err(_) => continue,
        };
        for holder in found.holders {
            if all.holders.iter().all(|known| known.value != holder.value) {
                all.holders.push(holder);
            }
        }
    }
    Ok(all)
}

/// Returns whether `error` means that the key holds the wrong type of data. Redis reports this as
/// `WRONGTYPE`, and the library as an I/O error of kind `InvalidInput`.
pub(crate) fn is_wrong_type(error: &Error) -> bool {
    let Error::Refused { source, .. } = error else {
        return false;
    };
    let answer = source.downcast_ref::<RedisError>();
    let explanation = source.downcast_ref::<io::Error>();
    answer.is_some_and(|answer| answer.code() == Some("WRONGTYPE"))
        || explanation.is_some_and(|explanation| explanation.kind() == io::ErrorKind::InvalidInput)
}

fn print(text: &str) -> Result<(), Failure> {
    check_output(writeln!(io::stdout(), "{text}"))
}
