//! The scenarios, each with its loads, its contenders and the figures to report.

mod replica;

use std::path::Path;
use std::time::Duration;

use clap::ValueEnum;

use crate::contender::Contender;
use crate::hold::Hold;
use crate::load::Cycles;
use crate::measure::{Case, Sample};
use crate::polling::Polling;
use crate::scoped::{Names, Scoped};
use crate::semaphore::Semaphore;
use crate::worker::Load;

pub use replica::REPLICATED;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// Guards are dropped, over a link to a master whose replica is across another: new names, with
    /// 1, 4, 16 and 256 tasks
    ReplicaLink,
    /// Over the same links: `commit`, handovers, the blocking API, permits and Cluster (redlease only)
    ReplicaApi,
    /// Over the same links: one task, without and with a poller on its locker (redlease only)
    ReplicaPoller,
    /// Over the same links: `with_lock KEY -- true`, which is built first (redlease only)
    WithLock,
    /// One task on servers with a replica, without and with `io-threads` (redlease only)
    ReplicaIoThreads,
    /// Guards are dropped, over a link: new names and the same name again, with 1, 16 and 256 tasks
    ScopedLink,
    /// The same on loopback
    Scoped,
    /// Guards are dropped, over a link to a server with `appendfsync always`: new names, 16 tasks
    PersistentLink,
    /// Guards are dropped in the blocking API, over a link: 1 and 16 threads
    BlockingLink,
    /// The same on loopback
    Blocking,
    /// Each task has its own key, and awaits its release: 1, 16, 64 and 256 tasks
    Uncontended,
    /// The same over a link: 1 and 16 tasks
    UncontendedLink,
    /// A majority of 3 and of 5 servers, each task its own key: 1 and 64 tasks
    Quorum,
    /// A majority of 3 servers, one of which is stopped in its tracks
    QuorumFrozen,
    /// A cluster of 3 servers, each task its own key: 1, 16 and 128 tasks
    Cluster,
    /// A server with one replica on loopback, each task its own key: 1 and 64 tasks. And one key for
    /// 4 processes
    Replica,
    /// One key, 64 tasks of one process, nothing done while it is held
    OneProcess,
    /// One key, 4 processes of 4 tasks, nothing done while it is held
    FourProcesses,
    /// One key, 4 processes of 4 tasks, held for 5 ms, then 10 ms of rest
    HandOff,
    /// One key, held for 5 ms: requests with 2, 8 and 24 processes
    Requests,
    /// One key on 5 servers, 10 processes, nothing done while it is held
    QuorumContended,
    /// The same over links with a round trip of 20 ms
    QuorumLinks,
    /// One key on 3 servers, polled with `try_lock` by 6, 20 and 30 hosts that are each next to one
    /// server (redlease only)
    QuorumPolling,
    /// One semaphore over a link, with tasks that take 1 to 4 permits and drop their guards
    /// (redlease only)
    SemaphoreLink,
    /// 10,000 locks held and renewed
    Held,
}

/// How much to measure.
#[derive(Clone, Copy)]
pub struct Scale {
    pub slice: Duration,
    pub rounds: usize,
    pub threads: usize,
    /// Whether this is a smoke run, whose figures are meaningless.
    pub quick: bool,
}

/// A figure that is computed from a sample.
#[derive(Clone, Copy)]
pub struct Figure {
    pub name: &'static str,
    pub of: fn(&Sample) -> f64,
    pub against: Option<Against>,
}

/// The contender that redlease is compared with.
#[derive(Clone, Copy)]
pub enum Against {
    Fixed(Contender),
    /// The other lock library with the highest figure.
    HighestPeer,
    /// The other lock library with the lowest figure.
    LowestPeer,
}

/// One or more rows of the table.
pub struct Entry {
    pub label: String,
    pub case: Case,
    pub figures: Vec<Figure>,
}

use Against::{Fixed, HighestPeer, LowestPeer};
use Contender::{
    AsyncRedisLock, Distkit, Floor, OtherBuild, Redissun, Redlease, RedleaseNoWait, Rslock,
    RslockEager,
};

pub const CYCLES_PER_SECOND: &str = "cycles/s";
pub const HAND_OFF_MILLIS: &str = "mean hand-off, ms";
pub const JAINS_INDEX: &str = "Jain's index";
pub const REQUESTS_PER_ACQUISITION: &str = "requests an acquisition";
pub const SERVER_MICROS: &str = "server µs a cycle";

