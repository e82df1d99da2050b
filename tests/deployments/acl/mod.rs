//! The ACL rules in the documentation are sufficient and minimal. A missing permission causes an
//! immediate error or a fallback, and never a lock that cannot be released.

mod forbidden_hello;

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlease::{Builder, Error, LockGuard, Locker};
use testkit::*;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::common::rules;
use crate::common::rules::*;
use crate::common::waiters::*;

/// The effect of removing one permission from an ACL rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Without {
    /// Connecting fails with an error that names the missing permission.
    NoLocker,
    /// Acquiring fails with an error that names the missing permission.
    NoLock,
    /// The server denies the request, but locking keeps working.
    Fallback,
}

use Without::{Fallback, NoLock, NoLocker};

/// Only needed for readers, writers and permits.
const WEIGHTS: &str = "~{lock:invoice:42}:lock-weights";

/// Used by the checks made when connecting.
const PROBES: &str = "~redlease-probe:*";

/// Each permission in the single-server rule, and the effect of removing it.
const ONE_SERVER: [(&str, Without); 32] = [
    ("~lock:invoice:42", NoLock),
    ("~{lock:invoice:42}:fence", NoLock),
    ("~{lock:invoice:42}:lock-queue", NoLock),
    ("~{lock:invoice:42}:lock-waiters", NoLock),
    (WEIGHTS, NoLock),
    (PROBES, Fallback),
    ("&redlease:*", Fallback),
    ("+evalsha", NoLocker),
    ("+eval", NoLocker),
    ("+time", NoLocker),
    ("+get", NoLocker),
    ("+set", NoLocker),
    ("+exists", NoLocker),
    ("+pttl", NoLocker),
    ("+pexpire", NoLocker),
    ("+del", NoLocker),
    ("+zadd", NoLocker),
    ("+zrem", NoLocker),
    ("+zrange", NoLocker),
    ("+zpopmin", NoLocker),
    ("+zcard", NoLocker),
    ("+zscore", NoLocker),
    ("+hset", NoLocker),
    ("+hget", NoLocker),
    ("+hdel", NoLocker),
    ("+subscribe", Fallback),
    ("+publish", Fallback),
    ("+client|tracking", Fallback),
    ("+client|caching", Fallback),
    ("+ping", Fallback),
    ("+info", Fallback),
    ("+wait", Fallback),
];

/// A set of servers that store locks, and a way to create lockers for them.
trait Deployment: Sync {
    /// Returns the documented ACL rule.
    fn rule(&self) -> Vec<String>;

    /// Returns each permission in the rule, and the effect of removing it.
    fn table(&self) -> Vec<(&'static str, Without)>;

    /// Returns the servers that the rule is applied to.
    fn servers(&self) -> Vec<&Server>;

    /// Returns the servers that store the lock.
    fn lock_servers(&self) -> Vec<&Server> {
        self.servers()
    }

    fn locker(&self) -> impl Future<Output = Result<Locker, Error>> + Send;

    /// Returns whether the deployment supports readers, writers and permits.
    fn shares(&self) -> bool {
        true
    }

    /// Returns whether any server denied a request that the permission `word` would have allowed.
    fn refused(&self, word: &str) -> bool {
        let servers = self.servers();
        servers
            .iter()
            .any(|server| refused_for_missing_right(server, word))
    }

    fn set_acl_rule(&self, rule: &[String], missing: &str) {
        for server in self.servers() {
            set_acl_rule(server, rule, missing);
        }
    }

    /// Runs the operations that are specific to this deployment.
    async fn exercise_extra_operations(&self, _locker: &Locker) {}
}

struct One(Server);

impl Deployment for One {
    fn rule(&self) -> Vec<String> {
        rule("One server")
    }

    fn table(&self) -> Vec<(&'static str, Without)> {
        ONE_SERVER.into()
    }

    fn servers(&self) -> Vec<&Server> {
        vec![&self.0]
    }

    async fn locker(&self) -> Result<Locker, Error> {
        connect_as_ann(&self.0).await
    }
}

struct Quorum(Servers);

impl Deployment for Quorum {
    fn rule(&self) -> Vec<String> {
        rule("A server of a quorum")
    }

    fn table(&self) -> Vec<(&'static str, Without)> {
        let mut table = ONE_SERVER.to_vec();
        table.retain(|(word, _)| ![WEIGHTS, "+zcard", "+zscore", "+wait"].contains(word));
        table.push(("~{lock:invoice:42}:fence-owner", NoLock));
        table
    }

    fn servers(&self) -> Vec<&Server> {
        self.0.0.iter().collect()
    }

