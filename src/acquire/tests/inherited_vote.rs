//! A call is cancelled while it collects a quorum's votes, and another call is waiting behind it.

use futures_util::future::{BoxFuture, join};

use super::quorum_queue::{Process, inject};
use super::*;
use crate::backend::{Grant, PushListener};

const ONE_WAY: Duration = Duration::from_millis(25);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

type Call<'a> = BoxFuture<'a, Result<Option<OwnedLock>, Error>>;

struct Scene {
    servers: Vec<Arc<Faulty>>,
    service: Process,
    rival: Process,
    key: Arc<Key>,
}

fn options() -> Options {
    Options {
        ttl: DAY,
        ..Options::default()
    }
}

impl Scene {
    async fn new() -> Self {
        let servers = quorum_servers(3);
        let (service, rival) = join(Process::new(&servers), Process::new(&servers)).await;
        inject(&servers, InjectedFault::RoundTrip(ONE_WAY));
        let key = Arc::new(Key::new("", "k".to_owned()));
        Self {
            servers,
            service,
            rival,
            key,
        }
    }

    fn call(&self, options: &Options, wait: Wait) -> Call<'_> {
        let options = options.check(None, Kind::Mutex).unwrap();
        Box::pin(async move { acquire(&self.service.core, &self.key, &options, wait).await })
    }

    fn ordinary_call(&self) -> Call<'_> {
        self.call(&options(), Wait::Unbounded)
    }

    /// Returns the value on the last server, which does not keep the queue.
    async fn voted_for(&self) -> Option<String> {
        self.value_on(&self.servers[2]).await
    }

    async fn value_on(&self, server: &Faulty) -> Option<String> {
        let holders = server.memory.holders(&self.key, Kind::Mutex, 1, TIMEOUT);
        let holder = holders.await.unwrap().holders.pop()?;
        Some(String::from_utf8(holder.value).unwrap())
    }

    /// Queues `waiting` behind `first`, and cancels `first` while the replies with its votes are on
    /// their way. Returns its value.
    async fn cancel_during_vote(
        &self,
        mut first: Call<'_>,
        waiting: &mut [&mut Call<'_>],
    ) -> String {
        let held = self.rival.lock().await;
        assert!(timeout(8 * ONE_WAY, &mut first).await.is_err());
        for call in waiting {
            poll_times(call, 1).await;
        }
        drop(held);
        assert!(timeout(ONE_WAY * 5 / 2, &mut first).await.is_err());
        self.voted_for()
            .await
            .expect("the server should have voted")
    }

    async fn assert_gets_lock(&self, call: Call<'_>) -> (OwnedLock, String) {
        let lock = timeout(40 * ONE_WAY, call)
            .await
            .expect("P10: no key may be left");
        let lock = lock.unwrap().unwrap();
        let rival = timeout(20 * ONE_WAY, self.rival.lock()).await;
        assert!(rival.is_err(), "P1: the rival must not get the lock");
        (lock, self.voted_for().await.unwrap())
    }

    async fn assert_is_undone(&self) {
        sleep(3 * ONE_WAY).await;
        self.assert_no_key_is_left().await;
    }

    async fn assert_no_key_is_left(&self) {
        for server in &self.servers {
            assert_eq!(self.value_on(server).await, None, "P10: no key may be left");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn p11_the_next_call_finishes_the_vote_even_without_local_handovers() {
    let no_handover = Options {
        handover_for: Duration::ZERO,
        ..options()
    };
    let fixed_ttl = Options {
        auto_renew: false,
        ..options()
    };
    for options in [options(), no_handover, fixed_ttl] {
        let scene = Scene::new().await;
        let [first, mut next] = [(); 2].map(|()| scene.call(&options, Wait::Unbounded));
        let value = scene.cancel_during_vote(first, &mut [&mut next]).await;
        let (lock, holder) = scene.assert_gets_lock(next).await;
        assert_eq!(holder, value);
        drop(lock);
        scene.assert_is_undone().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_call_does_not_inherit_a_minimum_hold() {
    let scene = Scene::new().await;
    let min_hold = Options {
        hold_at_least: Some(DAY / 2),
        ..options()
    };
    let (first, mut next) = (
        scene.call(&min_hold, Wait::Unbounded),
        scene.ordinary_call(),
    );
    let value = scene.cancel_during_vote(first, &mut [&mut next]).await;
    assert_eq!(scene.assert_gets_lock(next).await.1, value);
    scene.assert_is_undone().await;
}

#[tokio::test(start_paused = true)]
async fn p11_a_vote_survives_several_cancellations() {
    for polls in [0, 1] {
        let scene = Scene::new().await;
        let [first, mut second, mut third] = [(); 3].map(|()| scene.ordinary_call());
        let value = scene
            .cancel_during_vote(first, &mut [&mut second, &mut third])
            .await;
        poll_times(second, polls).await;
        assert_eq!(scene.assert_gets_lock(third).await.1, value);
    }
}

#[tokio::test(start_paused = true)]
async fn p11_a_vote_that_is_offered_again_outlives_the_first_offer() {
    let scene = Scene::new().await;
    let [first, mut second, mut third] = [(); 3].map(|()| scene.ordinary_call());
    let value = scene
        .cancel_during_vote(first, &mut [&mut second, &mut third])
        .await;
    assert!(timeout(Duration::from_millis(8), second).await.is_err());
    sleep(Duration::from_millis(16)).await;
    assert_eq!(scene.assert_gets_lock(third).await.1, value);
}

#[tokio::test(start_paused = true)]
async fn p1_a_late_push_does_not_release_a_vote_that_is_on_offer() {
    let scene = Scene::new().await;
    let [first, mut next] = [(); 2].map(|()| scene.ordinary_call());
    let value = scene.cancel_during_vote(first, &mut [&mut next]).await;
    let core = &scene.service.core;
    core.table.granted(Grant {
        key: "k".into(),
        value: value.clone(),
        fences: Fences::one(1),
        stamp: core.clock.now(),
        life: Duration::ZERO,
        needs_confirmation: false,
    });
    assert_eq!(scene.assert_gets_lock(next).await.1, value);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_would_have_sent_other_requests_does_not_inherit_the_vote() {
    let other_ttl = Options {
        ttl: 2 * DAY,
        ..options()
    };
    let impatient = Options {
        outage_limit: Duration::ZERO,
        ..options()
    };
    let short_limit = Some(Duration::from_millis(1900));
    for (options, limit) in [
        (other_ttl, None),
        (impatient, None),
        (options(), short_limit),
    ] {
        let scene = Scene::new().await;
        let wait = limit.map_or(Wait::Unbounded, |limit| Wait::Until(Instant::now() + limit));
        let (first, mut next) = (scene.ordinary_call(), scene.call(&options, wait));
        let value = scene.cancel_during_vote(first, &mut [&mut next]).await;
        assert_ne!(scene.assert_gets_lock(next).await.1, value, "{options:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_began_after_the_vote_does_not_inherit_it() {
    let scene = Scene::new().await;
    let [first, mut next, late] = [(); 3].map(|()| scene.ordinary_call());
    let value = scene.cancel_during_vote(first, &mut [&mut next]).await;
    drop(next);
    assert_ne!(scene.assert_gets_lock(late).await.1, value);
}

#[tokio::test(start_paused = true)]
async fn p10_a_vote_is_undone_if_the_next_call_is_not_polled() {
    let scene = Scene::new().await;
    let [first, mut next] = [(); 2].map(|()| scene.ordinary_call());
    scene.cancel_during_vote(first, &mut [&mut next]).await;
    assert!(
        !scene.service.core.releases.is_empty(),
        "an offer should count as a pending release"
    );
    scene.assert_is_undone().await;
    scene.assert_gets_lock(next).await;
}

#[tokio::test(start_paused = true)]
async fn p10_a_vote_is_undone_if_the_last_call_is_cancelled_too() {
    for polls in [0, 1] {
        let scene = Scene::new().await;
        let [first, mut next] = [(); 2].map(|()| scene.ordinary_call());
        scene.cancel_during_vote(first, &mut [&mut next]).await;
        poll_times(next, polls).await;
        scene.assert_is_undone().await;
    }
}

#[tokio::test(start_paused = true)]
async fn p10_closing_waits_until_an_offered_or_inherited_vote_is_undone() {
    for polls in [0, 1] {
        let scene = Scene::new().await;
        let [first, mut next] = [(); 2].map(|()| scene.ordinary_call());
        scene.cancel_during_vote(first, &mut [&mut next]).await;
        poll_times(&mut next, polls).await;
        let core = &scene.service.core;
        core.close();
        assert!(matches!(next.await, Err(Error::Closed { .. })));
        core.wait_until_released(ONE_WAY * 5 / 2).await.unwrap();
        scene.assert_no_key_is_left().await;
    }
}

/// The cancelled call's runtime may never run again, and its timers would panic after a shutdown.
#[tokio::test(start_paused = true)]
async fn a_call_on_another_runtime_does_not_inherit_the_vote() {
    let scene = Scene::new().await;
    let [first, mut next] = [(); 2].map(|()| scene.ordinary_call());
    scene.cancel_during_vote(first, &mut [&mut next]).await;
    let now = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut other = tokio::runtime::Builder::new_current_thread();
            let other = other.enable_time().start_paused(true).build().unwrap();
            other.block_on(async {
                tokio::time::sleep_until(now).await;
                poll_times(&mut next, 1).await;
            });
        });
    });
    scene.assert_is_undone().await;
}
