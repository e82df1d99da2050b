//! The list of faults, with the name, target, class and description of each.

use std::fmt;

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

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Safe => "safe: a lock must never get two holders",
            Self::Unsafe => "unsafe: a lock may get two holders",
        })
    }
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
    ($($name:literal $variant:ident $kind:ident $class:ident $description:literal)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Fault { $($variant),* }

        impl Fault {
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            pub fn description(self) -> &'static str {
                match self { $(Self::$variant => $description),* }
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
        "suspends Redis servers with SIGSTOP"
    "pause-workers" PauseWorkers Workers Safe
        "suspends worker processes with SIGSTOP"
    "kill-workers" KillWorkers Workers Safe
        "kills worker processes"
    "kill-holders" KillHolders Workers Safe
        "kills worker processes while they hold locks"
    "restart" Restart Servers Safe
        "kills Redis and restarts it with its data"
    "restart-empty-late" RestartEmptyLate Servers Safe
        "restarts Redis without its data, after all leases have expired"
    "cut" Cut Links Safe
        "holds back all traffic between workers and Redis"
    "cut-requests" CutRequests Links Safe
        "holds back requests from workers to Redis"
    "cut-replies" CutReplies Links Safe
        "holds back replies from Redis to workers"
    "cut-links" CutLinks Links Safe
        "repeatedly cuts workers off from some servers of a quorum"
    "delay" Delay Links Safe
        "adds up to 700 ms of network latency"
    "slow-replies" SlowReplies Links Safe
        "delays replies beyond command_timeout, also during other faults"
    "drip" Drip Links Safe
        "forwards network traffic a few bytes at a time"
    "reset" Reset Links Safe
        "resets connections in the middle of a reply"
    "refuse" Refuse Links Safe
        "closes workers' connections and refuses new ones"
    "client-kill" ClientKill Servers Safe
        "disconnects all clients with CLIENT KILL"
    "client-pause" ClientPause Servers Safe
        "stalls commands with CLIENT PAUSE"
    "script-flush" ScriptFlush Servers Safe
        "empties the script cache with SCRIPT FLUSH"
    "out-of-memory" OutOfMemory Servers Safe
        "lowers maxmemory so that Redis rejects writes"
    "block" Block Workers Safe
        "blocks every thread of a worker's tokio runtime"
    "clock-rate" ClockRate Servers Safe
        "makes a server's clock run up to 0.9% fast or slow"
    "kill-replica" KillReplica Deployment Safe
        "kills and restarts a replica"
    "freeze-sentinel" FreezeSentinel Sentinels Safe
        "suspends a sentinel with SIGSTOP"
    "kill-sentinel" KillSentinel Sentinels Safe
        "kills and restarts a sentinel"
    "slot-move" SlotMove Cluster Safe
        "migrates a lock's slot to another master"
    "freeze-and-move" FreezeAndMove Cluster Safe
        "migrates a slot while a third master is suspended"
    "reshard" Reshard Cluster Safe
        "moves slots with redis-cli --cluster reshard"
    "cluster-failover" ClusterFailover Cluster Safe
        "promotes a replica with CLUSTER FAILOVER"
    "flushall" FlushAll Servers Unsafe
        "deletes all keys with FLUSHALL"
    "restart-empty" RestartEmpty Servers Unsafe
        "restarts Redis immediately, without its data"
    "evict" Evict Servers Unsafe
        "makes Redis evict its keys"
    "promote" Promote Servers Unsafe
        "switches to a replica that lacks the latest writes"
    "clock-step" ClockStep Servers Unsafe
        "makes a server's clock jump forward or back"
    "lag" Lag Servers Unsafe
        "makes one server of a quorum slow, and keeps deleting its locks"
    "partition" Partition Deployment Unsafe
        "isolates the master with some workers until it is replaced"
    "kill-master" KillMaster Deployment Unsafe
        "kills the master, so that a replica takes over"
    "freeze-master" FreezeMaster Deployment Unsafe
        "suspends the master until a replica takes over"
    "sentinel-failover" SentinelFailover Sentinels Unsafe
        "promotes a replica with SENTINEL FAILOVER"
    "cut-off" CutOff Sentinels Unsafe
        "cuts the master off from its sentinels and replicas"
    "takeover" Takeover Cluster Unsafe
        "sends CLUSTER FAILOVER TAKEOVER to a lagging replica"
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
                    | Self::SlowReplies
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

    /// Returns `true` if the fault closes the workers' connections to servers that stay up.
    pub fn closes_connections(self) -> bool {
        matches!(self, Self::Reset | Self::Refuse | Self::ClientKill)
    }

    /// Returns `true` if the fault is left out of "mix" and "unsafe".
    pub fn is_apart(self) -> bool {
        self.needs_counters() || self.needs_clocks() || self == Self::SlowReplies
    }

    /// Returns `true` if fencing only tolerates this fault as long as the counters are not lost.
    fn needs_counters(self) -> bool {
        matches!(self, Self::Lag)
    }

    /// Returns `true` if the servers need fake clocks. These are not available everywhere, so such
    /// faults are excluded from mixes, which must be the same on every machine for a given seed.
    pub fn needs_clocks(self) -> bool {
        matches!(self, Self::ClockRate | Self::ClockStep)
    }
}
