//! Detects a nested with_lock that would deadlock by waiting for a lock that an enclosing with_lock
//! holds.
//!
//! Each with_lock passes the locks that it and its ancestors hold to its command, in an environment
//! variable. Comparing keys is not enough, because the same key may be on another server, or the
//! outer with_lock may have exited. The variable therefore includes each holder's unique value,
//! which we compare with the value in Redis.

use std::env;
use std::time::Duration;

use redlease::{Lock, LockGuard};

use crate::tasks::queries::first_holders;

/// The environment variable that lists the enclosing locks, as a JSON array of `[key, value]` pairs
/// with the outermost lock first.
pub(crate) const VARIABLE: &str = "REDLEASE_HELD";

/// Returns the value of [`VARIABLE`] for a command that runs under `guard`.
pub(crate) fn held_with(guard: &LockGuard) -> String {
    let mut held = outer_locks();
    held.push((guard.key().to_owned(), guard.value().to_owned()));
    serde_json::json!(held).to_string()
}

/// Returns how many of the current holders of `lock` are enclosing with_lock processes.
pub(crate) async fn outer_holders(lock: &Lock, key: &str, wait: Option<Duration>) -> u64 {
    let mut held = outer_locks();
    held.retain(|(outer_key, _)| outer_key == key);
    if held.is_empty() {
        return 0;
    }
    // A run with a time limit cannot deadlock, and must not exceed that limit because of DNS.
    let holders = match wait {
        Some(_) => lock.holders().await,
        None => first_holders(lock).await,
    };
    // Ignore errors here. If one persists, the attempt to acquire the lock reports it.
    let holders = holders.unwrap_or_default().holders;
    let is_outer = |value: &[u8]| held.iter().any(|(_, outer)| outer.as_bytes() == value);
    let outer = holders.iter().filter(|holder| is_outer(&holder.value));
    outer.count() as u64
}

fn outer_locks() -> Vec<(String, String)> {
    let text = env::var(VARIABLE).unwrap_or_default();
    serde_json::from_str(&text).unwrap_or_default()
}
