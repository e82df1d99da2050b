//! `Key`, which holds a lock's Redis key and the names of its companion keys, and helpers for
//! cluster hash slots.

use std::ops::Range;
use std::sync::Arc;

use crc16::{CrcType, State, XMODEM};
use once_cell::race::OnceBox;

use crate::error::Error;
use crate::types::kind::Kind;

/// The number of hash slots in a cluster.
pub(crate) const SLOTS: usize = 16_384;

/// The suffixes of the companion keys.
const COMPANIONS: [&str; 5] = [
    "fence",
    "fence-owner",
    "lock-queue",
    "lock-waiters",
    "lock-weights",
];

/// A lock's key and its companion keys, which hash to the same cluster slot.
///
/// A companion key's name takes one of three forms, depending on the lock's key. The forms differ
/// in how they start or end, so two locks can never share a companion key.
///
/// | lock key | example | fencing counter |
/// |---|---|---|
/// | has a hash tag | `a{b}c` | `a{b}c:{fence}` |
/// | has no `}`, so it can be a hash tag | `invoice:42` | `{invoice:42}:fence` |
/// | has a `}` but no hash tag | `a}b` | `{20658}a}b:fence`, where 20658 is the smallest number that hashes to the same slot |
///
/// We use the same names whether or not the server is part of a cluster. All clients must agree on
/// them, even if one of them connects to a cluster node as if it were a standalone server.
#[derive(Debug)]
pub(crate) struct Key {
    name: Arc<str>,
    prefix_length: usize,
    /// The names of the companion keys, concatenated in the order of [`COMPANIONS`]. We use a
    /// single allocation because a `Lock` is often created just to be acquired once.
    companions: Box<str>,
    /// The end offset of each name in `companions`.
    companion_ends: [usize; COMPANIONS.len()],
}

impl Key {
    pub(crate) fn new(prefix: &str, key: String) -> Self {
        let name: Arc<str> = [prefix, &key].concat().into();
        // These lengths are exact, unless the key contains a stray brace.
        let lengths = COMPANIONS.map(|word| name.len() + "{}:".len() + word.len());
        let mut companions = String::with_capacity(lengths.iter().sum());
        let companion_ends = COMPANIONS.map(|word| {
            append_companion(&mut companions, &name, word);
            companions.len()
        });
        Self {
            name,
            prefix_length: prefix.len(),
            companions: companions.into(),
            companion_ends,
        }
    }

    /// Returns an error if the user's key is empty, even if there is a prefix.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.name.len() == self.prefix_length {
            let problem = "the key must not be empty";
            return Err(Error::invalid(Some(&self.name), problem));
        }
        Ok(())
    }

    /// Returns the lock's Redis key, which is the prefix followed by the user's key, unmodified.
    pub(crate) fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Returns the key of the fencing counter.
    pub(crate) fn fence(&self) -> &str {
        let [fence, ..] = self.companions();
        fence
    }

    /// Returns a hash tag that other keys can use to land in the same slot as this lock.
    pub(crate) fn tag(&self) -> &str {
        hash_tag(self.fence()).unwrap_or(&self.name)
    }

    /// Returns the `KEYS` for the mutex scripts.
    pub(crate) fn mutex_keys(&self) -> [&str; 4] {
        let [fence, _, queue, waiters, _] = self.companions();
        [&self.name, fence, queue, waiters]
    }

    /// Returns the `KEYS` for the shared lock scripts.
    pub(crate) fn shared(&self) -> [&str; 5] {
        let [fence, _, queue, waiters, weights] = self.companions();
        [&self.name, fence, queue, waiters, weights]
    }

    /// Returns the `KEYS` for the quorum scripts. The third key stores the value of the claim that
    /// last wrote the fencing counter.
    pub(crate) fn quorum_keys(&self) -> [&str; 5] {
        let [fence, owner, queue, waiters, _] = self.companions();
        [&self.name, fence, owner, queue, waiters]
    }

    /// If this key collides with a companion key of another lock, returns that lock's name.
    pub(crate) fn colliding_lock(&self) -> Option<&str> {
        let (stem, end) = self.name.rsplit_once(':')?;
        let word = end.trim_start_matches('{').trim_end_matches('}');
        if !COMPANIONS.contains(&word) {
            return None;
        }
        // Extract the lock's name according to each of the three forms.
        let in_braces = stem.strip_suffix('}').and_then(|stem| stem.get(1..));
        let after_number = stem.split_once('}').map(|(_, lock)| lock);
        let mut candidates = [Some(stem), in_braces, after_number].into_iter().flatten();
        candidates.find(|lock| {
            let mut companion = String::new();
            append_companion(&mut companion, lock, word);
            companion == *self.name
        })
    }

    /// Returns `true` if this key has the name of a companion key whose contents could be mistaken
    /// for a lock of this kind. The `fence-owner` key of a quorum looks like a mutex, and the queue
    /// looks like a shared lock.
    pub(crate) fn is_companion_resembling_lock(&self, kind: Kind) -> bool {
        self.colliding_lock().is_some_and(|other| {
            let other = Self::new("", other.to_owned());
            let [_, owner, queue, ..] = other.companions();
            *self.name == *if kind == Kind::Mutex { owner } else { queue }
        })
    }

    /// Returns the names of the companion keys, in the order of [`COMPANIONS`].
    fn companions(&self) -> [&str; COMPANIONS.len()] {
        let mut start = 0;
        self.companion_ends.map(|end| {
            let name = &self.companions[start..end];
            start = end;
            name
        })
    }
}

