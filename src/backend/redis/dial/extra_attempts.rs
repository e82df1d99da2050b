//! Limits how often this process starts an extra connection attempt to a server.
//!
//! When many connections break at once, attempts can be slow simply because the server is busy with
//! all the handshakes, and more of them would make that worse. The limit is therefore shared by all
//! lockers. It applies to each server separately, so that attempts to a server that hangs cannot
//! use up the attempts that would save a lease on another one (P13).
//!
//! We limit the rate rather than the number of concurrent attempts, because a blocked runtime could
//! hold all the available attempts and prevent other runtimes from connecting.

use std::collections::BTreeMap;
use std::sync::Arc;
// Use the system clock, because tests can pause tokio's.
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::util::fork::PerProcess;

/// The minimum interval between extra attempts to the same server.
pub(super) const INTERVAL: Duration = Duration::from_millis(125);

/// Returns `true` if an extra attempt to `server` may start now.
pub(super) fn may_begin(server: Arc<str>) -> bool {
    static RECENT: PerProcess<Mutex<BTreeMap<Arc<str>, Instant>>> = PerProcess::new(Mutex::default);
    let mut recent = RECENT.get().lock();
    recent.retain(|_, began| began.elapsed() < INTERVAL);
    let is_allowed = !recent.contains_key(&server);
    if is_allowed {
        recent.insert(server, Instant::now());
    }
    is_allowed
}
