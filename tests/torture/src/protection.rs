//! The options that decide whether the workers' lockers preserve mutual exclusion when Redis loses keys.

use std::time::Duration;

use clap::Args;
use redlease::Builder;

use crate::engine::Engine;
use crate::faults::{Class, Fault};
use crate::primitive::LONGEST_TTL;

/// The number of replicas per master, in runs that use replicas.
pub const REPLICAS: u16 = 2;
/// An upper bound on a server's grace period. Its uptime is reported in whole seconds, and the
/// first second does not count.
pub const PAST_GRACE: Duration = Duration::from_millis(3100);
/// The wait for a server that has just started, without `restart_grace`.
const DEFAULT_GRACE: Duration = Duration::from_secs(2);
const DEFAULT_CLUSTER_GRACE: Duration = Duration::from_secs(4);
const DEFAULT_RESP2_GRACE: Duration = Duration::from_secs(4);
const SWITCHOVER_GRACE: Duration = Duration::from_secs(4);

#[derive(Args, Clone, Copy, Debug, Default)]
pub struct Protection {
    /// Make each lock wait for this many of the master's 2 replicas (sets `wait_for_replicas`)
    ///
    /// With 2, every failover must preserve mutual exclusion.
    ///
    /// With 1, a failover only has to preserve it if both replicas are disconnected from the master
    /// at once, and the more up-to-date one is promoted.
    ///
    /// Prefer 1, which checks more: the new master can grant locks right away. With 2, it has to
    /// wait until the old master has rejoined as a replica.
    ///
    /// 0 also turns off the default wait for one replica.
    #[arg(long, value_name = "COUNT",
          value_parser = clap::value_parser!(u16).range(..=i64::from(REPLICAS)))]
    pub replicas: Option<u16>,

    /// Do not lock on a restarted server until the longest TTL has elapsed (sets `restart_grace`)
    ///
    /// With this option, the "restart-empty" fault must not give a lock two holders.
    #[arg(long)]
    pub restart_grace: bool,

    /// Connect the workers with `?protocol=resp2`
    #[arg(long)]
    pub resp2: bool,
}

impl Protection {
    pub fn requires_replicas(self) -> bool {
        matches!(self.replicas, Some(1..))
    }

    /// Returns the class of a fault when these options are enabled.
    pub fn class_of(self, fault: Fault) -> Class {
        let is_covered = match fault {
            Fault::Partition | Fault::CutOff | Fault::KillMaster | Fault::FreezeMaster => {
                self.requires_replicas()
            }
            // The old master stays up, and the replica that was not promoted still confirms its
            // writes.
            Fault::SentinelFailover | Fault::Takeover => self.replicas == Some(REPLICAS),
            Fault::RestartEmpty => self.restart_grace,
            _ => false,
        };
        if is_covered {
            Class::Safe
        } else {
            fault.class()
        }
    }

    /// Returns how long a worker may wait for a young server after the fault.
    pub fn grace_after(self, fault: Fault, engine: Engine) -> Duration {
        // No server lives long enough in a run to be sure that the default does not apply to it.
        let is_promotion = fault.is_failover() || fault == Fault::ClusterFailover;
        match engine {
            // The old master may have granted locks without a replica.
            Engine::Server if self.replicas.is_none() && is_promotion => SWITCHOVER_GRACE,
            _ if self.restart_grace && fault.starts_a_master() => PAST_GRACE,
            _ if self.restart_grace || !(fault.starts_a_master() || is_promotion) => Duration::ZERO,
            Engine::Cluster => DEFAULT_CLUSTER_GRACE,
            _ if self.resp2 => DEFAULT_RESP2_GRACE,
            _ => DEFAULT_GRACE,
        }
    }

    /// Returns the query of the workers' URLs.
    pub fn query(self) -> &'static str {
        if self.resp2 { "?protocol=resp2" } else { "" }
    }

    pub fn apply(self, mut builder: Builder) -> Builder {
        if let Some(count) = self.replicas {
            builder = builder.wait_for_replicas(count.into());
        }
        if self.restart_grace {
            builder = builder.ttl(LONGEST_TTL).restart_grace(LONGEST_TTL);
        }
        builder
    }

    /// Returns the options as command-line arguments.
    pub fn to_args(self) -> Vec<String> {
        let replicas = self.replicas.map(|count| format!("--replicas={count}"));
        let grace = self.restart_grace.then(|| "--restart-grace".to_owned());
        let resp2 = self.resp2.then(|| "--resp2".to_owned());
        replicas.into_iter().chain(grace).chain(resp2).collect()
    }
}
