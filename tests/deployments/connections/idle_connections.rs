//! Idle connections that were silently dropped, for example by a NAT gateway, and slow connections
//! that must not be mistaken for them.

use std::io::{BufRead, BufReader, stdin};
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{LockGuard, Locker, blocking};
use testkit::*;
use tokio::time::sleep;

use crate::common::child::child_process;
use crate::common::short_waits::retry_case_if_unavailable;
use crate::common::waiters::*;

/// After this long, all connections count as idle, including the one that checks a new lease.
const IDLE: Duration = Duration::from_millis(1500);
/// Longer than we wait for a reply on an idle connection before opening another one.
const PAUSE: Duration = Duration::from_millis(600);
const SECOND: Duration = Duration::from_secs(1);
/// Long enough that no renewal is due during a test.
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const URL: &str = "REDLEASE_TEST_URL";

/// Acquires a mutex, and waits until the locker's connections are idle.
async fn hold_until_idle(locker: &Locker) -> LockGuard {
    let guard = locker.mutex(unique_key()).ttl(DAY).lock().await.unwrap();
    sleep(IDLE).await;
    guard
}

#[tokio::test]
#[ignore = "extended: needs a prompt machine"]
async fn p13_the_first_call_after_a_silent_drop_succeeds() {
    let server = Server::start();
    let calls = ["try_lock_for", "many", "holder", "unlock", "commit", "list"];
    let first_call = async |call: &str, query: &str| {
        let proxy = Proxy::in_front_of(server.port);
        let locker = Locker::connect(bare(proxy.url()) + query).await?;
        let guard = hold_until_idle(&locker).await;
        proxy.blackhole_connections();
        let try_for_a_second = async |lock: redlease::Lock| {
            let guard = lock.try_lock_for(SECOND).await?;
            guard
                .expect("try_lock_for should acquire the free lock")
                .unlock()
                .await
        };
        match call {
            "try_lock_for" => try_for_a_second(locker.writer(unique_key())).await,
            "many" => {
                let tries = (0..100).map(|_| try_for_a_second(locker.mutex(unique_key())));
                join_all(tries).await.into_iter().collect()
            }
            "holder" => locker.mutex(guard.key()).holder().await.map(drop),
            "unlock" => guard.unlock().await,
            "commit" => guard.commit(redis::pipe().set("data", 1).ignore()).await,
            _ => locker.list(guard.key()).await.map(drop),
        }
    };
    let cases = calls.map(|call| (call, "")).into_iter();
    let runs = cases
        .chain([("unlock", "?protocol=resp2")])
        .map(async |(call, query)| {
            retry_case_if_unavailable(async || {
                let outcome = first_call(call, query).await;
                outcome.inspect_err(|error| println!("{call}{query}: {error:?}"))
            })
            .await;
        });
    join_all(runs).await;
}

#[tokio::test]
async fn p13_the_first_blocking_call_after_a_silent_drop_succeeds() {
    let server = Server::start();
    retry_case_if_unavailable(async || {
        let proxy = Proxy::in_front_of(server.port);
        let locker = blocking::Locker::from(Locker::connect(proxy.url()).await?);
        sleep(IDLE).await;
        proxy.blackhole_connections();
        let call = move || locker.mutex(unique_key()).try_lock_for(SECOND);
        let guard = done(tokio::task::spawn_blocking(call)).await?;
        assert!(guard.is_some(), "try_lock_for should acquire the free lock");
        Ok(())
    })
    .await;
}

/// Holds a lock with the default settings until stdin is closed.
#[tokio::test]
#[ignore = "the main of a child process"]
async fn child() {
    let Ok(url) = std::env::var(URL) else {
        return;
    };
    let locker = Locker::connect(url).await.unwrap();
    let guard = hold_until_idle(&locker).await;
    println!("\nheld {}", guard.key());
    stdin().read_line(&mut String::new()).unwrap();
}

