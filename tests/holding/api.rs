//! Tests for what the public API guarantees apart from the behavior of the locks themselves.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs;
use std::hash::Hash;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::Path;
use std::time::Duration;

use redlease::{Error, Holds, Locker, LostReason, blocking};
use testkit::*;

use crate::common::waiters::*;

/// Durations that overflow any clock, and some that only just fit.
const HUGE_DURATIONS: [Duration; 5] = [
    Duration::MAX,
    Duration::from_secs(u64::MAX),
    Duration::from_secs(i64::MAX as u64),
    Duration::from_secs(i64::MAX as u64 / 2),
    Duration::from_secs(1000 * 365 * 24 * 60 * 60),
];

/// Returns durations that end just before the clock overflows.
fn durations_near_clock_overflow() -> impl Iterator<Item = Duration> {
    let age = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).tv_sec;
    let left = Duration::from_secs(i64::MAX as u64 - age as u64);
    (0..3).map(move |less| left - Duration::from_millis(400) * less)
}

#[tokio::test]
async fn a_limit_too_long_for_the_clock_still_waits_for_the_lock() {
    let server = Server::start();
    for locker in [connect(&server).await, Locker::in_memory()] {
        for limit in HUGE_DURATIONS
            .into_iter()
            .chain(durations_near_clock_overflow())
        {
            let lock = locker.mutex(unique_key());
            let guard = lock
                .try_lock_for(limit)
                .await
                .unwrap()
                .expect("the lock should be free");
            let waiter = lock.clone();
            let waiter = tokio::spawn(async move { waiter.try_lock_for(limit).await });
            tokio::task::yield_now().await;
            drop(guard);
            let next = done(waiter).await.unwrap();
            assert!(next.is_some(), "{limit:?}");
        }
    }
}

#[test]
fn a_limit_too_long_for_the_clock_still_waits_in_the_blocking_api() {
    let locker = blocking::Locker::in_memory();
    for limit in HUGE_DURATIONS
        .into_iter()
        .chain(durations_near_clock_overflow())
    {
        let lock = locker.mutex(unique_key());
        let guard = lock
            .try_lock_for(limit)
            .unwrap()
            .expect("the lock should be free");
        let waiter = lock.clone();
        let waiter = std::thread::spawn(move || waiter.try_lock_for(limit));
        drop(guard);
        assert!(waiter.join().unwrap().unwrap().is_some(), "{limit:?}");
    }
    for limit in HUGE_DURATIONS
        .into_iter()
        .chain(durations_near_clock_overflow())
    {
        locker.close(limit).unwrap();
    }
}

#[tokio::test]
async fn close_with_the_maximum_timeout_does_not_time_out() {
    let server = Server::start();
    let locker = connect(&server).await;
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    let key = guard.key().to_owned();
    server.freeze();
    tokio::time::pause();
    // Time is paused, so a year elapses as soon as the runtime is idle.
    let year = tokio::time::sleep(Duration::from_secs(365 * 24 * 60 * 60));
    let closing = async {
        tokio::select! {
            biased;
            closed = locker.close(Duration::MAX) => Some(closed),
            () = year => None,
        }
    };
    let closed = closing.await;
    assert!(closed.is_none(), "{closed:?}");
    server.thaw();
    tokio::time::resume();
    within(DEADLINE, "`close` returns", locker.close(Duration::MAX))
        .await
        .unwrap();
    assert!(!server.exists(&key));
}

#[tokio::test]
async fn cancelling_a_lost_token_does_not_affect_other_tokens_or_the_guard() {
    let locker = Locker::in_memory();
    let lock = locker.mutex(unique_key());
    let guard = lock.lock().await.unwrap();
    let before = guard.lost();
    guard.lost().cancel();
    let after = guard.lost();
    assert!(!before.is_cancelled() && !after.is_cancelled());
    assert!(!guard.is_lost());
    guard.run_until_lost(async {}).await.unwrap();
    assert!(lock.force_release().await.unwrap());
    within(
        DEADLINE,
        "a lost token created before the `cancel` call fires",
        before.cancelled(),
    )
    .await;
    within(
        DEADLINE,
        "a lost token created after the `cancel` call fires",
        after.cancelled(),
    )
    .await;
}

