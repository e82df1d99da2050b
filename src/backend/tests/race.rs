//! Generates races in which several hosts try to acquire a free lock on a quorum, over links of
//! random lengths, while a minority of the servers is in trouble.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::{join, join_all};
use tokio::runtime;
use tokio::time::sleep;

use crate::backend::memory::Memory;
use crate::backend::tests::faulty::{Faulty, InjectedFault};
use crate::backend::{Backend, Claim, Fences};
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::util::clock::Clock;

pub(crate) const MAX_HOSTS: usize = 4;
const MAX_ONE_WAY_MS: u64 = 40;
/// Most races are decided within this time.
const MAX_CHANGE_MS: u64 = 4 * MAX_ONE_WAY_MS;
const TTL: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Race {
    pub(crate) key: Arc<Key>,
    pub(crate) hosts: Vec<Host>,
    servers: Vec<Arc<Memory>>,
    /// The index of each server that is in trouble, and what happens to it.
    troubles: Vec<(usize, Trouble)>,
}

pub(crate) struct Host {
    links: Vec<Link>,
    /// The time from the start of the race until the host's call.
    pub(crate) delay: Duration,
}

struct Link {
    store: Arc<Faulty>,
    one_way: Duration,
    /// Whether the last request before the race fails, even if the server is up.
    has_just_failed: bool,
}

#[derive(Clone, Copy)]
enum Trouble {
    LeftoverKey,
    StaysDown(InjectedFault),
    FailsAfter(Duration, InjectedFault),
    ReturnsAfter(Duration, InjectedFault),
}

impl Race {
    /// Runs `test` on the race for `seed`, with a paused clock.
    pub(crate) fn with_seed(seed: u64, test: impl AsyncFnOnce(&Self)) {
        // A seed must not depend on the jitter of retries, or on the tasks of an earlier race.
        fastrand::seed(seed);
        let mut runtime = runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let race = Self::new(&mut Rng::with_seed(seed));
            race.hosts.iter().for_each(|host| race.reset_links(host));
            test(&race).await;
        });
    }

    pub(crate) fn loses_a_server(&self) -> bool {
        let mut troubles = self.troubles.iter();
        troubles.any(|(_, trouble)| matches!(trouble, Trouble::FailsAfter(..)))
    }

    /// Runs `call` with the index of each host. Their quorums must have connected, which measures
    /// the usual reply times.
    #[expect(
        clippy::future_not_send,
        reason = "a race runs on the test's only thread"
    )]
    pub(crate) async fn run<T>(
        &self,
        quorums: impl Iterator<Item = &dyn Backend>,
        call: impl AsyncFn(usize) -> T,
    ) -> Vec<T> {
        // The slowest servers may still be connecting.
        sleep(2 * TIMEOUT).await;
        let hosts = self.hosts.iter().zip(quorums);
        join_all(hosts.map(|(host, quorum)| self.warm_up(host, quorum))).await;
        let troubles = self.troubles.iter();
        let troubles = troubles.map(|&(member, trouble)| self.cause(member, trouble));
        let calls = self.hosts.iter().enumerate().map(async |(index, host)| {
            sleep(host.delay).await;
            call(index).await
        });
        join(join_all(troubles), join_all(calls)).await.1
    }

    fn new(random: &mut Rng) -> Self {
        let count = if random.bool() { 3 } else { 5 };
        let clock = Clock::paused_or_system();
        let server = |_| Arc::new(Memory::new(clock.clone()));
        let servers: Vec<_> = (0..count).map(server).collect();
        let mut troubled = Vec::from_iter(0..count);
        random.shuffle(&mut troubled);
        troubled.truncate(random.usize(..=count / 2));
        let hosts = 0..random.usize(2..=MAX_HOSTS);
        let hosts = hosts.map(|_| Host::new(&servers, random)).collect();
        let trouble = |member| (member, Trouble::new(random));
        Self {
            key: Arc::new(Key::new("", "k".to_owned())),
            troubles: troubled.into_iter().map(trouble).collect(),
            hosts,
            servers,
        }
    }

    /// Sends the host's last request before the race.
    async fn warm_up(&self, host: &Host, quorum: &dyn Backend) {
        for link in host.links.iter().filter(|link| link.has_just_failed) {
            link.store.always(Some(InjectedFault::Fail));
        }
        let _ = quorum.holders(&self.key, Kind::Mutex, 1, TIMEOUT).await;
        sleep(2 * TIMEOUT).await;
        self.reset_links(host);
    }

    /// Puts a host's links into the state that they have when the race starts.
    fn reset_links(&self, host: &Host) {
        host.links.iter().for_each(Link::restore);
        for &(member, trouble) in &self.troubles {
            if let Trouble::StaysDown(fault) | Trouble::ReturnsAfter(_, fault) = trouble {
                host.links[member].store.always(Some(fault));
            }
        }
    }

    async fn cause(&self, member: usize, trouble: Trouble) {
        let links = self.hosts.iter().map(|host| &host.links[member]);
        match trouble {
            Trouble::LeftoverKey => {
                let claim = Claim::new(Arc::clone(&self.key), "old".into(), Kind::Mutex, TTL);
                let claim = Arc::new(claim);
                let taking = self.servers[member].acquire(&claim, Fences::one(1), TIMEOUT);
                taking.await.unwrap();
            }
            Trouble::StaysDown(_) => {}
            Trouble::FailsAfter(time, fault) => {
                sleep(time).await;
                links.for_each(|link| link.store.always(Some(fault)));
            }
            Trouble::ReturnsAfter(time, _) => {
                sleep(time).await;
                links.for_each(Link::restore);
            }
        }
    }
}

impl Host {
    /// Returns the servers as this host sees them.
    pub(crate) fn stores(&self) -> Vec<Arc<Faulty>> {
        let links = self.links.iter();
        links.map(|link| Arc::clone(&link.store)).collect()
    }

    fn new(servers: &[Arc<Memory>], random: &mut Rng) -> Self {
        let link = |server| Link {
            store: Faulty::in_front_of(Arc::clone(server)),
            one_way: Duration::from_millis(random.u64(1..=MAX_ONE_WAY_MS)),
            has_just_failed: random.u8(..3) == 0,
        };
        Self {
            links: servers.iter().map(link).collect(),
            delay: Duration::from_millis(random.u64(..MAX_ONE_WAY_MS)),
        }
    }
}

impl Link {
    fn restore(&self) {
        self.store
            .always(Some(InjectedFault::RoundTrip(self.one_way)));
    }
}

impl Trouble {
    fn new(random: &mut Rng) -> Self {
        let fault = [InjectedFault::Fail, InjectedFault::Hang][random.usize(..2)];
        let time = Duration::from_millis(random.u64(..MAX_CHANGE_MS));
        match random.u8(..7) {
            0 => Self::LeftoverKey,
            1 | 2 => Self::StaysDown(fault),
            3 | 4 => Self::FailsAfter(time, fault),
            _ => Self::ReturnsAfter(time, fault),
        }
    }
}
