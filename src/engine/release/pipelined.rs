//! Pipelines the release of a guard that was just dropped with the next acquire of the same lock.
//!
//! Without this, the acquire would wait for the watchdog's release and then for its own request.
//! Instead, it sends both over the caller's connection, release first, so locking the same name
//! again takes one round trip. The release still grants the lock to the first waiter in Redis, so
//! the caller does not jump the queue (P11).
//!
//! Readers gain nothing from pipelining and don't use it. It is also disabled by
//! `handover_for(ZERO)`, which asks for a gap in which a polling client can find the lock free. An
//! acquire that does not send the release waits for it instead. A mutex or writer does so by
//! waiting for the turn, and permits are tracked in `table/dropped_permits.rs`.
//!
//! # Invariants
//!
//! * **A1** The release stays in the release queue, so it does not depend on the caller (P9, P12).
//!   The watchdog sends it immediately if the caller fails or is cancelled, or after a short head
//!   start if the caller has no reply by then. If the watchdog was faster than the caller, both
//!   send it, and the second release harmlessly finds no key (P6).
//! * **A2** The two requests usually run in order, but not always. For example, the server may not
//!   have loaded the release script. A caller that is refused therefore tries again after the
//!   release has finished, before it reports the lock as taken (P13).

use std::future::poll_fn;
use std::mem::DropGuard;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use smallvec::SmallVec;

use crate::backend::Feature;
use crate::backend::cleanup_plan::Event;
use crate::engine::LockerCore;
use crate::engine::release::Release;
use crate::engine::release::queue::{Action, PendingRelease};
use crate::table::Requester;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::options::CheckedOptions;

/// Releases are not pipelined while this many acquires are in flight. Under that much load, the
/// bottleneck is the CPU rather than the round trip, and a release costs less time and memory in
/// the watchdog's batches.
const MAX_ATTEMPTS: usize = 128;

/// The releases that are pipelined with one acquisition, if any.
pub(crate) struct PipelinedRelease {
    /// `None` once the attempt has finished.
    attempt: Option<BoxFuture<'static, ()>>,
    has_releases: bool,
}

impl PipelinedRelease {
    /// Takes over the releases that an acquisition of these keys would otherwise wait for. Their
    /// holders lose their turns.
    pub(crate) fn take(
        core: &Arc<LockerCore>,
        keys: &[Arc<Key>],
        options: &CheckedOptions,
    ) -> Self {
        let mut pending = SmallVec::new();
        // Any release that can be pipelined counts as pending (A1), so checking that first lets
        // most calls skip the table lookup.
        if !core.releases.is_empty()
            && options.kind != Kind::Reader
            && !options.handover_for.is_zero()
            && core.attempts.len() < MAX_ATTEMPTS
            && core.backend.supports(Feature::PipelinedRelease).is_ok()
        {
            let take = |key: &Arc<Key>| core.table.take_dropped(key, options.kind);
            for dropped in keys.iter().filter_map(take) {
                core.handle_cleanup_event(&dropped.claim, Event::Pipelined);
                let release = PendingRelease::new(dropped.claim, Action::Release);
                pending.push(release.ending_turn_of(Some(dropped.holder)));
            }
        }
        let has_releases = !pending.is_empty();
        let attempt = has_releases.then(|| -> BoxFuture<'static, ()> {
            let release = Release::of(core, Requester::Holder, pending);
            let mut release = DropGuard::new(release, Release::queue_for_watchdog);
            // Errors can be ignored here, because the watchdog retries and reports persistent
            // faults (A1).
            Box::pin(async move { _ = release.send(|| ()).await })
        });
        Self {
            attempt,
            has_releases,
        }
    }

    /// Runs an acquisition, making sure that the releases are sent before its requests.
    pub(crate) fn poll_alongside<T>(
        &mut self,
        mut acquisition: Pin<&mut impl Future<Output = T>>,
    ) -> impl Future<Output = T> {
        poll_fn(move |context| {
            self.poll(context);
            let outcome = ready!(acquisition.as_mut().poll(context));
            // Both replies may have arrived since the poll above. Poll again, because a release
            // that is dropped before it sees its reply would be sent a second time.
            self.poll(context);
            Poll::Ready(outcome)
        })
    }

    /// Waits until the releases have received a reply or failed. Returns `true` on the first call
    /// if there were any releases, in which case a refused caller should try again (A2).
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
