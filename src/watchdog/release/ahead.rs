//! Locking the same name again: the acquire *takes along* the release of the guard that was just dropped, which
//! means that it sends that release itself.
//!
//! The acquire would otherwise wait for the watchdog's release, and then for its own request. Here both go
//! over the caller's connection, the release first, so locking the same name again takes one round trip. The
//! release still grants the lock to the first waiter in Redis, who so comes before the caller (P11).
//!
//! Readers have no reason to do this. Nor is it done with `handover_for(ZERO)`, which asks for a moment in which
//! a polling client can find the lock free. An acquire that does not send the release waits for it instead: a
//! mutex or a writer needs the turn, and permits are tracked in `table/dropped_permits.rs`.
//!
//! # Invariants
//!
//! * **A1** The release stays in the release queue, so it does not depend on the caller (P9, P12). The
//!   watchdog sends it at once if the caller fails or is cancelled, and after a head start if the caller has
//!   no reply by then. If the watchdog was faster than the caller, both send it; the second finds no key (P6).
//! * **A2** The order of the two requests is likely, not certain: the server may not know the script of the
//!   release, for instance. So a caller that is refused asks again after the release, before it reports the lock
//!   as taken (P13).

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use smallvec::SmallVec;

use crate::backend::Feature;
use crate::backend::clean_up_plan::Event;
use crate::table::Requester;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::options::CheckedOptions;
use crate::watchdog::LockerCore;
use crate::watchdog::release::Release;
use crate::watchdog::release::queue::{Action, PendingRelease};

/// While this many acquires are in flight, no release is pipelined. Under that load the processor is the limit
/// rather than the round trip, and a release costs less time and memory in the watchdog's batches.
const MAX_ATTEMPTS: usize = 128;

/// The releases that one acquisition has taken along, if any.
pub(crate) struct ReleaseAhead {
    /// `None` when the attempt has ended.
    attempt: Option<BoxFuture<'static, ()>>,
    has_releases: bool,
}

impl ReleaseAhead {
    /// Takes along the releases that an acquisition of these keys would wait for. Their holders lose
    /// their turns.
    pub(crate) fn take(
        core: &Arc<LockerCore>,
        keys: &[Arc<Key>],
        options: &CheckedOptions,
    ) -> Self {
        let mut pending = SmallVec::new();
        // A release that can be taken along counts as pending (A1). So most calls skip a lookup in the table.
        if !core.releases.is_empty()
            && options.kind != Kind::Reader
            && !options.handover_for.is_zero()
            && core.attempts.len() < MAX_ATTEMPTS
            && core.backend.supports(Feature::ReleaseAhead).is_ok()
        {
            let take = |key: &Arc<Key>| core.table.take_dropped(key, options.kind);
            for dropped in keys.iter().filter_map(take) {
                core.follow_plan(&dropped.claim, Event::TakenAlong);
                let release = PendingRelease::new(dropped.claim, Action::Release);
                pending.push(release.ending_turn_of(Some(dropped.holder)));
            }
        }
        let has_releases = !pending.is_empty();
        let attempt = has_releases.then(|| -> BoxFuture<'static, ()> {
            let release = Release::of(core, Requester::Holder, pending);
            let mut release = scopeguard::guard(release, Release::queue_for_watchdog);
            // A1: the watchdog retries, and reports a fault that lasts.
            Box::pin(async move { _ = release.send(|| ()).await })
        });
        Self {
            attempt,
            has_releases,
        }
    }

    /// Runs an acquisition, whose requests follow those of the releases.
    pub(crate) fn precede<T>(
        &mut self,
        mut acquisition: Pin<&mut impl Future<Output = T>>,
    ) -> impl Future<Output = T> {
        poll_fn(move |context| {
            self.poll(context);
            let outcome = ready!(acquisition.as_mut().poll(context));
            // Both replies may have arrived since the first poll, and a release that is dropped without its
            // reply is sent again.
            self.poll(context);
            Poll::Ready(outcome)
        })
    }

    /// Waits until the releases have a reply, or have failed. Returns `true` the first time, if there are any
    /// (A2).
    pub(crate) async fn finish(&mut self) -> bool {
        if let Some(attempt) = self.attempt.take() {
            attempt.await;
        }
        std::mem::take(&mut self.has_releases)
    }

    fn poll(&mut self, context: &mut Context<'_>) {
        self.attempt
            .take_if(|attempt| attempt.as_mut().poll(context).is_ready());
    }
}