#[test]
fn public_types_implement_the_expected_traits() {
    fn assert_auto_traits<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe + 'static>() {}
    fn assert_value_traits<T: Clone + Debug + Eq + Hash>() {}
    fn assert_error_traits<T: std::error::Error + Clone + Into<redlease::Error>>() {}
    assert_auto_traits::<redlease::Builder>();
    assert_auto_traits::<redlease::InMemory>();
    assert_auto_traits::<redlease::Locker>();
    assert_auto_traits::<redlease::Lock>();
    assert_auto_traits::<redlease::LockGuard>();
    assert_auto_traits::<blocking::Builder>();
    assert_auto_traits::<blocking::Locker>();
    assert_auto_traits::<blocking::Lock>();
    assert_auto_traits::<blocking::LockGuard>();
    assert_auto_traits::<redlease::Watch>();
    assert_auto_traits::<redlease::Campaign>();
    assert_auto_traits::<redlease::Term>();
    assert_auto_traits::<blocking::Watch>();
    assert_auto_traits::<blocking::Campaign>();
    assert_auto_traits::<blocking::Term>();
    assert_auto_traits::<redlease::CancellationToken>();
    assert_auto_traits::<redlease::Credentials>();
    assert_auto_traits::<redlease::Cause>();
    assert_auto_traits::<redlease::Error>();
    assert_auto_traits::<redlease::Holders>();
    assert_auto_traits::<redlease::Lost>();
    assert_error_traits::<redlease::Error>();
    assert_error_traits::<redlease::Lost>();
    assert_value_traits::<redlease::Holder>();
    assert_value_traits::<redlease::Holders>();
    assert_value_traits::<redlease::Holds>();
    assert_value_traits::<redlease::LostReason>();
}

#[test]
fn futures_are_send() {
    fn assert_send<T: Send + 'static>(_: T) {}
    let builder = Locker::builder;
    assert_send(builder().connect("redis://127.0.0.1:1/"));
    assert_send(builder().quorum(vec!["redis://127.0.0.1:1/".to_owned()]));
    let locker = Locker::in_memory();
    let lock = locker.mutex(unique_key());
    assert_send({
        let (lock, adopter) = (lock.clone(), locker.clone());
        async move {
            let guard = lock.lock().await?;
            guard.run_until_lost(async {}).await?;
            guard.renew().await?;
            guard.commit::<()>(&redis::pipe()).await?;
            guard.downgrade().await?;
            guard.unlock().await?;
            lock.lock().await?.unlock_after(Duration::ZERO).await?;
            let lease = lock.lock().await?.into_lease().await?;
            drop(adopter.adopt(lease).await?);
            lock.try_lock().await?;
            lock.try_lock_for(Duration::ZERO).await?;
            lock.holder().await?;
            lock.holders().await?;
            lock.watch().changed().await?;
            lock.campaign().elected().await?;
            lock.campaign().resign().await?;
            lock.force_release().await
        }
    });
    assert_send(async move { locker.close(Duration::ZERO).await });
}

/// Boxing one of these would break programs that rely on it.
#[test]
fn the_futures_that_only_wait_are_sync() {
    fn assert_sync<T: Sync>(_: T) {}
    let locker = Locker::in_memory();
    let lock = locker.mutex(unique_key());
    assert_sync(lock.watch().changed());
    assert_sync(lock.campaign().elected());
    assert_sync(locker.close(Duration::ZERO));
}

#[tokio::test]
async fn one_locker_serves_both_apis() {
    let server = Server::start();
    let locker = connect(&server).await;
    let twin = blocking::Locker::from(locker.clone());
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let blocking_lock = blocking::Lock::from(lock.clone());
    assert_eq!(blocking_lock.key(), lock.key());

    let guard = blocking_lock.lock().unwrap();
    assert!(lock.try_lock().await.unwrap().is_none());
    let guard = redlease::LockGuard::from(guard);
    let pttl: u64 = server.command(&["PTTL", lock.key()]);
    assert!(
        pttl > 20_000,
        "the blocking lock should keep the async lock's TTL, but PTTL is {pttl}"
    );
    guard.renew().await.unwrap();
    let lost = guard.lost();
    guard.unlock().await.unwrap();
    assert!(!server.exists(lock.key()));

    let guard = blocking::LockGuard::from(lock.lock().await.unwrap());
    assert!(twin.mutex(lock.key()).try_lock().unwrap().is_none());
    guard.renew().unwrap();
    guard.unlock().unwrap();
    assert!(!server.exists(lock.key()));
    assert!(
        !lost.is_cancelled(),
        "converting and unlocking a guard must not cancel its lost token"
    );

    let held = redlease::Lock::from(blocking_lock).lock().await.unwrap();
    twin.close(DEADLINE).unwrap();
    assert_eq!(held.lost_reason(), Some(LostReason::Closed));
    let back = Locker::from(twin);
    let closed = back.mutex(unique_key()).try_lock().await;
    assert!(matches!(closed, Err(Error::Closed { .. })), "{closed:?}");
}

