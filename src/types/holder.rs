//! The value in a lock's key: `Owner` writes it, and `Holder` shows users who holds the lock.

use std::collections::HashSet;
use std::io::Write;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use uuid::{Builder, Uuid};

use crate::error::Error;
use crate::types::kind::Kind;

const MAX_LABEL: usize = 256;
const UUID_LENGTH: usize = 36;
pub(crate) const MAX_VALUE: usize = "reader:".len() + UUID_LENGTH + ":".len() + MAX_LABEL;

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
            // Anybody can write a value of our form, so the label may contain control characters.
            return owner.replace(char::is_control, "\u{fffd}");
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

/// The owner label: what a person reads in the key, after the UUID.
#[derive(Clone, Debug)]
pub(crate) struct Owner(OnceLock<Arc<str>>);

impl Owner {
    pub(crate) fn new(label: String) -> Self {
        Self(OnceLock::from(Arc::<str>::from(label)))
    }

    /// Makes the label `host/pid`. It is filled in when it is first read, because a builder may have
    /// been made before a fork.
    pub(crate) fn of_this_process() -> Self {
        Self(OnceLock::new())
    }

    /// Checks the label of a locker.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.check_for(None)
    }

    /// Checks the label, and names the lock on `key` in the error.
    pub(crate) fn check_for(&self, key: Option<&Arc<str>>) -> Result<(), Error> {
        let label = self.label();
        if label.is_empty() || label.len() > MAX_LABEL {
            let problem = format!("the owner label must have 1 to {MAX_LABEL} bytes");
            return Err(Error::invalid(key, problem));
        }
        if label.chars().any(char::is_control) {
            let problem = "the owner label must not hold control characters";
            return Err(Error::invalid(key, problem));
        }
        Ok(())
    }

    pub(crate) fn label(&self) -> &Arc<str> {
        let of_this_process = || format!("{}/{}", host(), std::process::id()).into();
        self.0.get_or_init(of_this_process)
    }

    /// Returns a value that no other acquisition ever had or will have (P6).
    ///
    /// The random bits of each value come from the system. A generator in this process, however it was
    /// seeded, would repeat itself in every clone of a snapshot of the machine. `Uuid::new_v4` uses such
    /// a generator if any crate of the program asks for its feature `fast-rng`.
    pub(crate) fn fresh_value(&self, kind: Kind) -> Arc<str> {
        let mut random = [0; 16];
        getrandom::fill(&mut random).expect("the system provides random bits");
        let uuid = Builder::from_random_bytes(random).into_uuid();
        // On the stack, so that nothing but the value is allocated.
        let mut buffer = [0_u8; MAX_VALUE];
        let mut rest = &mut buffer[..];
        write!(rest, "{}{uuid}:{}", kind.word(), self.label()).expect("no value is longer");
        let length = MAX_VALUE - rest.len();
        let value = std::str::from_utf8(&buffer[..length]);
        value.expect("a label is UTF-8").into()
    }
}

/// The owner label in a value, if the value has the form that this crate writes.
pub(crate) fn label_in(value: &[u8]) -> Option<&str> {
    let (mut uuid, mut label) = std::str::from_utf8(value).ok()?.split_once(':')?;
    // The value of a shared lock has a word in front: see `Kind::word`.
    if matches!(uuid, "reader" | "writer" | "permit") {
        (uuid, label) = label.split_once(':')?;
    }
    let is_uuid = uuid.len() == UUID_LENGTH && Uuid::try_parse(uuid).is_ok();
    (is_uuid && (1..=MAX_LABEL).contains(&label.len())).then_some(label)
}

/// The kind of lock that has a value like this; `None` if this crate writes no such value. A value does not
/// show the number of its permits, nor their limit.
pub(crate) fn kind_of_value(value: &[u8]) -> Option<Kind> {
    label_in(value)?;
    let permits = Kind::Permits { count: 1, limit: 1 };
    // The mutex is last, because its word is empty.
    let mut kinds = [Kind::Reader, Kind::Writer, permits, Kind::Mutex].into_iter();
    kinds.find(|kind| value.starts_with(kind.word().as_bytes()))
}

#[cfg(unix)]
fn host() -> String {
    let uname = rustix::system::uname();
    uname.nodename().to_string_lossy().into_owned()
}

