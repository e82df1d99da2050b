//! Redis Sentinel: master discovery, and what happens to locks in a failover.

mod back_to_back_failovers;
mod faults;
pub(crate) mod manual_failover;
mod placeholder;
mod recreated;
mod replaced_replicas;
pub(crate) mod shared_address;
mod stale;
mod stock;

use std::time::{Duration, Instant};

use redlease::{Error, Locker, LostReason, blocking};
use testkit::{DEADLINE, MASTER, Sentinels, Server, eventually, report_skip, unique_key};
use tokio::time::timeout;

use crate::sentinel::faults::{builder, locker_of};

/// No renewal is due within [`DEADLINE`], so a guard can only learn of a loss through the failover
/// notification.
const TTL: Duration = Duration::from_secs(180);
/// Much longer than switching masters takes, but shorter than the sentinels take to demote the old
/// master.
const PROMPTLY: Duration = Duration::from_secs(5);

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1_000.0
}

/// Acquires a free lock.
async fn acquire(locker: &Locker) {
    let lock = locker.mutex(unique_key()).ttl(TTL);
    let guard = timeout(DEADLINE, lock.lock())
        .await
        .expect("the acquire should finish before the deadline");
    drop(guard.unwrap());
}

/// Returns whether the locker considers `server` the master.
fn uses_master(locker: &Locker, server: &Server) -> bool {
    format!("{locker:?}").contains(&format!("{MASTER} at 127.0.0.1:{}\"", server.port))
}

fn refused<T: std::fmt::Debug>(outcome: Result<T, Error>) -> String {
    match outcome.expect_err("connecting should be refused") {
        Error::Refused { source, server, .. } => format!("{server}: {source}"),
        other => panic!("{other:?}"),
    }
}

