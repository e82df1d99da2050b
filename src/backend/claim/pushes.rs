//! `PushConnections`: the connections on which pushes about a claim arrive. When one of them ends, pushes may
//! have been missed.

use std::sync::atomic::{AtomicU64, Ordering};

/// Connections are known by their numbers, and 0 stands for none.
#[derive(Debug, Default)]
pub(crate) struct PushConnections {
    /// Where the last heartbeat had its reply. A grant is announced there.
    heard_on: AtomicU64,
    /// Where notifications of changes to the key were last requested.
    tracked_on: AtomicU64,
}

impl PushConnections {
    /// Sets on which connection a grant would arrive, and returns the previous one.
    pub(crate) fn replace_heard_on(&self, connection: u64) -> u64 {
        self.heard_on.swap(connection, Ordering::Relaxed)
    }

    /// Whether a grant may have been announced on this connection. Before the first reply, it may
    /// have been announced on any.
    pub(crate) fn may_be_heard_on(&self, connection: u64) -> bool {
        let heard_on = self.heard_on.load(Ordering::Relaxed);
        heard_on == 0 || heard_on == connection
    }

    /// Sets on which connection notifications of changes are about to be requested.
    pub(crate) fn set_tracked_on(&self, connection: u64) {
        self.tracked_on.store(connection, Ordering::Relaxed);
    }

    pub(crate) fn is_tracked_on(&self, connection: u64) -> bool {
        self.tracked_on.load(Ordering::Relaxed) == connection
    }

    /// Whether a heartbeat has had its reply.
    pub(super) fn is_heard(&self) -> bool {
        self.heard_on.load(Ordering::Relaxed) != 0
    }
}
