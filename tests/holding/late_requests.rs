//! If one of our own requests runs twice or runs late, it must not be reported as a loss or leave a
//! key behind.

use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Error, Lock, LockGuard, Locker, blocking};
use testkit::{
    DEADLINE, Mode, Proxy, Server, Servers, eventually, eventually_blocking, unique_key,
    until_released,
};
use tokio::runtime;
use tokio::task::spawn_blocking;

use crate::common::waiters::{connect, done, poll_pending, wait_for, within};

/// Long enough that no key expires during a test.
const TTL: Duration = Duration::from_secs(600);
/// The numbers that the proxy assigns to a locker's connections.
const CALLER: usize = 0;
const WATCHDOG: usize = 1;

/// Returns a locker whose requests do not time out while a test delays them.
async fn lenient_locker(proxy: &Proxy) -> Locker {
    let builder = Locker::builder().command_timeout(DEADLINE).ttl(TTL);
    builder.connect(proxy.url()).await.unwrap()
}

/// Creates a lock on new keys.
type NewLock = fn(&Locker) -> Lock;

const MUTEX: NewLock = |locker| locker.mutex(unique_key());
const WRITER: NewLock = |locker| locker.writer(unique_key());
const TWO_KEYS: NewLock = |locker| locker.all([unique_key(), unique_key()]);

/// Ends a guard that uses `hold_at_least` while a renewal is in flight. The renewal gets its reply
/// first.
async fn end_during_a_renewal<T>(
    server: &Server,
    new_lock: NewLock,
    end: impl AsyncFnOnce(LockGuard) -> Result<T, Error>,
) -> Result<T, Error> {
    let proxy = Proxy::in_front_of(server.port);
    let locker = lenient_locker(&proxy).await;
    let lock = new_lock(&locker)
        .renew_every(Duration::from_millis(20))
        .hold_at_least(Duration::from_millis(1));
    let guard = lock.lock().await.unwrap();
    proxy.hold_connection(WATCHDOG);
    eventually("the proxy is holding back a renewal", || {
        proxy.waiting() == 1
    })
    .await;
    proxy.hold_connection(CALLER);
    let reorder = async {
        eventually(
            "the proxy is also holding back the call that ends the lease",
            || proxy.waiting() == 2,
        )
        .await;
        proxy.resume_connection(WATCHDOG);
        // After these round trips, anything that the watchdog sends after the renewal has run.
        let other = blocking::Lock::from(MUTEX(&locker));
        let round_trips = move || (0..6).for_each(|_| drop(other.holder().unwrap()));
        done(spawn_blocking(round_trips)).await;
        proxy.resume_connection(CALLER);
    };
    tokio::join!(end(guard), reorder).0
}

#[tokio::test]
async fn p13_unlock_during_a_renewal_reports_no_loss() {
    let server = Server::start();
    for new_lock in [MUTEX, WRITER, TWO_KEYS] {
        let unlocked = end_during_a_renewal(&server, new_lock, LockGuard::unlock).await;
        unlocked.unwrap();
    }
}

#[tokio::test]
async fn p13_into_lease_during_a_renewal_reports_no_loss() {
    let server = Server::start();
    let adopter = connect(&server).await;
    for new_lock in [MUTEX, WRITER] {
        let lease = end_during_a_renewal(&server, new_lock, LockGuard::into_lease).await;
        assert!(!adopter.adopt(lease.unwrap()).await.unwrap().is_lost());
    }
}

/// Makes an acquire run on each server after its connection has been closed and its claim released.
async fn acquire_late(locker: &Locker, servers: &[Server], proxies: &[Proxy]) {
    let channels = |server: &Server| server.command::<Vec<String>>(&["PUBSUB", "CHANNELS"]);
    let is_connected = || servers.iter().all(|server| channels(server).len() == 2);
    eventually("both connections to each server are open", is_connected).await;
    // A slow handshake causes an extra attempt, so the proxies may have accepted more than two.
    let earlier: Vec<_> = proxies.iter().map(Proxy::accepted).collect();
    let for_later_connections = |change: fn(&Proxy, usize)| {
        for (proxy, &first) in proxies.iter().zip(&earlier) {
            (first..proxy.accepted()).for_each(|number| change(proxy, number));
        }
    };
    let lock = MUTEX(locker).ttl(TTL);
    let calls = |command| servers.iter().map(move |server| server.calls(command));
    let on_second_runtime = async {
        // Load the scripts and open the connections.
        let cycles = async {
            while calls("del").any(|calls| calls < 3) {
                MUTEX(locker).lock().await.unwrap().unlock().await.unwrap();
            }
        };
        within(DEADLINE, "every server has run a release", cycles).await;
        for_later_connections(Proxy::hold_connection);
        let is_held_up = || proxies.iter().all(|proxy| proxy.waiting() == 1);
        tokio::select! {
            biased;
            guard = lock.lock() => panic!("the proxy should hold back the acquire: {guard:?}"),
            () = eventually("every proxy is holding back the acquire", is_held_up) => {}
        }
    };
    // Shutting down a runtime closes its connections.
    std::thread::scope(|scope| {
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        scope.spawn(|| runtime.unwrap().block_on(on_second_runtime));
    });
    let watchdog = blocking::Lock::from(lock.clone());
    for _ in 0..6 {
        // These round trips are queued behind the releases.
        watchdog.holder().unwrap();
    }
    let before: Vec<_> = calls("set").collect();
    for_later_connections(Proxy::resume_connection);
    let has_run = || calls("set").zip(&before).any(|(now, before)| now > *before);
    eventually_blocking("the delayed acquire has run on a server", has_run);
    until_released(servers, [lock.key()]).await;
}

