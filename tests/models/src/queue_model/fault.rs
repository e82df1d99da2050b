//! The faults that can be injected into the scripts and the clients.

/// A deliberate bug, which is injected to verify that the checker finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    None,
    /// `acquire` does not check for waiters.
    AcquireBypassesTheQueue,
    /// `acquire` counts the weight of an existing holder a second time.
    RetryCountsTwice,
    /// Releasing a value that is no longer a holder subtracts its weight again.
    ReleaseCountsTwice,
    /// `renew` extends the leases of all holders.
    RenewalExtendsAllHolders,
    /// `renew` reinstates a holder whose lease has expired.
    RenewalRevivesExpiredHolder,
    /// `renew` records a weight of one.
    RenewalForgetsTheWeight,
    /// `pass_on` records a weight of one.
    GrantForgetsTheWeight,
    /// `pass_on` skips a waiter that does not fit.
    GrantSkipsTheFirst,
    /// `pass_on` stops after the first grant.
    GrantsOneAtATime,
    /// `pass_on` stops at a dead waiter.
    DeadWaiterBlocksTheQueue,
    /// An expired holder counts against the limit until it releases.
    ExpiredHoldersCount,
    /// When a waiter leaves the queue, the waiters behind it are not granted the lock.
    LeaveSkipsGrants,
    /// `leave` frees a lock that was granted in the meantime, but does not pass it on.
    LeaveDiscardsItsGrant,
    /// `leave` does not free a lock that was granted in the meantime.
    LeaveKeepsItsGrant,
    /// `downgrade` does not grant the lock to waiters.
    DowngradeSkipsGrants,
    /// A heartbeat never grants the lock, so waiters depend on messages.
    HeartbeatSkipsGrants,
    /// A heartbeat from a holder records the weight that the heartbeat asks for.
    HeartbeatRestoresTheWeight,
    /// `enqueue` moves a waiter to the end of the queue.
    HeartbeatLosesItsPlace,
    /// A downgraded writer takes a new fencing token when its request runs late.
    LateWriterTakesToken,
    /// A reader takes a new fencing token.
    ReadersTakeTokens,
    /// `pass_on` gives a waiter the previous fencing token instead of a new one.
    GrantRepeatsTheToken,
    /// A grant's lease is counted from the message's arrival.
    LeaseFromArrival,
    /// A grant's lease is counted from the last heartbeat that got a reply.
    LeaseFromLastAcked,
    /// A grant's lease is counted from the last heartbeat that was sent.
    LeaseFromLastSent,
    /// A holder treats an incoming message as a grant that no waiter wants.
    HolderReturnsItsGrant,
}
