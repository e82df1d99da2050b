//! Implements `Backend` for [`Server`].
//!
//! The methods here only dispatch. They choose an implementation based on the kind of lock, group
//! the claims that can share a request, and call into the module for that operation. For example,
//! `acquire` calls `acquire_mutex` or `acquire_shared` in `acquire.rs`.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use redis::Pipeline;
use tokio::runtime::Handle;

use crate::backend::redis::router::Router;
use crate::backend::redis::server::Server;
use crate::backend::reply::{Committed, MultiKeyReply, WatchReply};
use crate::backend::{
    Adoption, Attempt, Backend, BackendFuture, Claim, Feature, Fences, FollowUpRelease, Freed,
    HeartbeatReply, IfTaken, IfWaiters, InheritedPlace, KeepReply, LeaseRequest, LeaseStatus,
    Listing, MAX_KEYS_PER_REQUEST, MAX_LEASES_PER_REQUEST, PatientClaim, Replies,
};
use crate::types::holder::Holders;
use crate::types::key::Key;
use crate::types::kind::Kind;

impl Backend for Server {
    fn server(&self) -> Arc<str> {
        self.router.current_server()
    }

    fn supports(&self, _feature: Feature) -> Result<(), &'static str> {
        Ok(())
    }

    fn max_failover_delay(&self) -> Duration {
        self.router.failover_time_left().unwrap_or_default()
    }

    fn connect<'a>(&'a self, watchdog: &'a Handle, timeout: Duration) -> BackendFuture<'a, ()> {
        Box::pin(self.connect(watchdog, timeout))
    }

    fn wait_until_usable(&self, timeout: Duration) -> BackendFuture<'_, ()> {
        Box::pin(self.wait_until_usable(timeout))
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

    fn shares_server(&self, one: &str, other: &str) -> bool {
        match &self.router {
            Router::One(_) => true,
            Router::Cluster(cluster) => cluster.shares_server(one, other),
        }
    }

    fn can_acquire_together(&self, one: &Key, other: &Key) -> bool {
        self.slot(one)
            .is_some_and(|slot| self.slot(other) == Some(slot))
    }

    fn acquire_all<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        floor: u64,
        if_taken: IfTaken,
        timeout: Duration,
    ) -> BackendFuture<'a, MultiKeyReply> {
        Box::pin(self.acquire_all(claims, floor, if_taken, timeout))
    }

    fn raise_all<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        fence: u64,
        timeout: Duration,
    ) -> Replies<'a, bool> {
        Replies::in_groups(
            claims,
            MAX_KEYS_PER_REQUEST,
            |claim| self.slot(&claim.key),
            |group| async move {
                let are_raised = self.raise_many(&group, fence, timeout).await?;
                Ok(vec![Some(are_raised); group.len()])
            },
            move |claim| Box::pin(self.raise_many(slice::from_ref(claim), fence, timeout)),
        )
    }

    fn release_in_doubt(&self, claim: &Arc<Claim>) -> Option<Vec<FollowUpRelease>> {
        let connections = self.in_doubt.take(claim)?.into_iter();
        let releases = connections.map(|connection| self.release_in_doubt_on(connection, claim));
        Some(releases.collect())
    }

    fn renew_or_check<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        request: LeaseRequest,
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::in_groups(
            claims,
            MAX_LEASES_PER_REQUEST,
            |claim| self.lease_group(claim, request),
            |group| async move {
                self.renew_or_check_group(&group, request, None, timeout)
                    .await
            },
            move |claim| match (request, claim.kind) {
                (LeaseRequest::Check, Kind::Mutex) => Box::pin(self.check_mutex(claim, timeout)),
                (LeaseRequest::Check, _) => Box::pin(self.check_shared(claim, timeout)),
                _ => Box::pin(self.renew_one(claim, request, None, timeout)),
            },
        )
    }

    fn renew_patiently<'a>(
        &'a self,
        claims: &'a [PatientClaim],
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::in_groups(
            claims,
            MAX_LEASES_PER_REQUEST,
            |patient| self.lease_group(&patient.claim, LeaseRequest::Renew),
            |group| async move { self.renew_group_patiently(&group, timeout).await },
            move |patient| Box::pin(self.renew_one_patiently(patient, timeout)),
        )
    }

    fn release<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::in_groups(
            claims,
            MAX_KEYS_PER_REQUEST,
            |claim| self.slot(&claim.key).filter(|_| self.fits_in_batch(claim)),
            |group| async move { self.release_many(&group, timeout).await },
            move |claim| match self.min_hold_millis(claim) {
                None => Box::pin(self.release_one(claim, timeout)),
                Some(millis) => Box::pin(self.release_with_min_hold(claim, millis, timeout)),
            },
        )
    }

    fn enqueue<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        place: Option<&'a InheritedPlace>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, HeartbeatReply> {
        Box::pin(self.enqueue(claim, place, fences, timeout))
    }

    fn leave<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::individually(claims, |claim| match self.min_hold_millis(claim) {
            None => Box::pin(self.leave_one(claim, timeout)),
            Some(millis) => Box::pin(self.release_with_min_hold(claim, millis, timeout)),
        })
    }

    fn wait_for_replicas<'a>(
        &'a self,
        claim: &'a Claim,
        timeout: Duration,
    ) -> BackendFuture<'a, ()> {
        Box::pin(self.wait_for_replicas(claim, timeout))
    }

    fn on_missed_grant(&self) {
        let server = self.router.current_server();
        self.missing_pushes.on_missed_grant(&server);
    }

    fn keep<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        if_waiters: IfWaiters,
        timeout: Duration,
    ) -> BackendFuture<'a, KeepReply> {
        Box::pin(self.keep(claim, fences, if_waiters, timeout))
    }

    fn adopt<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        from: &'a str,
        timeout: Duration,
    ) -> BackendFuture<'a, Adoption> {
        Box::pin(self.adopt(claim, from, timeout))
    }

    fn forget(&self, claim: &Claim) {
        self.in_doubt.take(claim);
    }

    fn commit<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        pipeline: &'a Pipeline,
        timeout: Duration,
    ) -> BackendFuture<'a, Committed> {
        Box::pin(self.commit(claims, pipeline, timeout))
    }

    fn downgrade<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        timeout: Duration,
    ) -> BackendFuture<'a, LeaseStatus> {
        Box::pin(self.downgrade(claim, timeout))
    }

    fn holders<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        max_waiters: usize,
        timeout: Duration,
    ) -> BackendFuture<'a, Holders> {
        Box::pin(self.holders(key, kind, max_waiters, timeout))
    }

    fn watch<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, WatchReply> {
        Box::pin(self.watch(key, kind, timeout))
    }

    fn unwatch<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, ()> {
        Box::pin(self.unwatch(key, kind, timeout))
    }

    fn force_release<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        owner: Option<&'a str>,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        Box::pin(self.force_release(key, kind, owner, timeout))
    }

    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> BackendFuture<'a, Listing> {
        Box::pin(self.list(prefix, timeout))
    }
}
