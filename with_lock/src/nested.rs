//! Finds out whether a with_lock would wait for one that has started it, and so for ever.
//!
//! Each with_lock tells its command which locks are held around it. The key alone would not do: it may
//! be the key of another server, or the outer with_lock may have ended. So the holder's value is
//! passed along, and looked for in Redis.

use std::env;

use redlease::{Lock, LockGuard};

/// Has a JSON array of `[key, value]`, outermost lock first.
pub(crate) const VARIABLE: &str = "REDLEASE_HELD";

/// The value of [`VARIABLE`] for a command that runs with `guard`.
pub(crate) fn held_with(guard: &LockGuard) -> String {
    let mut held = outer_locks();
    held.push((guard.key().to_owned(), guard.value().to_owned()));
    serde_json::json!(held).to_string()
}

/// How many holders of `lock` are waiting for this process to end.
pub(crate) async fn outer_holders(lock: &Lock, key: &str) -> u64 {
    let mut held = outer_locks();
    held.retain(|(outer_key, _)| outer_key == key);
    if held.is_empty() {
        return 0;
    }
    // An error is met again in acquiring the lock, and is reported then.
    let holders = lock.holders().await.unwrap_or_default().holders;
    let is_outer = |value: &[u8]| held.iter().any(|(_, outer)| outer.as_bytes() == value);
    let outer = holders.iter().filter(|holder| is_outer(&holder.value));
    outer.count() as u64
}

fn outer_locks() -> Vec<(String, String)> {
    let text = env::var(VARIABLE).unwrap_or_default();
    serde_json::from_str(&text).unwrap_or_default()
}
