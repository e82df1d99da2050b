//! Lets [`Faulty`] act as a server of a quorum.

use std::collections::BTreeMap;

use futures_util::StreamExt;

use super::*;
use crate::backend::grouping::GroupReply;
use crate::backend::quorum::member::Restoration;

impl Member for Faulty {
    fn ensure_not_replica(&self, timeout: Duration) -> BackendFuture<'_, ()> {
        self.request_uncounted("ensure_not_replica", timeout, async { Ok(()) })
    }

    fn raise<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        _fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        let call = async move {
            let status = self
                .memory
                .renew_or_check(slice::from_ref(claim), LeaseRequest::Check, timeout)
                .only();
            Ok(matches!(status.await?, LeaseStatus::Ours { .. }))
        };
        self.request_uncounted("raise", timeout, call)
    }

    fn restore<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Restoration> {
        let call = async move {
            if self.calls("force_release") > 0 {
                return Ok(Restoration::Revoked);
            }
            self.restored_fences.lock().push(fences);
            Ok(match self.memory.acquire(claim, fences, timeout).await? {
                Attempt::Granted { .. } => Restoration::Restored,
                Attempt::NotGranted { .. } => Restoration::Taken,
            })
        };
        Box::pin(self.request_grant("restore", claim, timeout, call))
    }

    fn renew_or_check_many<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        request: LeaseRequest,
        timeout: Duration,
    ) -> BoxFuture<'a, GroupReply<LeaseStatus>> {
        let call =
            async move { only_ours(self.memory.renew_or_check(claims, request, timeout)).await };
        let name = match request {
            LeaseRequest::Check => "check_many",
            _ => "renew_many",
        };
        self.request_uncounted(name, timeout, call)
    }
}

/// Like a real server, gives no status for locks that are not ours, so they need individual
/// requests.
async fn only_ours(replies: Replies<'_, LeaseStatus>) -> GroupReply<LeaseStatus> {
    let replies: BTreeMap<_, _> = replies.collect().await;
    let if_ours = |status| matches!(status, LeaseStatus::Ours { .. }).then_some(status);
    replies
        .into_values()
        .map(|reply| reply.map(if_ours))
        .collect()
}
