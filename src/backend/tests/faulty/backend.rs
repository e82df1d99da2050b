//! How `Faulty` handles each request.

use super::*;

// As with a real server, a request is not sent until its future is polled.
impl Backend for Faulty {
    fn server(&self) -> Arc<str> {
        "faulty".into()
    }

    fn supports(&self, feature: Feature) -> Result<(), &'static str> {
        match feature {
            Feature::Commit => Ok(()),
            _ => self.memory.supports(feature),
        }
    }

    /// Checks that the locks are ours, but runs no commands.
    fn commit<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        _pipeline: &'a Pipeline,
        timeout: Duration,
    ) -> BackendFuture<'a, Committed> {
        self.request_uncounted("commit", timeout, async move {
            for (index, claim) in claims.iter().enumerate() {
                let status = self
                    .memory
                    .renew_or_check(slice::from_ref(claim), LeaseRequest::Check, timeout)
                    .only();
                if let LeaseStatus::Lost(reason) = status.await? {
                    return Ok(Committed::NotOurs(index, reason));
                }
            }
            Ok(Committed::Executed(Vec::new()))
        })
    }

    fn raise_all<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        fence: u64,
        timeout: Duration,
    ) -> Replies<'a, bool> {
        self.memory.raise_all(claims, fence, timeout)
    }

    fn connect<'a>(&'a self, watchdog: &'a Handle, timeout: Duration) -> BackendFuture<'a, ()> {
        self.memory.connect(watchdog, timeout)
    }

    fn acquire<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, Attempt> {
        let call = async move { self.memory.acquire(claim, fences, timeout).await };
        Box::pin(self.request_grant("acquire", claim, timeout, call))
    }

    fn can_acquire_together(&self, _one: &Key, _other: &Key) -> bool {
        self.state.lock().can_acquire_together
    }

    /// All of these requests share a connection, so a reply shows that the earlier ones have run.
    fn acquire_all<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        _floor: u64,
        if_taken: IfTaken,
        timeout: Duration,
    ) -> BackendFuture<'a, MultiKeyReply> {
        Box::pin(async move {
            let fault = self.fault(|state| &mut state.acquires);
            let values = claims.iter().map(|claim| Arc::clone(&claim.value));
            self.state.lock().in_doubt.extend(values);
            let call = Box::pin(self.take_keys(claims, if_taken));
            let reply = self
                .reply("acquire_all", fault, timeout, None, call)
                .await?;
            claims.iter().for_each(|claim| self.forget(claim));
            Ok(reply)
        })
    }

    fn release_in_doubt(&self, claim: &Arc<Claim>) -> Option<Vec<FollowUpRelease>> {
        let mut state = self.state.lock();
        if !state.in_doubt.remove(&claim.value) {
            return None;
        }
        for (late, is_released) in &mut state.late {
            *is_released |= late.value == claim.value;
        }
        let (memory, claim) = (Arc::clone(&self.memory), Arc::clone(claim));
        let release = async move { memory.release(&[claim], Duration::ZERO).only().await };
        Some(vec![tokio::spawn(release)])
    }

    fn renew_or_check<'a>(
        &'a self,
        claims: &'a [Arc<Claim>],
        request: LeaseRequest,
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::individually(claims, |claim| {
            let claims = slice::from_ref(claim);
            let call = async move {
                self.memory
                    .renew_or_check(claims, request, timeout)
                    .only()
                    .await
            };
            if request == LeaseRequest::Check {
                self.request("check", |state| &mut state.checks, timeout, REMOVED, call)
            } else {
                self.request("renew", |state| &mut state.renewals, timeout, REMOVED, call)
            }
        })
    }

    /// Unlike a real store, this also delivers replies that are no longer wanted.
    fn renew_patiently<'a>(
        &'a self,
        claims: &'a [PatientClaim],
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        Replies::individually(claims, |patient| {
            let claims = slice::from_ref(&patient.claim);
            let call = async move {
                self.memory
                    .renew_or_check(claims, LeaseRequest::Renew, timeout)
                    .only()
                    .await
            };
            self.request_uncounted("renew_patiently", timeout, call)
        })
    }

    fn release<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::individually(claims, |claim| {
            let claims = slice::from_ref(claim);
            let call = async move { self.memory.release(claims, timeout).only().await };
            self.request(
                "release",
                |state| &mut state.releases,
                timeout,
                Freed::NotOurs,
                call,
            )
        })
    }

    fn keep<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        fences: Fences,
        if_waiters: IfWaiters,
        timeout: Duration,
    ) -> BackendFuture<'a, KeepReply> {
        let call = async move { self.memory.keep(claim, fences, if_waiters, timeout).await };
        let not_ours = KeepReply::NotOurs;
        self.request("keep", |state| &mut state.renewals, timeout, not_ours, call)
    }

    fn adopt<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        from: &'a str,
        timeout: Duration,
    ) -> BackendFuture<'a, Adoption> {
        let call = async move { self.memory.adopt(claim, from, timeout).await };
        Box::pin(self.request_grant("adopt", claim, timeout, call))
    }

    fn forget(&self, claim: &Claim) {
        self.state.lock().in_doubt.remove(&claim.value);
    }

    fn downgrade<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        timeout: Duration,
    ) -> BackendFuture<'a, LeaseStatus> {
        let call = async move { self.memory.downgrade(claim, timeout).await };
        self.request(
            "downgrade",
            |state| &mut state.renewals,
            timeout,
            REMOVED,
            call,
        )
    }

    fn holders<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        max_waiters: usize,
        timeout: Duration,
    ) -> BackendFuture<'a, Holders> {
        let call = async move { self.memory.holders(key, kind, max_waiters, timeout).await };
        self.request_uncounted("holders", timeout, call)
    }

    fn unwatch<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        timeout: Duration,
    ) -> BackendFuture<'a, ()> {
        self.memory.unwatch(key, kind, timeout)
    }

    fn force_release<'a>(
        &'a self,
        key: &'a Arc<Key>,
        kind: Kind,
        owner: Option<&'a str>,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        let call = async move { self.memory.force_release(key, kind, owner, timeout).await };
        self.request_uncounted("force_release", timeout, call)
    }

    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> BackendFuture<'a, Listing> {
        self.memory.list(prefix, timeout)
    }

    fn enqueue<'a>(
        &'a self,
        claim: &'a Arc<Claim>,
        place: Option<&'a InheritedPlace>,
        fences: Fences,
        timeout: Duration,
    ) -> BackendFuture<'a, HeartbeatReply> {
        let call = async move { self.memory.enqueue(claim, place, fences, timeout).await };
        Box::pin(self.request_grant("enqueue", claim, timeout, call))
    }

    fn on_missed_grant(&self) {
        self.state.lock().log.push("missed grant");
    }

    fn leave<'a>(&'a self, claims: &'a [Arc<Claim>], timeout: Duration) -> Replies<'a, Freed> {
        Replies::individually(claims, |claim| {
            let claims = slice::from_ref(claim);
            let call = async move { self.memory.leave(claims, timeout).only().await };
            self.request(
                "leave",
                |state| &mut state.releases,
                timeout,
                Freed::NotOurs,
                call,
            )
        })
    }
}
