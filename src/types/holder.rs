//! What users are shown of who holds a lock, and who waits for it.

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use crate::types::value::label_in;

/// Values by which people mark a key as taken. These are shown in full; any other value may be a secret.
const MARKS: [&str; 8] = ["0", "1", "lock", "locked", "ok", "taken", "true", "yes"];
/// The most characters of any other value that are shown.
const MAX_EXCERPT: usize = 4;

/// One holder of a lock, as read from Redis; see [`Lock::holders`](crate::Lock::holders).
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
/// let lock = redlease::Locker::in_memory().mutex("lock:nightly");
/// let guard = lock.lock().await?;
/// let holder = lock.holder().await?.expect("it is held");
/// assert_eq!(holder.value, guard.value().as_bytes());
/// println!("{:?} holds it for another {:?}", holder.owner, holder.ttl);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Holder {
    /// The owner label (`host/pid` by default), if the value has the form that this crate writes.
    pub owner: Option<String>,
    /// The raw value in the key, whichever program wrote it. For a redlease guard, it is
    /// [`LockGuard::value`](crate::LockGuard::value).
    pub value: Vec<u8>,
    /// How long the lease lasts if nobody extends it; `None` for a key without a TTL.
    pub ttl: Option<Duration>,
    /// Whether the holder has the whole lock, or which share of it.
    pub holds: Holds,
    /// When Redis granted the mutex to this holder, by the server's clock; at worst two seconds off.
    ///
    /// Redis does not store this time. It follows from the fencing counter, and is `None` where the
    /// counter does not tell:
    ///
    /// * for readers, writers, permits, and the locks of other programs;
    /// * once the lock has been held for longer than
    ///   [`fencing_counter_ttl`](crate::Builder::fencing_counter_ttl), an hour by default, or if the
    ///   holder's locker has another such setting than this one;
    /// * if the counter and the server's clock disagree, as when a client's clock is ahead;
    /// * over a quorum, if a server that replied got the key later, by a repair.
    ///
    /// Giving a lease away and adopting it count as grants. So does the start of each
    /// [handover window](crate::Lock::handover_for), within which the guards of a process follow each
    /// other unknown to Redis. Two readings of the same grant may differ by a millisecond or so.
    pub since: Option<SystemTime>,
}

impl Holder {
    /// The part of the [`value`](Self::value) that is safe to show or log.
    ///
    /// A key that another program wrote may hold a secret. So this is at most the first four characters,
    /// and at most a quarter of them all; nothing if the value is not UTF-8. A mere mark, such as `1` or
    /// `locked`, is returned whole. The text can contain control characters.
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
        if MARKS.iter().any(|mark| text.eq_ignore_ascii_case(mark)) {
            return text;
        }
        let letters = (text.chars().count() / 4).min(MAX_EXCERPT);
        let end = text.chars().take(letters).map(char::len_utf8).sum();
        &text[..end]
    }

    /// Makes the holder of a mutex.
    pub(crate) fn new(value: Vec<u8>, ttl: Option<Duration>) -> Self {
        Self {
            owner: label_in(&value).map(str::to_owned),
            value,
            ttl,
            holds: Holds::Mutex,
            since: None,
        }
    }

    /// Makes a holder of a shared lock. `weight` is the number of permits that it holds.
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

    /// Describes the holder for a log: by its owner label, or by an excerpt of another program's value.
    pub(crate) fn in_words(&self) -> String {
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

/// What a holder holds: a whole lock, or a share of it.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
/// let permits = redlease::Locker::in_memory().permits("lock:reports", 3, 8);
/// let _guard = permits.lock().await?;
/// let holder = permits.holder().await?.expect("it is held");
/// assert_eq!(holder.holds, redlease::Holds::Permits(3));
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Holds {
    /// All of a mutex.
    Mutex,
    /// A reader's share of a read-write lock; also held by a writer that was
    /// [downgraded](crate::LockGuard::downgrade).
    Reader,
    /// All of a read-write lock.
    Writer,
    /// This many permits of a semaphore.
    Permits(u64),
}

/// All holders of a lock, and its waiters; see [`Lock::holders`](crate::Lock::holders).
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
    /// The holders, in the order in which their leases end. A holder whose lease is over does not
    /// count.
    pub holders: Vec<Holder>,
    /// The number of live waiters in the queue in Redis; over a quorum, at the server that keeps the queue.
    /// If that server is slower to reply than a majority, the waiters are missing.
    ///
    /// Waiters that still queue inside their process do not count. A process has one waiter in Redis for a
    /// mutex or a writer, and for permits no more than could hold them at the same time. A reader counts
    /// unless it is behind a writer that does not.
    pub waiting: u64,
    /// The waiters that [`waiting`](Self::waiting) counts, in the order of the queue. Of a longer queue in
    /// Redis, only the first 1,000 are named, or 100 by a [`Watch`](crate::Watch).
    pub waiters: Vec<Waiter>,
}

/// One waiter in the queue of a lock; see [`Holders::waiters`].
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
    /// The owner label, as in [`Holder::owner`].
    pub owner: Option<String>,
    /// When the waiter entered the queue, by the server's clock. It may have waited inside its process
    /// before. `None` if another program has put something else than a time there.
    pub since: Option<SystemTime>,
}

impl Waiter {
    pub(crate) fn new(value: &[u8], since: Option<SystemTime>) -> Self {
        let owner = label_in(value).map(str::to_owned);
        Self { owner, since }
    }
}

/// A lock that is held; see [`Locker::list`](crate::Locker::list).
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
    /// The key without [`Builder::prefix`](crate::Builder::prefix), as [`mutex`](crate::Locker::mutex) and
    /// the other kinds take it.
    pub name: String,
    /// Who holds the lock, and who waits for it. There is at least one holder, whose
    /// [`holds`](Holder::holds) shows the kind of lock.
    pub holders: Holders,
}

impl Holders {
    /// Adds the holders and waiters of another key of the same lock.
    pub(crate) fn append(&mut self, of_key: Self) {
        self.holders.extend(of_key.holders);
        self.waiting += of_key.waiting;
        self.waiters.extend(of_key.waiters);
    }

    /// Whether both have the same holders, whatever their TTLs, order and waiters. The share of a value
    /// changes only by a downgrade, so permits are not counted.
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
    fn what_a_shared_value_holds_is_read_back_from_it() {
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
    fn a_log_shows_no_secret_of_another_program() {
        let in_words = |value: &[u8]| Holder::new(value.to_vec(), None).in_words();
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
            assert_eq!(in_words(value.as_bytes()), words);
        }
        assert_eq!(in_words(&[0xff, 0xfe]), "2 bytes");
    }
}
