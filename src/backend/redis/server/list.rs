//! Finds the locks among the keys of a server, with `SCAN`.
//!
//! Most keys may belong to the application, and be of any size. So a key is read in full only after its
//! type and its first bytes, or one of its members, have shown a value that this crate writes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use redis::{Cmd, FromRedisValue};
use tokio::time::Instant;

use crate::backend::redis::connection::error_class::{is_about_a_key, is_forbidden};
use crate::backend::redis::connection::failure::Failure;
use crate::backend::redis::router::Router;
use crate::backend::redis::script::{self, Argument};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::holders::parse_holders;
use crate::backend::redis::server::masters::ConnectedMaster;
use crate::backend::{Listing, MAX_KEYS_LISTED_AT_ONCE};
use crate::error::{Fault, RefusalReason};
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::value::{MAX_VALUE, kind_of_value};

/// How many keys the server looks at for one `SCAN`, which takes it about a millisecond.
const SCAN_COUNT: usize = 1000;
/// How often a cluster is scanned, if its masters or their slots change each time.
const MAX_SCANS_OF_CLUSTER: u32 = 3;
/// The cursor with which a scan begins and ends.
const FIRST_CURSOR: &str = "0";

impl Server {
    /// Returns the locks whose keys begin with `prefix`. `timeout` is that of each request.
    pub(super) async fn list(&self, prefix: &str, timeout: Duration) -> Result<Listing, Fault> {
        self.ensure_up_to_date(prefix, timeout).await?;
        // In a cluster, a failover or the move of a slot is routine, and over by the next scan.
        let mut scans_left = match self.router {
            Router::Cluster(_) => MAX_SCANS_OF_CLUSTER,
            Router::One(_) => 1,
        };
        loop {
            scans_left -= 1;
            let masters = self.masters(timeout).await?;
            match self.scan_masters(&masters, prefix, timeout).await {
                Err(fault) if !fault.permanent && scans_left > 0 => {}
                outcome => return outcome,
            }
        }
    }

    /// Scans each master. Fails if their keys may have moved meanwhile.
    async fn scan_masters(
        &self,
        masters: &[ConnectedMaster],
        prefix: &str,
        timeout: Duration,
    ) -> Result<Listing, Fault> {
        let mut listing = Listing::new();
        for master in masters {
            if self.sharding.get().is_some() {
                let text = "a proxy spreads the keys over several servers, which cannot be scanned \
                            through it: list the locks at each server";
                return Err(master.connection.refusal(text.to_owned()));
            }
            let scan = Scan {
                server: self,
                master,
                timeout,
            };
            listing.append(&mut scan.run(prefix).await?);
        }
        for master in masters {
            self.ensure_unchanged(master, timeout).await?;
        }
        Ok(listing)
    }

    /// Leaves a server that was demoted and has lost its master. `SCAN` would not notice that, but the
    /// script that reads holders does, and is then repeated over a new connection.
    async fn ensure_up_to_date(&self, prefix: &str, timeout: Duration) -> Result<(), Fault> {
        // The replicas of a cluster redirect.
        if let Router::Cluster(_) = self.router {
            return Ok(());
        }
        let key = Arc::new(Key::new(prefix, "redlease-probe:".to_owned()));
        match self.holders(&key, Kind::Mutex, 1, timeout).await {
            Err(fault) if !fault.permanent => Err(fault),
            // The user may lack the permission for this key.
            _ => Ok(()),
        }
    }
}

/// The scan of one master.
struct Scan<'a> {
    server: &'a Server,
    master: &'a ConnectedMaster,
    timeout: Duration,
}

