//! Manual failovers with `SENTINEL FAILOVER`. The old master stays up and accepts writes for a
//! second after its replica has been promoted.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::process::Command;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, select_ok};
use redlease::{Builder, Error, Lock, LockGuard, Locker};
use testkit::{
    DEADLINE, MASTER, SentinelOptions, Sentinels, Server, cli_program, eventually, until_released,
};
use tokio::time::{sleep, timeout_at};

use crate::common::waiters::{each_kind, poll_pending, within};
use crate::common::watching::DAY;

/// The longest time for which requests are held back.
pub(super) const MAX_FAILOVER: Duration = Duration::from_secs(2);

/// Returns a builder that tolerates a busy machine. With this TTL, the watchdog repairs nothing
/// during a test.
fn builder() -> Builder {
    Locker::builder().ttl(DAY).outage_limit(DEADLINE)
}

/// Waits until `lockers` lockers are subscribed to the sentinel's failover notifications.
pub(crate) async fn until_listening(sentinel: &Server, lockers: usize) {
    eventually("the lockers have subscribed to the sentinel", || {
        // A locker sends its first `PING` after its last subscription.
        let clients: String = sentinel.command(&["CLIENT", "LIST", "TYPE", "PUBSUB"]);
        clients.matches(" cmd=ping ").count() == lockers
    })
    .await;
}

pub(crate) async fn begin_failover(set: &Sentinels) {
    let words = ["SENTINEL", "FAILOVER", MASTER];
    let begins = || set.sentinels[0].query::<()>(&words).is_ok();
    eventually("a failover begins", begins).await;
}

/// Starts a failover, waits until a replica has been promoted, and returns that server.
async fn until_promoted(set: &Sentinels) -> &Server {
    begin_failover(set).await;
    let role = |server: &Server| server.info(&["INFO", "replication"], "role");
    let is_master = |server: &&Server| role(server).as_deref() == Some("master");
    let promoted = || set.servers[1..].iter().find(is_master);
    eventually("a replica is promoted", || promoted().is_some()).await;
    promoted().unwrap()
}

