//! `ReservedFences`: the fencing tokens that a claim has reserved for handovers. The release gives the unused
//! ones back, so that the counter does not run ahead of the clock (P8).

use std::sync::atomic::{AtomicU64, Ordering};

use crate::backend::reply::Fences;

#[derive(Debug, Default)]
pub(crate) struct ReservedFences {
    /// The last token in use, if more were reserved, else 0.
    last_used: AtomicU64,
    last_reserved: AtomicU64,
}

impl ReservedFences {
    /// Sets the tokens, of which the first is in use. If only one is reserved, there are none to give back.
    pub(crate) fn set(&self, fences: Fences) {
        if fences.count > 1 || self.last_used.load(Ordering::Relaxed) > 0 {
            self.set_last_used(fences.first);
            self.last_reserved.store(fences.last(), Ordering::Relaxed);
        }
    }

    pub(crate) fn set_last_used(&self, fence: u64) {
        self.last_used.store(fence, Ordering::Relaxed);
    }

    /// The last token in use and the last one reserved, if there are any to give back.
    pub(crate) fn to_give_back(&self) -> Option<(u64, u64)> {
        match self.last_used.load(Ordering::Relaxed) {
            0 => None,
            fence => Some((fence, self.last_reserved.load(Ordering::Relaxed))),
        }
    }

    pub(super) fn copy_from(&self, other: &Self) {
        if let Some((used, reserved)) = other.to_give_back() {
            self.set_last_used(used);
            self.last_reserved.store(reserved, Ordering::Relaxed);
        }
    }
}
