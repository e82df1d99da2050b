//! Processes that wait in the queue of a quorum.

use futures_util::future::{join, join_all, select_all, select_ok, try_join_all};
use parking_lot::Mutex;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const HOLD: Duration = Duration::from_millis(50);
const LINK: InjectedFault = InjectedFault::RoundTrip(Duration::from_millis(25));

/// A locker that gets pushes, and prefers the queues in the order of its servers.
pub(super) struct Process {
    pub(super) core: CoreHandle,
    /// The stores only keep a weak reference.
    _listener: Arc<QuorumPushListener>,
}

impl Process {
    pub(super) async fn new(servers: &[Arc<Faulty>]) -> Self {
        let (core, listener) = quorum_process_and_listener(servers).await;
        for server in servers {
            server.memory.add_locker(Arc::downgrade(&listener) as _);
        }
        Self {
            core,
            _listener: listener,
        }
    }

    async fn acquire(&self, wait: Wait) -> Result<Option<OwnedLock>, Error> {
        let key = Arc::new(Key::new("", "k".to_owned()));
        let options = Options {
            outage_limit: OUTAGE_LIMIT,
            ..Options::default()
        };
        let options = options.check(None, Kind::Mutex).unwrap();
        acquire(&self.core, &key, &options, wait).await
    }

    pub(super) async fn lock(&self) -> OwnedLock {
        self.acquire(Wait::Unbounded).await.unwrap().unwrap()
    }

    /// Keeps hearing from a majority, so that waiters have no need to check that one is up.
    async fn use_other_key(&self) {
        let key = Arc::new(Key::new("", "other".to_owned()));
        loop {
            let holders = self.core.backend.holders(&key, Kind::Mutex, 1, TIMEOUT);
            holders.await.unwrap();
            sleep(SECOND / 2).await;
        }
    }
}

pub(super) fn inject(servers: &[Arc<Faulty>], fault: InjectedFault) {
    servers.iter().for_each(|server| server.always(Some(fault)));
}

#[tokio::test(start_paused = true)]
async fn waiters_that_share_a_queue_acquire_in_fifo_order() {
    const WAITERS: u32 = 10;
    for count in [3, 5] {
        let servers = quorum_servers(count);
        inject(&servers, LINK);
        let holder = Process::new(&servers).await;
        let held = holder.lock().await;
        let order = Mutex::new(Vec::new());
        let waiters = (0..WAITERS).map(async |number| {
            sleep(number * SECOND / 4).await;
            let process = Process::new(&servers).await;
            let lock = process.lock().await;
            order.lock().push(number);
            sleep(HOLD).await;
            lock.release().await.unwrap();
        });
        let release = async {
            sleep(WAITERS * SECOND / 4 + SECOND).await;
            held.release().await.unwrap();
        };
        let all = timeout(60 * SECOND, join(join_all(waiters), release)).await;
        all.expect("P11: every waiter must get the lock");
        assert_eq!(*order.lock(), Vec::from_iter(0..WAITERS));
    }
}

#[tokio::test(start_paused = true)]
async fn p13_a_queued_waiter_survives_a_link_that_slows_down_within_the_command_timeout() {
    for (count, down) in [(3, 0..0), (3, 0..1), (3, 2..3), (5, 0..0), (5, 1..3)] {
        let servers = quorum_servers(count);
        let (holder, waiter) = join(Process::new(&servers), Process::new(&servers)).await;
        let held = holder.lock().await;
        let incident = async {
            sleep(SECOND / 2).await;
            inject(&servers, InjectedFault::SlowReply(TIMEOUT * 2 / 3));
            inject(&servers[down], InjectedFault::Fail);
            sleep(2 * OUTAGE_LIMIT).await;
            held.release().await.unwrap();
        };
        let both = timeout(4 * OUTAGE_LIMIT, join(waiter.lock(), incident)).await;
        both.expect("the waiter should get the lock");
    }
}

/// Spreads `count` processes evenly over the queues of the first `queues` of three servers, and fails
/// the other servers. Also returns the servers that work.
async fn processes_in_queues(count: usize, queues: usize) -> (Vec<Process>, Vec<Arc<Faulty>>) {
    let mut servers = quorum_servers(3);
    inject(&servers[..queues], LINK);
    inject(&servers[queues..], InjectedFault::Fail);
    let mut processes = Vec::new();
    for _ in 0..count {
        servers[..queues].rotate_left(1);
        processes.push(Process::new(&servers).await);
    }
    servers.truncate(queues);
    (processes, servers)
}

