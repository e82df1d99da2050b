//! The keys and leases that version 0.1.0 (commit 6bdd33f) stored stay readable.
//!
//! The values were dumped from servers that it had used. Never change them, except for the times
//! at which leases and waiters expire, which are set to a distant future.

use redlease::{Holds, Lock, Locker};
use testkit::{Server, Servers};

use crate::common::waiters::connect;

const OWNER: &str = "web-1/42";
const WAITER: &str = "web-2/7";

/// Holders of each kind, with their counters and weights.
const HELD: &str = "\
SET mutex 12fe035d-975b-441d-a6f4-00cfd620ee4d:web-1/42 PX 3600000
SET {mutex}:fence 1799401122792768 PX 604800000
ZADD reader 9799404722795 reader:4c5f2278-76da-4ce1-a4f3-66ccc9961a8d:web-1/42
SET {reader}:fence 1799401122793439 PX 604800000
ZADD writer 9799404722796 writer:7a962923-ade6-4c0f-89e1-8798597e99d4:web-1/42
HSET {writer}:lock-weights  1099511627775 writer:7a962923-ade6-4c0f-89e1-8798597e99d4:web-1/42 1099511627775
SET {writer}:fence 1799401122796347 PX 604800000
ZADD permits 9799404722797 permit:d28c1617-b549-4bd5-88e9-e498e08bcbb0:web-1/42
HSET {permits}:lock-weights  2 permit:d28c1617-b549-4bd5-88e9-e498e08bcbb0:web-1/42 2
SET {permits}:fence 1799401122797114 PX 604800000
SET all:a 1717a2a2-d70b-4a75-8ab3-89abb0e6b67f:web-1/42 PX 3600000
SET all:b bf0a399c-d0e4-4cdf-9ef2-1591470a62fd:web-1/42 PX 3600000
SET {all:a}:fence 1799401122797594 PX 604800000
SET {all:b}:fence 1799401122797594 PX 604800000";

/// The text of each lease in [`HELD`] that can be transferred, with the last token of its lock.
const LEASES: [(&str, u64); 4] = [
    (
        "redlease1.mutex.3600000.mutex.12fe035d-975b-441d-a6f4-00cfd620ee4d~3Aweb-1~2F42",
        1_799_401_122_792_768,
    ),
    (
        "redlease1.reader.3600000.reader.reader~3A4c5f2278-76da-4ce1-a4f3-66ccc9961a8d~3Aweb-1~2F42",
        1_799_401_122_793_439,
    ),
    (
        "redlease1.writer.3600000.writer.writer~3A7a962923-ade6-4c0f-89e1-8798597e99d4~3Aweb-1~2F42",
        1_799_401_122_796_347,
    ),
    (
        "redlease1.permits-3-4.3600000.permits.permit~3Ad28c1617-b549-4bd5-88e9-e498e08bcbb0~3Aweb-1~2F42",
        1_799_401_122_797_114,
    ),
];

/// The key, the value and the record of a waiter for each format of record.
const WAITERS: [[&str; 3]; 2] = [
    [
        "mutex",
        "501e894a-e164-485a-b167-276299e3ff7c:web-2/7",
        "9799401122800 3000 10000 1 631516163421 redlease:a00ad8c2-18b4-4219-bc00-90a6ece7d1d3",
    ],
    [
        "permits",
        "permit:90532f8b-8a65-434d-9600-95b1fdc03e42:web-2/7",
        "9799401122800 3000 10000 1 631515473326 2 4 redlease:a00ad8c2-18b4-4219-bc00-90a6ece7d1d3",
    ],
];

const HELD_ON_A_QUORUM: &str = "\
SET quorum 12e8c234-c9f5-4f83-9b5c-2c9931aadfa2:web-1/42 PX 3600000
SET {quorum}:fence 1799401123153296 PX 604800000
SET {quorum}:fence-owner 12e8c234-c9f5-4f83-9b5c-2c9931aadfa2:web-1/42 PX 604800000";

/// How Redis 7.2.0 to 7.2.4 stored a round counter. It is ahead of the clock, so it decides the token.
const COUNTER_WITH_EXPONENT: (&str, u64) = ("8.7982242e+15", 8_798_224_200_000_000);

