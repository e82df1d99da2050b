//! A call is cancelled after every server has voted for it, and another call is waiting behind it.

use std::time::Duration;

use redlease::Lock;
use testkit::{DEADLINE, Mode, Proxy, Servers, eventually, unique_key, until_released};

use super::{lenient_builder, until_voted};
use crate::common::waiters::{poll_pending, until_queued, within};
use crate::common::watching::DAY;

/// On a busy machine, an offer can expire before the next call takes it.
const MAX_ATTEMPTS: usize = 5;
/// Long enough for a vote that no call has taken to be undone.
const PAST_THE_OFFER: Duration = Duration::from_millis(200);

struct Scene {
    servers: Servers,
    /// The service's links. The first one leads to the queue server.
    links: Vec<Proxy>,
    service: Lock,
    rival: Lock,
}

impl Scene {
    async fn new() -> Self {
        let servers = Servers::start(3).0.into_iter();
        let mut members = Vec::from_iter(servers.map(|it| (Proxy::in_front_of(it.port), it)));
        members.sort_by_key(|(link, _)| link.server());
        let (links, servers): (Vec<_>, Vec<_>) = members.into_iter().unzip();
        let (servers, key) = (Servers(servers), unique_key());
        let service = lenient_builder().quorum(links.iter().map(Proxy::url)).await;
        let rival = lenient_builder().quorum(servers.urls()).await;
        Self {
            servers,
            links,
            service: service.unwrap().mutex(&key).ttl(DAY),
            rival: rival.unwrap().mutex(&key).ttl(DAY),
        }
    }

    /// Cancels a call before the replies with its votes arrive. Returns its value if the next call has
    /// inherited the votes.
    ///
    /// `poll_next_call` runs once while that call is queued, and once right after it is cancelled.
    async fn cancel_during_vote(&self, mut poll_next_call: impl FnMut()) -> Option<String> {
        let (servers, key) = (&self.servers, self.service.key());
        let held = self.rival.lock().await.unwrap();
        until_voted(&servers.0, key).await;
        let voted = async {
            until_queued(&servers.0[0], key, 1).await;
            poll_next_call();
            // The requests for votes must not overtake the rival's release.
            self.links[1..].iter().for_each(Proxy::hold);
            held.unlock().await.unwrap();
            until_released(&servers.0[1..], [key]).await;
            for link in &self.links[1..] {
                link.set(Mode::Pass, Mode::Hold);
            }
            eventually("every server has voted", || servers.with_key(key) == 3).await;
            servers.0[0].get(key).unwrap()
        };
        let value = tokio::select! {
            value = voted => value,
            result = self.service.lock() => panic!("the call should still be waiting: {result:?}"),
        };
        poll_next_call();
        self.links.iter().for_each(Proxy::pass);
        tokio::time::sleep(PAST_THE_OFFER).await;
        servers.all_have(key, &value).then_some(value)
    }
}

#[tokio::test]
async fn p1_p11_the_next_call_finishes_the_vote_and_excludes_a_rival() {
    for _ in 0..MAX_ATTEMPTS {
        let scene = Scene::new().await;
        let mut next = Box::pin(scene.service.lock());
        let inherited = scene.cancel_during_vote(|| poll_pending(&mut next)).await;
        let guard = within(DEADLINE, "the next call gets the lock", next).await;
        let guard = guard.unwrap();
        assert!(scene.rival.try_lock().await.unwrap().is_none());
        guard.renew().await.unwrap();
        let has_inherited = inherited.as_deref() == Some(guard.value());
        guard.unlock().await.unwrap();
        until_released(&scene.servers.0, [scene.service.key()]).await;
        if has_inherited {
            return;
        }
    }
    panic!("the next call never inherited the vote");
}

#[tokio::test]
async fn p10_no_key_is_left_if_the_next_call_is_cancelled_too() {
    for _ in 0..MAX_ATTEMPTS {
        let scene = Scene::new().await;
        let mut next = Box::pin(scene.service.lock());
        let inherited = scene.cancel_during_vote(|| poll_pending(&mut next)).await;
        drop(next);
        until_released(&scene.servers.0, [scene.service.key()]).await;
        if inherited.is_some() {
            return;
        }
    }
    panic!("the next call never inherited the vote");
}
