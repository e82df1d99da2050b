//! No key is left behind, no matter where a guard is released or dropped.

use std::assert_matches;
use std::cell::RefCell;
use std::io::Read;
use std::process::Stdio;
use std::time::{Duration, Instant};

use redlease::{Error, LockGuard, Locker, LostReason, blocking};
use testkit::{
    DEADLINE, Proxy, Server, eventually, panic_on_purpose, unique_key, until_released,
    until_released_blocking,
};
use tokio::time::timeout;

use crate::common::child::child_process;
use crate::common::waiters::connect;

/// Long enough that no key expires during a test.
const TTL: Duration = Duration::from_secs(600);

async fn held(locker: &Locker) -> LockGuard {
    locker.mutex(unique_key()).ttl(TTL).lock().await.unwrap()
}

#[tokio::test]
async fn p9_a_released_lock_is_free_immediately() {
    let server = Server::start();
    let (one, other) = (connect(&server).await, connect(&server).await);
    let guard = held(&one).await;
    let lock = other.mutex(guard.key()).ttl(TTL);
    assert!(lock.try_lock().await.unwrap().is_none());
    guard.unlock().await.unwrap();
    assert!(lock.try_lock().await.unwrap().is_some());
}

#[tokio::test]
async fn p9_a_waiter_gets_a_dropped_guards_lock() {
    let server = Server::start();
    let (one, other) = (connect(&server).await, connect(&server).await);
    let guard = held(&one).await;
    let lock = other.mutex(guard.key()).ttl(TTL);
    let waiter = tokio::spawn(async move { lock.lock().await });
    drop(guard);
    let granted = timeout(DEADLINE, waiter).await.unwrap().unwrap();
    assert!(granted.is_ok());
}

#[tokio::test]
async fn unlocking_after_a_loss_is_an_error_that_names_the_key_and_the_reason() {
    let server = Server::start();
    let locker = connect(&server).await;
    for others in [0, 2] {
        for (command, reason) in [("DEL", LostReason::Removed), ("SET", LostReason::Stolen)] {
            let keys: Vec<String> = (0..=others).map(|_| unique_key()).collect();
            let guard = locker.all(&keys).ttl(TTL).lock().await.unwrap();
            let key = &keys[others];
            match command {
                "DEL" => server.command::<()>(&[command, key]),
                _ => server.command::<()>(&[command, key, "thief"]),
            }
            // Nothing has checked the guard since the key changed.
            let Err(Error::Lost(lost)) = guard.unlock().await else {
                panic!(
                    "`unlock` should fail with `Error::Lost` after {command} on one of {keys:?}"
                );
            };
            assert_eq!(lost.reason(), reason);
            assert!(keys.iter().any(|key| key == lost.key()));
            let left = (command == "SET").then_some("thief");
            assert_eq!(
                server.get(key).as_deref(),
                left,
                "P6: `unlock` must leave a stolen or deleted key as it is"
            );
        }
    }
}

#[tokio::test]
async fn an_unanswered_release_fails_and_continues_in_the_background() {
    let server = Server::start();
    let builder = Locker::builder().command_timeout(Duration::from_millis(500));
    let locker = builder.connect(server.url()).await.unwrap();
    let guard = held(&locker).await;
    let key = guard.key().to_owned();
    server.freeze();
    let release = timeout(DEADLINE, guard.unlock())
        .await
        .expect("`unlock` should not hang on a frozen server");
    assert_matches!(release, Err(redlease::Error::Unavailable { .. }));
    server.thaw();
    until_released([&server], [&key]).await;
}

#[tokio::test]
async fn a_cancelled_release_continues_in_the_background() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = Locker::connect(proxy.url()).await.unwrap();
    let guard = held(&locker).await;
    let key = guard.key().to_owned();
    proxy.hold();
    let cut_short = timeout(Duration::from_millis(20), guard.unlock()).await;
    assert!(cut_short.is_err());
    proxy.pass();
    until_released([&server], [&key]).await;
}

#[tokio::test]
async fn p12_a_guard_dropped_in_a_task_frees_the_key() {
    let server = Server::start();
    let locker = connect(&server).await;
    let guard = held(&locker).await;
    let key = guard.key().to_owned();
    tokio::spawn(async move { drop(guard) }).await.unwrap();
    until_released([&server], [&key]).await;
}