const CYCLES: Figure = Figure {
    name: CYCLES_PER_SECOND,
    of: Sample::cycles_per_second,
    against: Some(HighestPeer),
};
const SERVER: Figure = figure(
    SERVER_MICROS,
    Sample::server_micros_per_cycle,
    Some(Fixed(Floor)),
);
const CLIENT: Figure = figure(
    "client µs a cycle",
    Sample::client_micros_per_cycle,
    Some(Fixed(Floor)),
);
const CLIENT_AGAINST_PEER: Figure = Figure {
    against: Some(Fixed(Rslock)),
    ..CLIENT
};
const FAIRNESS: Figure = figure(JAINS_INDEX, Sample::fairness, Some(HighestPeer));
const MEDIAN_CALL: Figure = figure("median call, ms", Sample::median_call_millis, None);
const SLOWEST_CALL: Figure = figure("slowest call, ms", Sample::slowest_call_millis, None);
const REQUESTS: Figure = figure(
    REQUESTS_PER_ACQUISITION,
    Sample::requests_per_acquisition,
    Some(Fixed(Rslock)),
);

const fn figure(name: &'static str, of: fn(&Sample) -> f64, against: Option<Against>) -> Figure {
    Figure { name, of, against }
}

/// The contenders for uncontended loads on a single server, a cluster and a quorum.
const SINGLE: [Contender; 6] = [Floor, Redlease, Rslock, AsyncRedisLock, Distkit, Redissun];
const CLUSTER: [Contender; 3] = [Floor, Redlease, Redissun];
const QUORUM: [Contender; 2] = [Redlease, Rslock];
/// The contenders for contended loads.
pub const WAITING: [Contender; 6] = [
    Redlease,
    Rslock,
    RslockEager,
    AsyncRedisLock,
    Distkit,
    Redissun,
];
const WAITING_QUORUM: [Contender; 3] = [Redlease, Rslock, RslockEager];

const NO_TIME: Duration = Duration::ZERO;
const SECTION: Duration = Duration::from_millis(5);
const SHORT_SECTION: Duration = Duration::from_millis(2);
const PAUSE: Duration = Duration::from_millis(10);
/// Half of a round trip over a slow link.
const ONE_WAY: Duration = Duration::from_millis(10);
/// The one-way delay of a link within a data centre. Sleeping and forwarding add to it.
pub const ONE_WAY_NEARBY: Duration = Duration::from_micros(200);
/// The one-way delay from a client to a master, and from there to its replica.
pub const ONE_WAY_REPLICA: Duration = Duration::from_micros(500);

impl Scenario {
    /// The scenarios that only redlease runs, which exist to compare two of its builds.
    pub const REDLEASE_ONLY: [Self; 6] = [
        Self::WithLock,
        Self::ReplicaApi,
        Self::ReplicaPoller,
        Self::ReplicaIoThreads,
        Self::QuorumPolling,
        Self::SemaphoreLink,
    ];