    fn shares(&self) -> bool {
        false
    }

    async fn locker(&self) -> Result<Locker, Error> {
        lenient_builder()
            .quorum(self.0.0.iter().map(url_of_ann))
            .await
    }
}

struct Nodes {
    cluster: Cluster,
    /// Whether the servers support sharded channels.
    has_shards: bool,
}

impl Nodes {
    /// Starts three masters without replicas.
    fn start() -> Self {
        let cluster = Cluster::with(&ClusterOptions {
            replicas: 0,
            ..ClusterOptions::default()
        });
        let has_shards = !is_before_redis_7(&cluster.nodes[0]);
        Self {
            cluster,
            has_shards,
        }
    }

    fn master(&self) -> &Server {
        &self.cluster.nodes[self.cluster.master_of(KEY)]
    }
}

impl Deployment for Nodes {
    fn rule(&self) -> Vec<String> {
        let rule = rule("A server of a cluster").into_iter();
        let plain = |word: String| match word.as_str() {
            "+ssubscribe" if !self.has_shards => "+subscribe".to_owned(),
            "+spublish" if !self.has_shards => "+publish".to_owned(),
            _ => word,
        };
        rule.map(plain).collect()
    }

    fn table(&self) -> Vec<(&'static str, Without)> {
        let mut table = ONE_SERVER.to_vec();
        if self.has_shards {
            table.retain(|(word, _)| !["+subscribe", "+publish"].contains(word));
            table.extend([("+ssubscribe", Fallback), ("+spublish", Fallback)]);
        }
        table.extend([("+cluster|slots", NoLocker), ("+asking", Fallback)]);
        table
    }

    fn servers(&self) -> Vec<&Server> {
        self.cluster.nodes.iter().collect()
    }

    fn lock_servers(&self) -> Vec<&Server> {
        vec![self.master()]
    }

    async fn locker(&self) -> Result<Locker, Error> {
        lenient_builder()
            .cluster(self.cluster.nodes.iter().map(url_of_ann))
            .await
    }

    /// Migrates a held lock to another node, and renews it during the migration.
    async fn exercise_extra_operations(&self, locker: &Locker) {
        let guard = locker.mutex(KEY).ttl(TTL).lock().await.unwrap();
        let from = self.cluster.master_of(KEY);
        let moving = self.cluster.move_slot(slot_of(KEY), (from + 1) % 3);
        moving.import();
        moving.migrate();
        moving.move_keys();
        // A user who may not run `ASKING` waits for the migration to finish.
        let mut renewal = Box::pin(guard.renew());
        let refused = eventually("ASKING is refused", || self.refused("+asking"));
        let early = tokio::select! {
            renewed = &mut renewal => Some(renewed),
            () = refused => None,
        };
        moving.assign();
        match early {
            Some(renewed) => renewed.unwrap(),
            None => renewal.as_mut().await.unwrap(),
        }
        drop(renewal);
        guard.renew().await.unwrap();
        guard.unlock().await.unwrap();
    }
}

/// A master, its replicas and the sentinels. Only one of the two documented rules is tested at a
/// time: the one for the master or the one for the sentinels.
struct Watched {
    set: Sentinels,
    is_about_sentinels: bool,
}

impl Watched {
    fn start(is_about_sentinels: bool) -> Self {
        let set = Sentinels::start();
        let watched = Self {
            set,
            is_about_sentinels,
        };
        let (servers, sentinels) = (&watched.set.servers, &watched.set.sentinels);
        for server in servers {
            set_acl_rule(server, &rule(OF_A_MASTER), "");
        }
        for sentinel in sentinels.iter().filter(|sentinel| sentinel.has_users()) {
            set_acl_rule(sentinel, &rule(OF_A_SENTINEL), "");
        }
        watched
    }

    /// Returns whether the rule for the sentinels applies, and reports a skip if it does not.
    fn has_sentinel_users(&self) -> bool {
        let has = self.set.sentinels[0].has_users();
        if !has {
            report_skip("the sentinels have no users");
        }
        has
    }
}

const OF_A_MASTER: &str = "A master behind sentinels";
const OF_A_SENTINEL: &str = "A sentinel";

impl Deployment for Watched {
    fn rule(&self) -> Vec<String> {
        rule(if self.is_about_sentinels {
            OF_A_SENTINEL
        } else {
            OF_A_MASTER
        })
    }

