//! `close` returns `Ok` if and only if the locker's keys have been released.

use std::assert_matches;
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use redlease::{Error, Locker, blocking};
use testkit::{DEADLINE, Proxy, Server, eventually, unique_key, until_released};
use tokio::task::spawn_blocking;

use crate::common::waiters::{connect, done, poll_pending, queued};

/// Long enough that no key expires during a test.
const TTL: Duration = Duration::from_secs(600);
/// For a `close` that is expected to time out.
const SHORT_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
enum Api {
    Async,
    Blocking,
}

impl Api {
    async fn close(self, locker: &Locker, timeout: Duration) -> Result<(), Error> {
        match self {
            Self::Async => locker.close(timeout).await,
            Self::Blocking => {
                let locker = blocking::Locker::from(locker.clone());
                done(spawn_blocking(move || locker.close(timeout))).await
            }
        }
    }
}

async fn in_both_apis(case: impl AsyncFn(Api)) {
    tokio::join!(case(Api::Async), case(Api::Blocking));
}

fn refuse_scripts(proxy: &Proxy) {
    proxy.answer("EVALSHA", "NOPERM this user has no permissions");
}

#[tokio::test]
async fn close_fails_on_a_refused_release_and_the_next_close_retries_it() {
    let server = Server::start();
    in_both_apis(async |api| {
        let proxy = Proxy::in_front_of(server.port);
        let locker = Locker::connect(proxy.url()).await.unwrap();
        let lock = locker.mutex(unique_key()).ttl(TTL);
        let guard = lock.lock().await.unwrap();
        refuse_scripts(&proxy);
        drop(guard);
        let closed = api.close(&locker, DEADLINE).await;
        assert_matches!(closed, Err(Error::Refused { .. }));
        assert!(server.exists(lock.key()));

        proxy.unblock_command("EVALSHA");
        api.close(&locker, DEADLINE).await.unwrap();
        assert!(!server.exists(lock.key()));
    })
    .await;
}

#[tokio::test]
async fn close_ignores_a_refused_release_once_the_key_has_expired() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let lock = locker.mutex(unique_key()).ttl(Duration::from_secs(1));
    let guard = lock.lock().await.unwrap();
    refuse_scripts(&proxy);
    drop(guard);
    locker.close(DEADLINE).await.unwrap();
}

#[tokio::test]
async fn close_succeeds_after_a_refused_acquire() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    refuse_scripts(&proxy);
    let refused = locker.mutex(unique_key()).ttl(TTL).lock().await;
    assert_matches!(refused, Err(Error::Refused { .. }));
    locker.close(DEADLINE).await.unwrap();
}

/// A waker that blocks the waking thread until the test lets it continue.
struct BlockingWaker {
    stopped: mpsc::Sender<()>,
    resume: Mutex<mpsc::Receiver<()>>,
}

impl Wake for BlockingWaker {
    fn wake(self: Arc<Self>) {
        let _ = self.stopped.send(());
        let _ = self.resume.lock().unwrap().recv_timeout(DEADLINE);
    }
}

#[tokio::test]
async fn a_second_close_waits_for_the_releases_of_the_first() {
    let server = Server::start();
    let locker = connect(&server).await;
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let guard = lock.lock().await.unwrap();
    // The first `close` blocks while it notifies the guard of its loss.
    let (stopped, has_stopped) = mpsc::channel();
    let (resume_sender, resume) = mpsc::channel();
    let resume = Mutex::new(resume);
    let waker = Waker::from(Arc::new(BlockingWaker { stopped, resume }));
    let mut lost = Box::pin(guard.lost().cancelled_owned());
    let polled = lost.as_mut().poll(&mut Context::from_waker(&waker));
    assert!(polled.is_pending());
    let twin = blocking::Locker::from(locker.clone());
    let first = spawn_blocking(move || twin.close(DEADLINE));
    has_stopped.recv_timeout(DEADLINE).unwrap();

    for api in [Api::Async, Api::Blocking] {
        let closed = api.close(&locker, SHORT_TIMEOUT).await;
        assert!(closed.is_err() || !server.exists(lock.key()), "{api:?}");
    }
    drop(resume_sender);
    locker.close(DEADLINE).await.unwrap();
    assert!(!server.exists(lock.key()));
    done(first).await.unwrap();
}

