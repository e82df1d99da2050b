//! The list of faults, with the name, target and class of each.

use crate::engine::Engine;

/// Whether a fault allows two conflicting guards to be held at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Overlaps must never occur.
    Safe,
    /// Redis loses the key, so overlaps are expected unless an option protects against them.
    /// Fencing must still hold.
    Unsafe,
}

/// What a fault targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The links between workers and servers.
    Links,
    Servers,
    Workers,
    /// Masters with replicas.
    Deployment,
    /// A deployment with sentinels.
    Sentinels,
    /// A cluster.
    Cluster,
}

macro_rules! faults {
    ($($name:literal $variant:ident $kind:ident $class:ident)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Fault { $($variant),* }

        impl Fault {
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            pub fn kind(self) -> Kind {
                match self { $(Self::$variant => Kind::$kind),* }
            }

            pub fn class(self) -> Class {
                match self { $(Self::$variant => Class::$class),* }
            }
        }
    };
}

faults! {
    "freeze" Freeze Servers Safe
    "pause-workers" PauseWorkers Workers Safe
    "kill-workers" KillWorkers Workers Safe
    "kill-holders" KillHolders Workers Safe
    "restart" Restart Servers Safe
    "restart-empty-late" RestartEmptyLate Servers Safe
    "cut" Cut Links Safe
    "cut-requests" CutRequests Links Safe
    "cut-replies" CutReplies Links Safe
    "cut-links" CutLinks Links Safe
    "delay" Delay Links Safe
    "drip" Drip Links Safe
    "reset" Reset Links Safe
    "refuse" Refuse Links Safe
    "client-kill" ClientKill Servers Safe
    "client-pause" ClientPause Servers Safe
    "script-flush" ScriptFlush Servers Safe
    "out-of-memory" OutOfMemory Servers Safe
    "block" Block Workers Safe
    "clock-rate" ClockRate Servers Safe
    "kill-replica" KillReplica Deployment Safe
    "freeze-sentinel" FreezeSentinel Sentinels Safe
    "kill-sentinel" KillSentinel Sentinels Safe
    "slot-move" SlotMove Cluster Safe
    "freeze-and-move" FreezeAndMove Cluster Safe
    "reshard" Reshard Cluster Safe
    "cluster-failover" ClusterFailover Cluster Safe
    "flushall" FlushAll Servers Unsafe
    "restart-empty" RestartEmpty Servers Unsafe
    "evict" Evict Servers Unsafe
    "promote" Promote Servers Unsafe
    "clock-step" ClockStep Servers Unsafe
    "lag" Lag Servers Unsafe
    "partition" Partition Deployment Unsafe
    "kill-master" KillMaster Deployment Unsafe
    "freeze-master" FreezeMaster Deployment Unsafe
    "sentinel-failover" SentinelFailover Sentinels Unsafe
    "cut-off" CutOff Sentinels Unsafe
    "takeover" Takeover Cluster Unsafe
}

impl Fault {
    /// Returns `true` if the fault can be injected into this engine and is a meaningful test of it.
    pub fn suits(self, engine: Engine) -> bool {
        match self.kind() {
            Kind::Workers => true,
            Kind::Links | Kind::Servers if !engine.is_deployment() => {
                let needs_several =
                    matches!(self, Self::CutLinks | Self::Lag | Self::RestartEmptyLate);
                !needs_several || engine == Engine::Quorum
            }
            Kind::Links | Kind::Servers => matches!(
                self,
                Self::Freeze
                    | Self::Restart
                    | Self::RestartEmpty
                    | Self::ClientKill
                    | Self::ScriptFlush
            ),
            Kind::Deployment if engine == Engine::Server => {
                matches!(self, Self::Partition | Self::KillMaster)
            }
            Kind::Deployment => engine.is_deployment(),
            Kind::Sentinels => engine == Engine::Sentinel,
            Kind::Cluster => engine == Engine::Cluster,
        }
    }

    /// Returns `true` if the fault replaces a master with one of the replicas that workers can wait
    /// for.
    pub fn is_failover(self) -> bool {
        self.class() == Class::Unsafe && self.kind() != Kind::Servers
    }

    /// Returns `true` if the fault starts a server that grants locks, possibly only after
    /// `restart_grace` has elapsed.
    pub fn starts_a_master(self) -> bool {
        matches!(
            self,
            Self::Restart | Self::RestartEmpty | Self::RestartEmptyLate | Self::Promote
        )
    }

    /// Returns `true` if fencing only tolerates this fault as long as the counters are not lost.
    pub fn needs_counters(self) -> bool {
        matches!(self, Self::Lag)
    }

    /// Returns `true` if the servers need fake clocks. These are not available everywhere, so such
    /// faults are excluded from mixes, which must be the same on every machine for a given seed.
    pub fn needs_clocks(self) -> bool {
        matches!(self, Self::ClockRate | Self::ClockStep)
    }
}