/// Runs a command for each line. Two spaces in a row enclose an empty argument.
fn load(server: &Server, commands: &str) {
    for line in commands.lines() {
        server.command::<()>(&line.split(' ').collect::<Vec<_>>());
    }
}

async fn assert_held(rival: &Lock, holds: Holds) {
    assert!(rival.try_lock().await.unwrap().is_none(), "{rival:?}");
    let holders = rival.holders().await.unwrap().holders;
    assert_eq!(holders.len(), rival.keys().len(), "{rival:?}");
    for holder in holders {
        assert_eq!(
            (holder.owner.as_deref(), holder.holds),
            (Some(OWNER), holds)
        );
    }
}

#[tokio::test]
async fn stored_holders_exclude_rivals_and_their_leases_can_be_adopted() {
    let server = Server::start();
    load(&server, HELD);
    let locker = connect(&server).await;
    let rivals = [
        (locker.mutex("mutex"), Holds::Mutex),
        (locker.writer("reader"), Holds::Reader),
        (locker.reader("writer"), Holds::Writer),
        (locker.permits("permits", 2, 4), Holds::Permits(3)),
        (locker.all(["all:a", "all:b"]), Holds::Mutex),
    ];
    for (rival, holds) in &rivals {
        assert_held(rival, *holds).await;
    }
    for ((lease, last_token), (rival, _)) in LEASES.into_iter().zip(&rivals) {
        let guard = locker.adopt(lease).await.expect(lease);
        assert!(guard.fencing_token() >= last_token, "{lease}");
        guard.renew().await.unwrap();
        guard.unlock().await.unwrap();
        assert!(rival.try_lock().await.unwrap().is_some(), "{lease}");
    }
}

#[tokio::test]
async fn stored_waiters_are_granted_the_lock() {
    let server = Server::start();
    load(&server, HELD);
    let locker = connect(&server).await;
    let locks = [locker.mutex("mutex"), locker.permit("permits", 4)];
    for ([key, value, record], lock) in WAITERS.into_iter().zip(locks) {
        let (queue, records) = (
            format!("{{{key}}}:lock-queue"),
            format!("{{{key}}}:lock-waiters"),
        );
        server.command::<()>(&["ZADD", &queue, "1799401122800795", value]);
        server.command::<()>(&["HSET", &records, value, record]);
        assert_eq!(lock.holders().await.unwrap().waiting, 1, "{key}");
        assert!(lock.force_release().await.unwrap());
        let holder = lock.holder().await.unwrap().expect(key);
        assert_eq!(holder.owner.as_deref(), Some(WAITER));
    }
}

#[tokio::test]
async fn a_stored_holder_on_a_quorum_excludes_rivals() {
    let servers = Servers::start(3);
    for server in &servers.0 {
        load(server, HELD_ON_A_QUORUM);
    }
    let lock = Locker::quorum(servers.urls())
        .await
        .unwrap()
        .mutex("quorum");
    assert_held(&lock, Holds::Mutex).await;
    assert!(lock.force_release().await.unwrap());
    assert!(lock.lock().await.unwrap().fencing_token() > 1_799_401_123_153_296);
}

#[tokio::test]
async fn p8_tokens_continue_from_a_counter_with_an_exponent() {
    let server = Server::start();
    let locker = connect(&server).await;
    let (counter, last) = COUNTER_WITH_EXPONENT;
    for (lock, token) in [
        (locker.mutex("k"), last + 1),
        (locker.all(["k", "l"]), last + 1),
        (locker.writer("k"), last + 1),
        (locker.permit("k", 2), last + 1),
        (locker.reader("k"), last),
    ] {
        server.command::<()>(&["SET", "{k}:fence", counter, "PX", "604800000"]);
        let guard = lock.lock().await.unwrap();
        assert_eq!(guard.fencing_token(), token, "{lock:?}");
        guard.unlock().await.unwrap();
        let next = locker.mutex("k").lock().await.unwrap();
        assert!(next.fencing_token() > token, "{lock:?}");
        next.unlock().await.unwrap();
    }
}
