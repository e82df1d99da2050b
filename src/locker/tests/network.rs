//! Connects simulated processes to one in-memory server, or to a quorum of three.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::backend::memory::Memory;
use crate::backend::quorum::tests::link::Link;
use crate::backend::quorum::{Quorum, QuorumPushListener};
use crate::backend::{Backend, PushListener};
use crate::engine::{CoreHandle, LockerCore};
use crate::lock::Lock;
use crate::locker::Locker;
use crate::table::LockTable;
use crate::util::clock::Clock;

pub(super) const KEY: &str = "k";

/// A process's round trip to each server, in milliseconds. The first server keeps the queue.
pub(super) type Distances = [u32; 3];

pub(super) struct Network {
    clock: Clock,
    pub(super) servers: [Arc<Memory>; 3],
    /// The links to each server.
    links: [Vec<Arc<Link>>; 3],
    pub(super) has_pushes: bool,
}

impl Network {
    pub(super) fn new() -> Self {
        // The library's jitter comes from this thread's generator.
        fastrand::seed(0);
        let clock = Clock::paused_or_system();
        Self {
            servers: [(); 3].map(|()| Arc::new(Memory::new(clock.clone()))),
            clock,
            links: Default::default(),
            has_pushes: true,
        }
    }

    /// Returns the lock of a new process on the quorum.
    pub(super) fn lock_at(&mut self, distances: Distances) -> Lock {
        self.quorum_locker(distances).mutex(KEY)
    }

    pub(super) fn quorum_locker(&mut self, distances: Distances) -> Locker {
        let table = Arc::new(LockTable::new(self.clock.clone()));
        let listener = QuorumPushListener::new(Arc::clone(&table) as _);
        let link = |server| self.link(server, distances[server], Arc::clone(&listener) as _) as _;
        let members = (0..3).map(link).collect();
        let quorum = Quorum::new(members, &listener, Arc::clone(&table) as _);
        self.start(Arc::new(quorum), table)
    }

    /// Returns a locker that only uses the first server.
    pub(super) fn one_server_locker(&mut self, distance: u32) -> Locker {
        let table = Arc::new(LockTable::new(self.clock.clone()));
        let link = self.link(0, distance, Arc::clone(&table) as _);
        self.start(link, table)
    }

    pub(super) fn freeze(&self, server: usize) {
        self.links[server].iter().for_each(|link| link.freeze());
    }

    /// Keeps every server from running requests until `end`.
    pub(super) fn stall_until(&self, end: Instant) {
        self.links
            .iter()
            .flatten()
            .for_each(|link| link.stall_until(end));
    }

    pub(super) fn delay_releases(&self, delay: Duration) {
        self.links
            .iter()
            .flatten()
            .for_each(|link| link.delay_releases(delay));
    }

    fn link(&mut self, server: usize, distance: u32, listener: Arc<dyn PushListener>) -> Arc<Link> {
        let round_trip = Duration::from_millis(distance.into());
        let link = Link::new(
            &self.servers[server],
            round_trip,
            self.has_pushes.then_some(listener),
        );
        self.links[server].push(Arc::clone(&link));
        link
    }

    fn start(&self, backend: Arc<dyn Backend>, table: Arc<LockTable>) -> Locker {
        let (clock, settings) = (self.clock.clone(), Locker::builder().check().unwrap());
        let core = LockerCore::start_on(&Handle::current(), backend, table, clock, settings);
        let handle = Arc::new(CoreHandle(core));
        Locker { handle }
    }
}
