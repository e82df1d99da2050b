//! The list of all scripts. This file is also used by the tests and by `examples/scripts.rs`.

macro_rules! scripts {
    ($($script:ident = $name:literal,)*) => {
        /// A script in `src/lua`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub(crate) enum Script {
            $($script,)*
        }

        /// The name to pass to `text` for each [`Script`], in declaration order.
        pub(super) const NAMES: &[&str] = &[$($name,)*];

        #[cfg(test)]
        pub(super) const SCRIPTS: &[Script] = &[$(Script::$script,)*];
    };
}

scripts! {
    Acquire = "acquire",
    AcquireAll = "acquire_all",
    AcquireMember = "acquire_member",
    Adopt = "adopt",
    Batch = "batch",
    Check = "check",
    CheckMany = "check_many",
    Commit = "commit",
    CountVisit = "count_visit",
    Enqueue = "enqueue",
    ForceRelease = "force_release",
    ForceReleaseOwner = "force_release_owner",
    Holder = "holder",
    Identity = "identity",
    Keep = "keep",
    Kind = "kind",
    Leave = "leave",
    Watch = "watch",
    Probe = "probe",
    Raise = "raise",
    RaiseAll = "raise_all",
    Release = "release",
    Renew = "renew",
    RenewMany = "renew_many",
    Restore = "restore",
    Retire = "retire",
    SharedAcquire = "shared_acquire",
    SharedAdopt = "shared_adopt",
    SharedCheck = "shared_check",
    SharedCommit = "shared_commit",
    SharedDowngrade = "shared_downgrade",
    SharedEnqueue = "shared_enqueue",
    SharedForceRelease = "shared_force_release",
    SharedForceReleaseOwner = "shared_force_release_owner",
    SharedHeartbeats = "shared_heartbeats",
    SharedHolder = "shared_holder",
    SharedKeep = "shared_keep",
    SharedLeave = "shared_leave",
    SharedWatch = "shared_watch",
    SharedRelease = "shared_release",
    SharedRenew = "shared_renew",
    SharedRetire = "shared_retire",
    Unwatch = "unwatch",
}

impl Script {
    /// Returns `true` if the script can make its caller a holder, or give it a vote in a quorum, so
    /// that `restart_grace` has to block it (P15).
    pub(crate) fn can_grant(self) -> bool {
        // Every script is listed, so that a new one does not compile until it is considered here.
        match self {
            Self::Acquire
            | Self::AcquireAll
            | Self::AcquireMember
            | Self::Adopt
            | Self::Enqueue
            | Self::SharedAcquire
            | Self::SharedAdopt
            | Self::SharedEnqueue
            | Self::SharedHeartbeats => true,
            // A batch also carries releases, so each acquire is checked before it joins one.
            Self::Batch => false,
            // These can pass the lock on, but only to a waiter that has been allowed to enqueue.
            Self::ForceRelease
            | Self::ForceReleaseOwner
            | Self::Keep
            | Self::Leave
            | Self::Release
            | Self::SharedDowngrade
            | Self::SharedForceRelease
            | Self::SharedForceReleaseOwner
            | Self::SharedKeep
            | Self::SharedLeave
            | Self::SharedRelease => false,
            // These act for a caller that has already been granted the lock.
            Self::Commit
            | Self::Raise
            | Self::RaiseAll
            | Self::Renew
            | Self::RenewMany
            | Self::Restore
            | Self::Retire
            | Self::SharedCommit
            | Self::SharedRenew
            | Self::SharedRetire => false,
            // These change no lease.
            Self::Check
            | Self::CheckMany
            | Self::CountVisit
            | Self::Holder
            | Self::Identity
            | Self::Kind
            | Self::Probe
            | Self::SharedCheck
            | Self::SharedHolder
            | Self::SharedWatch
            | Self::Unwatch
            | Self::Watch => false,
        }
    }
}