#[tokio::test]
async fn close_waits_for_into_lease() {
    let server = Server::start();
    in_both_apis(async |api| {
        let proxy = Proxy::in_front_of(server.port);
        let builder = Locker::builder().command_timeout(DEADLINE);
        let locker = builder.connect(proxy.url()).await.unwrap();
        let lock = locker.mutex(unique_key()).ttl(TTL);
        let guard = lock.lock().await.unwrap();
        proxy.hold();
        let mut giving = Box::pin(guard.into_lease());
        poll_pending(&mut giving);
        let closed = api.close(&locker, SHORT_TIMEOUT).await;
        assert!(matches!(closed, Err(Error::Unavailable { .. })), "{api:?}");

        proxy.pass();
        drop(giving);
        api.close(&locker, DEADLINE).await.unwrap();
        until_released([&server], [lock.key()]).await;
    })
    .await;
}

#[tokio::test]
async fn close_ends_the_retries_of_into_lease() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let lock = locker.mutex(unique_key()).ttl(TTL).outage_limit(TTL);
    let guard = lock.lock().await.unwrap();
    proxy.refuse();
    let mut giving = Box::pin(guard.into_lease());
    poll_pending(&mut giving);
    let giving = tokio::spawn(giving);
    let closed = locker.close(SHORT_TIMEOUT).await;
    assert_matches!(closed, Err(Error::Unavailable { .. }));
    let given = done(giving).await;
    assert_matches!(given, Err(Error::Closed { .. }));

    proxy.pass();
    locker.close(DEADLINE).await.unwrap();
    assert!(!server.exists(lock.key()));
}

/// Long enough for a release on a slow machine, but shorter than the longest time that `close`
/// waits for a call.
const TIMEOUT: Duration = Duration::from_secs(4);

async fn lenient_locker(server: &Server) -> Locker {
    let builder = Locker::builder().command_timeout(DEADLINE).ttl(TTL);
    builder.connect(server.url()).await.unwrap()
}

#[tokio::test]
async fn close_succeeds_despite_an_unpolled_waiter_for_permits() {
    let server = Server::start();
    in_both_apis(async |api| {
        let locker = lenient_locker(&server).await;
        let permit = locker.permit(unique_key(), 1);
        let _guard = permit.lock().await.unwrap();
        let mut parked = Box::pin(permit.lock());
        poll_pending(&mut parked);
        api.close(&locker, TIMEOUT).await.unwrap();
        assert!(!server.exists(permit.key()));
        assert_eq!(queued(&server, permit.key()), 0);
        assert!(matches!(parked.await, Err(Error::Closed { .. })));
    })
    .await;
}

#[tokio::test]
async fn close_releases_locks_granted_to_unpolled_calls() {
    let server = Server::start();
    in_both_apis(async |api| {
        let locker = lenient_locker(&server).await;
        let locks = [
            locker.mutex(unique_key()),
            locker.reader(unique_key()),
            locker.permit(unique_key(), 2),
            locker.all([unique_key(), unique_key()]),
        ];
        // Load the scripts, so that a single poll is enough to get a grant.
        for lock in &locks {
            lock.lock().await.unwrap().unlock().await.unwrap();
        }
        let mut parked: Vec<_> = locks.iter().map(|lock| Box::pin(lock.lock())).collect();
        parked.iter_mut().for_each(poll_pending);
        let keys = || locks.iter().flat_map(|lock| lock.keys());
        eventually("Redis has granted every lock to the unpolled calls", || {
            keys().all(|key| server.exists(key))
        })
        .await;
        api.close(&locker, TIMEOUT).await.unwrap();
        assert!(!keys().any(|key| server.exists(key)));
    })
    .await;
}
