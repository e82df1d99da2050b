//! A shared lock has one holder with a long lease and another that has crashed. Once the long lease
//! is released, the keys must not linger until it would have expired.

use std::time::Duration;

use redlease::{Lock, Locker};
use testkit::*;

use crate::common::waiters::*;

const MONTH: Duration = Duration::from_secs(30 * 24 * 60 * 60);
const HOUR: Duration = Duration::from_secs(60 * 60);

type NewLock = fn(&Locker, &str) -> Lock;

const KINDS: [(&str, NewLock); 3] = [
    ("reader", |locker, key| locker.reader(key)),
    ("permit", |locker, key| locker.permit(key, 8)),
    ("permits", |locker, key| locker.permits(key, 3, 8)),
];

#[derive(Clone, Copy, Debug)]
enum End {
    Unlock,
    Drop,
    ForceReleaseOwner,
    ForceRelease,
    /// The lease has a long TTL from the start, and is released with `unlock`.
    LongTtl,
}

/// Acquires the lock, extends it to a month, and releases it as `end` specifies.
async fn hold_and_end(server: &Server, lock: Lock, end: End) {
    let ttl = if matches!(end, End::LongTtl) {
        MONTH
    } else {
        TTL
    };
    let lock = lock.owner("long").ttl(ttl);
    let guard = lock.lock().await.unwrap();
    guard.extend(MONTH).await.unwrap();
    let value = guard.value().to_owned();
    match end {
        End::Unlock | End::LongTtl => guard.unlock().await.unwrap(),
        End::Drop => drop(guard),
        End::ForceReleaseOwner => assert!(lock.force_release_owner("long").await.unwrap()),
        End::ForceRelease => assert!(lock.force_release().await.unwrap()),
    }
    let score = || server.command::<Option<String>>(&["ZSCORE", lock.key(), &value]);
    eventually("the holder is removed from the lock's sorted set", || {
        score().is_none()
    })
    .await;
}

/// Returns the keys of a lock whose TTL is longer than a lease of [`TTL`] justifies.
fn lasting_keys(server: &Server, key: &str) -> Vec<(String, i64)> {
    let limits = [
        (key.to_owned(), TTL),
        (format!("{{{key}}}:lock-weights"), TTL),
        (format!("{{{key}}}:fence"), TTL + HOUR),
    ];
    let lasting = limits.into_iter().filter_map(|(key, limit)| {
        let seconds: i64 = server.command(&["TTL", &key]);
        (seconds == -1 || seconds > i64::try_from(limit.as_secs()).unwrap())
            .then_some((key, seconds))
    });
    lasting.collect()
}

#[tokio::test]
async fn the_keys_expire_with_the_last_remaining_lease() {
    let server = Server::start();
    let locker = connect(&server).await;
    let mut lasting = Vec::new();
    for (kind, new_lock) in KINDS {
        for end in [End::Unlock, End::Drop, End::ForceReleaseOwner, End::LongTtl] {
            let lock = new_lock(&locker, &format!("{kind}:{end:?}"));
            let crashed = lock.clone().ttl(TTL).auto_renew(false);
            let crashed = crashed.lock().await.unwrap();
            hold_and_end(&server, lock, end).await;
            lasting.extend(lasting_keys(&server, crashed.key()));
            let millis: u64 = server.command(&["PTTL", crashed.key()]);
            assert!(
                Duration::from_millis(millis) >= crashed.remaining(),
                "P3: the key must not expire before the remaining holder's lease"
            );
        }
    }
    assert!(lasting.is_empty(), "{lasting:?}");
}

#[tokio::test]
async fn the_counter_expires_as_usual_after_the_last_holder() {
    let server = Server::start();
    let locker = connect(&server).await;
    let writer: (_, NewLock) = ("writer", |locker, key| locker.writer(key));
    let mut lasting = Vec::new();
    for (kind, new_lock) in KINDS.into_iter().chain([writer]) {
        for end in [End::Unlock, End::ForceReleaseOwner, End::ForceRelease] {
            let key = format!("{kind}:{end:?}");
            hold_and_end(&server, new_lock(&locker, &key), end).await;
            lasting.extend(lasting_keys(&server, &key));
            let seconds: u64 = server.command(&["TTL", &format!("{{{key}}}:fence")]);
            assert!(
                seconds > HOUR.as_secs() / 2,
                "P8: the counter for {key} should keep its usual TTL, but has {seconds} s"
            );
        }
    }
    assert!(lasting.is_empty(), "{lasting:?}");
}

#[tokio::test]
async fn p8_force_release_does_not_shorten_a_longer_fencing_counter_ttl() {
    let server = Server::start();
    let builder = Locker::builder().fencing_counter_ttl(12 * MONTH);
    let locker = builder.connect(server.url()).await.unwrap();
    let guard = locker.reader("k").lock().await.unwrap();
    guard.extend(MONTH).await.unwrap();
    let operator = connect(&server).await;
    assert!(operator.reader("k").force_release().await.unwrap());
    let seconds: u64 = server.command(&["TTL", "{k}:fence"]);
    assert!(seconds > (12 * MONTH - HOUR).as_secs(), "{seconds}");
}
