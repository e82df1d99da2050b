//! The plan for a run: its faults, its engine and its duration.

use std::path::PathBuf;

use crate::engine::Engine;
use crate::faults::{Class, Fault};
use crate::primitive::{self, Keys, Primitive};
use crate::protection::Protection;

/// The same as redlease's default, in milliseconds.
pub const DEFAULT_HANDOVER_FOR: u64 = 10;

/// The configuration of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seconds: u64,
    pub engine: Engine,
    /// The number of independent servers.
    pub servers: usize,
    /// The primitives, which are assigned to the keys round-robin.
    pub primitives: Vec<Primitive>,
    pub protection: Protection,
    /// Whether the workers run the extra tasks of `--crowd`.
    pub crowd: bool,
    /// The workers' `handover_for`, in milliseconds.
    pub handover_for: u64,
    pub seed: u64,
    pub faults: Vec<Fault>,
    /// How many faults may be active at the same time.
    pub concurrent_faults: u64,
    pub title: String,
    /// The executable for half of the workers, if they do not all run this program.
    pub beside: Option<PathBuf>,
}

impl Plan {
    /// Creates a plan with the faults that `title` names.
    pub fn new(title: &str, engine: Engine, servers: usize) -> Result<Self, String> {
        Ok(Self {
            seconds: 10,
            engine,
            servers,
            primitives: vec![Primitive::Mutex],
            protection: Protection::default(),
            crowd: false,
            handover_for: DEFAULT_HANDOVER_FOR,
            seed: 7,
            faults: named(title, engine)?,
            concurrent_faults: if title == "mix" { 2 } else { 1 },
            title: title.to_owned(),
            beside: None,
        })
    }

    /// Sets the primitives to use on the keys.
    pub fn with(mut self, primitives: Vec<Primitive>) -> Result<Self, String> {
        let engine = self.engine;
        if let Some(one) = primitives.iter().find(|one| !one.suits(engine)) {
            return Err(format!(
                "--primitive {} is not supported on a {}",
                one.name(),
                engine.name()
            ));
        }
        self.primitives = primitives;
        Ok(self)
    }

    /// Sets the workers' protection options.
    pub fn protected_by(mut self, protection: Protection) -> Result<Self, String> {
        if protection.requires_replicas() && self.engine == Engine::Quorum {
            return Err(
                "--replicas cannot be used with a quorum, whose servers have no \
                 replicas"
                    .to_owned(),
            );
        }
        self.protection = protection;
        Ok(self)
    }

    /// Sets whether the run has a crowd. The primitives must be set first.
    pub fn with_crowd(mut self, crowd: bool) -> Result<Self, String> {
        if crowd && !self.keys().iter().any(|one| one.is_shared()) {
            return Err("--crowd needs --primitive readers-writers or permits".to_owned());
        }
        self.crowd = crowd;
        Ok(self)
    }

    pub fn keys(&self) -> Keys {
        primitive::assign_keys(&self.primitives)
    }

    pub fn needs_clocks(&self) -> bool {
        self.faults.iter().any(|fault| fault.needs_clocks())
    }

    /// Returns `true` if fencing tokens must stay close to the clock. Some faults simulate wrong
    /// clocks.
    pub fn bounds_token_lead(&self) -> bool {
        !self.needs_clocks() && !self.faults.contains(&Fault::Lag)
    }

    pub fn has_slow_replies(&self) -> bool {
        self.faults.contains(&Fault::SlowReplies)
    }

    /// Returns `true` if the plan uses a single server that needs replicas.
    pub fn needs_replicas(&self) -> bool {
        let fails_over = self.faults.iter().any(|fault| fault.is_failover());
        self.engine == Engine::Server && (fails_over || self.protection.requires_replicas())
    }

    /// Returns `true` if Redis loses keys during the run, whether or not an option protects against
    /// that.
    pub fn loses_keys(&self) -> bool {
        let mut faults = self.faults.iter();
        faults.any(|fault| fault.class() == Class::Unsafe)
    }

    pub fn class(&self) -> Class {
        let is_unsafe = |&fault: &Fault| self.protection.class_of(fault) == Class::Unsafe;
        match self.faults.iter().any(is_unsafe) {
            true => Class::Unsafe,
            false => Class::Safe,
        }
    }

    /// Returns `true` if an overlap is certain, so that finding none means the checker is broken.
    pub fn must_overlap(&self) -> bool {
        let is_certain = match self.engine {
            // The slow workers may hold every lock since before the replicas fell behind.
            _ if self.has_slow_replies() => false,
            // By the time the servers detect a failed master by themselves, most TTLs have expired.
            Engine::Cluster => self.faults == [Fault::Takeover],
            // The defaults guard against a failover and a restart.
            Engine::Sentinel => false,
            Engine::Server | Engine::Quorum => self.faults.iter().any(|fault| {
                let is_uncertain = matches!(fault, Fault::Lag | Fault::RestartEmpty);
                fault.class() == Class::Unsafe && !fault.is_failover() && !is_uncertain
            }),
        };
        is_certain && self.class() == Class::Unsafe
    }
}