/// Returns the public methods in these modules, each as `Type::name`.
fn public_methods(modules: &[&str]) -> BTreeSet<String> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    for module in modules {
        let file = source.join(module).with_extension("rs");
        files.extend(file.exists().then_some(file));
        let parts = fs::read_dir(source.join(module)).into_iter().flatten();
        files.extend(parts.map(|part| part.unwrap().path()));
    }
    let mut names = BTreeSet::new();
    files.retain(|file| !file.ends_with("tests"));
    for file in files {
        let text = fs::read_to_string(file).unwrap();
        let mut type_name = "";
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("impl ") {
                type_name = rest.trim_end_matches(" {");
            }
            let rest = line.strip_prefix("    pub ").unwrap_or_default();
            let rest = rest.strip_prefix("async ").unwrap_or(rest);
            if let Some(rest) = rest.strip_prefix("fn ") {
                let end = rest.find(['(', '<']).unwrap();
                names.insert(format!("{type_name}::{}", &rest[..end]));
            }
        }
    }
    names
}

#[test]
fn each_async_method_has_a_blocking_counterpart() {
    let blocking = public_methods(&["blocking"]);
    let not_blocking = public_methods(&["guard", "lock", "locker"]);
    assert_eq!(
        Vec::from_iter(not_blocking.difference(&blocking)),
        [
            // A blocking locker is converted from the first one's result, and to the second one's argument.
            "InMemory::locker",
            "InMemory::set_available_for",
            // A closure cannot be interrupted.
            "Lock::run",
            "LockGuard::run_until_lost",
            "Term::run_until_ended",
        ],
        "only these methods should lack a blocking counterpart"
    );
    assert_eq!(
        Vec::from_iter(blocking.difference(&not_blocking)),
        // `run_checked` takes the place of `run`. For the others, async code can use a timeout.
        [
            "Campaign::elected_within",
            "Lock::run_checked",
            "Term::ends_within",
            "Watch::changed_within",
        ],
        "only these methods should lack an async counterpart"
    );
    assert!(
        blocking.len() > 80,
        "expected to find more than 80 methods in the source: {blocking:?}"
    );
}

#[tokio::test]
async fn shared_locks_are_the_same_in_both_apis() {
    let server = Server::start();
    for locker in [connect(&server).await, Locker::in_memory()] {
        let twin = blocking::Locker::from(locker.clone());
        let key = unique_key();
        let (reader, writer) = (locker.reader(&key), locker.writer(&key));
        let (reader_twin, writer_twin) = (twin.reader(&key), twin.writer(&key));

        let readers = [
            reader
                .try_lock()
                .await
                .unwrap()
                .expect("the first reader should get the free lock"),
            reader_twin
                .try_lock()
                .unwrap()
                .expect("a blocking reader should share the lock with an async reader")
                .into(),
        ];
        assert!(writer.try_lock().await.unwrap().is_none());
        assert!(writer_twin.try_lock().unwrap().is_none());
        let holders = reader.holders().await.unwrap();
        assert_eq!(holders.holders.len(), readers.len());
        assert!(holders.holders.iter().all(|one| one.holds == Holds::Reader));
        for guard in readers {
            guard.unlock().await.unwrap();
        }
        let guard = writer_twin
            .try_lock()
            .unwrap()
            .expect("the writer should get the lock once the readers are gone");
        assert!(reader.try_lock().await.unwrap().is_none());
        let holders = reader_twin.holders().unwrap().holders;
        assert_eq!(holders[0].holds, Holds::Writer);
        assert_eq!(holders[0].value, guard.value().as_bytes());
        guard.downgrade().unwrap();
        let holders = reader.holders().await.unwrap().holders;
        assert_eq!(holders[0].holds, Holds::Reader);
        let other_reader = reader
            .try_lock()
            .await
            .unwrap()
            .expect("a reader should get the lock after the writer is downgraded");
        redlease::LockGuard::from(guard).unlock().await.unwrap();
        let not_a_writer = other_reader.downgrade().await.unwrap_err().to_string();
        assert!(not_a_writer.contains("of a writer"), "{not_a_writer}");

        let key = unique_key();
        let three = locker.permits(&key, 3, 4).try_lock().await.unwrap();
        let one = twin.permit(&key, 4).try_lock().unwrap();
        assert!(three.is_some() && one.is_some());
        assert!(twin.permits(&key, 1, 4).try_lock().unwrap().is_none());
        assert!(locker.permit(&key, 4).try_lock().await.unwrap().is_none());
        let holders = locker.permit(&key, 4).holders().await.unwrap().holders;
        let mut counts: Vec<_> = holders.iter().map(|holder| holder.holds).collect();
        counts.sort_by_key(|holds| format!("{holds:?}"));
        assert_eq!(counts, [Holds::Permits(1), Holds::Permits(3)]);
        drop((three, one));
    }
}

