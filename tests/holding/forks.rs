//! A forked child inherits neither a locker's background thread nor the parent's locks.
//!
//! The test binary re-executes itself, so that no other test has threads running during the fork.
//! See [`child`].

#![cfg(unix)]

use std::env;
use std::fmt::Debug;
use std::fs::{self, File};
use std::future::Future;
use std::io::Write;
use std::mem::DropGuard;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::exit;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::common::child::child_process;
use crate::common::jobs::{Job, Runner};
use crate::common::stores::{self, Backend};
use crate::common::waiters::{poll_pending, within};
use fork::{Fork, fork, waitpid_nohang};
use futures_util::FutureExt;
use redlease::{Error, Lock, LockGuard, Locker, LostReason, blocking};
use rustix::process::{Pid, Signal, kill_process};
use testkit::{DEADLINE, Server, unique_key};
use tokio::runtime::Runtime;

const CHILD: &str = "REDLEASE_TEST_FORKS";
const NAME: &str = "REDLEASE_TEST_NAME";
const TLS_URL: &str = "REDLEASE_TEST_TLS_URL";
const ROOT: &str = "REDLEASE_TEST_ROOT";
/// Long enough that no lease expires during a test.
const TTL: Duration = Duration::from_secs(600);

#[test]
fn a_forked_child_needs_its_own_locker_and_the_parent_keeps_its_locks() {
    for engine in ["server", "quorum", "cluster", "sentinel", "memory"] {
        let ended = child_process(module_path!()).env(CHILD, engine).status();
        assert!(ended.unwrap().success(), "the child for {engine} failed");
    }
}

/// A name with a stray brace needs a table that is built on first use, and a name that collides
/// with a companion key is looked up in a list of reported names. Both are shared by all lockers.
#[test]
fn a_child_forked_while_another_thread_uses_a_name_can_use_that_name() {
    for name in ["a}b", "{a}:fence"] {
        let mut child = child_process(module_path!());
        let ended = child.env(NAME, name).status();
        assert!(ended.unwrap().success(), "the child for {name} failed");
    }
}

/// `tls-webpki-roots` does not read the system's certificates.
#[cfg(all(feature = "tls", not(feature = "tls-webpki-roots")))]
#[test]
fn a_child_forked_while_the_root_certificates_are_loading_can_use_tls() {
    let authority = certificates::Authority::new();
    let Some(server) = Server::with_tls(testkit::Tls::new(&authority, authority.server())) else {
        return;
    };
    let pipe = server.folder().join("system.pem");
    let created = std::process::Command::new("mkfifo").arg(&pipe).status();
    assert!(created.unwrap().success());
    let mut child = child_process(module_path!());
    child.env("SSL_CERT_FILE", pipe).env_remove("SSL_CERT_DIR");
    child.env(TLS_URL, server.tls_url());
    child.env(ROOT, authority.root());
    assert!(child.status().unwrap().success());
}

#[test]
#[ignore = "the main function of a child process"]
fn child() {
    if let Ok(engine) = env::var(CHILD) {
        fork_with_a_locker_on(&engine);
    } else if let Ok(name) = env::var(NAME) {
        fork_while_a_name_is_in_use(&name);
    } else if let Ok(url) = env::var(TLS_URL) {
        fork_while_the_roots_are_loading(&url);
    }
}

fn fork_with_a_locker_on(engine: &str) {
    let runtime = runtime();
    let backend = runtime.block_on(async {
        match engine {
            "server" => stores::tcp().await,
            "quorum" => stores::quorum().await,
            "cluster" => stores::cluster().await,
            "sentinel" => stores::sentinel().await,
            _ => stores::memory().await,
        }
    });
    let backend = backend.expect("these backends should work on any server");
    fork_while_locks_are_held(&runtime, &backend);
    fork_during_a_campaign(&runtime, &backend);
    fork_while_jobs_are_running(&runtime, &backend);
    if engine == "server" {
        use_a_new_locker_in_a_fork(&runtime);
    }
}

fn runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap()
}

