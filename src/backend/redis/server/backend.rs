//! Implements `Backend` for one Redis: each method leads to the file of its operation.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use crate::backend::answer::Observed;
use crate::backend::redis::server::Server;
use crate::backend::{
    Adoption, Attempt, Backend, BackendFuture, Claim, Fences, Freed, HeartbeatReply, KeepReply,
    LeaseRequest, LeaseStatus, Listen, Listing, MultiKey, SentBehind,
};
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;

/// How many locks are renewed or checked in one request. Whenever the script reads one key, the server
/// enters all keys of the script in its tracking table, so larger requests would not be cheaper.
const MAX_LEASES_PER_REQUEST: usize = 16;

impl Backend for Server {
    fn server(&self) -> Arc<str> {
        self.router.current_server()
    }

    fn connect<'a>(&'a self, watchdog: &'a Handle, timeout: Duration) -> BackendFuture<'a, ()> {
        Box::pin(self.connect_and_check(watchdog, timeout))
    }

    fn acquire<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Attempt> {
        match claim.kind.demand() {
            None => Box::pin(self.acquire_mutex(claim, fences, timeout)),
            Some(demand) => Box::pin(self.acquire_shared(claim, demand, fences, timeout)),
        }
    }

    fn disown(&self, claim: &Arc<Claim>) -> Option<Vec<SentBehind>> {
        let connections = self.in_doubt.take(claim)?.into_iter();
        let releases = connections.map(|connection| self.release_behind(connection, claim));
        Some(releases.collect())
    }

    fn renew<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        listen: Listen,
        timeout: Duration,
    ) -> BackendFuture<'a, LeaseStatus> {
        match claim.kind {
            Kind::Mutex => Box::pin(self.renew_mutex(claim, listen, timeout)),
            _ => Box::pin(self.renew_one_shared(claim, timeout)),
        }
    }

    fn check<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        timeout: Duration,
    ) -> BackendFuture<'a, LeaseStatus> {
        match claim.kind {
            Kind::Mutex => Box::pin(self.check_mutex(claim, timeout)),
            _ => Box::pin(self.check_shared(claim, timeout)),
        }
    }

    fn max_leases_per_request(&self) -> usize {
        MAX_LEASES_PER_REQUEST
    }

    fn renew_or_check_many<'a>(
        &'a self,
        request: LeaseRequest,
        claims: &'a [Arc<Claim>],
        timeout: Duration,
    ) -> BackendFuture<'a, Vec<Option<LeaseStatus>>> {
        Box::pin(async move {
            let unknown = vec![None; claims.len()];
            // A quorum groups its locks without regard to a proxy before one of its servers.
            if claims.len() > 1 && self.sharding.get().is_some() {
                return Ok(unknown);
            }
            let statuses = match (request, claims[0].kind) {
                (LeaseRequest::Renew, Kind::Mutex) => self.renew_mutexes(claims, timeout).await,
                (LeaseRequest::Check, Kind::Mutex) => self.check_mutexes(claims, timeout).await,
                (LeaseRequest::Renew, _) => self.renew_shared(claims, timeout).await,
                // The server reports no changes of shared locks, so they are hardly ever checked.
                (LeaseRequest::Check, _) => return Ok(unknown),
            };
            match statuses {
                // The cause may be a single lock, or that there are several.
                Err(fault) if fault.permanent => Ok(unknown),
                statuses => statuses,
            }
        })
    }

    fn release<'a>(&'a self, claim: &'a Arc<Claim>, timeout: Duration) -> BackendFuture<'a, Freed> {
        match self.kept_millis(claim) {
            None => Box::pin(self.free(claim, timeout)),
            Some(millis) => Box::pin(self.retire(claim, millis, timeout)),
        }
    }

    fn enqueue<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, HeartbeatReply> {
        Box::pin(self.send_heartbeat(claim, fences, timeout))
    }

    fn leave<'a>(&'a self, claim: &'a Arc<Claim>, timeout: Duration) -> BackendFuture<'a, Freed> {
        match self.kept_millis(claim) {
            None => Box::pin(self.leave_queue(claim, timeout)),
            Some(millis) => Box::pin(self.retire(claim, millis, timeout)),
        }
    }

    fn on_missed_grant(&self) {
        let server = self.router.current_server();
        self.missing_pushes.on_missed_grant(&server);
    }

    fn keep<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, KeepReply> {
        Box::pin(self.keep_or_pass_on(claim, fences, timeout))
    }

    fn adopt<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        from: &'a str,
        timeout: Duration,
    ) -> Option<BackendFuture<'a, Adoption>> {
        Some(Box::pin(self.take_over(claim, from, timeout)))
    }

    fn forget(&self, claim: &Claim) {
        self.in_doubt.take(claim);
    }

    fn multi_key(&self) -> Option<&dyn MultiKey> {
        Some(self)
    }

    fn raise_fences<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        fence: u64,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        Box::pin(self.raise_all(claims, fence, timeout))
    }

    fn downgrade<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        timeout: Duration,
    ) -> BackendFuture<'a, LeaseStatus> {
        Box::pin(self.downgrade_writer(claim, timeout))
    }

    fn holders<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, Holders> {
        Box::pin(self.list_holders(key, kind, timeout))
    }

    fn observe<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, Observed> {
        Box::pin(self.observe_holders(key, kind, timeout))
    }

    fn force_release<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        Box::pin(self.remove_holders(key, kind, timeout))
    }

    fn force_release_owner<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        owner: &'a str,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        Box::pin(self.remove_holders_of_owner(key, kind, owner, timeout))
    }

    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> BackendFuture<'a, Listing> {
        Box::pin(self.list_locks(prefix, timeout))
    }
}