#[tokio::test]
async fn p12_drop_does_not_wait_for_redis() {
    let server = Server::start();
    let builder = Locker::builder().flush_timeout(4 * DEADLINE);
    let locker = builder.connect(server.url()).await.unwrap();
    let guard = held(&locker).await;
    let key = guard.key().to_owned();
    server.freeze();
    let began = Instant::now();
    drop(guard);
    assert!(
        began.elapsed() < DEADLINE,
        "dropping a guard must not wait for the frozen server"
    );
    server.thaw();
    until_released([&server], [&key]).await;
}

#[test]
fn p12_a_guard_dropped_on_a_plain_thread_and_after_the_runtime_frees_the_key() {
    let server = Server::start();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let locker = runtime.block_on(connect(&server));
    let on_thread = runtime.block_on(held(&locker));
    let key = on_thread.key().to_owned();
    std::thread::spawn(move || drop(on_thread)).join().unwrap();
    until_released_blocking([&server], [&key]);

    let after = runtime.block_on(held(&locker));
    let key = after.key().to_owned();
    drop(runtime);
    drop(after);
    until_released_blocking([&server], [&key]);
}

#[test]
fn p12_a_guard_dropped_by_runtime_shutdown_frees_the_key() {
    let server = Server::start();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let locker = runtime.block_on(connect(&server));
    let guard = runtime.block_on(held(&locker));
    let key = guard.key().to_owned();
    runtime.spawn(async move {
        let _guard = guard;
        std::future::pending::<()>().await;
    });
    drop(runtime);
    until_released_blocking([&server], [&key]);
}

#[test]
fn p12_a_guard_dropped_while_unwinding_frees_the_key() {
    let server = Server::start();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let locker = runtime.block_on(connect(&server));
    let guard = runtime.block_on(held(&locker));
    let key = guard.key().to_owned();
    let panicked = std::thread::spawn(move || {
        let _guard = guard;
        panic_on_purpose();
    });
    assert!(panicked.join().is_err());
    until_released_blocking([&server], [&key]);

    let guard = runtime.block_on(held(&locker));
    let key = guard.key().to_owned();
    let panicked = runtime.spawn(async move {
        let _guard = guard;
        panic_on_purpose();
    });
    assert!(runtime.block_on(panicked).is_err());
    until_released_blocking([&server], [&key]);
}

#[test]
fn p12_a_guard_dropped_by_a_thread_local_destructor_frees_the_key() {
    thread_local!(static GUARD: RefCell<Option<LockGuard>> = const { RefCell::new(None) });
    let server = Server::start();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let locker = runtime.block_on(connect(&server));
    let guard = runtime.block_on(held(&locker));
    let key = guard.key().to_owned();
    let thread = std::thread::spawn(move || GUARD.set(Some(guard)));
    thread.join().unwrap();
    until_released_blocking([&server], [&key]);
}

#[test]
fn p12_the_last_handle_waits_for_the_release_up_to_the_flush_timeout() {
    let server = Server::start();
    let locker = blocking::Locker::connect(server.url()).unwrap();
    let guard = locker.mutex(unique_key()).ttl(TTL).lock().unwrap();
    let key = guard.key().to_owned();
    drop(locker);
    drop(guard);
    assert!(
        !server.exists(&key),
        "dropping the last handle must wait until the key is deleted"
    );

    // This is longer than the default, so that the test fails if the setting is ignored.
    let flush_timeout = Duration::from_secs(2);
    let builder = blocking::Locker::builder().flush_timeout(flush_timeout);
    let locker = builder.connect(server.url()).unwrap();
    let guard = locker.mutex(unique_key()).ttl(TTL).lock().unwrap();
    server.freeze();
    let began = Instant::now();
    drop(locker);
    drop(guard);
    let waited = began.elapsed();
    assert!(
        (flush_timeout..2 * flush_timeout).contains(&waited),
        "the drop should wait for the flush timeout, but took {waited:?}"
    );
    server.thaw();
}

