//! Public types that describe who holds a lock and who is waiting for it.

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use crate::types::value::parse_label;

/// Placeholder values that are commonly used to mark a key as locked. These are safe to show in
/// full, while any other value could be a secret.
const PLACEHOLDER_VALUES: [&str; 8] = ["0", "1", "lock", "locked", "ok", "taken", "true", "yes"];
/// The maximum number of characters to show of any other value.
const MAX_EXCERPT: usize = 4;

/// A holder of a lock, as recorded in Redis.
///
/// This type is returned by [`Lock::holder`](crate::Lock::holder) and
/// [`Lock::holders`](crate::Lock::holders).
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
/// let lock = redlease::Locker::in_memory().mutex("lock:nightly");
/// let guard = lock.lock().await?;
/// let holder = lock.holder().await?.expect("the lock is held");
/// assert_eq!(holder.value, guard.value().as_bytes());
/// println!("{:?} holds it for another {:?}", holder.owner, holder.ttl);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Holder {
    /// The holder's owner label, which defaults to `host/pid`. This is `None` if the value is not
    /// in redlease's format.
    pub owner: Option<String>,
    /// The raw value stored in the key, which may have been written by another program. For a
    /// redlease guard, this equals [`LockGuard::value`](crate::LockGuard::value).
    pub value: Vec<u8>,
    /// The time left until the lease expires if it is not renewed, or `None` if the key has no TTL.
    pub ttl: Option<Duration>,
    /// Whether the holder has the whole lock or a share of it.
    pub holds: Holds,
    /// The time at which Redis granted the mutex to this holder, according to the server's clock.
    /// This is accurate to within two seconds.
    ///
    /// The time is derived from the fencing counter, so use it only for diagnostics. It is `None`
    /// for shared locks, for programs that do not use redlease, and whenever the counter does not
    /// show it. For example, the lock may have been held for longer than
    /// [`fencing_counter_ttl`](crate::Builder::fencing_counter_ttl), or the holder may have another
    /// value for that setting or a clock that is ahead.
    ///
    /// The time is reset when a lease is transferred or adopted, and by some
    /// [handovers](crate::Lock::handover_for). It can vary slightly between calls, so compare the
    /// [`value`](Self::value) to recognize a holder. A handover within a locker keeps that value.
    pub since: Option<SystemTime>,
}

impl Holder {
    /// Returns a prefix of the [`value`](Self::value) that is safe to display or log.
    ///
    /// A key written by another program could contain a secret, so this returns at most four
    /// characters, and never more than a quarter of the value. It returns an empty string if the
    /// value is not valid UTF-8. Common placeholder values, such as `1` or `locked`, are returned
    /// in full.
    ///
    /// Note that the result may contain control characters.
    ///
    /// # Examples
    ///
    /// ```
    /// fn describe(holder: &redlease::Holder) -> String {
    ///     match &holder.owner {
    ///         Some(owner) => format!("{owner:?}"),
    ///         None => format!("another program ({:?})", holder.excerpt()),
    ///     }
    /// }
    /// ```
    #[must_use]
    pub fn excerpt(&self) -> &str {
        let text = std::str::from_utf8(&self.value).unwrap_or_default();
        if PLACEHOLDER_VALUES
            .iter()
            .any(|mark| text.eq_ignore_ascii_case(mark))
        {
            return text;
        }
        let letters = (text.chars().count() / 4).min(MAX_EXCERPT);
        let end = text.chars().take(letters).map(char::len_utf8).sum();
        &text[..end]
    }

    /// Creates the holder of a mutex.
    pub(crate) fn new(value: Vec<u8>, ttl: Option<Duration>) -> Self {
        Self {
            owner: parse_label(&value).map(str::to_owned),
            value,
            ttl,
            holds: Holds::Mutex,
            since: None,
        }
    }

    /// Creates a holder of a shared lock. `weight` is the number of permits it holds.
    pub(crate) fn shared(value: Vec<u8>, weight: u64, ttl: Duration) -> Self {
        let holds = if value.starts_with(b"permit:") {
            Holds::Permits(weight)
        } else if weight > 1 {
            Holds::Writer
        } else {
            // A reader, or a writer that was downgraded.
            Holds::Reader
        };
        Self {
            holds,
            ..Self::new(value, Some(ttl))
        }
    }

    /// Describes the holder for log messages, using its owner label or, if another program wrote
    /// the value, an excerpt of it.
    pub(crate) fn describe(&self) -> String {
        if let Some(owner) = &self.owner {
            return owner.clone();
        }
        match (self.excerpt(), self.value.len()) {
            ("", length) => format!("{length} bytes"),
            (whole, length) if whole.len() == length => format!("{whole:?}"),
            (excerpt, length) => format!("{excerpt:?}… of {length} bytes"),
        }
    }
}

/// The kind of access that a [`Holder`] has to a lock.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
/// let permits = redlease::Locker::in_memory().permits("lock:reports", 3, 8);
/// let _guard = permits.lock().await?;
/// let holder = permits.holder().await?.expect("the lock is held");
/// assert_eq!(holder.holds, redlease::Holds::Permits(3));
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Holds {
    /// Exclusive access to a mutex.
    Mutex,
    /// Shared access to a read-write lock. This includes writers that have been
    /// [downgraded](crate::LockGuard::downgrade).
    Reader,
    /// Exclusive access to a read-write lock.
    Writer,
    /// The given number of permits from a semaphore.
    Permits(u64),
}

