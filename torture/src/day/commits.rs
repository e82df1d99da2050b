//! The commits of the work, and what the servers have of them at the end of the day.

use std::collections::{HashMap, HashSet};

use testkit::Server;

/// One commit, which adds the number of its call to a set.
#[derive(Clone, Debug)]
pub struct Commit {
    pub set: String,
    pub call: usize,
    /// When the commit returned.
    pub at: u64,
    pub outcome: Outcome,
    /// Whether the set has the number. Unknown before [`read_back`].
    pub is_there: bool,
}

/// What the caller was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Written,
    /// `Error::Lost`: nothing was written.
    NotWritten,
    /// `Error::Unavailable`, which promises neither.
    InDoubt,
}

/// The set for the commits under a lock, whose key begins with a hash tag.
pub fn set_for(key: &str) -> String {
    let (tag, _) = key.split_once('}').expect("a hash tag and a name");
    format!("{tag}}}:commits")
}

/// Looks each commit up at the master that has its set now, without a locker.
pub fn read_back<'a>(commits: &mut [Commit], master_of: impl Fn(&str) -> &'a Server) {
    let mut sets: HashMap<String, HashSet<usize>> = HashMap::new();
    for commit in commits {
        let read = |set: &String| master_of(set).command(&["SMEMBERS", set]);
        let calls = sets.entry(commit.set.clone()).or_insert_with_key(read);
        commit.is_there = calls.contains(&commit.call);
    }
}
