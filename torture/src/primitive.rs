//! Which primitives are on the keys of a run, and what a claim takes of its key.

use std::time::Duration;

use clap::ValueEnum;
use redlease::{Lock, Locker};

use crate::engine::Engine;

/// How many permits a semaphore has here, and how many are taken at once at most.
pub const LIMIT: u64 = 4;
pub const MAX_WEIGHT: u64 = 3;
/// What a writer takes: more than there can be readers.
const WRITER_WEIGHT: u64 = 1 << 40;
/// The keys of a run, and the TTL of each in milliseconds.
pub const TTLS: [u64; 6] = [300, 400, 500, 650, 800, 1000];
pub const LONGEST_TTL: Duration = Duration::from_millis(TTLS[TTLS.len() - 1]);
/// That of the lock for which the workers campaign.
pub const TERM_TTL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Primitive {
    /// One holder.
    Mutex,
    /// Many readers or one writer, who may become a reader.
    ReadersWriters,
    /// A semaphore of 4, from which 1 to 3 permits are taken at once.
    Permits,
    /// Two or three mutexes as one, named in any order, among holders of one.
    All,
}

/// What is on each key.
pub type Keys = [Primitive; TTLS.len()];

/// Deals the keys out among some primitives, one after another.
pub fn assign_keys(primitives: &[Primitive]) -> Keys {
    std::array::from_fn(|key| primitives[key % primitives.len()])
}

/// The keys of which several can be taken as one.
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

    /// Whether its holders are beside each other, in a sorted set.
    pub fn is_shared(self) -> bool {
        matches!(self, Self::ReadersWriters | Self::Permits)
    }

    pub fn suits(self, engine: Engine) -> bool {
        engine != Engine::Quorum || !self.is_shared()
    }
}

/// What a claim takes of its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Part {
    #[default]
    Mutex,
    Reader,
    Writer,
    Permits(u64),
    /// The mutex, together with those of other keys.
    OneOfSeveral,
}

impl Part {
    /// A handle on that part of the keys: of only one, if it does not take several.
    pub fn of(self, locker: &Locker, mut keys: Vec<String>) -> Lock {
        if self == Self::OneOfSeveral {
            return locker.all(keys);
        }
        let key = keys.swap_remove(0);
        match self {
            Self::Mutex | Self::OneOfSeveral => locker.mutex(key),
            Self::Reader => locker.reader(key),
            Self::Writer => locker.writer(key),
            Self::Permits(1) => locker.permit(key, LIMIT),
            Self::Permits(count) => locker.permits(key, count, LIMIT),
        }
    }

    /// As one word.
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

    /// How much all that are beside it may weigh.
    pub fn limit(self) -> u64 {
        match self {
            Self::Mutex | Self::OneOfSeveral => 1,
            Self::Reader | Self::Writer => WRITER_WEIGHT,
            Self::Permits(_) => LIMIT,
        }
    }

    pub fn is_shared(self) -> bool {
        matches!(self, Self::Reader | Self::Writer | Self::Permits(_))
    }

    /// Whether it has a fencing number of its own, and not that of the last writer.
    pub fn has_own_token(self) -> bool {
        self != Self::Reader
    }

    /// Whether those of a process stand behind one another, so that not each is in Redis' queue.
    pub fn takes_turns(self) -> bool {
        !matches!(self, Self::Reader | Self::Permits(_))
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