impl Scan<'_> {
    async fn run(&self, prefix: &str) -> Result<Listing, Fault> {
        let pattern = pattern_for(prefix);
        let mut listing = Listing::new();
        let mut cursor = FIRST_CURSOR.to_owned();
        loop {
            let mut command = redis::cmd("SCAN");
            command.arg(&cursor).arg("MATCH").arg(&pattern);
            command.arg("COUNT").arg(SCAN_COUNT);
            let (next, names): (String, Vec<Vec<u8>>) = self.query(&command).await?;
            for names in names.chunks(MAX_KEYS_LISTED_AT_ONCE) {
                // The name of a lock is text.
                let names = names.iter().filter_map(|name| str::from_utf8(name).ok());
                let names = names.filter(|name| self.master.serves(name));
                let requests: Vec<_> = names.map(|name| self.lock_named(name)).collect();
                // `SCAN` may return a key twice, which is one entry of the map.
                listing.extend(try_join_all(requests).await?.into_iter().flatten());
            }
            if next == FIRST_CURSOR {
                return Ok(listing);
            }
            cursor = next;
        }
    }

    /// Returns the name and the holders of a key, if it is a lock that is held.
    async fn lock_named(&self, name: &str) -> Result<Option<(String, Holders)>, Fault> {
        // Boxed, because few keys get so far, and the futures of many keys exist at a time.
        let holders = match self.kind_of(name).await {
            Ok(Some(kind)) => Box::pin(self.holders_of(name, kind)).await,
            Ok(None) => Ok(None),
            Err(failure) => Err(failure),
        };
        match holders {
            Ok(holders) => Ok(holders.map(|holders| (name.to_owned(), holders))),
            // The key has been replaced meanwhile, or is a sorted set with other members, too.
            Err(Failure::WrongType(_)) => Ok(None),
            // `SCAN` also returns the keys that the user may not access.
            Err(Failure::Fault(fault)) if is_about_a_key(&fault) => Ok(None),
            Err(failure) => Err(failure.into()),
        }
    }

    /// The kind of lock that a key seems to hold, by a small part of it.
    async fn kind_of(&self, name: &str) -> Result<Option<Kind>, Failure> {
        // The type is asked for, because each `WRONGTYPE` would count as an error of the server.
        let key_type: String = self.query(redis::cmd("TYPE").arg(name)).await?;
        match key_type.as_str() {
            "string" => {
                // One byte more than the longest value.
                let command = redis::cmd("GETRANGE")
                    .arg(name)
                    .arg(0)
                    .arg(MAX_VALUE)
                    .take();
                let start: Vec<u8> = self.query(&command).await?;
                Ok(kind_of_value(&start).filter(|kind| *kind == Kind::Mutex))
            }
            "zset" => {
                // The last member has the lease that ends last.
                let command = redis::cmd("ZRANGE").arg(name).arg(-1).arg(-1).take();
                let last: Vec<Vec<u8>> = self.query(&command).await?;
                let kind = last.first().and_then(|value| kind_of_value(value));
                Ok(kind.filter(|kind| *kind != Kind::Mutex))
            }
            _ => Ok(None),
        }
    }

    /// The holders of a key that seems to be a lock; `None` if it is free by now, or no lock after all.
    async fn holders_of(&self, name: &str, kind: Kind) -> Result<Option<Holders>, Failure> {
        let key = Key::new("", name.to_owned());
        // A companion key or the application's data can have values of our form, but has no counter.
        // Most locks have one, but it expires during a long hold.
        let is_doubtful = key.may_be_companion_with_values(kind)
            || self.query::<i64>(redis::cmd("PTTL").arg(name)).await? < 0;
        if is_doubtful
            && !self
                .query::<bool>(redis::cmd("EXISTS").arg(key.fence()))
                .await?
        {
            return Ok(None);
        }
        let family = script::family(kind);
        let keys = &key.shared()[..family.keys];
        let arguments = [Argument::Text(kind.word())];
        let call = self
            .server
            .call(family.holder, keys, &arguments, self.timeout);
        let all = parse_holders(&call.await?)?;
        let is_ours = |value: &[u8]| kind_of_value(value).is_some();
        let is_lock = !all.holders.is_empty() && all.holders.iter().all(|one| is_ours(&one.value));
        Ok(is_lock.then_some(all))
    }

    async fn query<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, Failure> {
        let connection = &self.master.connection;
        let deadline = Instant::now() + self.timeout;
        let reply = match connection.send(command, deadline).await {
            Err(Failure::Fault(fault)) if is_forbidden(&fault) && !is_about_a_key(&fault) => {
                let cause = fault.cause;
                let text = format!("listing locks needs SCAN, TYPE and GETRANGE: {cause}");
                return Err(connection
                    .refusal(text)
                    .because(RefusalReason::MissingCommand)
                    .into());
            }
            reply => reply?,
        };
        // The message does not show the reply, which may be the application's data.
        let unexpected = |_| connection.refusal("unexpected reply during a scan".to_owned());
        Ok(redis::from_redis_value(reply).map_err(unexpected)?)
    }
}

/// The pattern of `SCAN` that matches the keys that begin with a text.
fn pattern_for(prefix: &str) -> String {
    let mut pattern = String::new();
    for letter in prefix.chars() {
        if matches!(letter, '*' | '?' | '[' | ']' | '\\') {
            pattern.push('\\');
        }
        pattern.push(letter);
    }
    pattern + "*"
}