async fn hold(locks: &[Lock]) -> Vec<LockGuard> {
    let guards = join_all(locks.iter().map(Lock::lock)).await;
    guards.into_iter().map(Result::unwrap).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: needs a prompt machine"]
async fn acquires_releases_and_commits_during_a_failover_reach_the_new_master() {
    for _ in 0..5 {
        if assert_nothing_is_lost().await {
            return;
        }
    }
    panic!("every failover took longer than {MAX_FAILOVER:?}, so nothing was checked");
}

/// Returns `false` if the machine was too slow, because there are no guarantees for a failover that
/// takes too long.
async fn assert_nothing_is_lost() -> bool {
    let set = Sentinels::start();
    let connect = async |prefix: &str| {
        let builder = builder().prefix(prefix).command_timeout(DEADLINE);
        builder.sentinel(set.urls(), MASTER).await.unwrap()
    };
    let lockers = join_all(["fresh:", "unlocked:", "dropped:"].map(connect)).await;
    let unlocked = hold(&each_kind(&lockers[1])).await;
    let dropped = hold(&each_kind(&lockers[2])).await;
    let committer = lockers[0].mutex("committer").lock().await.unwrap();
    until_listening(&set.sentinels[0], 3).await;
    set.replicated().await;

    let began = Instant::now();
    let new = until_promoted(&set).await;
    drop(dropped);
    let (locks, mut write) = (each_kind(&lockers[0]), redis::pipe());
    let (fresh, released, committed) = tokio::join!(
        hold(&locks),
        join_all(unlocked.into_iter().map(LockGuard::unlock)),
        committer.commit::<()>(write.set("data", "new").ignore()),
    );

    if began.elapsed() >= MAX_FAILOVER {
        return false;
    }
    released.into_iter().for_each(Result::unwrap);
    committed.unwrap();
    assert_eq!(new.get("data").as_deref(), Some("new"));
    for guard in &fresh {
        assert!(
            guard.keys().all(|key| new.exists(key)),
            "the new master must have every key of {}",
            guard.key()
        );
    }
    let released = [each_kind(&lockers[1]), each_kind(&lockers[2])].concat();
    until_released([new], released.iter().flat_map(Lock::keys)).await;
    true
}

/// Starts sentinels that try to promote a replica even if it is frozen.
pub(super) fn sentinels_without_timeouts() -> Sentinels {
    Sentinels::with(&SentinelOptions {
        down_after: DAY,
        failover_timeout: DAY,
        ..SentinelOptions::default()
    })
}

#[tokio::test]
async fn a_locker_that_connects_during_a_stalled_failover_waits_until_it_times_out() {
    let set = sentinels_without_timeouts();
    set.servers[1..].iter().for_each(Server::freeze);
    begin_failover(&set).await;
    let began = Instant::now();
    // Only the sentinel that was asked to fail over knows about the failover.
    let connect = |builder: Builder| builder.sentinel([set.sentinels[0].url()], MASTER);
    let locker = connect(builder().wait_for_replicas(0)).await;
    let _guard = locker.unwrap().mutex("k").lock().await.unwrap();
    assert!(
        began.elapsed() >= MAX_FAILOVER,
        "the locker should wait out the failover, but took only {:?}",
        began.elapsed()
    );
    // A frozen replica has been told to take over, and may do so without the lock when it resumes.
    let lock = connect(builder()).await.unwrap().mutex("by default");
    let outcome = lock.outage_limit(2 * MAX_FAILOVER).lock().await;
    assert!(
        matches!(outcome, Err(Error::Unavailable { .. })),
        "{outcome:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: needs a prompt machine"]
async fn p13_a_stalled_failover_loses_no_lease_and_reports_no_free_lock_as_taken() {
    let set = sentinels_without_timeouts();
    // By default, a renewal that no replica confirms does not count while requests are held back.
    let by_default = Locker::sentinel(set.urls(), MASTER).await.unwrap();
    let locker = builder().wait_for_replicas(0);
    let locker = locker.sentinel(set.urls(), MASTER).await.unwrap();
    until_listening(&set.sentinels[0], 2).await;
    // Unless they are renewed, these leases expire while requests are still held back.
    let short = each_kind(&locker).map(|lock| lock.ttl(Duration::from_secs(2)));
    let ordinary = by_default.mutex("default TTL").lock().await.unwrap();
    let guards = hold(&short).await;
    let scripts = set.servers[0].calls("evalsha");
    set.servers[1..].iter().for_each(Server::freeze);
    begin_failover(&set).await;
    // This gives the sentinel's message time to arrive.
    eventually("the leases are renewed", || {
        set.servers[0].calls("evalsha") > scripts + 1
    })
    .await;

    let free = locker.mutex("free");
    let mut first = Box::pin(free.lock());
    poll_pending(&mut first);
    match free.try_lock_for(Duration::from_millis(50)).await {
        Err(Error::Unavailable { .. }) => {}
        // On a slow machine, the first call may already have been sent.
        Ok(None) => assert!(set.servers[0].exists("free")),
        other => panic!("{other:?}"),
    }
    assert!(locker.mutex("mutex").holder().await.unwrap().is_some());
    let _guard = within(DEADLINE, "the held-back acquire succeeds", first)
        .await
        .unwrap();
    for guard in guards {
        assert_eq!(guard.lost_reason(), None, "{}", guard.key());
    }
    ordinary.renew().await.unwrap();
}

/// Waits until the locker has learned of the failover.
async fn until_held_back(locker: &Locker) {
    let time = Duration::from_millis(100);
    let is_held_back = async {
        while locker.mutex("free").try_lock_for(time).await.is_ok() {
            tokio::task::yield_now().await;
        }
    };
    within(
        DEADLINE,
        "the locker holds back acquires because of the failover",
        is_held_back,
    )
    .await;
}

/// Requests are held back for twice the default `command_timeout` here.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p13_delayed_requests_cause_no_errors_and_no_conflicts_with_own_locks() {
    let set = sentinels_without_timeouts();
    let connect = async |number: usize| {
        // Test with and without pipelining the release with the next acquire.
        let window = Duration::from_millis(10) * u32::from(number.is_multiple_of(2));
        let builder = builder().prefix(format!("{number}:")).handover_for(window);
        builder.sentinel(set.urls(), MASTER).await.unwrap()
    };
    let lockers = join_all((0..4).map(connect)).await;
    let mut held = Vec::new();
    for locker in &lockers {
        let others = ["committer", "pause", "given"].map(|key| locker.mutex(key));
        held.push((hold(&each_kind(locker)).await, hold(&others).await));
    }
    until_listening(&set.sentinels[0], lockers.len()).await;
    set.servers[1..].iter().for_each(Server::freeze);
    begin_failover(&set).await;

    let work = async |(locker, (dropped, others)): (&Locker, (_, Vec<LockGuard>))| {
        until_held_back(locker).await;
        drop(dropped);
        let [committer, pause, given] = others.try_into().unwrap();
        let (locks, mut write) = (each_kind(locker), redis::pipe());
        let lock_again = async |(number, lock): (usize, &Lock)| {
            // Some calls start immediately, and the others once the release has been waiting for a
            // `command_timeout`.
            sleep(Duration::from_millis(1200) * u32::from(number.is_multiple_of(2))).await;
            match lock.try_lock().await {
                Ok(Some(_)) => None,
                other => Some(format!("{}: {other:?}", lock.key())),
            }
        };
        let (again, committed, paused, given) = tokio::join!(
            join_all(locks.iter().enumerate().map(lock_again)),
            committer.commit::<()>(write.incr("commits", 1).ignore()),
            pause.unlock_after(DAY),
            given.into_lease(),
        );
        let errors = [committed.err(), paused.err(), given.err()];
        let errors = errors.map(|error| error.map(|error| error.to_string()));
        Vec::from_iter(again.into_iter().chain(errors).flatten())
    };
    let failures = join_all(lockers.iter().zip(held).map(work)).await.concat();
    assert!(failures.is_empty(), "{failures:#?}");
    assert_eq!(set.servers[0].get("commits").as_deref(), Some("4"));
}

/// Like [`until_held_back`], but does not mistake a timeout for the failover.
async fn until_failover_is_reported(locker: &Locker, end: Instant) {
    let limit = Duration::from_millis(50);
    // The calls overlap, because one that precedes the announcement waits for the frozen replicas.
    let call = async |number: u32| {
        sleep(limit * number).await;
        let lock = locker.mutex(format!("free:{number}"));
        let error = lock.try_lock_for(limit).await.err().ok_or(())?;
        let cause = error.source().ok_or(())?.to_string();
        cause.contains("a failover is under way").ok_or(())
    };
    let first = select_ok((0..40).map(|number| Box::pin(call(number))));
    assert!(
        matches!(timeout_at(end.into(), first).await, Ok(Ok(_))),
        "an error must name the failover while requests are held back"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: needs a prompt machine, but no other test covers this"]
async fn p1_no_acquire_release_or_commit_reaches_the_old_master_during_a_failover() {
    let set = sentinels_without_timeouts();
    let builder = builder().command_timeout(DEADLINE);
    let locker = builder.sentinel(set.urls(), MASTER).await.unwrap();
    // Enough locks that some are sent in batches.
    let locks = |group: &str| {
        let key = |name: &str| format!("{group}:{name}");
        let mutexes = (0..20).map(|number| locker.mutex(key(&number.to_string())));
        Vec::from_iter(mutexes.chain([
            locker.reader(key("reader")),
            locker.writer(key("writer")),
            locker.permits(key("permits"), 2, 3),
            locker.all([key("first"), key("second")]),
        ]))
    };
    let (fresh, tried) = (locks("fresh"), locks("tried"));
    // Load the scripts first, because the server cannot run a batch without them.
    for _ in 0..2 {
        let released = join_all(hold(&fresh).await.into_iter().map(LockGuard::unlock)).await;
        released.into_iter().for_each(Result::unwrap);
    }
    let (unlocked, dropped) = (
        hold(&locks("unlocked")).await,
        hold(&locks("dropped")).await,
    );
    let committer = locker.mutex("committer").lock().await.unwrap();
    let keys = || {
        let mut keys: BTreeSet<String> = set.servers[0].command(&["KEYS", "*"]);
        keys.retain(|key| !key.contains("free"));
        keys
    };
    let before = keys();
    until_listening(&set.sentinels[0], 1).await;
    set.servers[1..].iter().for_each(Server::freeze);

    // The failover begins after this line, so requests are held back at least until `end`.
    let end = Instant::now() + MAX_FAILOVER;
    begin_failover(&set).await;
    until_failover_is_reported(&locker, end).await;
    drop(dropped);
    let mut write = redis::pipe();
    let watch = eventually("requests are no longer held back", || {
        let changed = &keys() ^ &before;
        let has_ended = Instant::now() >= end;
        assert!(
            has_ended || changed.is_empty(),
            "the old master must not be written to, but these keys changed: {changed:?}"
        );
        has_ended
    });
    let (_fresh, tried, released, committed, ()) = tokio::join!(
        hold(&fresh),
        join_all(tried.iter().map(Lock::try_lock)),
        join_all(unlocked.into_iter().map(LockGuard::unlock)),
        committer.commit::<()>(write.set("data", "new").ignore()),
        watch,
    );
    for outcome in tried {
        assert!(outcome.unwrap().is_some(), "P13: the lock was free");
    }
    released.into_iter().for_each(Result::unwrap);
    committed.unwrap();
}

/// Runs the guide's command for a manual failover, and returns whether it has succeeded.
fn run_documented_failover(master: &Server, sentinel: &Server) -> bool {
    let page = include_str!("../../../docs/sentinel.md");
    let (_, section) = page.split_once("## How to restart it").unwrap();
    let (_, rest) = section.split_once("```sh\n").unwrap();
    let (script, _) = rest.split_once("```").unwrap();
    let script = script
        .replace("redis-cli", cli_program())
        .replace("-h MASTER", &format!("-p {}", master.port))
        .replace("-h SENTINEL -p 26379", &format!("-p {}", sentinel.port));
    let output = Command::new("sh").args(["-c", &script]).output().unwrap();
    println!("{output:?}");
    output.status.success()
}

#[tokio::test]
async fn the_documented_command_only_fails_over_if_the_sentinel_is_not_in_tilt_mode() {
    let set = sentinels_without_timeouts();
    let (master, stalled) = (&set.servers[0], &set.sentinels[0]);
    if !master.can_pause_writes() {
        return;
    }
    stalled.freeze();
    // The stall has to exceed 2 s.
    sleep(Duration::from_millis(2200)).await;
    stalled.thaw();
    eventually("the sentinel is in TILT mode", || {
        stalled.info(&["INFO", "sentinel"], "sentinel_tilt") == Some("1".into())
    })
    .await;
    assert!(!run_documented_failover(master, stalled));
    let state: Vec<String> = stalled.command(&["SENTINEL", "MASTER", MASTER]);
    assert!(!state.concat().contains("failover_in_progress"));

    assert!(run_documented_failover(master, &set.sentinels[1]));
    set.switched(0).await;
}
