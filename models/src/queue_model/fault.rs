//! The faults that can be planted in the scripts and in the clients.

/// A fault that is planted, to see that it is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    None,
    /// `acquire` does not look whether somebody waits.
    AcquireBypassesTheQueue,
    /// `acquire` of a value that is a holder already counts its weight again.
    RetryCountsTwice,
    /// A value that is no holder any more gives its weight back once more.
    ReleaseCountsTwice,
    /// `renew` makes all holders last.
    RenewalExtendsAllHolders,
    /// `renew` takes back in who is over.
    RenewalRevivesExpiredHolder,
    /// `renew` notes a weight of one.
    RenewalForgetsTheWeight,
    /// `pass_on` notes a weight of one.
    GrantForgetsTheWeight,
    /// `pass_on` goes on behind a waiter that does not fit.
    GrantSkipsTheFirst,
    /// `pass_on` stops behind the first that it grants.
    GrantsOneAtATime,
    /// `pass_on` stops at a waiter that is dead.
    DeadWaiterBlocksTheQueue,
    /// A holder that is over counts until it lets go.
    ExpiredHoldersCount,
    /// A place in the queue that is given up is passed on to nobody.
    LeaveSkipsGrants,
    /// `leave` frees what was granted meanwhile, and passes it on to nobody.
    LeaveDiscardsItsGrant,
    /// `leave` does not touch what was granted meanwhile.
    LeaveKeepsItsGrant,
    /// `downgrade` passes on to nobody.
    DowngradeSkipsGrants,
    /// A heartbeat passes on to nobody: waiters rely on messages.
    HeartbeatSkipsGrants,
    /// A heartbeat of a holder notes the weight that it asks for.
    HeartbeatRestoresTheWeight,
    /// `enqueue` moves a waiter to the end of the queue.
    HeartbeatLosesItsPlace,
    /// A writer that was downgraded takes another number when its request runs late.
    LateWriterTakesToken,
    /// A reader takes a number of its own.
    ReadersTakeTokens,
    /// A waiter that `pass_on` grants the lock to gets the last number again, not a new one.
    GrantRepeatsTheToken,
    /// A grant's lease is counted from the message's arrival.
    LeaseFromArrival,
    /// A grant's lease is counted from the last heartbeat that was answered.
    LeaseFromLastAcked,
    /// A grant's lease is counted from the last heartbeat that was sent.
    LeaseFromLastSent,
    /// A message that comes to a holder is taken for one that nobody waits for.
    HolderReturnsItsGrant,
}
