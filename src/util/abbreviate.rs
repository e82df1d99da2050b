//! Abbreviates very long text that may end up in a log.
//!
//! A lock name can contain megabytes of user input, which every error and event would repeat.

use std::fmt;

/// Names of up to this many bytes are printed in full.
const MAX_NAME: usize = 1024;
/// More than a companion key adds to the name of its lock.
const MAX_COMPANION_AFFIXES: usize = 32;
/// Leaves room for a reply that quotes several names in full.
const MAX_REPLY: usize = 8 * MAX_NAME;
/// The most keys that a message lists. A lock can have thousands.
const MAX_LISTED_KEYS: usize = 20;

/// Formats like a `str`, except that text over a limit is printed as `start…end (5000 bytes)`. The
/// end is kept because it often is the only part in which two keys differ.
pub(crate) struct Abbreviated<'a> {
    text: &'a str,
    limit: usize,
}

impl<'a> Abbreviated<'a> {
    /// For a lock name, or other text that the user chose.
    pub(crate) fn name(text: &'a str) -> Self {
        let limit = MAX_NAME;
        Self { text, limit }
    }

    /// For a key that may be a companion key, and so is slightly longer than its lock's name.
    pub(crate) fn key(text: &'a str) -> Self {
        let limit = MAX_NAME + MAX_COMPANION_AFFIXES;
        Self { text, limit }
    }

    /// For text from a server, which may quote names.
    pub(crate) fn reply(text: &'a str) -> Self {
        let limit = MAX_REPLY;
        Self { text, limit }
    }

    /// Returns the start and the end of the text, or `None` if it is within the limit.
    fn excerpt(&self) -> Option<String> {
        let Self { text, limit } = *self;
        if text.len() <= limit {
            return None;
        }
        let start = text.floor_char_boundary(limit / 4);
        let end = text.ceil_char_boundary(text.len() - limit / 16);
        Some(format!("{}…{}", &text[..start], &text[end..]))
    }
}

impl fmt::Display for Abbreviated<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.excerpt() {
            Some(excerpt) => write!(f, "{excerpt} ({} bytes)", self.text.len()),
            None => f.write_str(self.text),
        }
    }
}

impl fmt::Debug for Abbreviated<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.excerpt() {
            Some(excerpt) => write!(f, "{excerpt:?} ({} bytes)", self.text.len()),
            None => fmt::Debug::fmt(self.text, f),
        }
    }
}

/// Joins keys for a message, abbreviating both the keys and the list.
pub(crate) fn list_keys(keys: &[&str], separator: &str) -> String {
    let (listed, others) = keys.split_at(keys.len().min(MAX_LISTED_KEYS));
    let listed = listed.iter().map(|key| Abbreviated::key(key).to_string());
    let list = listed.collect::<Vec<_>>().join(separator);
    match others.len() {
        0 => list,
        count => format!("{list} and {count} more"),
    }
}
