//! The name of the lock on a command line.

use std::fmt;
use std::ops::Deref;

use clap::Args;

/// A key, given as a word or by `--key`.
#[derive(Args)]
pub(crate) struct Key {
    /// The lock: any text; it is the key in Redis
    #[arg(value_name = "KEY", required_unless_present = "option")]
    word: Option<String>,

    /// The lock, in place of KEY: safe for any text, as scripts need it
    #[arg(long = "key", value_name = "KEY", conflicts_with = "word")]
    option: Option<String>,
}

impl Key {
    /// The key, if it was given as a word.
    pub(crate) fn word(&self) -> Option<&str> {
        self.word.as_deref()
    }
}

impl Deref for Key {
    type Target = str;

    fn deref(&self) -> &str {
        // clap has seen to it that one of them is there.
        self.word().or(self.option.as_deref()).unwrap_or_default()
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}
