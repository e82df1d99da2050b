//! The loads on masters that have a replica.

use super::{
    Against::Fixed, CYCLES, Entry, Figure, MEDIAN_CALL, ONE_WAY_REPLICA, REQUESTS, SHORT_SECTION,
    Scale, count, cycles, entry, figure, timed,
};
use crate::contender::Contender::{
    self, Floor, Redissun, RedissunLargePool, Redlease, RedleaseNoWait, Rslock,
};
use crate::measure::{Case, Sample};
use crate::scoped::{Names, Scoped};
use crate::semaphore::Semaphore;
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

    pub(super) fn replica_api(self) -> Vec<Entry> {
        let case = |load| self.across_links(load, &[Redlease]);
        let handovers = Case {
            processes: 4,
            ..case(Load::Cycles(timed(cycles(1, Some("handovers")))))
        };
        let mut entries = vec![
            entry(
                "acquire and commit, 1 task",
                case(Load::Commit(new_names(1))),
                [CYCLES],
            ),
            entry("handovers between 4 lockers", handovers, [CYCLES, REQUESTS]),
        ];
        for tasks in [1, 16] {
            let blocking = case(Load::Blocking(new_names(tasks)));
            let permits = case(Load::Semaphore(Semaphore {
                tasks: tasks as u64,
                // Just enough for 16 tasks, so that a call only waits for the servers.
                limit: 40,
                section: SHORT_SECTION,
            }));
            let cluster = Case {
                servers: 3,
                is_cluster: true,
                ..case(Load::Scoped(new_names(tasks)))
            };
            let (threads, tasks) = (count(tasks, "thread"), count(tasks, "task"));
            entries.extend([
                entry(&format!("blocking API, {threads}"), blocking, [CYCLES]),
                entry(&format!("permits, {tasks}"), permits, [CYCLES, MEDIAN_CALL]),
                entry(&format!("cluster of 3, {tasks}"), cluster, [CYCLES]),
            ]);
        }
        entries
    }

    pub(super) fn replica_poller(self) -> Entry {
        let figures = [
            figure("mean call alone, ms", Sample::mean_call_alone_millis, None),
            figure(
                "mean call with a poller, ms",
                Sample::mean_call_millis,
                None,
            ),
            figure(
                "added by the poller, ms",
                Sample::millis_added_by_poller,
                None,
            ),
        ];
        entry(
            "1 task",
            self.across_links(Load::Neighbour, &[Redlease]),
            figures,
        )
    }

    pub(super) fn with_lock(self) -> Entry {
        let case = self.across_links(Load::WithLock(new_names(1)), &[Redlease]);
        entry("`with_lock`, 1 script", case, [CYCLES])
    }

    /// With I/O threads, an idle Redis 8.6 or later leaves a replica's acknowledgement until its next
    /// tick.
    pub(super) fn replica_io_threads(self) -> Vec<Entry> {
        let mut entries = Vec::new();
        for (path, delay) in [("links", Some(ONE_WAY_REPLICA)), ("loopback", None)] {
            for server_arguments in [&["--io-threads", "1"], &["--io-threads", "4"]] {
                let case = Case {
                    delay,
                    server_arguments,
                    ..self.across_links(Load::Scoped(new_names(1)), &[Redlease])
                };
                let label = format!("{path}, `{}`", server_arguments.join(" "));
                entries.push(entry(&label, case, [CYCLES, REQUESTS]));
            }
        }
        entries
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