/// Runs `what` in a forked child, which then exits.
fn in_fork(what: impl FnOnce()) {
    let child = match fork().unwrap() {
        Fork::Child => exit(catch_unwind(AssertUnwindSafe(what)).is_err().into()),
        Fork::Parent(child) => child,
    };
    let until = Instant::now() + DEADLINE;
    loop {
        match waitpid_nohang(child).unwrap() {
            Some(status) => {
                return assert_eq!(status, 0, "the forked child should exit successfully");
            }
            None if Instant::now() < until => thread::sleep(Duration::from_millis(2)),
            None => {
                let pid = Pid::from_raw(child).unwrap();
                kill_process(pid, Signal::KILL).unwrap();
                panic!("the forked child did not exit within {DEADLINE:?}");
            }
        }
    }
}

fn fork_while_locks_are_held(runtime: &Runtime, backend: &Backend) {
    let locker = &backend.one;
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let several = locker.all([unique_key(), unique_key()]).ttl(TTL);
    let other = backend.other.mutex(lock.key()).ttl(TTL);
    let guard = runtime.block_on(lock.lock()).unwrap();
    let of_several = runtime.block_on(several.lock()).unwrap();
    let value = guard.value().to_owned();
    // One waits in the local queue, and the other in the store.
    let (mut here, mut there) = (Box::pin(lock.lock()), Box::pin(other.lock()));
    runtime.block_on(async {
        poll_pending(&mut here);
        poll_pending(&mut there);
    });

    let mut inherited = Some((here, there, guard, of_several));
    in_fork(|| {
        let (here, there, guard, of_several) = inherited.take().unwrap();
        drop((here, there));
        assert_guard_is_lost(&guard);
        assert_calls_are_refused(locker, &lock);
        assert_refused("release", self::runtime().block_on(guard.unlock()));
        drop(of_several);
    });

    let (here, there, guard, of_several) =
        inherited.expect("the child should only have taken its own copy");
    runtime.block_on(async {
        assert!(!guard.is_lost() && !of_several.is_lost());
        let holder = lock
            .holder()
            .await
            .unwrap()
            .expect("the parent should still hold the lock");
        assert_eq!(holder.value, value.as_bytes());
        for guard in [guard, of_several] {
            guard.unlock().await.unwrap();
        }
        tokio::join!(acquire_and_release(here), acquire_and_release(there));
    });
}

fn fork_during_a_campaign(runtime: &Runtime, backend: &Backend) {
    let lock = backend.one.mutex(unique_key()).ttl(TTL);
    let (campaign, mut watch) = (lock.campaign(), lock.watch());
    let term = runtime.block_on(campaign.elected()).unwrap();
    runtime.block_on(watch.changed()).unwrap();

    let mut inherited = Some((campaign, watch));
    in_fork(|| {
        let (campaign, mut watch) = inherited.take().unwrap();
        assert!(!campaign.is_leader() && term.has_ended() && term.ended().is_cancelled());
        self::runtime().block_on(async {
            assert_refused("changed", watch.changed().await);
            assert_refused("elected", campaign.elected().await);
            assert_refused("resign", campaign.resign().await);
            assert_refused("a new campaign", lock.campaign().elected().await);
        });
    });

    assert!(!term.has_ended());
    assert!(runtime.block_on(lock.holder()).unwrap().is_some());
}

fn fork_while_jobs_are_running(runtime: &Runtime, backend: &Backend) {
    let start = |runner| runtime.block_on(Job::start(runner, backend.one.mutex(unique_key())));
    let mut jobs = Vec::from(Runner::ALL.map(start));
    in_fork(|| {
        for job in jobs.drain(..) {
            job.assert_takes_no_step("in the child");
        }
    });
    for job in &mut jobs {
        job.assert_takes_a_step("in the parent");
    }
}

async fn acquire_and_release(waiting: impl Future<Output = Result<LockGuard, Error>>) {
    let guard = within(DEADLINE, "the parent's waiter acquires the lock", waiting)
        .await
        .unwrap();
    guard.unlock().await.unwrap();
}

fn assert_guard_is_lost(guard: &LockGuard) {
    assert!(guard.is_lost());
    assert!(guard.lost().is_cancelled());
    assert_eq!(guard.lost_reason(), Some(LostReason::Forked));
    assert_eq!(guard.remaining(), Duration::ZERO);
    let lost = guard.ensure_held().unwrap_err();
    assert!(lost.to_string().contains("forked"), "{lost}");
    let renewed = runtime().block_on(guard.renew());
    assert!(matches!(renewed, Err(Error::Lost(_))), "{renewed:?}");
}