fn unavailable<T: std::fmt::Debug>(outcome: Result<T, Error>) -> String {
    match outcome.expect_err("connecting should fail as unavailable") {
        Error::Unavailable { source, server, .. } => format!("{server}: {source}"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn locks_are_kept_on_the_master() {
    let set = Sentinels::start();
    let locker = locker_of(&set).await;
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    assert_eq!(
        set.servers[0].get(guard.key()).as_deref(),
        Some(guard.value())
    );
    assert!(
        uses_master(&locker, &set.servers[0]),
        "the locker should use the master: {locker:?}"
    );
    guard.unlock().await.unwrap();

    let urls = set.urls();
    let blocking = tokio::task::spawn_blocking(move || {
        let locker = blocking::Locker::sentinel(urls, format!("redis://{MASTER}/3"))?;
        locker.mutex("in another database").lock().map(drop)
    });
    blocking.await.unwrap().unwrap();
}

#[tokio::test]
async fn an_unknown_master_name_is_refused_with_each_sentinels_reply() {
    let set = Sentinels::start();
    let told = refused(builder().sentinel(set.urls(), "mistress").await);
    assert!(told.contains("\"mistress\""), "{told}");
    for sentinel in &set.sentinels {
        let said = format!(
            "127.0.0.1:{}: it knows no master of that name",
            sentinel.port
        );
        assert!(told.contains(&said), "{told}");
    }
}

#[tokio::test]
async fn the_error_lists_unreachable_sentinels() {
    let urls = ["redis://127.0.0.1:1/", "redis://127.0.0.1:2/"];
    let told = unavailable(Locker::sentinel(urls, MASTER).await);
    for what in [MASTER, "127.0.0.1:1: ", "127.0.0.1:2: ", "refused"] {
        assert!(told.contains(what), "{told}");
    }
    // An unreachable sentinel might know the name.
    let set = Sentinels::start();
    let urls = [set.urls().remove(0), "redis://127.0.0.1:1/".to_owned()];
    let told = unavailable(builder().sentinel(urls, "mistress").await);
    assert!(told.contains("it knows no master of that name"), "{told}");
}

#[tokio::test]
async fn invalid_arguments_are_rejected_with_an_explanation() {
    let one = ["redis://127.0.0.1:26379/"];
    let problem = |outcome: Result<Locker, Error>| match outcome
        .expect_err("the invalid arguments should be rejected")
    {
        Error::Invalid { problem, .. } => problem,
        other => panic!("{other:?}"),
    };
    let lazily = |urls: &[&str], master: &str| Locker::builder().sentinel_lazily(urls, master);
    for (urls, master, says) in [
        (&[][..], MASTER, "at least one sentinel is needed"),
        (
            // The port defaults to the Sentinel port.
            &["redis://127.0.0.1/", one[0]],
            MASTER,
            "127.0.0.1:26379 is named twice",
        ),
        (&["redis://127.0.0.1/2"], MASTER, "no databases"),
        (
            &["mymaster"],
            "redis://127.0.0.1/",
            "a redis url begins with",
        ),
        (&one, "", "not the name of a master"),
        (&one, "my master", "not the name of a master"),
        (&one, "ann:secret@mymaster", "given as a url"),
        (&one, "redis://mymaster:6379/", "no port"),
        (&one, "unix:///tmp/mymaster", "in place of the host"),
    ] {
        let problem = problem(lazily(urls, master));
        assert!(problem.contains(says), "{urls:?}, {master:?}: {problem}");
        assert!(!problem.contains("secret"), "{problem}");
    }
}

#[tokio::test]
async fn the_credentials_of_the_sentinels_and_of_the_master_are_used() {
    let set = Sentinels::start();
    if !set.sentinels[0].has_users() {
        return report_skip("the sentinels have no users");
    }
    for server in &set.servers {
        server.set_user("locks", &["on", ">two words", "~*", "&*", "+@all"]);
        let () = server.command(&["ACL", "SETUSER", "default", "-evalsha", "-eval"]);
    }
    for sentinel in &set.sentinels {
        let () = sentinel.command(&[
            "ACL",
            "SETUSER",
            "watcher",
            "on",
            ">one",
            "resetchannels",
            "&+switch-master",
            "+sentinel|get-master-addr-by-name",
            "+subscribe",
            "+ping",
        ]);
    }
    let urls: Vec<_> = set
        .sentinels
        .iter()
        .map(|sentinel| format!("redis://watcher:one@127.0.0.1:{}/", sentinel.port))
        .collect();
    let master = format!("redis://locks:two%20words@{MASTER}/");
    // `SENTINEL MASTER` is forbidden, too.
    let locker = builder()
        .sentinel(&urls, &master)
        .await
        .expect("connecting should succeed");
    acquire(&locker).await;
    let switch = set.failover(set.master()).await;
    eventually("the locker uses the new master", || {
        uses_master(&locker, &set.servers[switch.master])
    })
    .await;
    acquire(&locker).await;

    let told = refused(builder().sentinel(&urls, MASTER).await);
    assert!(told.contains("no permissions"), "{told}");
    let wrong: Vec<_> = urls.iter().map(|url| url.replace("one", "two")).collect();
    let told = refused(builder().sentinel(wrong, &master).await);
    assert!(told.contains("invalid username-password"), "{told}");
}

#[tokio::test]
async fn a_replica_is_not_mistaken_for_the_master() {
    let set = Sentinels::start();
    // The sentinels keep reporting this server as the master because it is up, but it knows that it
    // is a replica.
    let port = set.servers[1].port.to_string();
    for sentinel in &set.sentinels {
        sentinel.freeze();
    }
    let () = set.servers[0].command(&["REPLICAOF", "127.0.0.1", &port]);
    let () = set.servers[0].command(&["CONFIG", "SET", "replica-read-only", "no"]);
    for sentinel in &set.sentinels {
        sentinel.thaw();
    }
    let told = unavailable(builder().sentinel(set.urls(), MASTER).await);
    assert!(told.contains("not a master"), "{told}");
    // A user who only lacks permission to run `ROLE`.
    let () = set.servers[0].command(&["ACL", "SETUSER", "default", "-role"]);
    let told = unavailable(builder().sentinel(set.urls(), MASTER).await);
    assert!(told.contains("not a master"), "{told}");
    let () = set.servers[0].command(&["ACL", "SETUSER", "default", "-info"]);
    let told = refused(builder().sentinel(set.urls(), MASTER).await);
    assert!(told.contains("neither ROLE nor INFO"), "{told}");
}

/// Checks what two guards observe in a failover: one whose key is on the new master, and one whose
/// key is not. Without a `fault`, the failover is manual.
async fn fail_over(set: &mut Sentinels, fault: Option<fn(&mut Sentinels, usize)>) {
    let locker = locker_of(set).await;
    let old = set.master();
    let lock = |key| locker.mutex(key).ttl(TTL);
    let kept = lock(unique_key()).lock().await.unwrap();
    let lost = lock(unique_key()).lock().await.unwrap();
    // A waiter keeps waiting on the new master.
    let waits_for = lock(kept.key().to_owned());
    let waiter = tokio::spawn(async move { waits_for.lock().await });

    if let Some(fault) = fault {
        set.lose_on_replicas(lost.key()).await;
        fault(set, old);
    }
    let switched = async {
        match fault {
            Some(_) => set.switched(old).await,
            None => set.failover_without(lost.key(), old).await,
        }
    };
    let watch = faults::until_lost(&lost);
    let (switch, told, acquired) = tokio::join!(switched, watch, async {
        loop {
            let guard = lock(unique_key()).lock().await.unwrap();
            let at = Instant::now();
            // Until the switch, the old master may still grant locks.
            let mut others = set.servers.iter().enumerate().filter(|(n, _)| *n != old);
            if others.any(|(_, server)| uses_master(&locker, server) && server.exists(guard.key()))
            {
                return at;
            }
        }
    });
    let told_after = told.saturating_duration_since(switch.at);
    let acquired_after = acquired.saturating_duration_since(switch.at);
    println!(
        "told {:.1} ms, first acquire {:.1} ms after the new master was named",
        ms(told_after),
        ms(acquired_after)
    );
    assert_eq!(lost.lost_reason(), Some(LostReason::Removed));
    assert!(
        told_after < PROMPTLY,
        "the loss should be reported promptly, but took {told_after:?}"
    );
    assert!(
        acquired_after < PROMPTLY,
        "an acquire should succeed promptly, but took {acquired_after:?}"
    );
    assert!(!kept.is_lost(), "{:?}", kept.lost_reason());
    let new = &set.servers[switch.master];
    let () = new.command(&["PEXPIRE", kept.key(), "12000"]);
    eventually("the lease is renewed at the new master", || {
        new.command::<i64>(&["PTTL", kept.key()]) > 12_000
    })
    .await;
    kept.unlock().await.unwrap();
    let waiter = timeout(DEADLINE, waiter)
        .await
        .expect("the waiter should get the lock before the deadline");
    drop(waiter.unwrap().unwrap());
    assert!(matches!(lost.unlock().await, Err(Error::Lost(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locker_fails_over_when_the_master_is_killed() {
    let mut set = Sentinels::start();
    fail_over(&mut set, Some(|set, old| set.servers[old].kill())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locker_fails_over_when_the_master_freezes() {
    let mut set = Sentinels::start();
    fail_over(&mut set, Some(|set, old| set.servers[old].freeze())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locker_fails_over_promptly_when_the_master_is_demoted() {
    let mut set = Sentinels::start();
    fail_over(&mut set, None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locker_fails_over_promptly_when_the_master_is_cut_off_from_its_sentinels() {
    let mut set = Sentinels::start();
    fail_over(&mut set, Some(|set, old| set.cut_off(old))).await;
    assert!(set.servers.iter().all(Server::is_running));
}
