//! Replaces text in a server's replies.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

/// Text to find in replies, and its replacement. Panics on drop if it has never matched, because the
/// test has then run without its fault.
#[derive(Debug)]
pub(super) struct Rewrite {
    words: String,
    others: String,
    has_matched: AtomicBool,
}

impl Rewrite {
    pub(super) fn new(words: &str, others: &str) -> Self {
        Self {
            words: words.to_owned(),
            // Pad to the same length, because RESP encodes the length of a bulk string.
            others: format!("{others:width$}", width = words.len()),
            has_matched: AtomicBool::new(false),
        }
    }

    pub(super) fn apply(&self, reply: Vec<u8>) -> Vec<u8> {
        match std::str::from_utf8(&reply) {
            Ok(text) if text.contains(&self.words) => {
                self.has_matched.store(true, Ordering::SeqCst);
                text.replace(&self.words, &self.others).into_bytes()
            }
            _ => reply,
        }
    }
}

impl Drop for Rewrite {
    fn drop(&mut self) {
        assert!(
            *self.has_matched.get_mut() || thread::panicking(),
            "the proxy was told to rewrite {:?}, but no reply contained that",
            self.words
        );
    }
}