/// Appends the name of one of `lock`'s companion keys. See [`Key`] for the format.
fn append_companion(names: &mut String, lock: &str, word: &str) {
    if hash_tag(lock).is_some() {
        names.extend([lock, ":{", word, "}"]);
    } else if lock.contains('}') {
        let number = tag_for_slot(slot(lock)).to_string();
        names.extend(["{", &number, "}", lock, ":", word]);
    } else {
        names.extend(["{", lock, "}:", word]);
    }
}

/// Returns the cluster hash slot of a key.
pub(crate) fn slot(name: &str) -> usize {
    let crc = State::<XMODEM>::calculate(hashed_part(name.as_bytes()));
    usize::from(crc) % SLOTS
}

/// Returns the part of a key that determines its slot: its hash tag if it has one, or else the
/// whole key. The hash tag is the text between the first `{` and the next `}`, provided that it is
/// not empty.
pub(crate) fn hashed_part(key: &[u8]) -> &[u8] {
    hash_tag_range(key).map_or(key, |range| &key[range])
}

fn hash_tag(name: &str) -> Option<&str> {
    hash_tag_range(name.as_bytes()).map(|range| &name[range])
}

fn hash_tag_range(key: &[u8]) -> Option<Range<usize>> {
    let start = key.iter().position(|&byte| byte == b'{')? + 1;
    let length = key[start..].iter().position(|&byte| byte == b'}')?;
    (length > 0).then_some(start..start + length)
}

/// Returns three unused key names that start with `prefix` and hash to the first, middle and last
/// cluster slots. If the prefix contains a hash tag, all three hash to that tag's slot instead.
pub(crate) fn probe_keys(prefix: &str) -> [String; 3] {
    let slots = [0, SLOTS / 2 - 1, SLOTS - 1];
    slots.map(|slot| format!("{prefix}redlease-probe:{{{}}}", tag_for_slot(slot)))
}

/// Returns the smallest number whose decimal representation hashes to `slot`.
pub(crate) fn tag_for_slot(slot: usize) -> u32 {
    // Unlike a `LazyLock`, this never waits for a thread that does not exist in a forked child.
    static TAGS: OnceBox<Vec<u32>> = OnceBox::new();
    TAGS.get_or_init(|| Box::new(tags_of_all_slots()))[slot]
}