    pub fn title(self) -> &'static str {
        match self {
            Self::Uncontended => "uncontended, a key for each task",
            Self::UncontendedLink => "`unlock().await` over a link, a key for each task",
            Self::ScopedLink => "dropped guards over a link, by tasks",
            Self::Scoped => "dropped guards on loopback, by tasks",
            Self::PersistentLink => "dropped guards over a link, `appendfsync always`, by tasks",
            Self::BlockingLink => "blocking API over a link, by threads",
            Self::Blocking => "blocking API on loopback, by threads",
            Self::Quorum => "quorum, a key for each task",
            Self::Cluster => "cluster of 3, a key for each task",
            Self::Replica => "one replica",
            Self::ReplicaLink => "replica across a link (rslock does not wait), by tasks",
            Self::ReplicaApi | Self::ReplicaPoller | Self::WithLock => "replica across a link",
            Self::ReplicaIoThreads => "one replica, 1 task",
            Self::QuorumFrozen => "quorum of 3, one server frozen",
            Self::OneProcess | Self::FourProcesses => "one key, empty section",
            Self::HandOff => "one key, 5 ms section, 10 ms rest",
            Self::Requests => "one key, 5 ms section",
            Self::QuorumContended => "one key, quorum of 5, empty section",
            Self::QuorumLinks => "one key, quorum of 5, links of 20 ms",
            Self::QuorumPolling => "`try_lock` on one key, quorum of 3 in three regions",
            Self::SemaphoreLink => "semaphore with weights of 1 to 4, link of 4 ms",
            Self::Held => "10,000 held, TTL 3 s",
        }
    }

    pub fn entries(self, scale: Scale) -> Vec<Entry> {
        match self {
            Self::Uncontended => [1, 16, 64, 256]
                .map(|tasks| Entry {
                    label: count(tasks, "task"),
                    case: scale.one_server(1, cycles(tasks, None), &SINGLE),
                    figures: vec![CYCLES, SERVER, CLIENT, REQUESTS],
                })
                .into(),
            Self::UncontendedLink => [1, 16].map(|tasks| scale.awaited_link(tasks)).into(),
            Self::ScopedLink => scale.scoped(Some(ONE_WAY_NEARBY)),
            Self::Scoped => scale.scoped(None),
            Self::PersistentLink => vec![scale.persistent_link()],
            Self::BlockingLink => scale.blocking(Some(ONE_WAY_NEARBY)),
            Self::Blocking => scale.blocking(None),
            Self::Quorum => [(3, 1), (3, 64), (5, 1), (5, 64)]
                .map(|(servers, tasks)| Entry {
                    label: format!("of {servers}, {}", count(tasks, "task")),
                    case: scale.quorum(servers, 1, cycles(tasks, None), &QUORUM),
                    figures: vec![CYCLES, CLIENT_AGAINST_PEER, REQUESTS],
                })
                .into(),
            Self::QuorumFrozen => {
                let mut case = scale
                    .longer(3)
                    .quorum(3, 1, timed(cycles(1, None)), &QUORUM);
                case.frozen = true;
                let wait = figure("median ms to acquire", Sample::median_wait_millis, None);
                vec![entry("1 task", case, [CYCLES, wait])]
            }
            Self::Cluster => [1, 16, 128].map(|tasks| scale.cluster(tasks)).into(),
            Self::Replica => scale.replica_on_loopback(),
            Self::ReplicaLink => scale.replica_link(),
            Self::ReplicaApi => scale.replica_api(),
            Self::ReplicaPoller => vec![scale.replica_poller()],
            Self::WithLock => vec![scale.with_lock()],
            Self::ReplicaIoThreads => scale.replica_io_threads(),
            Self::OneProcess => {
                let load = cycles(64, Some("one"));
                let case = scale.one_server(1, load, &WAITING);
                vec![entry("1 process × 64", case, [CYCLES, FAIRNESS])]
            }
            Self::FourProcesses => {
                let load = cycles(4, Some("four"));
                let case = scale.one_server(4, load, &WAITING);
                vec![entry("4 processes × 4", case, [CYCLES, FAIRNESS])]
            }
            Self::HandOff => {
                let mut load = timed(cycles(4, Some("hand-off")));
                (load.section, load.pause) = (SECTION, PAUSE);
                let case = scale.longer(2).one_server(4, load, &WAITING);
                let gap = figure(HAND_OFF_MILLIS, Sample::hand_off_millis, Some(LowestPeer));
                vec![entry("4 processes × 4", case, [gap, FAIRNESS])]
            }
            Self::Requests => [2, 8, 24]
                .map(|processes| {
                    let mut load = timed(cycles(1, Some("requests")));
                    load.section = SECTION;
                    let case = scale.longer(2).fewer();
                    Entry {
                        label: count(processes, "process"),
                        case: case.one_server(processes, load, &WAITING),
                        figures: vec![REQUESTS, FAIRNESS],
                    }
                })
                .into(),
            Self::QuorumContended => {
                let load = timed(cycles(1, Some("contended")));
                let case = scale.longer(2).quorum(5, 10, load, &WAITING_QUORUM);
                let p99 = figure("p99 wait ÷ median", Sample::p99_to_median, None);
                vec![entry(
                    "10 processes",
                    case,
                    [CYCLES, REQUESTS, p99, FAIRNESS],
                )]
            }
            Self::QuorumLinks => {
                let load = timed(cycles(1, Some("links")));
                let mut case = scale
                    .longer(10)
                    .fewer()
                    .quorum(5, 10, load, &WAITING_QUORUM);
                case.delay = Some(ONE_WAY);
                let longest = figure("longest wait ÷ median", Sample::longest_to_median, None);
                let wait = figure(
                    "median wait, ms",
                    Sample::median_wait_millis,
                    Some(LowestPeer),
                );
                vec![entry(
                    "10 processes",
                    case,
                    [CYCLES, REQUESTS, wait, longest, FAIRNESS],
                )]
            }
            Self::QuorumPolling => scale.polling(),
            Self::SemaphoreLink => scale.semaphore(),
            Self::Held => vec![scale.held()],
        }
    }
}