/// The holders and waiters of a lock.
///
/// This type is returned by [`Lock::holders`](crate::Lock::holders).
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
/// let reader = redlease::Locker::in_memory().reader("lock:catalogue");
/// let _guards = (reader.lock().await?, reader.lock().await?);
/// let all = reader.holders().await?;
/// assert_eq!((all.holders.len(), all.waiting), (2, 0));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Holders {
    /// The current holders, sorted by key if the lock has [several](crate::Locker::all), and then
    /// by when their leases expire. Holders whose leases have already expired are not included.
    pub holders: Vec<Holder>,
    /// The number of live waiters in the Redis queue.
    ///
    /// This does not include tasks that are still [queued inside their
    /// locker](crate::guide::primitives#waiting). For a mutex or a writer, each locker has at most
    /// one waiter in Redis. For permits, it has at most as many as could hold their permits at the
    /// same time.
    ///
    /// On a quorum, the count can be zero if the server that stores the queue is slow to reply.
    pub waiting: u64,
    /// The waiters counted by [`waiting`](Self::waiting), in queue order. Only the first 1,000 are
    /// listed, or the first 100 if this value came from a [`Watch`](crate::Watch).
    pub waiters: Vec<Waiter>,
}

/// A waiter in a lock's queue. See [`Holders::waiters`].
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
/// # let lock = redlease::Locker::in_memory().mutex("lock:nightly");
/// for waiter in lock.holders().await?.waiters {
///     println!("{:?} has been waiting since {:?}", waiter.owner, waiter.since);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Waiter {
    /// The waiter's owner label. See [`Holder::owner`].
    pub owner: Option<String>,
    /// The time at which the waiter joined the Redis queue, according to the server's clock. This
    /// may not include the time that it waited inside its own locker. It is `None` if another
    /// program has stored something other than a timestamp in the queue.
    pub since: Option<SystemTime>,
}

impl Waiter {
    pub(crate) fn new(value: &[u8], since: Option<SystemTime>) -> Self {
        let owner = parse_label(value).map(str::to_owned);
        Self { owner, since }
    }
}

/// Information about a lock that is currently held.
///
/// This type is returned by [`Locker::list`](crate::Locker::list).
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
/// let locker = redlease::Locker::builder().prefix("app:").in_memory()?;
/// let _guard = locker.mutex("nightly").lock().await?;
/// assert_eq!(locker.list("").await?[0].name, "nightly");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct LockInfo {
    /// The lock's key without the locker's [prefix](crate::Builder::prefix). You can pass this name
    /// to [`mutex`](crate::Locker::mutex) or any of the other methods that create a lock.
    pub name: String,
    /// The lock's holders and waiters. There is always at least one holder, and its
    /// [`holds`](Holder::holds) field tells you what kind of lock this is.
    pub holders: Holders,
}

impl Holders {
    /// Adds the holders and waiters of another key that belongs to the same lock.
    pub(crate) fn append(&mut self, of_key: Self) {
        self.holders.extend(of_key.holders);
        self.waiting += of_key.waiting;
        self.waiters.extend(of_key.waiters);
    }

    /// Returns `true` if both have the same holders, ignoring TTLs, order and waiters. There is no
    /// need to compare permit counts, because a holder's share can only change through a downgrade.
    pub(crate) fn has_same_holders(&self, other: &Self) -> bool {
        self.holders.len() == other.holders.len() && self.shares() == other.shares()
    }

    fn shares(&self) -> HashSet<(&[u8], bool)> {
        let holders = self.holders.iter();
        holders
            .map(|holder| (&*holder.value, holder.holds == Holds::Writer))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::kind::Kind;
    use crate::types::value::Owner;

    #[test]
    fn a_shared_holders_kind_and_owner_are_parsed_from_its_value_and_weight() {
        let owner = Owner::new("worker".to_owned());
        let permits = Kind::Permits { count: 3, limit: 8 };
        for (kind, weight, holds) in [
            (Kind::Reader, 1, Holds::Reader),
            (Kind::Writer, 1 << 40, Holds::Writer),
            (Kind::Writer, 1, Holds::Reader),
            (permits, 3, Holds::Permits(3)),
        ] {
            let value = owner.fresh_value(kind).as_bytes().to_vec();
            let holder = Holder::shared(value, weight, Duration::from_secs(1));
            assert_eq!(holder.owner.as_deref(), Some("worker"));
            assert_eq!(holder.holds, holds);
        }
    }

    #[test]
    fn a_foreign_value_is_redacted_in_logs() {
        let describe = |value: &[u8]| Holder::new(value.to_vec(), None).describe();
        let uuid = "550e8400-e29b-41d4-a716-446655440000";
        for (value, words) in [
            (format!("{uuid}:billing/7").as_str(), "billing/7"),
            (
                &format!("{uuid}:{}", "x".repeat(963)),
                "\"550e\"… of 1000 bytes",
            ),
            ("Locked", "\"Locked\""),
            ("", "0 bytes"),
            ("ääääääää", "\"ää\"… of 16 bytes"),
            ("hunter2", "\"h\"… of 7 bytes"),
            ("sk_live_4eC39HqLyjWDarjtT1zdp7dc", "\"sk_l\"… of 32 bytes"),
            ("\n\n\n\n\n\n\n\n", "\"\\n\\n\"… of 8 bytes"),
        ] {
            assert_eq!(describe(value.as_bytes()), words);
        }
        assert_eq!(describe(&[0xff, 0xfe]), "2 bytes");
    }
}
