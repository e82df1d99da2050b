//! Waits for locks to be released.
//!
//! A key also disappears when it expires, so a test that only waits for it to be gone passes even
//! if nothing releases it. These helpers track each key's TTL, and panic if a key outlasts it.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::server::Server;
use crate::wait::{eventually, eventually_blocking};

/// Waits until none of the servers has any of the keys. Panics if a key expires instead of being
/// deleted, or after [`DEADLINE`](crate::DEADLINE).
pub async fn until_released<'a>(
    servers: impl IntoIterator<Item = &'a Server>,
    keys: impl IntoIterator<Item: AsRef<str>>,
) {
    let (what, are_released) = release_of(servers, keys);
    eventually(&what, are_released).await;
}

/// The blocking version of [`until_released`].
pub fn until_released_blocking<'a>(
    servers: impl IntoIterator<Item = &'a Server>,
    keys: impl IntoIterator<Item: AsRef<str>>,
) {
    let (what, are_released) = release_of(servers, keys);
    eventually_blocking(&what, are_released);
}

/// Like [`until_released`], but for all keys of a server for which `filter` returns `true`.
pub async fn until_all_released(server: &Server, filter: impl Fn(&str) -> bool + Send + Sync) {
    let mut expiries = Expiries::default();
    eventually("all locks are released", || {
        let mut keys: Vec<String> = server.command(&["KEYS", "*"]);
        keys.retain(|key| filter(key));
        expiries.update(server, &keys);
        keys.is_empty()
    })
    .await;
}

/// Returns a description of the release, and a function that checks whether it has happened.
fn release_of<'a>(
    servers: impl IntoIterator<Item = &'a Server>,
    keys: impl IntoIterator<Item: AsRef<str>>,
) -> (String, impl FnMut() -> bool) {
    let keys: Vec<String> = keys.into_iter().map(|key| key.as_ref().into()).collect();
    let servers = servers.into_iter();
    let mut servers: Vec<_> = servers
        .map(|server| (server, Expiries::default()))
        .collect();
    let what = format!("the keys {keys:?} are released");
    let are_released = move || {
        for (server, expiries) in &mut servers {
            expiries.update(server, &keys);
        }
        servers.iter().all(|(_, expiries)| expiries.0.is_empty())
    };
    (what, are_released)
}

/// The keys that a server had at the last poll, with the earliest time at which each can expire.
#[derive(Default)]
struct Expiries(HashMap<String, Option<Instant>>);

impl Expiries {
    /// Reads the TTLs of `keys`, and panics if a key is gone that may have expired.
    fn update(&mut self, server: &Server, keys: &[String]) {
        const MISSING: i64 = -2;
        let sent = Instant::now();
        let mut current = HashMap::new();
        for (key, ttl) in keys.iter().zip(ttls(server, keys)) {
            if ttl != MISSING {
                let ttl = u64::try_from(ttl).ok().map(Duration::from_millis);
                current.insert(key.clone(), ttl.map(|ttl| sent + ttl));
            }
        }
        for (key, expiry) in &self.0 {
            assert!(
                current.contains_key(key) || expiry.is_none_or(|expiry| Instant::now() < expiry),
                "{key} should have been released, but remained until it expired"
            );
        }
        self.0 = current;
    }
}

fn ttls(server: &Server, keys: &[String]) -> Vec<i64> {
    if keys.is_empty() {
        return Vec::new();
    }
    let mut pipeline = redis::pipe();
    for key in keys {
        pipeline.pttl(key);
    }
    let ttls = pipeline.query(&mut server.client());
    ttls.expect("the server should report the TTLs")
}