/// Builds the table for [`tag_for_slot`]. The search takes about a millisecond, so we do it once
/// per process rather than once per key.
fn tags_of_all_slots() -> Vec<u32> {
    let mut tags = vec![None; SLOTS];
    let mut missing = SLOTS;
    // The CRC state after hashing each number so far. To avoid formatting every number, we resume
    // from the state for its leading digits and only hash the last one.
    let mut states: Vec<u16> = Vec::new();
    while missing > 0 {
        let number = states.len();
        let leading = match number / 10 {
            0 => XMODEM::init(),
            leading_digits => states[leading_digits],
        };
        let last_digit = b'0' + (number % 10) as u8;
        let state = XMODEM::update(leading, &[last_digit]);
        states.push(state);
        let first = &mut tags[usize::from(XMODEM::get(state)) % SLOTS];
        if first.is_none() {
            *first = Some(number as u32);
            missing -= 1;
        }
    }
    tags.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn fence(name: &str) -> String {
        Key::new("", name.to_owned()).fence().to_owned()
    }

    #[test]
    fn probe_keys_hash_to_the_first_middle_and_last_slots() {
        let slots = [0, SLOTS / 2 - 1, SLOTS - 1];
        assert_eq!(probe_keys("app:").map(|name| slot(&name)), slots);
        let with_a_tag = probe_keys("{app}").map(|name| slot(&name));
        assert_eq!(with_a_tag, [slot("app"); 3]);
    }

    #[test]
    fn a_keys_tag_hashes_to_the_keys_slot() {
        for name in ["invoice:42", "a{b}c", "a}b", "{}x", "{{}}"] {
            let key = Key::new("", name.to_owned());
            let other = format!("{{{}}}:state", key.tag());
            assert_eq!(slot(&other), slot(name), "{other}");
        }
    }

    #[test]
    fn a_plain_key_becomes_the_hash_tag_of_its_companions() {
        assert_eq!(fence("invoice:42"), "{invoice:42}:fence");
    }

    #[test]
    fn a_key_with_a_tag_keeps_it() {
        assert_eq!(fence("a{b}c"), "a{b}c:{fence}");
    }

    #[test]
    fn a_key_with_a_stray_brace_shares_a_slot_with_its_companions() {
        assert_eq!(slot("123456789"), 0x31c3);
        for name in ["{}x", "a}b", "}", "a{}b}"] {
            let fence = fence(name);
            let (tag, rest) = fence[1..].split_once('}').unwrap();
            assert_eq!(slot(tag), slot(name), "{fence}");
            assert_eq!(rest, format!("{name}:fence"));
        }
    }

    /// These names must never change, because clients of all versions have to agree on them.
    #[test]
    fn companion_names_of_keys_with_a_stray_brace_are_stable() {
        for (name, companion) in [
            ("}", "{5305}}:fence"),
            ("a}b", "{20658}a}b:fence"),
            ("{}x", "{19354}{}x:fence"),
            ("{}", "{42430}{}:fence"),
            ("{}{a}", "{3626}{}{a}:fence"),
            ("a{}b}", "{14008}a{}b}:fence"),
            ("}{", "{10048}}{:fence"),
            ("x}y{z", "{7019}x}y{z:fence"),
            ("}}}", "{915}}}}:fence"),
            ("{{}}", "{{}}:{fence}"),
            ("e}é", "{5205}e}é:fence"),
            ("k}1", "{79592}k}1:fence"),
            ("k}6", "{18148}k}6:fence"),
        ] {
            assert_eq!(fence(name), companion);
        }
    }

    #[test]
    fn a_slots_tag_is_the_smallest_number_that_hashes_to_it() {
        for number in 0..1000 {
            let first = tag_for_slot(slot(&number.to_string()));
            assert!(
                first <= number,
                "the tag {first} must not exceed {number}, which has the same slot"
            );
            assert_eq!(slot(&first.to_string()), slot(&number.to_string()));
        }
    }

    #[test]
    fn a_key_with_a_stray_brace_is_cheap_to_create() {
        const KEYS: u32 = 100;
        // Measure CPU time, so that the result does not depend on how busy the machine is.
        let thread_time = || {
            let now = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
            Duration::try_from(now).unwrap()
        };
        let time_of = |brace: &str| {
            let names: Vec<String> = (0..KEYS).map(|n| format!("key-{n}{brace}")).collect();
            let began = thread_time();
            for name in names {
                std::hint::black_box(Key::new("", name));
            }
            thread_time() - began
        };
        let best_of = |brace: &str| (0..5).map(|_| time_of(brace)).min().unwrap_or_default();
        time_of("}");
        let (plain, stray) = (best_of(""), best_of("}"));
        // Repeating the search for every key would be about a thousand times slower.
        assert!(
            stray < plain * 100,
            "keys with a stray brace should be cheap: {stray:?}, plain keys {plain:?}"
        );
    }

    #[test]
    fn two_keys_never_share_a_companion() {
        assert_ne!(fence("a"), fence("{a}"));
    }

    #[test]
    fn a_companion_name_maps_back_to_its_lock() {
        for name in ["site:9", "a{b}c", "a}b", "{}x", "{{}}", "a{b", "}"] {
            let key = Key::new("", name.to_owned());
            for companion in key.companions() {
                let key = Key::new("", companion.to_owned());
                assert_eq!(key.colliding_lock(), Some(name), "{companion}");
            }
        }
        for name in [
            "fence",
            ":fence",
            "site:fence",
            "{a}:fences",
            "{a}b:fence",
            "{fence}",
            "a:{fence}",
        ] {
            assert_eq!(
                Key::new("", name.to_owned()).colliding_lock(),
                None,
                "{name}"
            );
        }
    }

    #[test]
    fn the_prefix_is_part_of_the_name() {
        let key = Key::new("app:", "a".to_owned());
        assert_eq!(&**key.name(), "app:a");
        assert_eq!(key.fence(), "{app:a}:fence");
    }

    #[test]
    fn an_empty_key_is_refused_whatever_the_prefix() {
        for prefix in ["", "app:"] {
            let error = Key::new(prefix, String::new()).check().unwrap_err();
            assert!(error.to_string().contains("empty"), "{error}");
            Key::new(prefix, "a".to_owned()).check().unwrap();
        }
    }
}