#[test]
fn p12_a_guard_that_is_dropped_at_the_end_of_main_is_released_after_a_silent_drop() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let mut child = child_process(module_path!());
    child.env(URL, proxy.url());
    child.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = child.spawn().expect("the child process should start");
    let mut said = BufReader::new(child.stdout.take().unwrap()).lines();
    let key = said.find_map(|line| Some(line.ok()?.strip_prefix("held ")?.to_owned()));
    proxy.blackhole_connections();
    assert!(child.wait().unwrap().success());
    assert!(!server.exists(&key.expect("the child should print the key that it held")));
}

#[tokio::test]
async fn p10_an_acquire_that_arrives_after_its_connection_was_replaced_is_undone() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let builder = Locker::builder().command_timeout(2 * DEADLINE);
    let locker = builder.connect(proxy.url()).await.unwrap();
    let lock = locker.mutex(unique_key()).ttl(DAY);
    sleep(IDLE).await;
    let idle = 0..proxy.accepted();
    idle.clone().for_each(|idle| proxy.hold_connection(idle));
    let guard = within(
        DEADLINE,
        "the lock is acquired over a new connection",
        lock.lock(),
    )
    .await;
    guard.unwrap().unlock().await.unwrap();
    let counter = format!("{{{}}}:fence", lock.key());
    let before = server.get(&counter);
    idle.for_each(|idle| proxy.resume_connection(idle));
    eventually("the delayed acquire runs on the server", || {
        server.get(&counter) != before
    })
    .await;
    until_released([&server], [lock.key()]).await;
}

/// A replaced connection would be closed, so its subscription would disappear from the server.
#[tokio::test]
#[ignore = "extended: long real-time wait"]
async fn p13_an_idle_connection_is_kept_if_the_server_is_slow_on_all_connections() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.connect(proxy.url()).await.unwrap();
    let subscribers = || {
        let channels: Vec<String> = server.command(&["PUBSUB", "CHANNELS"]);
        std::collections::BTreeSet::from_iter(channels)
    };
    let before = subscribers();
    let freeze = async || {
        server.freeze();
        sleep(PAUSE).await;
        server.thaw();
    };
    let slow_down = async || proxy.set(Mode::Delay(PAUSE), Mode::Pass);
    for is_frozen in [true, false] {
        sleep(IDLE).await;
        let lock = locker.mutex(unique_key());
        let delay = async {
            match is_frozen {
                true => freeze().await,
                false => slow_down().await,
            }
        };
        let ((), holder) = tokio::join!(biased; delay, lock.holder());
        holder.unwrap();
        proxy.pass();
        sleep(PAUSE).await;
        eventually("only the original connections are subscribed", || {
            subscribers() == before
        })
        .await;
    }
}

#[tokio::test]
async fn a_consistently_slow_link_opens_no_extra_connection() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.connect(proxy.url()).await.unwrap();
    let lock = locker.mutex(unique_key());
    lock.holder().await.unwrap();
    proxy.set(Mode::Delay(SECOND), Mode::Pass);
    lock.holder().await.unwrap();
    sleep(IDLE).await;
    let before = proxy.accepted();
    lock.holder().await.unwrap();
    assert_eq!(proxy.accepted(), before);
}

/// Over RESP2, a new connection opens during the pause, while the commit waits on the old one.
#[tokio::test]
async fn p13_a_commit_after_an_idle_time_outlasts_a_pause_of_writes() {
    let server = Server::start();
    if !server.can_pause_writes() {
        return;
    }
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder
        .connect(bare(server.url()) + "?protocol=resp2")
        .await;
    let locker = locker.unwrap();
    let guard = hold_until_idle(&locker).await;
    server.command::<()>(&["CLIENT", "PAUSE", "2500", "WRITE"]);
    let pipeline = redis::pipe().incr("count", 1).clone();
    let later_call = async {
        sleep(IDLE).await;
        locker.mutex(guard.key()).holder().await
    };
    let (count, holder) = tokio::join!(guard.commit::<(u64,)>(&pipeline), later_call);
    assert_eq!(count.unwrap(), (1,));
    assert!(holder.unwrap().is_some());
}
