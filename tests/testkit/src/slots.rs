//! Cluster slots, and keys that hash to them.

use std::sync::LazyLock;

use crate::wait::unique_key;

/// The number of slots in a cluster.
pub(crate) const SLOTS: u16 = 16_384;

/// The number of digits at the end of a key from [`key_in`]. Five would not reach every slot.
const SUFFIX_LENGTH: usize = 6;

/// Returns the slot of a key.
pub fn slot_of(key: &str) -> u16 {
    crc16(tag_of(key).as_bytes()) % SLOTS
}

/// Returns a key in `slot` that no other test uses. It contains no braces, so it can also be used
/// as a hash tag.
pub fn key_in(slot: u16) -> String {
    static SUFFIXES: LazyLock<Vec<String>> = LazyLock::new(suffix_for_each_slot);

    // Searching for each key would be slow. The CRC is linear, so the slot of a key is the XOR of
    // the slot of its suffix and the slot of the key with that suffix zeroed.
    let prefix = unique_key();
    let zeroed = slot_of(&format!("{prefix}:{}", "\0".repeat(SUFFIX_LENGTH)));
    let key = format!("{prefix}:{}", SUFFIXES[usize::from(slot ^ zeroed)]);
    assert_eq!(slot_of(&key), slot);
    key
}

/// Returns a string of [`SUFFIX_LENGTH`] digits for each slot, indexed by slot.
fn suffix_for_each_slot() -> Vec<String> {
    let mut suffixes = vec![String::new(); SLOTS.into()];
    let (mut number, mut missing) = (0_u32, SLOTS);
    while missing > 0 {
        let suffix = format!("{number:0SUFFIX_LENGTH$}");
        let entry = &mut suffixes[usize::from(slot_of(&suffix))];
        if entry.is_empty() {
            *entry = suffix;
            missing -= 1;
        }
        number += 1;
    }
    suffixes
}

/// Returns the part of a key that determines its slot. This is the text between the first `{` and
/// the next `}` if there is any, and otherwise the whole key.
fn tag_of(key: &str) -> &str {
    let tag = key
        .split_once('{')
        .and_then(|(_, rest)| rest.split_once('}'));
    match tag {
        Some((tag, _)) if !tag.is_empty() => tag,
        _ => key,
    }
}

/// CRC-16/XMODEM.
fn crc16(bytes: &[u8]) -> u16 {
    let mut crc = 0_u16;
    for &byte in bytes {
        crc ^= u16::from(byte) << 8;
        for _ in 0..8 {
            let carry = crc & 0x8000 != 0;
            crc <<= 1;
            if carry {
                crc ^= 0x1021;
            }
        }
    }
    crc
}
