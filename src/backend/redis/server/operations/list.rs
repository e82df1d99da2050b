//! Finds the locks on a server by scanning its keys.
//!
//! Most keys may belong to the application, and they can be arbitrarily large. We therefore read a
//! key in full only if its type and a small sample (its first bytes, or one member) look like
//! something this crate wrote.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use redis::{Cmd, FromRedisValue};
use tokio::time::Instant;

use crate::backend::redis::errors::class::{is_forbidden, is_key_forbidden};
use crate::backend::redis::errors::failure::Failure;
use crate::backend::redis::router::Router;
use crate::backend::redis::script::{self, Argument};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::masters::ConnectedMaster;
use crate::backend::redis::server::operations::holders::parse_holders;
use crate::backend::{LIST_BATCH_SIZE, Listing};
use crate::error::{Fault, RefusalReason};
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::value::{MAX_VALUE, kind_of_value};

/// The number of keys that the server examines per `SCAN`. This takes about a millisecond.
const SCAN_COUNT: usize = 1000;
/// The maximum number of attempts to scan a cluster whose masters or slots keep changing.
const MAX_SCANS_OF_CLUSTER: u32 = 3;
/// The cursor that starts a scan, and that the server returns when the scan is complete.
const FIRST_CURSOR: &str = "0";

impl Server {
    /// Returns the locks whose keys start with `prefix`. `timeout` applies to each request.
    pub(crate) async fn list(&self, prefix: &str, timeout: Duration) -> Result<Listing, Fault> {
        self.ensure_up_to_date(prefix, timeout).await?;
        // In a cluster, failovers and slot migrations are routine and should have finished by the
        // next scan.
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

    /// Scans each master. Fails if keys may have moved between servers during the scan.
    async fn scan_masters(
        &self,
        masters: &[ConnectedMaster],
        prefix: &str,
        timeout: Duration,
    ) -> Result<Listing, Fault> {
        let mut listing = Listing::new();
        for master in masters {
            if self.layout().is_proxied() {
                let text = "cannot list locks through a proxy that spreads the keys over several \
                            servers: connect to each server and list its locks";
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

    /// Reconnects if the server has been demoted and has lost its master. `SCAN` would not detect
    /// that, but the script that reads holders does, and it is then retried on a new connection.
    async fn ensure_up_to_date(&self, prefix: &str, timeout: Duration) -> Result<(), Fault> {
        // Cluster replicas redirect requests, so they don't need this check.
        if let Router::Cluster(_) = self.router {
            return Ok(());
        }
        let key = Arc::new(Key::new(prefix, "redlease-probe:".to_owned()));
        match self.holders(&key, Kind::Mutex, 1, timeout).await {
            Err(fault) if !fault.permanent => Err(fault),
            // Ignore permanent errors, since the user may not have access to this key.
            _ => Ok(()),
        }
    }
}

/// A scan of a single master.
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
            for names in names.chunks(LIST_BATCH_SIZE) {
                // Lock names are always valid UTF-8.
                let names = names.iter().filter_map(|name| str::from_utf8(name).ok());
                let names = names.filter(|name| self.master.serves(name));
                let requests: Vec<_> = names.map(|name| self.lock_named(name)).collect();
                // `SCAN` may return a key twice, but the map removes duplicates.
                listing.extend(try_join_all(requests).await?.into_iter().flatten());
            }
            if next == FIRST_CURSOR {
                return Ok(listing);
            }
            cursor = next;
        }
    }

    /// Returns the key's name and holders if it is a lock that is currently held.
    async fn lock_named(&self, name: &str) -> Result<Option<(String, Holders)>, Fault> {
        // Box this future. Few keys get this far, and we have futures for many keys at once.
        let holders = match self.kind_of(name).await {
            Ok(Some(kind)) => Box::pin(self.holders_of(name, kind)).await,
            Ok(None) => Ok(None),
            Err(failure) => Err(failure),
        };
        match holders {
            Ok(holders) => Ok(holders.map(|holders| (name.to_owned(), holders))),
            // The key has been replaced since, or is a sorted set that also has other members.
            Err(Failure::WrongType(_)) => Ok(None),
            // `SCAN` also returns keys that the user is not allowed to access.
            Err(Failure::Fault(fault)) if is_key_forbidden(&fault) => Ok(None),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Guesses which kind of lock a key holds, if any, by reading a small part of it.
    async fn kind_of(&self, name: &str) -> Result<Option<Kind>, Failure> {
        // Ask for the type first, because every `WRONGTYPE` would count as an error in the server's
        // statistics.
        let key_type: String = self.query(redis::cmd("TYPE").arg(name)).await?;
        match key_type.as_str() {
            "string" => {
                // Read one byte more than the longest possible lock value.
                let command = redis::cmd("GETRANGE")
                    .arg(name)
                    .arg(0)
                    .arg(MAX_VALUE)
                    .take();
                let start: Vec<u8> = self.query(&command).await?;
                Ok(kind_of_value(&start).filter(|kind| *kind == Kind::Mutex))
            }
            "zset" => {
                // The last member is the holder whose lease expires last.
                let command = redis::cmd("ZRANGE").arg(name).arg(-1).arg(-1).take();
                let last: Vec<Vec<u8>> = self.query(&command).await?;
                let kind = last.first().and_then(|value| kind_of_value(value));
                Ok(kind.filter(|kind| *kind != Kind::Mutex))
            }
            _ => Ok(None),
        }
    }

    /// Returns the holders of a key that looks like a lock. Returns `None` if it has been released
    /// since, or turns out not to be a lock.
    async fn holders_of(&self, name: &str, kind: Kind) -> Result<Option<Holders>, Failure> {
        let key = Key::new("", name.to_owned());
        // A companion key or application data can contain values in our format, but it won't have a
        // fencing counter. We only check that in doubtful cases, because a real lock's counter can
        // expire during a long hold.
        let is_doubtful = key.is_companion_resembling_lock(kind)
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
        let arguments = [Argument::Text(kind.value_prefix())];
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
            Err(Failure::Fault(fault)) if is_forbidden(&fault) && !is_key_forbidden(&fault) => {
                let cause = fault.cause;
                let text = format!("listing locks needs SCAN, TYPE and GETRANGE: {cause}");
                return Err(connection
                    .refusal(text)
                    .because(RefusalReason::MissingCommand)
                    .into());
            }
            reply => reply?,
        };
        // Keep the reply out of the message, since it may contain application data.
        let unexpected = |_| connection.refusal("unexpected reply during a scan".to_owned());
        Ok(redis::from_redis_value(reply).map_err(unexpected)?)
    }
}

/// Builds a `SCAN` pattern that matches all keys starting with `prefix`.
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
