//! The loads on masters that have a replica.

use super::{
    Against::Fixed, CYCLES, Entry, Figure, ONE_WAY_REPLICA, REQUESTS, Scale, count, cycles, entry,
};
use crate::contender::Contender::{
    self, Floor, Redissun, RedissunLargePool, Redlease, RedleaseNoWait, Rslock,
};
use crate::measure::Case;
use crate::scoped::{Names, Scoped};
use crate::worker::Load;

/// The contenders with a replica across a link.
pub const REPLICATED: [Contender; 5] = [
    Redlease,
    Redissun,
    RedissunLargePool,
    RedleaseNoWait,
    Rslock,
];

const AGAINST_NO_WAIT: Figure = Figure {
    name: "cycles/s, against not waiting",
    against: Some(Fixed(RedleaseNoWait)),
    ..CYCLES
};

impl Scale {
    pub(super) fn replica_link(self) -> Vec<Entry> {
        let against = Some(Fixed(Redissun));
        let figures = [
            Figure { against, ..CYCLES },
            AGAINST_NO_WAIT,
            Figure {
                against,
                ..REQUESTS
            },
        ];
        let entries = [1, 4, 16, 256].map(|tasks| {
            let case = self.across_links(Load::Scoped(new_names(tasks)), &REPLICATED);
            entry(&count(tasks, "task"), case, figures)
        });
        entries.into()
    }

    pub(super) fn replica_on_loopback(self) -> Vec<Entry> {
        let own_key = &[Floor, Redlease, RedleaseNoWait, Redissun][..];
        // The baseline cannot wait for a lock.
        let one_key = &[Redlease, RedleaseNoWait, Redissun][..];
        let loads = [
            ("1 task", 1, cycles(1, None), own_key),
            ("64 tasks", 1, cycles(64, None), own_key),
            (
                "one key, 4 processes",
                4,
                cycles(1, Some("replica")),
                one_key,
            ),
        ];
        let entries = loads.map(|(label, processes, load, contenders)| {
            let mut case = self.one_server(processes, load, contenders);
            case.has_replica = true;
            let requests = Figure {
                against: Some(Fixed(Redissun)),
                ..REQUESTS
            };
            entry(label, case, [CYCLES, AGAINST_NO_WAIT, requests])
        });
        entries.into()
    }

    /// One process, with a link to the master and an equally long one from there to the replica.
    fn across_links(self, load: Load, contenders: &[Contender]) -> Case {
        Case {
            load,
            has_replica: true,
            delay: Some(ONE_WAY_REPLICA),
            // With many tasks, one cycle of redissun can take a large part of a normal slice.
            ..self.longer(3).case(1, contenders)
        }
    }
}

fn new_names(tasks: usize) -> Scoped {
    Scoped {
        tasks,
        names: Names::New,
    }
}