#[tokio::test]
async fn close_fails_waiters_releases_guards_and_waits_for_the_releases() {
    let server = Server::start();
    let locker = connect(&server).await;
    let guard = held(&locker).await;
    let behind = locker.mutex(guard.key()).ttl(TTL);
    let behind = tokio::spawn(async move { behind.lock().await });
    let foreign = unique_key();
    server.command::<()>(&["SET", &foreign, "theirs"]);
    let polling = locker.mutex(&foreign).ttl(TTL);
    let polling = tokio::spawn(async move { polling.lock().await });
    tokio::task::yield_now().await;

    locker
        .close(DEADLINE)
        .await
        .expect("`close` should confirm every release");
    assert!(!server.exists(guard.key()));
    assert!(guard.is_lost() && guard.lost().is_cancelled());
    let reason = guard.lost_reason();
    assert!(matches!(reason, Some(redlease::LostReason::Closed)));
    for waiter in [behind, polling] {
        let end = timeout(DEADLINE, waiter).await.unwrap().unwrap();
        assert_matches!(end, Err(redlease::Error::Closed { .. }));
    }
    let late = locker.mutex(unique_key()).lock().await;
    assert!(matches!(late, Err(redlease::Error::Closed { .. })));
    locker
        .close(DEADLINE)
        .await
        .expect("a second `close` should succeed too");
}

#[tokio::test]
async fn close_takes_waiters_off_the_queue_in_redis() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    server.command::<()>(&["SET", &key, "theirs"]);
    let waiting = locker.mutex(&key).ttl(TTL);
    let waiter = tokio::spawn(async move { waiting.lock().await });
    let queue = format!("{{{key}}}:lock-queue");
    eventually("the waiter is queued in Redis", || server.exists(&queue)).await;
    locker
        .close(DEADLINE)
        .await
        .expect("`close` should confirm every release");
    assert!(
        !server.exists(&queue),
        "`close` must remove the waiter from the queue in Redis"
    );
    let end = timeout(DEADLINE, waiter).await.unwrap().unwrap();
    assert!(matches!(end, Err(redlease::Error::Closed { .. })));
}

/// The environment variables that give the child its server and its scenario.
const URL: &str = "REDLEASE_TEST_URL";
const SCENARIO: &str = "REDLEASE_TEST_PART";

/// Runs [`child`] in a separate process. Returns its output, and whether it exited successfully.
fn run_child(server: &Server, scenario: &str) -> (String, bool) {
    let mut child = child_process(module_path!())
        .env(URL, server.url())
        .env(SCENARIO, scenario)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut output = String::new();
    let mut stdout = child.stdout.take().unwrap();
    stdout.read_to_string(&mut output).unwrap();
    (output, child.wait().unwrap().success())
}

#[test]
#[ignore = "the main of a child process"]
fn child() {
    let (Ok(url), Ok(scenario)) = (std::env::var(URL), std::env::var(SCENARIO)) else {
        return;
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let acquire = async {
        let locker = Locker::connect(&url).await.unwrap();
        let guard = locker.mutex("child").ttl(TTL).lock().await.unwrap();
        println!("held");
        guard
    };
    match scenario.as_str() {
        "async" => runtime.block_on(async {
            let _guard = acquire.await;
        }),
        "after the runtime" => {
            let _guard = runtime.block_on(acquire);
            drop(runtime);
        }
        "task" => runtime.block_on(async {
            let guard = acquire.await;
            tokio::spawn(async move {
                let _guard = guard;
                std::future::pending::<()>().await;
            });
        }),
        "one thread" => tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(async {
                let _guard = acquire.await;
            }),
        "blocking" => {
            let locker = blocking::Locker::connect(&url).unwrap();
            let _guard = locker.mutex("child").ttl(TTL).lock().unwrap();
            println!("held");
        }
        "crash" => {
            let locker = blocking::Locker::connect(&url).unwrap();
            let lock = locker.mutex("child").ttl(Duration::from_millis(500));
            let _guard = lock.lock().unwrap();
            println!("held");
            std::process::abort();
        }
        other => panic!("{other}"),
    }
}

#[test]
fn p12_a_guard_dropped_at_the_end_of_main_frees_the_key() {
    let server = Server::start();
    for scenario in [
        "async",
        "after the runtime",
        "task",
        "one thread",
        "blocking",
    ] {
        let (output, succeeded) = run_child(&server, scenario);
        assert!(output.contains("held"), "{scenario}: {output}");
        assert!(succeeded, "{scenario}: {output}");
        assert!(!server.exists("child"), "{scenario}");
    }
}

#[test]
fn p9_a_crashed_holders_lock_is_free_after_its_ttl() {
    let server = Server::start();
    let (output, succeeded) = run_child(&server, "crash");
    assert!(output.contains("held") && !succeeded, "{output}");
    let locker = blocking::Locker::connect(server.url()).unwrap();
    let granted = locker.mutex("child").try_lock_for(DEADLINE).unwrap();
    assert!(granted.is_some());
}