impl Entry {
    /// Compares with another build of the crate instead of with other libraries.
    pub fn compared_with_build(mut self, program: &Path) -> Self {
        self.case.contenders = Contender::BUILDS
            .into_iter()
            .filter(|one| *one == OtherBuild || self.case.contenders.contains(one))
            .collect();
        self.case.other_build = Some(program.to_owned());
        // These figures only repeat another one, to compare it with a contender that is now absent.
        self.figures
            .retain(|figure| !matches!(figure.against, Some(Fixed(RedleaseNoWait))));
        for figure in &mut self.figures {
            figure.against = Some(Fixed(OtherBuild));
        }
        self
    }
}

impl Scale {
    fn longer(mut self, times: u32) -> Self {
        self.slice *= times;
        self
    }

    /// Limits the number of rounds, for slow loads with little variance.
    fn fewer(mut self) -> Self {
        self.rounds = self.rounds.min(3);
        self
    }

    fn case(self, processes: usize, contenders: &[Contender]) -> Case {
        Case {
            contenders: contenders.to_vec(),
            servers: 1,
            is_cluster: false,
            has_replica: false,
            server_arguments: &[],
            delay: None,
            has_regions: false,
            frozen: false,
            processes,
            load: Load::Cycles(cycles(1, None)),
            slice: self.slice,
            rounds: self.rounds,
            threads: self.threads,
            other_build: None,
        }
    }

    fn one_server(self, processes: usize, load: Cycles, contenders: &[Contender]) -> Case {
        Case {
            load: Load::Cycles(load),
            ..self.case(processes, contenders)
        }
    }

    fn quorum(
        self,
        servers: usize,
        processes: usize,
        load: Cycles,
        contenders: &[Contender],
    ) -> Case {
        Case {
            servers,
            ..self.one_server(processes, load, contenders)
        }
    }

    /// The load that awaits each release, over a link.
    fn awaited_link(self, tasks: usize) -> Entry {
        let mut case = self.one_server(1, cycles(tasks, None), &SINGLE);
        case.delay = Some(ONE_WAY_NEARBY);
        entry(&count(tasks, "task"), case, [CYCLES, REQUESTS])
    }

    /// The loads that let guards go out of scope.
    fn scoped(self, delay: Option<Duration>) -> Vec<Entry> {
        let entries = scoped_loads(&[1, 16, 256]).map(|load| {
            let case = self.scoped_case(load, delay);
            entry(&load.label(), case, [CYCLES, REQUESTS])
        });
        entries.collect()
    }

    /// One of the loads that let guards go out of scope, on a server that persists every write.
    fn persistent_link(self) -> Entry {
        let load = Scoped {
            tasks: 16,
            names: Names::New,
        };
        let mut case = self.scoped_case(load, Some(ONE_WAY_NEARBY));
        case.server_arguments = &["--appendonly", "yes", "--appendfsync", "always"];
        entry(&load.label(), case, [CYCLES])
    }

    fn scoped_case(self, load: Scoped, delay: Option<Duration>) -> Case {
        let contenders = match load.names {
            Names::New => &[Redlease, Rslock, AsyncRedisLock, Distkit, Redissun][..],
            // async-redis-lock would find its own key still set, so we would only be measuring its
            // retry interval.
            Names::OnePerTask => &[Redlease, Rslock, Distkit, Redissun][..],
        };
        Case {
            load: Load::Scoped(load),
            delay,
            ..self.case(1, contenders)
        }
    }

