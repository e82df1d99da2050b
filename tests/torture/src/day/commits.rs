//! Records the workload's commits, and checks which of them the servers still have at the end of
//! the day.

use std::collections::{HashMap, HashSet};

use testkit::Server;

/// A commit, which adds its call's number to a set.
#[derive(Clone, Debug)]
pub struct Commit {
    pub set: String,
    pub call: usize,
    /// When the commit returned.
    pub at: u64,
    pub outcome: Outcome,
    /// Whether the set contains the number. Only valid after [`read_back`].
    pub is_there: bool,
}

/// The result that the caller received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Written,
    /// `Error::Lost`: nothing was written.
    NotWritten,
    /// `Error::Unavailable`: the write may or may not have happened.
    InDoubt,
}

/// Returns the key of the set that holds a lock's commits. The lock's key must start with a hash
/// tag.
pub fn set_for(key: &str) -> String {
    let (tag, _) = key
        .split_once('}')
        .expect("the key should start with a hash tag");
    format!("{tag}}}:commits")
}

/// Looks up each commit directly on the master that now has its set, without using a locker.
pub fn read_back<'a>(commits: &mut [Commit], master_of: impl Fn(&str) -> &'a Server) {
    let mut sets: HashMap<String, HashSet<usize>> = HashMap::new();
    for commit in commits {
        let read = |set: &String| master_of(set).command(&["SMEMBERS", set]);
        let calls = sets.entry(commit.set.clone()).or_insert_with_key(read);
        commit.is_there = calls.contains(&commit.call);
    }
}
