//! Creates and parses the value stored in a lock's key, which consists of a prefix for the kind of
//! lock, a UUID and the owner label.

use std::io::Write;
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use uuid::{Builder, Uuid, Version};

use crate::error::Error;
use crate::types::kind::Kind;

const MAX_LABEL: usize = 256;
const UUID_LENGTH: usize = 36;
/// How many bytes of a UUID make up its [`Rank`].
const RANK_LENGTH: usize = 10;
pub(crate) const MAX_VALUE: usize = "reader:".len() + UUID_LENGTH + ":".len() + MAX_LABEL;

/// The owner label, a human-readable name that follows the UUID in a lock's value.
#[derive(Clone, Debug)]
pub(crate) struct Owner(OnceLock<Arc<str>>);

impl Owner {
    pub(crate) fn new(label: String) -> Self {
        Self(OnceLock::from(Arc::<str>::from(label)))
    }

    /// Creates the default label, `host/pid`. It is computed lazily, because the process may fork
    /// after the builder is created.
    pub(crate) fn of_this_process() -> Self {
        Self(OnceLock::new())
    }

    /// Validates a locker's label.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.check_for(None)
    }

    /// Validates the label, including `key` in the error if it is invalid.
    pub(crate) fn check_for(&self, key: Option<&Arc<str>>) -> Result<(), Error> {
        let label = self.label();
        if label.is_empty() || label.len() > MAX_LABEL {
            let problem = format!("the owner label must be 1 to {MAX_LABEL} bytes long");
            return Err(Error::invalid(key, problem));
        }
        if label.chars().any(char::is_control) {
            let problem = "the owner label must not contain control characters";
            return Err(Error::invalid(key, problem));
        }
        Ok(())
    }

    pub(crate) fn label(&self) -> &Arc<str> {
        let of_this_process = || format!("{}/{}", host(), std::process::id()).into();
        self.0.get_or_init(of_this_process)
    }

    /// Returns a value that no other acquisition ever had or will have (P6).
    pub(crate) fn fresh_value(&self, kind: Kind) -> Arc<str> {
        self.value(kind, Builder::from_random_bytes(random()).into_uuid())
    }

    /// Like [`fresh_value`](Self::fresh_value), but the UUID starts with `rank`.
    pub(crate) fn ranked_value(&self, kind: Kind, rank: Rank) -> Arc<str> {
        let mut bytes = random();
        bytes[..RANK_LENGTH].copy_from_slice(&rank.0);
        self.value(kind, Uuid::from_bytes(bytes))
    }

    fn value(&self, kind: Kind, uuid: Uuid) -> Arc<str> {
        // Format into a stack buffer, so that the final `Arc` is the only allocation.
        let mut buffer = [0_u8; MAX_VALUE];
        let mut rest = &mut buffer[..];
        write!(rest, "{}{uuid}:{}", kind.value_prefix(), self.label()).expect("no value is longer");
        let length = MAX_VALUE - rest.len();
        let value = std::str::from_utf8(&buffer[..length]);
        value.expect("a label is UTF-8").into()
    }
}

/// Orders the calls that compete for a lock on a quorum. The call that started first has the
/// smaller rank.
///
/// A rank is the start of a version 7 UUID: the wall clock in milliseconds, followed by 26 random
/// bits that break ties. All values of one call share it, and their other 48 bits are random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank([u8; RANK_LENGTH]);

impl Rank {
    /// Returns the rank of a call that starts now.
    pub(crate) fn now() -> Self {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        let millis = since_epoch.map_or(0, |elapsed| elapsed.as_millis() as u64);
        Self::start_of(Builder::from_unix_timestamp_millis(millis, &random()).into_uuid())
    }

    /// Returns the rank in the value of a mutex. Calls that keep waiting have none, and neither do
    /// other libraries.
    pub(crate) fn of(value: &[u8]) -> Option<Self> {
        Self::of_uuid(mutex_uuid(value)?)
    }

    /// Like [`of`](Self::of), for the UUID of a value.
    pub(crate) fn of_uuid(uuid: Uuid) -> Option<Self> {
        (uuid.get_version() == Some(Version::SortRand)).then(|| Self::start_of(uuid))
    }

    fn start_of(uuid: Uuid) -> Self {
        Self(std::array::from_fn(|index| uuid.as_bytes()[index]))
    }
}

/// Returns the UUID that the value of a mutex starts with, if there is one.
pub(crate) fn mutex_uuid(value: &[u8]) -> Option<Uuid> {
    Uuid::try_parse_ascii(value.get(..UUID_LENGTH)?).ok()
}

/// Returns random bytes from the operating system.
///
/// A generator in this process, however it was seeded, would repeat itself in every clone of a
/// machine snapshot. `Uuid::new_v4` uses such a generator if any crate in the program enables its
/// `fast-rng` feature.
fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the system provides random bits");
    bytes
}