#[tokio::test]
async fn builder_defaults_apply_unless_a_lock_overrides_them() {
    let server = Server::start();
    let second = Duration::from_secs(1);
    let builder = Locker::builder()
        .ttl(50 * second)
        .renew_every(20 * second)
        .max_hold(70 * second)
        .handover_for(30 * second / 1000)
        .outage_limit(3 * second)
        .wait_limit(40 * second)
        .hold_at_least(second / 2);
    let twin = blocking::Builder::from(builder.clone());
    let asynchronous = builder.connect(server.url()).await.unwrap();
    let url = server.url();
    let twin = tokio::task::spawn_blocking(move || twin.connect(url).unwrap());
    for locker in [asynchronous, twin.await.unwrap().into()] {
        let lock = locker.mutex(unique_key());
        let shown = format!("{lock:?}");
        for option in [
            "ttl: 50s",
            "renew_every: 20s",
            "max_hold: 70s",
            "handover_for: 30ms",
            "outage_limit: 3s",
            "wait_limit: 40s",
            "hold_at_least: 500ms",
        ] {
            assert!(shown.contains(option), "{option}: {shown}");
        }
        let guard = lock.lock().await.unwrap();
        let pttl: u64 = server.command(&["PTTL", lock.key()]);
        assert!(pttl > 30_000 && pttl <= 50_000, "{pttl}");
        assert!(guard.remaining() > 30 * second);
        drop(guard);
        let own = locker.mutex(unique_key()).ttl(25 * second);
        let guard = own.lock().await.unwrap();
        let pttl: u64 = server.command(&["PTTL", own.key()]);
        assert!(
            pttl > 10_000 && pttl <= 25_000,
            "the lock's own TTL should override the builder's, but PTTL is {pttl}"
        );
        drop(guard);
        let bad = locker.mutex(unique_key()).ttl(second).lock().await;
        let text = bad.unwrap_err().to_string();
        assert!(text.contains("renew_every must be less than"), "{text}");
    }
}

#[tokio::test]
async fn max_hold_and_auto_renew_on_the_builder_apply_to_guards() {
    let short = Duration::from_millis(60);
    let locker = Locker::builder().max_hold(short).in_memory().unwrap();
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    within(
        DEADLINE,
        "the lost token fires after `max_hold`",
        guard.lost().cancelled(),
    )
    .await;
    assert_eq!(guard.lost_reason(), Some(LostReason::MaxHold));
    let locker = Locker::builder().ttl(short).auto_renew(false).in_memory();
    let guard = locker.unwrap().mutex(unique_key()).lock().await.unwrap();
    within(
        DEADLINE,
        "the lost token fires when the unrenewed lease expires",
        guard.lost().cancelled(),
    )
    .await;
    assert_eq!(guard.lost_reason(), Some(LostReason::Expired));
}

#[test]
fn invalid_defaults_are_rejected_when_the_locker_is_created() {
    let builder = Locker::builder;
    let second = Duration::from_secs(1);
    let bad = [
        ("ttl must be at least 10ms", builder().ttl(second / 1000)),
        (
            "ttl must be at most 100 years",
            builder().ttl(Duration::MAX),
        ),
        (
            "renew_every must be less than",
            builder().renew_every(10 * second),
        ),
        (
            "max_hold must not be zero",
            builder().max_hold(Duration::ZERO),
        ),
        (
            "handover_for must be at most",
            builder().handover_for(Duration::MAX),
        ),
        (
            "outage_limit must be at most",
            builder().outage_limit(Duration::MAX),
        ),
        (
            "hold_at_least must be at most",
            builder().hold_at_least(Duration::MAX),
        ),
    ];
    for (problem, builder) in bad {
        let twin = blocking::Builder::from(builder.clone());
        for made in [builder.in_memory(), twin.in_memory().map(Locker::from)] {
            let Err(error @ Error::Invalid { .. }) = made else {
                panic!("{problem}: {made:?}");
            };
            let text = error.to_string();
            assert!(text.starts_with(&format!("locker: {problem}")), "{text}");
        }
    }
}

