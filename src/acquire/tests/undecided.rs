//! A split vote in which the release of a vote fails, after the ballot has skipped a failed server.

use super::*;

const DISTANCE: Duration = Duration::from_millis(20);

/// A value with the earliest rank there is.
const RIVAL: &str = "00000000-0000-7000-8000-000000000000";

fn claim(key: &Arc<Key>) -> Arc<Claim> {
    let ttl = 60 * TIMEOUT;
    Arc::new(Claim::new(Arc::clone(key), RIVAL.into(), Kind::Mutex, ttl))
}

struct Scene {
    /// The first one grants our vote, the second has voted for an earlier call, and the third has
    /// failed its last request.
    servers: [Arc<Faulty>; 3],
    core: CoreHandle,
    key: Arc<Key>,
    rival: Arc<Claim>,
}

impl Scene {
    async fn new(release_fault: InjectedFault) -> Self {
        let clock = Clock::paused_or_system();
        let servers = [(); 3].map(|()| Faulty::new(clock.clone()));
        let core = quorum_process(&servers).await;

        let key = Arc::new(Key::new("", "k".to_owned()));
        let rival = claim(&key);
        let memory = &servers[1].memory;
        let taken = memory.acquire(&rival, Fences::floor(1), TIMEOUT).await;
        assert!(matches!(taken, Ok(Attempt::Granted { .. })));

        // This measures a reply time that is longer than the later ones, so that none of them is late.
        servers[2].always(Some(InjectedFault::Lag(25 * DISTANCE)));
        let other = claim(&Arc::new(Key::new("", "other".to_owned())));
        let measuring = core.backend.acquire(&other, Fences::floor(1), TIMEOUT);
        measuring.await.unwrap();
        sleep(26 * DISTANCE).await;

        servers[2].always(Some(InjectedFault::Fail));
        let _ = core.backend.holders(&key, Kind::Mutex, 1, TIMEOUT).await;
        sleep(DISTANCE).await;
        servers[2].always(Some(InjectedFault::Lag(DISTANCE)));
        servers[0].next([InjectedFault::YieldOnce, release_fault]);
        Self {
            servers,
            core,
            key,
            rival,
        }
    }

    async fn release_rival_after(&self, delay: Duration) {
        sleep(delay).await;
        let memory = &self.servers[1].memory;
        let release = memory.release(slice::from_ref(&self.rival), TIMEOUT);
        release.only().await.unwrap();
    }

    /// Returns how many times the call has asked for votes.
    fn ballots(&self) -> u32 {
        // The first request was for the other key.
        self.servers[1].acquires() - 1
    }

    async fn acquire(&self, wait: Wait) -> Result<Option<OwnedLock>, Error> {
        // A release that times out uses up this limit.
        let options = Options {
            outage_limit: TIMEOUT,
            ..Options::default()
        };
        let options = options.check(None, Kind::Mutex).unwrap();
        acquire(&self.core, &self.key, &options, wait).await
    }
}

#[tokio::test(start_paused = true)]
async fn p13_the_call_gets_the_lock_if_the_server_has_recovered() {
    for fault in [InjectedFault::Fail, InjectedFault::Hang] {
        let scene = Scene::new(fault).await;
        let lock = scene.acquire(Wait::TryOnce).await.unwrap();
        assert!(lock.is_some(), "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn p13_a_call_whose_time_is_up_asks_again_instead_of_failing() {
    for fault in [InjectedFault::Fail, InjectedFault::Hang] {
        let scene = Scene::new(fault).await;
        scene.acquire(Wait::Until(Instant::now())).await.unwrap();
        assert!(scene.ballots() > 1, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_lock_is_reported_as_taken_if_the_second_attempt_fails() {
    let scene = Scene::new(InjectedFault::Fail).await;
    for server in [0, 2] {
        scene.servers[server].always(Some(InjectedFault::Hang));
    }
    assert!(scene.acquire(Wait::TryOnce).await.unwrap().is_none());
    assert_eq!(scene.ballots(), 2);
}

/// The rival releases its vote, as it would if it had seen our first claim on a majority.
#[tokio::test(start_paused = true)]
async fn p13_the_call_outlasts_a_rival_if_the_release_fails_because_the_server_has_died() {
    let scene = Scene::new(InjectedFault::Fail).await;
    scene.servers[0].always(Some(InjectedFault::Fail));
    let (lock, ()) = tokio::join!(
        scene.acquire(Wait::TryOnce),
        scene.release_rival_after(15 * DISTANCE)
    );
    assert!(lock.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn p13_a_call_whose_time_is_up_gets_time_to_reconnect() {
    let scene = Scene::new(InjectedFault::Fail).await;
    scene.servers[0].always(Some(InjectedFault::Fail));
    scene.servers[1].next([InjectedFault::YieldOnce, InjectedFault::Lag(15 * DISTANCE)]);
    let (lock, ()) = tokio::join!(
        scene.acquire(Wait::Until(Instant::now())),
        scene.release_rival_after(DISTANCE)
    );
    assert!(lock.unwrap().is_some());
}