/// Extracts the owner label from a value. Returns `None` if the value is not in our format.
pub(crate) fn parse_label(value: &[u8]) -> Option<&str> {
    let (mut uuid, mut label) = std::str::from_utf8(value).ok()?.split_once(':')?;
    // Values of shared locks start with a prefix. See `Kind::value_prefix`.
    if matches!(uuid, "reader" | "writer" | "permit") {
        (uuid, label) = label.split_once(':')?;
    }
    let is_uuid = uuid.len() == UUID_LENGTH && Uuid::try_parse(uuid).is_ok();
    (is_uuid && (1..=MAX_LABEL).contains(&label.len())).then_some(label)
}

/// Returns the kind of lock that a value belongs to, or `None` if the value is not in our format.
/// For permits, the count and limit are placeholders, because the value does not record them.
pub(crate) fn kind_of_value(value: &[u8]) -> Option<Kind> {
    parse_label(value)?;
    let permits = Kind::Permits { count: 1, limit: 1 };
    // Try the mutex last, because its empty prefix matches everything.
    let mut kinds = [Kind::Reader, Kind::Writer, permits, Kind::Mutex].into_iter();
    kinds.find(|kind| value.starts_with(kind.value_prefix().as_bytes()))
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
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn the_label_is_read_back_from_a_fresh_value() {
        let owner = Owner::new("worker: 7".to_owned());
        let value = owner.fresh_value(Kind::Mutex);
        assert_ne!(value, owner.fresh_value(Kind::Mutex));
        assert_eq!(parse_label(value.as_bytes()), Some("worker: 7"));
    }

    #[test]
    fn p6_values_are_unique_random_uuids() {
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
        // Six bits hold the UUID's version and variant. The rest should be set half the time.
        let even = ones
            .iter()
            .filter(|ones| ones.abs_diff(COUNT / 2) < COUNT / 50);
        assert_eq!(even.count(), 122);
    }

    /// A forked child starts with a copy of its parent's memory, so two children with the same PID
    /// behave like two VMs restored from one snapshot. To control the PIDs, the test reruns itself
    /// in a new PID namespace.
    #[cfg(target_os = "linux")]
    #[test]
    fn p6_processes_restored_from_one_snapshot_generate_different_values() {
        const IS_ALONE: &str = "REDLEASE_TEST_COPIES";
        if std::env::var_os(IS_ALONE).is_none() {
            let in_namespace = |program: &std::path::Path, arguments: &[&str]| {
                let mut command = std::process::Command::new("unshare");
                command
                    .args(["--user", "--map-root-user", "--pid", "--fork"])
                    .arg(program);
                command.args(arguments).env(IS_ALONE, "1").output()
            };
            if !in_namespace("true".as_ref(), &[]).is_ok_and(|output| output.status.success()) {
                // Same format as `testkit::report_skip`, which the published crate cannot use.
                let line = b"left out: copies of a snapshot: no process namespace of our own is permitted\n";
                return std::io::Write::write_all(&mut std::io::stderr(), line).unwrap();
            }
            let this = std::env::current_exe().unwrap();
            let test = "types::value::tests::p6_processes_restored_from_one_snapshot_generate_different_values";
            let output = in_namespace(&this, &["--exact", test]).unwrap();
            // Check the output rather than the exit status. If the test is renamed, the filter
            // matches nothing and the run still succeeds.
            let printed = String::from_utf8_lossy(&output.stdout);
            return assert!(printed.contains("ok. 1 passed"), "{printed}");
        }
        let owner = Owner::of_this_process();
        // Initialize any cached generator state before forking.
        owner.fresh_value(Kind::Mutex);
        let (id, value) = value_in_fork(&owner);
        std::fs::write("/proc/sys/kernel/ns_last_pid", (id - 1).to_string()).unwrap();
        let (other_id, other_value) = value_in_fork(&owner);
        assert_eq!(id, other_id);
        assert_ne!(value, other_value);
    }

    /// Forks, and returns the child's PID and the value that it generated.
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
    fn p6_values_of_one_rank_differ_and_keep_their_label() {
        let (owner, rank) = (Owner::new("worker".to_owned()), Rank::now());
        let [one, other] = [(); 2].map(|()| owner.ranked_value(Kind::Mutex, rank));
        assert_ne!(one, other);
        assert_eq!(Rank::of(one.as_bytes()), Some(rank));
        assert_eq!(parse_label(one.as_bytes()), Some("worker"));
    }

    #[test]
    fn unranked_and_foreign_values_have_no_rank() {
        let random = Owner::new("worker".to_owned()).fresh_value(Kind::Mutex);
        for value in [random.as_bytes(), b"", b"redis-py-token", &[0xff; 40]] {
            assert_eq!(Rank::of(value), None);
        }
    }

    #[test]
    fn foreign_values_have_no_label() {
        assert_eq!(parse_label(b"redis-py-token"), None);
        assert_eq!(parse_label(b"not-a-uuid:label"), None);
        assert_eq!(parse_label(&[0xff, 0xfe]), None);
    }

    #[test]
    fn a_label_that_would_garble_the_value_is_refused() {
        for label in ["", "a\nb", &"x".repeat(257)] {
            assert!(
                Owner::new(label.to_owned()).check().is_err(),
                "the label {label:?} should be refused"
            );
        }
    }
}