#[cfg(not(unix))]
fn host() -> String {
    std::env::var("COMPUTERNAME").unwrap_or_else(|_| "localhost".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_label_is_read_back_from_a_fresh_value() {
        let owner = Owner::new("worker: 7".to_owned());
        let value = owner.fresh_value(Kind::Mutex);
        assert_ne!(value, owner.fresh_value(Kind::Mutex));
        assert_eq!(label_in(value.as_bytes()), Some("worker: 7"));
    }

    #[test]
    fn p6_no_value_comes_twice_and_each_is_a_random_uuid() {
        const COUNT: usize = 100_000;
        let owners = [(); 4].map(|()| Owner::new("same".to_owned()));
        let mut values = HashSet::new();
        let mut ones = [0; 128];
        for _ in 0..COUNT / owners.len() {
            for owner in &owners {
                let value = owner.fresh_value(Kind::Mutex);
                let uuid = Uuid::try_parse(&value[..UUID_LENGTH]).unwrap();
                assert_eq!(uuid.get_version(), Some(uuid::Version::Random));
                for (bit, ones) in ones.iter_mut().enumerate() {
                    *ones += usize::from(uuid.as_u128() >> bit & 1 == 1);
                }
                values.insert(value);
            }
        }
        assert_eq!(values.len(), COUNT);
        // Six bits say which kind of UUID it is. The others are as often one as zero.
        let even = ones
            .iter()
            .filter(|ones| ones.abs_diff(COUNT / 2) < COUNT / 50);
        assert_eq!(even.count(), 122);
    }

    /// A fork has the memory of its parent. So two forks with the same process id are like two copies
    /// of a machine that go on from one snapshot. The test runs itself again where it may choose the
    /// ids: in a namespace of its own.
    #[cfg(target_os = "linux")]
    #[test]
    fn p6_copies_of_one_snapshot_draw_different_values() {
        const IS_ALONE: &str = "REDLEASE_TEST_COPIES";
        if std::env::var_os(IS_ALONE).is_none() {
            let in_namespace = |program: &std::path::Path, arguments: &[&str]| {
                let mut command = std::process::Command::new("unshare");
                command.args(["--pid", "--fork"]).arg(program);
                command.args(arguments).env(IS_ALONE, "1").output()
            };
            if !in_namespace("true".as_ref(), &[]).is_ok_and(|output| output.status.success()) {
                // As `testkit::left_out` says it; the published package has no `testkit`.
                let line = b"left out: copies of a snapshot: only root can make a namespace\n";
                return std::io::Write::write_all(&mut std::io::stderr(), line).unwrap();
            }
            let this = std::env::current_exe().unwrap();
            let test = "types::holder::tests::p6_copies_of_one_snapshot_draw_different_values";
            let output = in_namespace(&this, &["--exact", test]).unwrap();
            // Not by the exit status: with a name that is outdated, no test runs, which is a success.
            let printed = String::from_utf8_lossy(&output.stdout);
            return assert!(printed.contains("ok. 1 passed"), "{printed}");
        }
        let owner = Owner::of_this_process();
        // So that whatever it might keep for the next value is there.
        owner.fresh_value(Kind::Mutex);
        let (id, value) = value_in_fork(&owner);
        std::fs::write("/proc/sys/kernel/ns_last_pid", (id - 1).to_string()).unwrap();
        let (other_id, other_value) = value_in_fork(&owner);
        assert_eq!(id, other_id);
        assert_ne!(value, other_value);
    }

    /// What a fork of this process draws, and its process id.
    #[cfg(target_os = "linux")]
    fn value_in_fork(owner: &Owner) -> (i32, String) {
        use std::io::{Read, Write};

        use fork::{Fork, fork, waitpid};

        let (mut reader, mut writer) = std::io::pipe().unwrap();
        match fork().unwrap() {
            Fork::Child => {
                let value = owner.fresh_value(Kind::Mutex);
                let _ = writer.write_all(value.as_bytes());
                std::process::exit(0)
            }
            Fork::Parent(id) => {
                drop(writer);
                let mut value = String::new();
                reader.read_to_string(&mut value).unwrap();
                waitpid(id).unwrap();
                (id, value)
            }
        }
    }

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
    fn values_of_others_have_no_label() {
        assert_eq!(label_in(b"redis-py-token"), None);
        assert_eq!(label_in(b"not-a-uuid:label"), None);
        assert_eq!(label_in(&[0xff, 0xfe]), None);
    }

    #[test]
    fn a_log_shows_no_secret_of_another_program() {
        let in_words = |value: &[u8]| Holder::new(value.to_vec(), None).in_words();
        let uuid = "550e8400-e29b-41d4-a716-446655440000";
        for (value, words) in [
            (format!("{uuid}:billing/7").as_str(), "billing/7"),
            (&format!("{uuid}:a\nb"), "a\u{fffd}b"),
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

    #[test]
    fn a_label_that_would_garble_the_value_is_refused() {
        for label in ["", "a\nb", &"x".repeat(257)] {
            assert!(Owner::new(label.to_owned()).check().is_err(), "{label:?}");
        }
    }
}
