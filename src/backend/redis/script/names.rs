//! The list of all scripts. This file is also used by `examples/scripts.rs`.

macro_rules! scripts {
    ($($script:ident = $name:literal,)*) => {
        /// A script in `src/lua`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub(crate) enum Script {
            $($script,)*
        }

        /// The name to pass to `text` for each [`Script`], in declaration order.
        pub(super) const NAMES: &[&str] = &[$($name,)*];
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