#[tokio::test]
async fn p10_an_acquire_that_runs_after_its_connection_was_closed_is_undone() {
    let servers = [Server::start()];
    let proxies = [Proxy::in_front_of(servers[0].port)];
    let locker = lenient_locker(&proxies[0]).await;
    acquire_late(&locker, &servers, &proxies).await;
}

#[tokio::test]
async fn p10_votes_that_are_granted_after_their_connections_were_closed_are_undone() {
    let servers = Servers::start(3);
    let ports = servers.0.iter().map(|server| server.port);
    let proxies: Vec<_> = ports.map(Proxy::in_front_of).collect();
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.quorum(proxies.iter().map(Proxy::url)).await;
    acquire_late(&locker.unwrap(), &servers.0, &proxies).await;
}

/// How long the locks in the following tests stay taken.
const PAUSE: Duration = Duration::from_secs(1);

#[tokio::test]
async fn p9_a_cancelled_renewal_that_runs_late_does_not_extend_unlock_after() {
    let server = Server::start();
    let cases = [MUTEX, WRITER, TWO_KEYS].map(async |new_lock| {
        let proxy = Proxy::in_front_of(server.port);
        let locker = lenient_locker(&proxy).await;
        let lock = new_lock(&locker);
        let guard = lock.lock().await.unwrap();
        // Load the script.
        guard.renew().await.unwrap();
        proxy.hold_connection(CALLER);
        let mut renewal = Box::pin(guard.renew());
        poll_pending(&mut renewal);
        eventually("the proxy is holding back a renewal", || {
            proxy.waiting() == 1
        })
        .await;
        drop(renewal);
        // The blocking API uses the watchdog's connection.
        let guard = blocking::LockGuard::from(guard);
        let unlocking = spawn_blocking(|| guard.unlock_after(PAUSE));
        done(unlocking).await.unwrap();
        proxy.resume_connection(CALLER);
        drop(done(wait_for(&lock)).await);
    });
    join_all(cases).await;
}

#[tokio::test]
async fn p9_a_timed_out_renewal_that_runs_late_does_not_extend_unlock_after() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let often = Duration::from_millis(20);
    let lock = MUTEX(&locker).ttl(TTL).renew_every(often);
    let guard = lock.lock().await.unwrap();
    eventually("the first renewal has run", || server.calls("pexpire") > 0).await;
    proxy.hold_connection(WATCHDOG);
    eventually("the proxy is holding back a renewal", || {
        proxy.waiting() == 1
    })
    .await;
    let before = server.calls("pexpire");
    let is_renewed = || server.calls("pexpire") > before;
    eventually("the lease is renewed over another connection", is_renewed).await;
    guard.unlock_after(PAUSE).await.unwrap();
    // Wait, so that this does not depend on the extra release that follows an in-flight renewal.
    tokio::time::sleep(PAUSE / 4).await;
    proxy.resume_connection(WATCHDOG);
    drop(done(wait_for(&lock)).await);
}

/// The reply arrives when the lock should already be free. However, the release left the key in
/// place, and the renewal found it there.
#[tokio::test]
async fn p9_a_cancelled_renewal_does_not_keep_the_lock_if_the_reply_to_unlock_after_is_late() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = lenient_locker(&proxy).await;
    let lock = MUTEX(&locker).ttl(TTL);
    // Load the scripts.
    let first = MUTEX(&locker).lock().await.unwrap();
    first.renew().await.unwrap();
    first.unlock_after(PAUSE).await.unwrap();
    let guard = lock.lock().await.unwrap();
    proxy.hold_connection(CALLER);
    let mut renewal = Box::pin(guard.renew());
    poll_pending(&mut renewal);
    eventually("the proxy is holding back a renewal", || {
        proxy.waiting() == 1
    })
    .await;
    drop(renewal);

    proxy.set(Mode::Pass, Mode::Hold);
    let guard = blocking::LockGuard::from(guard);
    let unlocking = spawn_blocking(|| guard.unlock_after(PAUSE));
    let left = || server.command::<i64>(&["PTTL", lock.key()]);
    eventually("`unlock_after` has shortened the key's TTL", || {
        left() <= PAUSE.as_millis() as i64
    })
    .await;
    proxy.resume_connection(CALLER);
    tokio::time::sleep(PAUSE).await;
    proxy.pass();
    done(unlocking).await.unwrap();
    eventually("the lock key expires", || !server.exists(lock.key())).await;
}