/// Queues the other processes behind the first, and waits until one acquires after its release. The
/// waiters end up retrying at random, so `limit` only applies to the draining of their queues.
async fn assert_drained_within(limit: Duration, processes: &[Process], servers: &[Arc<Faulty>]) {
    let held = processes[0].lock().await;
    let waiters = processes[1..].iter().map(|it| Box::pin(it.lock()));
    let key = Arc::new(Key::new("", "k".to_owned()));
    let drained = async {
        loop {
            let replies = servers
                .iter()
                .map(|it| it.memory.holders(&key, Kind::Mutex, 1, TIMEOUT));
            let replies = try_join_all(replies).await.unwrap();
            if replies.iter().any(|it| it.waiting == 0) {
                return;
            }
            sleep(HOLD).await;
        }
    };
    let release = async {
        sleep(SECOND).await;
        held.release().await.unwrap();
        timeout(limit, drained)
            .await
            .expect("T2: a queue must drain");
    };
    let handover = timeout(120 * SECOND, join(select_all(waiters), release)).await;
    assert!(handover.is_ok(), "T2: a waiter must get the lock");
}

/// The limit is too short for the waiters to leave one nomination at a time.
#[tokio::test(start_paused = true)]
async fn p11_long_queues_on_different_servers_do_not_block_each_other() {
    for queues in [2, 3] {
        let (processes, servers) = processes_in_queues(16 * queues, queues).await;
        assert_drained_within(7 * SECOND, &processes, &servers).await;
    }
}

#[tokio::test(start_paused = true)]
async fn p11_deadlocked_queues_do_not_keep_a_process_from_queueing_for_another_key() {
    let (processes, servers) = processes_in_queues(32, 2).await;
    assert_drained_within(7 * SECOND, &processes, &servers).await;

    let key = Arc::new(Key::new("", "other".to_owned()));
    let options = Options::default().check(None, Kind::Mutex).unwrap();
    let lock = |number: usize| acquire(&processes[number].core, &key, &options, Wait::Unbounded);
    let _held = lock(0).await.unwrap();
    let holders = async {
        sleep(SECOND / 4).await;
        let backend = &processes[0].core.backend;
        backend
            .holders(&key, Kind::Mutex, 1, TIMEOUT)
            .await
            .unwrap()
    };
    // These share one queue. Those that were nominated still ignore the queues of all keys.
    let waiters = join_all((1..32).step_by(2).map(lock));
    tokio::select! {
        _ = waiters => unreachable!(),
        holders = holders => assert!(holders.waiting >= 3, "only {} queued", holders.waiting),
    }
}

/// These waiters do not ask for the holder, because their processes keep hearing from a majority.
/// Each one only leaves its queue after its nomination.
#[tokio::test(start_paused = true)]
async fn p11_queues_on_different_servers_drain_while_the_processes_use_other_keys() {
    let (processes, servers) = processes_in_queues(24, 2).await;
    let other_work = processes.iter().map(Process::use_other_key);
    tokio::select! {
        _ = join_all(other_work) => unreachable!(),
        () = assert_drained_within(30 * SECOND, &processes, &servers) => {}
    }
}

/// None of the calls is in the queue for long enough to send a second heartbeat.
#[tokio::test(start_paused = true)]
async fn p11_a_stale_key_is_noticed_although_each_first_waiter_is_cancelled() {
    let servers = quorum_servers(3);
    let (holder, service) = join(Process::new(&servers), Process::new(&servers)).await;
    let key = Arc::new(Key::new("", "k".to_owned()));
    servers[0].memory.steal(&key);
    let held = holder.lock().await;
    let release = async {
        sleep(2 * SECOND).await;
        held.release().await.unwrap();
    };
    let calls = (0..100).map(async |number| {
        sleep(number * HOLD).await;
        timeout(SECOND / 2, service.lock()).await
    });
    let (served, ()) = tokio::select! {
        () = service.use_other_key() => unreachable!(),
        both = join(select_ok(calls.map(Box::pin)), release) => both,
    };
    assert!(served.is_ok(), "P11: one of the calls must get the lock");
    let table = &service.core.table;
    assert!(
        table.was_contended(&table.get(key.name()).unwrap()),
        "the next call must join the queue, instead of competing with a nominated waiter"
    );
}

#[tokio::test(start_paused = true)]
async fn p11_an_expired_call_in_a_backlog_does_not_take_the_votes_of_a_nominated_waiter() {
    let servers = quorum_servers(3);
    let (service, rival) = join(Process::new(&servers), Process::new(&servers)).await;
    let earlier = rival.lock().await;
    let (held, ()) = join(service.lock(), async {
        sleep(HOLD).await;
        earlier.release().await.unwrap();
    })
    .await;
    let mut nominated = pin!(rival.lock());
    assert!(timeout(HOLD, &mut nominated).await.is_err());
    let mut expired = pin!(service.acquire(Wait::Until(Instant::now() + HOLD)));
    let mut next = pin!(service.lock());
    poll_times(join(&mut expired, &mut next), 1).await;
    held.release().await.unwrap();
    sleep(2 * HOLD).await;
    assert!(
        expired.await.unwrap().is_none(),
        "P11: the rival must get the next turn"
    );
    nominated.await;
}