    /// The loads that let guards of the blocking API go out of scope.
    fn blocking(self, delay: Option<Duration>) -> Vec<Entry> {
        let rate = figure(
            CYCLES_PER_SECOND,
            Sample::cycles_per_second,
            Some(Fixed(Floor)),
        );
        let entries = scoped_loads(&[1, 16]).map(|load| {
            let mut case = self.case(1, &[Floor, Redlease]);
            (case.load, case.delay) = (Load::Blocking(load), delay);
            entry(&load.label(), case, [rate])
        });
        entries.collect()
    }

    /// The loads of hosts that poll for a lock on a quorum.
    fn polling(self) -> Vec<Entry> {
        let loads = [(6, 0, 5), (20, 50, 5), (30, 10, 2)];
        let entries = loads.map(|(hosts, pause, one_way)| {
            let mut case = self.longer(5).case(hosts, &[Redlease]);
            case.servers = 3;
            case.has_regions = true;
            case.delay = Some(Duration::from_millis(one_way));
            case.load = Load::Polling(Polling {
                section: SHORT_SECTION,
                pause: Duration::from_millis(pause),
            });
            let label = format!("{hosts} hosts, pause of {pause} ms, {one_way} ms one way");
            entry(&label, case, [CYCLES, MEDIAN_CALL, SLOWEST_CALL])
        });
        entries.into()
    }

    /// The loads of a semaphore that has room for half of its tasks, or just enough for all of
    /// them.
    fn semaphore(self) -> Vec<Entry> {
        let entries = [(16, 20), (16, 40), (256, 640)].map(|(tasks, limit)| {
            let mut case = self.case(1, &[Redlease]);
            case.delay = Some(Duration::from_millis(2));
            case.load = Load::Semaphore(Semaphore {
                tasks,
                limit,
                section: SHORT_SECTION,
            });
            let label = format!("{tasks} tasks, {limit} permits");
            entry(&label, case, [CYCLES, MEDIAN_CALL, SLOWEST_CALL, FAIRNESS])
        });
        entries.into()
    }

    /// The load that holds many guards at the same time.
    fn held(self) -> Entry {
        let (guards, ttl, watch) = match self.quick {
            true => (200, Duration::from_millis(300), Duration::from_millis(300)),
            false => (10_000, Duration::from_secs(3), Duration::from_secs(6)),
        };
        let mut case = self
            .fewer()
            .case(1, &[Floor, Redlease, AsyncRedisLock, Distkit]);
        case.load = Load::Hold(Hold { guards, ttl, watch });
        case.slice = watch;
        let figures = [
            figure(
                "client CPU, % of a core",
                Sample::client_load,
                Some(Fixed(Floor)),
            ),
            figure("resident KiB a guard", Sample::resident_kib, None),
            figure("lost", Sample::lost, None),
        ];
        entry("1 process", case, figures)
    }

    /// Compares with the cluster client of redis-rs.
    fn cluster(self, tasks: usize) -> Entry {
        let mut case = self.quorum(3, 1, cycles(tasks, None), &CLUSTER);
        case.is_cluster = true;
        let rate = Figure {
            against: Some(Fixed(Floor)),
            ..CYCLES
        };
        Entry {
            label: count(tasks, "task"),
            case,
            figures: vec![rate, SERVER, CLIENT, REQUESTS],
        }
    }
}

fn entry(label: &str, case: Case, figures: impl Into<Vec<Figure>>) -> Entry {
    Entry {
        label: label.to_owned(),
        case,
        figures: figures.into(),
    }
}

/// Returns the scoped-guard loads for each number of tasks.
fn scoped_loads(tasks: &[usize]) -> impl Iterator<Item = Scoped> {
    let names = [Names::New, Names::OnePerTask].into_iter();
    names.flat_map(move |names| tasks.iter().map(move |&tasks| Scoped { tasks, names }))
}

fn cycles(tasks: usize, key: Option<&str>) -> Cycles {
    Cycles {
        tasks,
        key: key.map(str::to_owned),
        section: NO_TIME,
        pause: NO_TIME,
        timed: false,
    }
}

fn timed(mut load: Cycles) -> Cycles {
    load.timed = true;
    load
}

fn count(number: usize, what: &str) -> String {
    match (number, what) {
        (1, _) => format!("1 {what}"),
        (_, "process") => format!("{number} processes"),
        _ => format!("{number} {what}s"),
    }
}
