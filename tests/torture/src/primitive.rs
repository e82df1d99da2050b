//! The primitives that a run uses on its keys, and the part of a key that a claim takes.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::ValueEnum;
use redlease::{Lock, Locker};

use crate::engine::Engine;

/// The number of permits in a semaphore. `MAX_WEIGHT` is the most that one claim takes. Both
/// are [`scaled`] in a run with a crowd.
pub const LIMIT: u64 = 4;
pub const MAX_WEIGHT: u64 = 3;
/// A writer's weight, which exceeds any possible number of readers.
const WRITER_WEIGHT: u64 = 1 << 40;
/// The TTL of each key in a run, in milliseconds.
pub const TTLS: [u64; 6] = [300, 400, 500, 650, 800, 1000];
pub const LONGEST_TTL: Duration = Duration::from_millis(TTLS[TTLS.len() - 1]);
/// The TTL of the lock that the workers campaign for.
pub const TERM_TTL: Duration = Duration::from_millis(500);

static PERMIT_SCALE: AtomicU64 = AtomicU64::new(1);

/// Makes the semaphores large enough for a crowd, because a process only has as many waiters in
/// Redis as there are permits. The driver and each worker call this before they use any lock.
pub fn enlarge_semaphores() {
    PERMIT_SCALE.store(8, Ordering::Relaxed);
}

/// Scales a number of permits to the size of this run's semaphores.
pub fn scaled(permits: u64) -> u64 {
    permits * PERMIT_SCALE.load(Ordering::Relaxed)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Primitive {
    /// An exclusive lock on one key.
    Mutex,
    /// A read-write lock. Writers sometimes downgrade to readers.
    ReadersWriters,
    /// A semaphore with 4 permits. Each acquire takes 1 to 3 of them.
    Permits,
    /// A multi-key lock (`Locker::all`) on two or three keys, which are also used by mutexes.
    All,
}

/// The primitive used on each key.
pub type Keys = [Primitive; TTLS.len()];

/// Assigns the primitives to the keys round-robin.
pub fn assign_keys(primitives: &[Primitive]) -> Keys {
    std::array::from_fn(|key| primitives[key % primitives.len()])
}

/// Returns the keys that can be part of a multi-key lock.
pub fn multi_key_candidates(keys: &Keys) -> Vec<usize> {
    let is_plain = |key: &usize| !keys[*key].is_shared();
    (0..keys.len()).filter(is_plain).collect()
}

impl Primitive {
    pub fn name(self) -> &'static str {
        match self {
            Self::Mutex => "mutex",
            Self::ReadersWriters => "readers-writers",
            Self::Permits => "permits",
            Self::All => "all",
        }
    }

    /// Returns `true` if the lock can have several holders, which are stored in a sorted set.
    pub fn is_shared(self) -> bool {
        matches!(self, Self::ReadersWriters | Self::Permits)
    }

    pub fn suits(self, engine: Engine) -> bool {
        engine != Engine::Quorum || !self.is_shared()
    }
}

/// The part of a key that a claim takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    #[default]
    Mutex,
    Reader,
    Writer,
    Permits(u64),
    /// A mutex that is acquired as part of a multi-key lock.
    OneOfSeveral,
}

impl Part {
    /// Creates a handle for this part. Only the first key is used, unless it is a multi-key lock.
    pub fn of(self, locker: &Locker, mut keys: Vec<String>) -> Lock {
        if self == Self::OneOfSeveral {
            return locker.all(keys);
        }
        let key = keys.swap_remove(0);
        match self {
            Self::Mutex | Self::OneOfSeveral => locker.mutex(key),
            Self::Reader => locker.reader(key),
            Self::Writer => locker.writer(key),
            Self::Permits(1) => locker.permit(key, scaled(LIMIT)),
            Self::Permits(count) => locker.permits(key, count, scaled(LIMIT)),
        }
    }

    /// Formats the part as a single word, for the history.
    pub fn to_word(self) -> String {
        match self {
            Self::Mutex => "mutex".to_owned(),
            Self::Reader => "reader".to_owned(),
            Self::Writer => "writer".to_owned(),
            Self::Permits(count) => format!("permits-{count}"),
            Self::OneOfSeveral => "all".to_owned(),
        }
    }

    pub fn parse(word: &str) -> Option<Self> {
        let count = |word: &str| word.strip_prefix("permits-")?.parse().ok();
        match word {
            "mutex" => Some(Self::Mutex),
            "reader" => Some(Self::Reader),
            "writer" => Some(Self::Writer),
            "all" => Some(Self::OneOfSeveral),
            _ => count(word).map(Self::Permits),
        }
    }

    pub fn weight(self) -> u64 {
        match self {
            Self::Mutex | Self::OneOfSeveral | Self::Reader => 1,
            Self::Writer => WRITER_WEIGHT,
            Self::Permits(count) => count,
        }
    }

    /// Returns the maximum total weight of all holders.
    pub fn limit(self) -> u64 {
        match self {
            Self::Mutex | Self::OneOfSeveral => 1,
            Self::Reader | Self::Writer => WRITER_WEIGHT,
            Self::Permits(_) => scaled(LIMIT),
        }
    }

    pub fn is_shared(self) -> bool {
        matches!(self, Self::Reader | Self::Writer | Self::Permits(_))
    }

    /// Returns `true` if it gets its own fencing token, rather than the last writer's.
    pub fn has_own_token(self) -> bool {
        self != Self::Reader
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mutex => f.write_str("a mutex"),
            Self::Reader => f.write_str("a read lock"),
            Self::Writer => f.write_str("a write lock"),
            Self::Permits(1) => f.write_str("1 semaphore permit"),
            Self::Permits(count) => write!(f, "{count} semaphore permits"),
            Self::OneOfSeveral => f.write_str("a key of a multi-key lock"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_primitive_gets_keys_and_multi_key_locks_get_several() {
        let all = Primitive::value_variants();
        for primitives in [all, &all[1..], &all[3..]] {
            let keys = assign_keys(primitives);
            assert!(primitives.iter().all(|one| keys.contains(one)));
            assert!(multi_key_candidates(&keys).len() > 1, "{keys:?}");
        }
    }

    #[test]
    fn a_part_round_trips_through_its_name() {
        use Part::{Mutex, OneOfSeveral, Permits, Reader, Writer};
        for part in [Mutex, Reader, Writer, Permits(3), OneOfSeveral] {
            assert_eq!(Part::parse(&part.to_word()), Some(part));
        }
        assert_eq!(Part::parse("permits"), None);
    }
}