    fn table(&self) -> Vec<(&'static str, Without)> {
        if self.is_about_sentinels {
            return vec![
                ("+sentinel|get-master-addr-by-name", NoLocker),
                ("+sentinel|master", Fallback),
                ("+sentinel|ckquorum", Fallback),
                ("+info", Fallback),
                ("+subscribe", Fallback),
                ("+ping", Fallback),
                ("&+switch-master", Fallback),
                ("&+promoted-slave", Fallback),
                ("&+try-failover", Fallback),
            ];
        }
        let mut table = ONE_SERVER.to_vec();
        table.push(("+role", Fallback));
        table
    }

    fn servers(&self) -> Vec<&Server> {
        match self.is_about_sentinels {
            true => self.set.sentinels.iter().collect(),
            false => self.set.servers.iter().collect(),
        }
    }

    fn lock_servers(&self) -> Vec<&Server> {
        vec![&self.set.servers[self.set.master()]]
    }

    async fn locker(&self) -> Result<Locker, Error> {
        let url = |sentinel: &Server| match sentinel.has_users() {
            true => url_of_ann(sentinel),
            false => sentinel.url(),
        };
        // A locker only uses the whole rule for the sentinels if it has a single address.
        let listed = if self.is_about_sentinels { 1 } else { 3 };
        let sentinels = self.set.sentinels[..listed].iter().map(url);
        lenient_builder()
            .sentinel(sentinels, format!("redis://ann:pw@{MASTER}/"))
            .await
    }
}

/// Returns a builder with a timeout that is long enough for a busy machine.
fn lenient_builder() -> Builder {
    Locker::builder().command_timeout(DEADLINE / 3)
}

async fn connect_as_ann(server: &Server) -> Result<Locker, Error> {
    lenient_builder().connect(url_of_ann(server)).await
}

/// Waits until the longest queue for the lock on any of the servers has `count` waiters.
async fn until_waiting(servers: &[&Server], count: u64) {
    let waiting = || servers.iter().map(|server| queued(server, KEY)).max();
    eventually("the queue has the expected number of waiters", || {
        waiting() == Some(count)
    })
    .await;
}

/// Passes the lock between two lockers in every possible way.
async fn exercise_all_operations(deployment: &impl Deployment, a: &Locker, b: &Locker) {
    let servers = deployment.lock_servers();
    let lock = |locker: &Locker| locker.mutex(KEY).ttl(TTL);
    let first = lock(a).lock().await.unwrap();
    first.renew().await.unwrap();
    assert!(lock(b).try_lock().await.unwrap().is_none());
    let holder = lock(b)
        .holder()
        .await
        .unwrap()
        .expect("the held lock should report a holder");
    assert_eq!(holder.value, first.value().as_bytes());
    let far = wait_for(&lock(b));
    until_waiting(&servers, 1).await;
    let near = wait_for(&lock(a).handover_for(Duration::from_nanos(1)));
    tokio::task::yield_now().await;
    first.unlock().await.unwrap();
    // In a quorum whose servers send no notifications, either waiter may get the lock first.
    let in_time = async |waiter: JoinHandle<LockGuard>| {
        drop(
            within(TTL / 2, "the waiter gets the lock", waiter)
                .await
                .unwrap(),
        )
    };
    tokio::join!(in_time(far), in_time(near));
    // Cancel a waiter, and force-release the lock.
    let taken = lock(a).lock().await.unwrap();
    let waiter = wait_for(&lock(b));
    until_waiting(&servers, 1).await;
    waiter.abort();
    until_waiting(&servers, 0).await;
    assert!(lock(b).force_release().await.unwrap());
    taken.renew().await.unwrap_err();
    // Cancel an acquire.
    let wanted = lock(a);
    let mut cancelled = Box::pin(wanted.lock());
    poll_pending(&mut cancelled);
    drop(cancelled);
    drop(
        within(
            TTL / 2,
            "the lock is free after the cancelled acquire",
            lock(b).lock(),
        )
        .await
        .unwrap(),
    );
    // Kill the connections.
    let guard = lock(a).lock().await.unwrap();
    for server in deployment.servers() {
        server.command::<u64>(&["CLIENT", "KILL", "USER", "ann"]);
    }
    eventually_renewed(&guard).await;
    guard.unlock().await.unwrap();
    if deployment.shares() {
        exercise_shared_locks(&servers, a, b).await;
        exercise_adoption(a, b).await;
    }
}

/// Transfers a lease from one locker to the other, and then releases it with a delay.
async fn exercise_adoption(a: &Locker, b: &Locker) {
    for lock in [a.mutex(KEY).ttl(TTL), a.writer(KEY).ttl(TTL)] {
        let guard = within(TTL / 2, "the free lock is acquired", lock.lock())
            .await
            .unwrap();
        let lease = guard.into_lease().await.unwrap();
        let guard = b.adopt(lease).await.unwrap();
        let released = guard.unlock_after(Duration::from_millis(100)).await;
        released.unwrap();
        let next = within(
            TTL / 2,
            "the lock is free again after `unlock_after`",
            lock.lock(),
        )
        .await
        .unwrap();
        next.unlock().await.unwrap();
    }
}

/// Exercises a semaphore with two holders and a waiter, and then a read-write lock.
async fn exercise_shared_locks(servers: &[&Server], a: &Locker, b: &Locker) {
    let permits = |locker: &Locker, count| locker.permits(KEY, count, 4).ttl(TTL);
    let three = permits(a, 3).lock().await.unwrap();
    let one = permits(b, 1).lock().await.unwrap();
    three.renew().await.unwrap();
    assert!(permits(b, 2).try_lock().await.unwrap().is_none());
    let waiter = wait_for(&permits(b, 3));
    until_waiting(servers, 1).await;
    three.unlock().await.unwrap();
    let three = within(TTL / 2, "the waiter gets the lock", waiter)
        .await
        .unwrap();
    let holders = permits(a, 1).holders().await.unwrap();
    assert_eq!(holders.holders.len(), 2);
    for guard in [one, three] {
        guard.unlock().await.unwrap();
    }
    let writer = a.writer(KEY).ttl(TTL).lock().await.unwrap();
    writer.downgrade().await.unwrap();
    drop(b.reader(KEY).ttl(TTL).lock().await.unwrap());
    assert!(b.reader(KEY).force_release().await.unwrap());
    writer.renew().await.unwrap_err();
}

/// Returns whether the condition becomes true within a period that is longer than the interval
/// between two `PING`s to a sentinel.
async fn becomes_true_soon(is_so: impl Fn() -> bool) -> bool {
    let until = Instant::now() + Duration::from_secs(5);
    while !is_so() {
        if Instant::now() > until {
            return false;
        }
        sleep(Duration::from_millis(20)).await;
    }
    true
}

/// Retries the renewal, because a request fails if it is in flight when its connection closes.
async fn eventually_renewed(guard: &LockGuard) {
    let tries = async {
        while guard.renew().await.is_err() {
            assert!(!guard.is_lost(), "{:?}", guard.lost_reason());
        }
    };
    within(DEADLINE, "a renewal succeeds", tries).await;
}

async fn until_only_counters_are_left(servers: &[&Server]) {
    let is_counter = |key: &str| key.ends_with(":fence") || key.ends_with(":fence-owner");
    for server in servers {
        until_all_released(server, |key| !is_counter(key)).await;
    }
}

/// Checks the effect of removing the permission `word`. Returns `Err` if it has no effect.
async fn check_missing(
    deployment: &impl Deployment,
    rule: &[String],
    word: &str,
    without: Without,
) -> Result<(), String> {
    deployment.set_acl_rule(rule, word);
    let says = |error: &Error| {
        let refusal_cause = refusal_cause(error).to_lowercase();
        let name = &word[1..];
        // Servers before version 7 name only the command, without the subcommand.
        let command = name.split('|').next().unwrap_or_default();
        let whole = [name, &name.replace('|', " "), command];
        assert!(
            whole.iter().any(|name| refusal_cause.contains(name)),
            "{word}: {refusal_cause}"
        );
    };
    let a = match (deployment.locker().await, without) {
        (Err(error), NoLocker) => {
            says(&error);
            return Ok(());
        }
        (Err(error), _) => return Err(format!("connecting should work without {word}: {error:?}")),
        (Ok(_), NoLocker) => return Err(format!("connecting should fail without {word}")),
        (Ok(locker), _) => locker,
    };
    if without == NoLock {
        let lock = match word {
            WEIGHTS => a.reader(KEY).ttl(TTL),
            _ => a.mutex(KEY).ttl(TTL),
        };
        for outcome in [lock.lock().await.map(Some), lock.try_lock().await] {
            match outcome {
                Err(error) => says(&error),
                Ok(_) => return Err(format!("locking should fail without {word}")),
            }
        }
        for server in deployment.lock_servers() {
            assert_eq!(server.command::<i64>(&["DBSIZE"]), 0, "{word}");
        }
        return Ok(());
    }
    let b = deployment.locker().await.unwrap();
    exercise_all_operations(deployment, &a, &b).await;
    deployment.exercise_extra_operations(&a).await;
    until_only_counters_are_left(&deployment.lock_servers()).await;
    for server in deployment.lock_servers() {
        server.command::<()>(&["FLUSHALL"]);
    }
    match becomes_true_soon(|| deployment.refused(word)).await {
        true => Ok(()),
        false => Err(format!("a request should be denied without {word}")),
    }
}

/// Checks every permission in the documented rule, and that the table lists no others.
async fn check_rule(deployment: &impl Deployment) {
    let rule = deployment.rule();
    let table = deployment.table();
    let in_docs: BTreeSet<&str> = rule
        .iter()
        .map(String::as_str)
        .filter(|w| allows(w))
        .collect();
    let in_table: BTreeSet<&str> = table.iter().map(|&(word, _)| word).collect();
    assert_eq!(
        in_docs, in_table,
        "the rule in the docs must list the same permissions as the test"
    );
    // Only a master with a replica gets `WAIT`, which `tests/logged/replicas.rs` covers.
    for (word, without) in table.into_iter().filter(|(word, _)| *word != "+wait") {
        if word.starts_with('&') && !deployment.servers()[0].has_channel_acls() {
            report_skip("a user without a channel: the server has no rights to channels");
            continue;
        }
        let checked = check_missing(deployment, &rule, word, without).await;
        checked.unwrap_or_else(|problem| panic!("{problem}"));
    }
}

/// Checks that the full rule allows everything that a lock needs, and that each command is used by
/// something other than the permission check.
async fn check_suffices(deployment: &impl Deployment) {
    let rule = deployment.rule();
    deployment.set_acl_rule(&rule, "");
    let a = deployment.locker().await.unwrap();
    let b = deployment.locker().await.unwrap();
    for server in deployment.servers() {
        server.command::<()>(&["CONFIG", "RESETSTAT"]);
    }
    exercise_all_operations(deployment, &a, &b).await;
    deployment.exercise_extra_operations(&a).await;
    let knows_subcommands = deployment
        .servers()
        .iter()
        .all(|server| !is_before_redis_7(server));
    let is_checked = |word: &&String| word.starts_with('+') && *word != "+wait";
    for word in rule.iter().filter(is_checked) {
        let whole = &word[1..];
        let command = whole.split('|').next().unwrap_or_default();
        let name = if knows_subcommands { whole } else { command };
        if name == whole {
            assert!(
                !deployment.refused(word),
                "the rule allows {word}, so it must not be refused"
            );
        }
        let servers = deployment.servers();
        let calls = || servers.iter().map(|server| server.calls(name)).sum::<u64>();
        let is_asked_when_connecting = matches!(whole, "cluster|slots" | "info");
        assert!(
            is_asked_when_connecting || becomes_true_soon(|| calls() > 0).await,
            "the rule allows {word}, so some operation should use it"
        );
    }
    drop((a, b));
    until_only_counters_are_left(&deployment.lock_servers()).await;
}

/// Creates the user by running a page's command in a shell, with its key patterns as they are
/// printed, and then uses every kind of lock.
async fn check_printed_command(deployment: &impl Deployment, purpose: &str) {
    for server in deployment.servers() {
        if !server.has_users() || !server.has_channel_acls() {
            return report_skip("the server has no channel permissions");
        }
        let mut script = printed_command(purpose)
            .replace("redis-cli", cli_program())
            .replace(" -p 26379", "")
            .replace("-h HOST", &format!("-p {}", server.port))
            .replace("locks on '>secret'", "ann reset on '>pw'");
        if script.contains("+spublish") && is_before_redis_7(server) {
            script = script.replace("+ssubscribe +spublish", "+subscribe +publish");
        }
        let output = Command::new("sh").args(["-c", &script]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let a = deployment.locker().await.unwrap();
    let b = deployment.locker().await.unwrap();
    exercise_all_operations(deployment, &a, &b).await;
}

#[tokio::test]
async fn the_printed_command_creates_the_user_on_one_server() {
    check_printed_command(&One(Server::start()), "One server").await;
}

#[tokio::test]
async fn the_printed_command_creates_the_user_behind_one_address() {
    let purpose = "Replicas behind one address";
    assert_eq!(rule(purpose), rule("One server"));
    let mut servers = Replicated::start(1).servers;
    check_printed_command(&One(servers.remove(0)), purpose).await;
}

#[tokio::test]
async fn the_printed_commands_create_the_users_for_sentinel() {
    check_printed_command(&Watched::start(false), OF_A_MASTER).await;
    check_printed_command(&Watched::start(true), OF_A_SENTINEL).await;
}

#[tokio::test]
async fn the_printed_command_creates_the_user_in_a_cluster() {
    check_printed_command(&Nodes::start(), "A server of a cluster").await;
}

#[tokio::test]
async fn the_printed_command_creates_the_user_on_a_quorum() {
    check_printed_command(&Quorum(Servers::start(3)), "A server of a quorum").await;
}

#[tokio::test]
async fn documented_rule_is_sufficient_for_one_server() {
    check_suffices(&One(Server::start())).await;
}

#[tokio::test]
async fn each_documented_permission_is_needed_on_one_server() {
    check_rule(&One(Server::start())).await;
}

#[tokio::test]
async fn documented_rule_is_sufficient_for_a_quorum() {
    check_suffices(&Quorum(Servers::start(3))).await;
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn each_documented_permission_is_needed_on_a_quorum() {
    check_rule(&Quorum(Servers::start(3))).await;
}

#[tokio::test]
async fn documented_rule_is_sufficient_for_a_cluster() {
    check_suffices(&Nodes::start()).await;
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn each_documented_permission_is_needed_on_a_cluster() {
    check_rule(&Nodes::start()).await;
}

#[tokio::test]
async fn documented_rules_are_sufficient_for_sentinel() {
    let watched = Watched::start(false);
    // If the sentinels have no users, only the rule for the master is checked.
    watched.has_sentinel_users();
    check_suffices(&watched).await;
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn each_documented_permission_is_needed_on_a_monitored_master() {
    check_rule(&Watched::start(false)).await;
}

#[tokio::test]
#[ignore = "extended: scale test"]
async fn each_documented_permission_is_needed_on_a_sentinel() {
    let watched = Watched::start(true);
    if watched.has_sentinel_users() {
        check_rule(&watched).await;
    }
}

/// The old master stays up, so no connection error reveals the failover.
#[tokio::test]
async fn a_failover_is_followed_without_permission_to_subscribe_to_sentinels() {
    for missing in ["+subscribe", "&+switch-master"] {
        let watched = Watched::start(true);
        if !watched.has_sentinel_users() {
            return;
        }
        watched.set_acl_rule(&watched.rule(), missing);
        let locker = watched.locker().await.unwrap();
        let lock = locker.mutex(KEY).ttl(TTL);
        drop(lock.lock().await.unwrap());
        let switch = watched.set.failover(watched.set.master()).await;
        let master = &watched.set.servers[switch.master];
        let followed = async {
            loop {
                if let Ok(guard) = lock.lock().await
                    && master.exists(KEY)
                {
                    return drop(guard);
                }
            }
        };
        within(
            Duration::from_secs(6),
            "the locker acquires a lock at the new master",
            followed,
        )
        .await;
    }
}

#[tokio::test]
async fn a_master_behind_sentinels_needs_role_or_info() {
    let watched = Watched::start(false);
    let mut rule = watched.rule();
    rule.retain(|word| word != "+info");
    let checked = check_missing(&watched, &rule, "+role", NoLocker).await;
    checked.unwrap();
}

/// Checks that the tests above would fail if the documentation listed an unnecessary permission.
#[tokio::test]
#[ignore = "extended: scale test"]
async fn an_unneeded_permission_in_the_docs_is_detected() {
    let cases = ["+ttl", "~other", "&other:*"].map(|word| (word, One(Server::start())));
    let check = async |(word, one): (&str, One)| {
        for without in [NoLocker, NoLock, Fallback] {
            let mut rule = one.rule();
            rule.push(word.to_owned());
            one.0.command::<()>(&["FLUSHALL"]);
            let checked = check_missing(&one, &rule, word, without).await;
            checked.expect_err(word);
        }
    };
    join_all(cases.map(check)).await;
}

#[tokio::test]
async fn prefix_patterns_cover_all_locks_with_that_prefix() {
    let server = Server::start();
    let mut rule = rule("One server");
    rule.retain(|word| !word.starts_with('~'));
    rule.extend(["~lock:*".to_owned(), "~{lock:*".to_owned()]);
    set_acl_rule(&server, &rule, "");
    let locker = Locker::builder().prefix("lock:");
    let locker = locker.connect(url_of_ann(&server)).await.unwrap();
    for key in ["a", "invoice:42", "x:y"] {
        drop(locker.mutex(key).lock().await.unwrap());
    }
    let denied = refused(&server);
    // The command that sets the library name is denied, but nothing depends on it.
    assert!(
        denied.iter().all(|(kind, _)| kind == "command"),
        "no key or channel may be denied: {denied:?}"
    );
    locker.close(DEADLINE).await.unwrap();
    let other = Locker::connect(url_of_ann(&server)).await.unwrap();
    refusal_cause(&other.mutex("a").try_lock().await.unwrap_err());
}

/// `SPUBLISH` and `SSUBSCRIBE` must be used together or not at all, because a message on a sharded
/// channel does not reach subscribers of a plain one, and vice versa.
#[tokio::test]
async fn cluster_grants_use_plain_channels_if_either_sharded_command_is_denied() {
    let nodes = Nodes::start();
    if !nodes.has_shards {
        return report_skip("the server has no sharded channels");
    }
    let mut rule = nodes.rule();
    rule.extend(["+subscribe".to_owned(), "+publish".to_owned()]);
    for (missing, sharded) in [("", true), ("+spublish", false), ("+ssubscribe", false)] {
        nodes.set_acl_rule(&rule, missing);
        let (a, b) = (nodes.locker().await.unwrap(), nodes.locker().await.unwrap());
        let master = nodes.master();
        let first = a.mutex(KEY).ttl(TTL).lock().await.unwrap();
        let waiter = wait_for(&b.mutex(KEY).ttl(TTL));
        until_waiting(&[master], 1).await;
        let before = (master.calls("spublish"), master.calls("publish"));
        first.unlock().await.unwrap();
        drop(
            within(TTL / 2, "the waiter gets the lock", waiter)
                .await
                .unwrap(),
        );
        let after = (master.calls("spublish"), master.calls("publish"));
        let told = (after.0 > before.0, after.1 > before.1);
        assert_eq!(
            told,
            (sharded, !sharded),
            "grants should use SPUBLISH only if allowed (missing: {missing:?})"
        );
        let clients: String = master.command(&["CLIENT", "LIST"]);
        let heard = if sharded { " ssub=1 " } else { " sub=1 " };
        let of_ann = clients.lines().filter(|line| line.contains(" user=ann "));
        assert!(
            of_ann.filter(|line| line.contains(heard)).count() > 0,
            "a client of ann should show {heard:?} without {missing:?}: {clients}"
        );
    }
}

#[tokio::test]
async fn the_error_names_the_key_that_the_user_may_not_access() {
    let server = Server::start();
    let rule = rule("One server");
    set_acl_rule(&server, &rule, "~{lock:invoice:42}:lock-queue");
    let locker = connect_as_ann(&server).await.unwrap();
    let error = locker.mutex(KEY).try_lock().await.unwrap_err();
    let refusal_cause = refusal_cause(&error);
    assert!(
        refusal_cause.contains(": {lock:invoice:42}:lock-queue"),
        "{refusal_cause}"
    );
    assert!(
        !refusal_cause.contains("fence"),
        "the error must name only the denied keys: {refusal_cause}"
    );
    // A user who only force-releases locks gets the error too.
    let error = locker.mutex(KEY).force_release().await.unwrap_err();
    assert!(
        rules::refusal_cause(&error).contains("lock-queue"),
        "{error:?}"
    );
}

/// ElastiCache Serverless is such a server.
#[tokio::test]
async fn a_server_that_refuses_keyless_scripts_works_with_and_without_probe_keys() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.set_filter(|words| {
        let refusal = "ERR Lua scripts without any input keys are not supported";
        matches!(words, ["EVAL" | "EVALSHA", _, "0", ..]).then(|| refusal.to_owned())
    });
    for missing in ["", PROBES] {
        set_acl_rule(&server, &rule("One server"), missing);
        let url = proxy.url().replace("//", "//ann:pw@");
        let locker = lenient_builder().connect(url).await.expect(missing);
        let guard = locker.mutex(KEY).lock().await.unwrap();
        guard.unlock().await.unwrap();
    }
}

/// Returns the commands in the single-server rule that are checked when connecting.
fn needed() -> impl Iterator<Item = &'static str> {
    let needed = ONE_SERVER
        .iter()
        .filter(|(_, without)| *without == NoLocker);
    needed.map(|(word, _)| &word[1..])
}

fn grant_all_except(server: &Server, command: &str) {
    set_acl_rule(server, &rule("One server"), &format!("+{command}"));
}

#[tokio::test]
async fn p10_a_lazy_locker_acquires_nothing_while_a_command_is_denied() {
    let server = Server::start();
    for command in needed() {
        grant_all_except(&server, command);
        let locker = Locker::builder().connect_lazily(url_of_ann(&server));
        let lock = locker.unwrap().mutex(KEY).ttl(TTL);
        for outcome in [lock.lock().await.map(Some), lock.try_lock().await] {
            let refusal_cause = refusal_cause(&outcome.expect_err(command)).to_lowercase();
            assert!(
                refusal_cause.contains(command),
                "{command}: {refusal_cause}"
            );
        }
        assert_eq!(server.command::<i64>(&["DBSIZE"]), 0, "{command}");
        grant_all_except(&server, "");
        drop(
            lock.lock()
                .await
                .expect("locking should succeed once the permissions are granted"),
        );
        until_only_fences_are_left(&server).await;
        server.command::<()>(&["FLUSHALL"]);
    }
}

#[tokio::test]
async fn a_denied_command_is_detected_for_a_user_with_all_keys() {
    let server = Server::start();
    server.command::<()>(&["CONFIG", "SET", "appendonly", "yes"]);
    for command in needed() {
        grant_all_except(&server, command);
        server.command::<()>(&["ACL", "SETUSER", "ann", "~*"]);
        let error = connect_as_ann(&server).await.expect_err(command);
        let refusal_cause = refusal_cause(&error).to_lowercase();
        assert!(
            refusal_cause.contains(command),
            "{command}: {refusal_cause}"
        );
    }
    grant_all_except(&server, "");
    server.command::<()>(&["ACL", "SETUSER", "ann", "~*"]);
    let _locker = connect_as_ann(&server).await.unwrap();
    assert_eq!(server.command::<i64>(&["DBSIZE"]), 0);
    let persistence: String = server.command(&["INFO", "persistence"]);
    assert!(
        persistence.contains("rdb_changes_since_last_save:0"),
        "connecting must not write anything"
    );
}

#[tokio::test]
async fn connecting_succeeds_despite_temporary_server_errors() {
    let server = Server::start();
    let states: [(&[&str], &[&str]); 4] = [
        (
            &["REPLICAOF", "127.0.0.1", "1"],
            &["REPLICAOF", "NO", "ONE"],
        ),
        (
            &["CONFIG", "SET", "min-replicas-to-write", "1"],
            &["CONFIG", "SET", "min-replicas-to-write", "0"],
        ),
        (
            &["CONFIG", "SET", "maxmemory", "1"],
            &["CONFIG", "SET", "maxmemory", "0"],
        ),
        (&["SCRIPT", "FLUSH"], &["PING"]),
    ];
    for (begin, end) in states {
        server.command::<redis::Value>(begin);
        let connected = connect_as_default(&server).await;
        assert!(
            connected.is_ok(),
            "connecting should succeed despite {begin:?}: {connected:?}"
        );
        server.command::<redis::Value>(end);
    }
}

async fn connect_as_default(server: &Server) -> Result<Locker, Error> {
    lenient_builder().connect(server.url()).await
}

/// Revokes a permission while the locker is in use.
fn revoke(server: &Server, command: &str) {
    server.command::<()>(&["ACL", "SETUSER", "ann", &format!("-{command}")]);
}

#[tokio::test]
async fn p11_a_waiter_fails_if_a_queue_command_is_revoked() {
    for command in ["zpopmin", "hget"] {
        let server = Server::start();
        grant_all_except(&server, "");
        let locker = connect_as_ann(&server).await.unwrap();
        let () = server.command(&["SET", KEY, "foreign", "PX", "60000"]);
        let lock = locker.mutex(KEY).ttl(TTL);
        let waiter = tokio::spawn(async move { lock.lock().await });
        until_queued(&server, KEY, 1).await;
        revoke(&server, command);
        server.command::<i64>(&["DEL", KEY]);
        let error = within(TTL / 2, "the waiting acquire returns", waiter)
            .await
            .unwrap();
        let error = error.expect_err(command);
        refusal_cause(&error);
    }
}

#[tokio::test]
async fn a_holder_can_release_after_a_queue_command_is_revoked() {
    for command in ["zpopmin", "hget"] {
        let server = Server::start();
        grant_all_except(&server, "");
        let locker = connect_as_ann(&server).await.unwrap();
        let guard = locker.mutex(KEY).ttl(TTL).lock().await.unwrap();
        let waiter = wait_for(&connect(&server).await.mutex(KEY).ttl(TTL));
        until_queued(&server, KEY, 1).await;
        revoke(&server, command);
        guard.unlock().await.unwrap();
        // The waiter gets the lock by its next heartbeat.
        let guard = within(TTL / 2, "the waiter gets the lock", waiter)
            .await
            .unwrap();
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn a_waiter_fails_if_a_queue_key_has_the_wrong_type() {
    let server = Server::start();
    let locker = connect(&server).await;
    for what in ["lock-queue", "lock-waiters"] {
        let key = unique_key();
        let () = server.command(&["SET", &key, "foreign", "PX", "60000"]);
        let place = format!("{{{key}}}:{what}");
        server.command::<i64>(&["LPUSH", &place, "x"]);
        let outcome = within(
            DEADLINE,
            "the waiting acquire returns",
            locker.mutex(&key).lock(),
        )
        .await;
        refusal_cause(&outcome.expect_err(what));
    }
}