/// Returns the faults that `title` names.
fn named(title: &str, engine: Engine) -> Result<Vec<Fault>, String> {
    let of_class = |class| {
        let all = Fault::ALL.iter().copied();
        let fits = |f: &Fault| f.class() == class && f.suits(engine) && !f.is_apart();
        all.filter(fits).collect()
    };
    let one = |name: &str| {
        let fault = Fault::ALL.iter().copied().find(|f| f.name() == name);
        let fault = fault.ok_or(format!(
            "unknown fault {name:?}; --list shows the available faults"
        ))?;
        match fault.suits(engine) {
            true => Ok(fault),
            false => Err(format!(
                "the fault {name} is not available with --engine {}; see --list",
                engine.name()
            )),
        }
    };
    match title {
        "none" => Ok(Vec::new()),
        "mix" => Ok(of_class(Class::Safe)),
        "unsafe" => Ok(of_class(Class::Unsafe)),
        names => names.split(',').map(one).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENGINES: [Engine; 4] = [
        Engine::Server,
        Engine::Quorum,
        Engine::Sentinel,
        Engine::Cluster,
    ];

    fn faults(title: &str, engine: Engine) -> Vec<Fault> {
        Plan::new(title, engine, 1).unwrap().faults
    }

    #[test]
    fn the_mix_and_unsafe_presets_contain_the_applicable_faults_of_their_class() {
        for engine in ENGINES {
            let (safe, others) = (faults("mix", engine), faults("unsafe", engine));
            for &fault in Fault::ALL {
                let is_in = fault.suits(engine) && !fault.is_apart();
                let is_safe = fault.class() == Class::Safe;
                assert_eq!(safe.contains(&fault), is_in && is_safe, "{fault:?}");
                assert_eq!(others.contains(&fault), is_in && !is_safe, "{fault:?}");
            }
        }
    }

    #[test]
    fn slow_replies_suit_every_engine_but_are_not_in_the_mix() {
        for engine in ENGINES {
            assert_eq!(faults("slow-replies", engine), [Fault::SlowReplies]);
            assert!(!faults("mix", engine).contains(&Fault::SlowReplies));
        }
    }

    #[test]
    fn a_fault_of_another_engine_is_refused() {
        for (name, engine) in [
            ("cut", Engine::Cluster),
            ("cut-links", Engine::Server),
            ("slot-move", Engine::Sentinel),
            ("cut-off", Engine::Cluster),
            ("kill-master", Engine::Quorum),
        ] {
            assert!(Plan::new(name, engine, 1).is_err(), "{name}");
        }
    }

    #[test]
    fn shared_locks_over_a_quorum_are_refused() {
        let plan = |engine| Plan::new("none", engine, 3).unwrap();
        for one in [Primitive::ReadersWriters, Primitive::Permits] {
            assert!(
                plan(Engine::Quorum)
                    .with(vec![Primitive::All, one])
                    .is_err()
            );
            assert!(
                plan(Engine::Cluster)
                    .with(vec![Primitive::All, one])
                    .is_ok()
            );
        }
        assert!(plan(Engine::Quorum).with(vec![Primitive::All]).is_ok());
    }

    #[test]
    fn a_crowd_needs_a_shared_lock() {
        let plan = |one| {
            Plan::new("none", Engine::Server, 1)?
                .with(vec![one])?
                .with_crowd(true)
        };
        assert!(plan(Primitive::Mutex).is_err());
        assert!(plan(Primitive::Permits).is_ok());
    }

    #[test]
    fn a_protection_option_only_makes_the_faults_it_covers_safe() {
        let is_safe = |title, engine, replicas, restart_grace| {
            let protection = Protection {
                replicas: Some(replicas),
                restart_grace,
                resp2: false,
            };
            let plan = Plan::new(title, engine, 1).unwrap();
            plan.protected_by(protection).unwrap().class() == Class::Safe
        };
        assert!(is_safe("partition,restart-empty", Engine::Server, 1, true));
        assert!(!is_safe(
            "partition,restart-empty",
            Engine::Server,
            1,
            false
        ));
        assert!(!is_safe("partition,restart-empty", Engine::Server, 0, true));
        assert!(is_safe("takeover", Engine::Cluster, 2, false));
        assert!(!is_safe("takeover", Engine::Cluster, 1, false));
        assert!(!is_safe("flushall", Engine::Server, 2, true));
    }

    #[test]
    fn an_unsafe_run_has_to_show_an_overlap_where_one_is_certain() {
        let must = |title, engine| Plan::new(title, engine, 3).unwrap().must_overlap();
        assert!(must("unsafe", Engine::Server));
        assert!(must("takeover", Engine::Cluster));
        assert!(!must("unsafe", Engine::Cluster));
        assert!(!must("lag", Engine::Quorum));
        assert!(!must("restart-empty", Engine::Server));
        assert!(!must("partition", Engine::Sentinel));
        assert!(!must("kill-master", Engine::Cluster));
        assert!(!must("mix", Engine::Server));
    }
}
