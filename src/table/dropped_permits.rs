//! `DroppedPermits`: the permits of one key that are being released in the background.
//!
//! A mutex keeps its turn until it is released, so the next acquire cannot overtake the release. Permits have no
//! such turn. An acquire that overtook the release would make one worker count twice in Redis, and another worker
//! would be refused. To prevent that, an acquire of permits waits for the releases that are recorded here.
//!
//! It can first take one release and pipeline it (`watchdog/release/ahead.rs`). No acquire has to wait for that
//! release, because it is replaced by a request for the same number of permits.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use smallvec::SmallVec;
use tokio::sync::oneshot;

use crate::table::LocalUser;
use crate::table::release::Dropped;
use crate::table::user_set::number_of;
use crate::types::kind::Kind;

#[derive(Debug, Default)]
pub(super) struct DroppedPermits {
    /// The releases that no acquire has taken, by their holders' numbers in `KeyRecord::releasing`.
    releases: BTreeMap<u64, Dropped>,
    /// The acquires that wait, each with the number of the last release that it waits for. Each is woken once,
    /// because there may be thousands of both.
    followers: VecDeque<(u64, oneshot::Sender<()>)>,
    /// A release of this key has ended. Before that, the server may not know the script, and a release that has
    /// to be sent again would be overtaken.
    has_released: bool,
}

impl DroppedPermits {
    pub(super) fn insert(&mut self, dropped: Dropped) {
        self.releases.insert(number_of(&dropped.holder), dropped);
    }

    /// Takes the latest release, if an acquire of this kind may be pipelined with it.
    pub(super) fn take(&mut self, kind: Kind) -> Option<Dropped> {
        let last = self.releases.last_entry()?;
        (self.has_released && last.get().claim.kind == kind).then(|| last.remove())
    }

    /// Returns a receiver that completes when the present releases have ended, if there are any.
    pub(super) fn follow(&mut self) -> Option<oneshot::Receiver<()>> {
        let (last, _) = self.releases.last_key_value()?;
        let (sender, receiver) = oneshot::channel();
        self.followers.push_back((*last, sender));
        Some(receiver)
    }

    /// Records that the release of `holder` has a reply, or has failed. Returns the acquires that may continue,
    /// to be woken when the key is unlocked.
    pub(super) fn end(&mut self, holder: &Arc<LocalUser>) -> SmallVec<[oneshot::Sender<()>; 1]> {
        self.releases.remove(&number_of(holder));
        self.has_released = true;
        let first = self.releases.keys().next().copied().unwrap_or(u64::MAX);
        let followers = self.followers.iter();
        let count = followers.take_while(|(last, _)| *last < first).count();
        let ready = self.followers.drain(..count);
        ready.map(|(_, sender)| sender).collect()
    }
}