/// Covers both the async and the blocking API.
fn assert_calls_are_refused(locker: &Locker, lock: &Lock) {
    let moment = Duration::from_millis(1);
    let lease = "redlease1.mutex.10000.invoice~3A42.1b4e28ba-2fa1-11d2-883f-0016d3cca427~3Aweb";
    runtime().block_on(async {
        assert_refused("lock", lock.lock().await);
        assert_refused("try_lock", lock.try_lock().await);
        assert_refused("try_lock_for", lock.try_lock_for(moment).await);
        assert_refused("run", lock.run(async |_| ()).await);
        assert_refused("holder", lock.holder().await);
        assert_refused("force_release", lock.force_release().await);
        assert_refused("adopt", locker.adopt(lease).await);
        assert_refused("close", locker.close(moment).await);
    });
    let locker = blocking::Locker::from(locker.clone());
    let lock = blocking::Lock::from(lock.clone());
    assert_refused("lock", lock.lock());
    assert_refused("try_lock", lock.try_lock());
    assert_refused("try_lock_for", lock.try_lock_for(moment));
    assert_refused("run_checked", lock.run_checked(|_| ()));
    assert_refused("holder", lock.holder());
    assert_refused("force_release", lock.force_release());
    assert_refused("adopt", locker.adopt(lease));
    assert_refused("close", locker.close(moment));
}

fn assert_refused<T: Debug>(call: &str, outcome: Result<T, Error>) {
    match outcome {
        Err(Error::Invalid { problem, .. }) if problem.contains("forked") => {}
        other => panic!("{call} should fail because of the fork, but returned {other:?}"),
    }
}

fn fork_while_a_name_is_in_use(name: &str) {
    let locker = Locker::in_memory();
    // Wait for the watchdog to start, because std holds a global mutex while a thread starts.
    let plain = blocking::Lock::from(locker.mutex("plain"));
    plain.holder().unwrap();
    let (has_started, should_stop) = (AtomicBool::new(false), AtomicBool::new(false));
    thread::scope(|scope| {
        let _stop = DropGuard::new((), |()| should_stop.store(true, Ordering::Relaxed));
        scope.spawn(|| {
            has_started.store(true, Ordering::Relaxed);
            while !should_stop.load(Ordering::Relaxed) {
                // The invalid TTL ends the call right after the name has been checked.
                let lock = locker.mutex(name).ttl(Duration::ZERO);
                lock.try_lock().now_or_never();
            }
        });
        while !has_started.load(Ordering::Relaxed) {
            thread::yield_now();
        }
        for _ in 0..100 {
            in_fork(|| drop(blocking::Locker::in_memory().mutex(name).lock().unwrap()));
        }
    });
}

/// The system's certificates are in a named pipe, so the parent keeps loading them until we close
/// it.
fn fork_while_the_roots_are_loading(url: &str) {
    let (system, root) = (env::var("SSL_CERT_FILE").unwrap(), env::var(ROOT).unwrap());
    let lock_and_unlock = || {
        let locker = blocking::Locker::builder().connect_lazily(url).unwrap();
        let guard = locker.mutex(unique_key()).lock().unwrap();
        guard.unlock().unwrap();
    };
    thread::scope(|scope| {
        scope.spawn(lock_and_unlock);
        // This blocks until the locker has opened the other end.
        let mut pipe = File::options().write(true).open(&system).unwrap();
        fs::remove_file(&system).unwrap();
        fs::write(&system, &root).unwrap();
        in_fork(lock_and_unlock);
        pipe.write_all(root.as_bytes()).unwrap();
    });
}

fn use_a_new_locker_in_a_fork(runtime: &Runtime) {
    let server = Server::start();
    let locker = runtime.block_on(Locker::connect(server.url())).unwrap();
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let guard = runtime.block_on(lock.lock()).unwrap();
    in_fork(|| {
        let own = blocking::Locker::connect(server.url()).unwrap();
        assert!(own.mutex(lock.key()).try_lock().unwrap().is_none());
        let guard = own.mutex(unique_key()).lock().unwrap();
        assert!(!guard.is_lost());
        guard.unlock().unwrap();
    });
    assert!(!guard.is_lost());
}