#[tokio::test]
async fn debug_output_shows_useful_fields_and_no_password() {
    let server = Server::with(&["--requirepass", "secret"]);
    let url = format!("redis://:secret@127.0.0.1:{}/", server.port);
    let builder = Locker::builder().owner("billing").prefix("locks:");
    let settings = format!("{builder:?}");
    for part in ["billing", "locks:", "command_timeout: 1s", "ttl: 10s"] {
        assert!(settings.contains(part), "{part}: {settings}");
    }
    let locker = builder.connect(&url).await.unwrap();
    let address = format!("127.0.0.1:{}", server.port);
    let shown = format!("{locker:?}");
    let expected =
        format!("Locker {{ server: {address:?}, owner: \"billing\", prefix: \"locks:\", .. }}");
    assert_eq!(shown, expected);
    let lock = locker.mutex("k").ttl(Duration::from_secs(9));
    assert_eq!(
        format!("{lock:?}"),
        "Lock { key: \"locks:k\", ttl: 9s, renew_every: 3s, handover_for: 10ms, \
         outage_limit: 10s, kind: Mutex }"
    );
    let guard = lock.lock().await.unwrap();
    let shown = format!("{guard:?}");
    let token = format!("fencing_token: {}", guard.fencing_token());
    for part in [
        "LockGuard { key: \"locks:k\"",
        &token,
        "remaining: ",
        "lost: None",
    ] {
        assert!(shown.contains(part), "{part}: {shown}");
    }
    assert!(lock.force_release().await.unwrap());
    within(
        DEADLINE,
        "the lost token fires after `force_release`",
        guard.lost().cancelled(),
    )
    .await;
    let shown = format!("{:?}", blocking::LockGuard::from(guard));
    let lost = "remaining: 0ns, lost: Some(Removed)";
    assert!(
        shown.starts_with("LockGuard {") && shown.contains(lost),
        "{shown}"
    );

    let wrong = Locker::connect(url.replace("secret", "wr0ng")).await;
    let broken = Locker::connect(url.replace("redis://", "redis//")).await;
    for error in [wrong.unwrap_err(), broken.unwrap_err()] {
        let shown = format!("{error:?} {error}");
        assert!(
            !shown.contains("secret") && !shown.contains("wr0ng"),
            "{shown}"
        );
    }
    let lazily = Locker::builder().connect_lazily(&url).unwrap();
    assert!(!format!("{lazily:?}").contains("secret"));
}

#[test]
fn connect_client_accepts_a_client_from_the_reexported_redis_crate() {
    let server = Server::start();
    let client = redlease::redis::Client::open(server.url()).unwrap();
    let locker = blocking::Locker::builder().connect_client(client).unwrap();
    let guard = locker.mutex(unique_key()).lock().unwrap();
    assert!(server.exists(guard.key()));
}

#[tokio::test]
async fn error_messages_name_the_key_and_the_problem() {
    let server = Server::start();
    let locker = connect(&server).await;
    let key = unique_key();
    let lock = locker.mutex(&key);
    server.command::<i64>(&["LPUSH", &key, "x"]);
    let refused = lock.lock().await.unwrap_err();
    server.command::<i64>(&["DEL", &key]);
    let invalid = lock.clone().ttl(Duration::ZERO).lock().await.unwrap_err();
    let too_many = locker.permits(&key, 9, 8).lock().await.unwrap_err();
    let guard = lock.lock().await.unwrap();
    assert!(lock.force_release().await.unwrap());
    within(
        DEADLINE,
        "the lost token fires after `force_release`",
        guard.lost().cancelled(),
    )
    .await;
    let lost = Error::from(guard.ensure_held().unwrap_err());
    server.freeze();
    let unavailable = lock
        .clone()
        .outage_limit(Duration::ZERO)
        .lock()
        .await
        .unwrap_err();
    server.thaw();
    locker.close(DEADLINE).await.unwrap();
    let closed = lock.lock().await.unwrap_err();
    let address = format!("127.0.0.1:{}", server.port);
    let texts = [
        (
            refused,
            format!("redis at {address} refuses the request: a key is in use for something else"),
        ),
        (invalid, "ttl must be at least 10ms".to_owned()),
        (too_many, "9 permits exceed the limit of 8".to_owned()),
        (
            lost,
            "the lease was lost: the key was removed from redis".to_owned(),
        ),
        (unavailable, format!("redis at {address} is unavailable")),
        (closed, "the locker is closed".to_owned()),
    ];
    for (error, text) in texts {
        assert_eq!(error.to_string(), format!("lock {key:?}: {text}"));
        assert_eq!(error.key(), Some(key.as_str()));
    }
}
