//! A master with replicas, monitored by sentinels.

use std::collections::HashMap;
use std::fs;
use std::time::{Duration, Instant};

use crate::kvrocks;
use crate::launch::{CONFIGURATION, Launch};
use crate::replication::{Switch, replicated};
use crate::server::Server;
use crate::wait::{eventually_blocking, eventually_converged, eventually_converged_fast};

/// The name by which the sentinels know the master.
pub const MASTER: &str = "mymaster";

/// How long to allow for a successful failover. A failed one is not retried automatically.
const FAILOVER_RETRY_INTERVAL: Duration = Duration::from_secs(25);

/// The users that sentinels and replicas log in as. They have their own users so that they can be
/// locked out of a server while all other clients can still reach it.
const PEERS: [&str; 2] = ["sentinel", "replica"];

/// The commands to deny the default user, which a sentinel falls back to if it cannot log in. The
/// sentinel must not be able to see that the server is up, or to make it a replica.
const DENIED: [&str; 3] = ["ping", "replicaof", "slaveof"];

/// The configuration of a Sentinel deployment.
#[derive(Clone, Debug)]
pub struct SentinelOptions {
    /// The number of replicas. Defaults to 2.
    pub replicas: usize,
    /// The number of sentinels. More than half of them form a quorum. Defaults to 3.
    pub sentinels: usize,
    /// How long a server must be unresponsive before a sentinel considers it down. Defaults to 1 s.
    pub down_after: Duration,
    /// Half the time after which a failed failover is retried. Defaults to 10 s.
    pub failover_timeout: Duration,
    /// Additional arguments, TLS settings and environment variables for all servers and sentinels.
    pub launch: Launch,
}

impl Default for SentinelOptions {
    fn default() -> Self {
        Self {
            replicas: 2,
            sentinels: 3,
            down_after: Duration::from_secs(1),
            failover_timeout: Duration::from_secs(10),
            launch: Launch::default(),
        }
    }
}

/// A master with replicas, monitored by sentinels. All of them are killed on drop.
///
/// A sentinel that has been frozen for more than 2 s cannot trust its clock, so it takes no action
/// for the next 30 s. It still responds to commands.
#[derive(Debug)]
pub struct Sentinels {
    /// The initial master, followed by the replicas. The replicas are writable.
    pub servers: Vec<Server>,
    /// The sentinels.
    pub sentinels: Vec<Server>,
}

impl Sentinels {
    /// Starts a master, 2 replicas and 3 sentinels, and waits until each knows all the others.
    pub fn start() -> Self {
        Self::with(&SentinelOptions::default())
    }

    /// Like [`Self::start`], but with the given options.
    pub fn with(options: &SentinelOptions) -> Self {
        let servers = start_servers(options);
        let sentinels = start_sentinels(options, &servers[0]);
        Self::from_started(servers, sentinels)
    }

    /// Starts a master, 2 replicas and 3 sentinels, all [plain](Launch::plain). The servers use
    /// `configuration`. The sentinels use `settings` for the master, each written as `name value`.
    pub fn plain(configuration: &str, settings: &[&str]) -> Self {
        let servers = Launch::start_all(vec![Launch::plain(configuration); 3]);
        replicate_from_first(&servers);
        let port = servers[0].port;
        let mut configuration = format!("sentinel monitor {MASTER} 127.0.0.1 {port} 2\n");
        for setting in settings {
            let (name, value) = setting
                .split_once(' ')
                .expect("a setting should be a name and a value, separated by a space");
            configuration += &format!("sentinel {name} {MASTER} {value}\n");
        }
        let launch = Launch::plain(&configuration).and(&["--sentinel"]);
        Self::from_started(servers, Launch::start_all(vec![launch; 3]))
    }

    fn from_started(servers: Vec<Server>, sentinels: Vec<Server>) -> Self {
        let started = Self { servers, sentinels };
        started.introduce();
        eventually_blocking("the sentinels know each other and the servers", || {
            started.is_settled()
        });
        started
    }

    /// Restarts each sentinel as if it had once seen replicas on these loopback ports.
    pub fn restart_with_known_replicas(&mut self, ports: &[u16]) {
        for sentinel in &mut self.sentinels {
            let mut configuration = saved_configuration(sentinel);
            for port in ports {
                configuration += &format!("sentinel known-replica {MASTER} 127.0.0.1 {port}\n");
            }
            sentinel.recreate_sentinel_with(&configuration);
        }
    }

    /// Returns the TCP URLs of the sentinels.
    pub fn urls(&self) -> Vec<String> {
        self.sentinels.iter().map(Server::url).collect()
    }

    /// Returns the index of the master, waiting until all running sentinels name the same server
    /// and that server confirms that it is a master.
    pub fn master(&self) -> usize {
        let mut master = None;
        eventually_blocking("all sentinels name the same master", || {
            master = self.agreed_master(&self.reported_masters());
            master.is_some()
        });
        master.expect("the sentinels should agree on a master after the wait")
    }

    /// Returns the indices of all servers except the master.
    pub fn replicas(&self) -> Vec<usize> {
        let master = self.master();
        (0..self.servers.len()).filter(|&n| n != master).collect()
    }

    /// Waits until the running replicas have everything that the master has written so far.
    pub async fn replicated(&self) {
        let replicas: Vec<_> = self.replicas().iter().map(|&n| &self.servers[n]).collect();
        let running: Vec<_> = replicas.into_iter().filter(|r| r.is_running()).collect();
        replicated(&self.servers[self.master()], &running).await;
    }

    /// Deletes a key from all running replicas once they have it, as if the master had crashed
    /// before replicating it.
    pub async fn lose_on_replicas(&self, key: &str) {
        self.replicated().await;
        let replicas = self.replicas();
        let replicas = replicas.iter().map(|&number| &self.servers[number]);
        for replica in replicas.filter(|replica| replica.is_running()) {
            replica.command::<()>(&["DEL", key]);
        }
    }

    /// Makes the sentinels replace the master `from`. It stays up, and remains a master until the
    /// sentinels demote it a few seconds later.
    pub async fn failover(&self, from: usize) -> Switch {
        let mut sentinels = self.sentinels.iter();
        let sentinel = sentinels.find(|sentinel| sentinel.is_running());
        let sentinel = sentinel.expect("at least one sentinel should be running");
        let mut requested_at: Option<Instant> = None;
        let request_failover = || {
            if requested_at
                .is_none_or(|requested_at| requested_at.elapsed() > FAILOVER_RETRY_INTERVAL)
            {
                let answer = sentinel.query::<()>(&["SENTINEL", "FAILOVER", MASTER]);
                requested_at = answer.ok().map(|()| Instant::now());
            }
        };
        self.poll_until_switched(from, request_failover).await
    }

    /// Like [`Self::failover`], but the new master lacks `key`, as if it had not been replicated in
    /// time.
    pub async fn failover_without(&self, key: &str, from: usize) -> Switch {
        self.lose_on_replicas(key).await;
        let switch = self.failover(from).await;
        // After a failed attempt, the replicas do a full resync from the old master.
        self.servers[switch.master].command::<()>(&["DEL", key]);
        switch
    }

    /// Waits until all running sentinels name a master other than `from`, and that server confirms
    /// it. The returned time is when the first sentinel named it.
    pub async fn switched(&self, from: usize) -> Switch {
        self.poll_until_switched(from, || ()).await
    }

    /// Like [`Self::switched`], but calls `act` before each poll.
    async fn poll_until_switched(&self, from: usize, mut act: impl FnMut()) -> Switch {
        let mut at = None;
        let mut master = from;
        eventually_converged_fast("the sentinels name another master", || {
            act();
            let reported_masters = self.reported_masters();
            if reported_masters
                .iter()
                .flatten()
                .any(|&number| number != from)
            {
                at.get_or_insert_with(Instant::now);
            }
            master = self.agreed_master(&reported_masters).unwrap_or(from);
            master != from
        })
        .await;
        let at = at.expect("the time of the switch should have been recorded");
        Switch { master, at }
    }

    /// Waits until all servers and sentinels are running and know each other's roles. By then, a
    /// demoted master has become a replica.
    pub async fn settled(&self) {
        eventually_converged("the sentinels know each other and the servers", || {
            self.is_settled()
        })
        .await;
    }

    /// Locks the sentinels and the other servers out of a server, so that they consider it down.
    /// Lock users can still reach it, as if they were on its side of a partition. The default user
    /// can no longer `PING` it, while other users keep all their permissions.
    pub fn cut_off(&self, number: usize) {
        self.allow(number, "-");
        let server = &self.servers[number];
        for peer in PEERS {
            server.command::<()>(&["ACL", "SETUSER", peer, "off"]);
            server.command::<()>(&["CLIENT", "KILL", "USER", peer]);
        }
    }

    /// Undoes [`Self::cut_off`].
    pub fn reconnect(&self, number: usize) {
        self.allow(number, "+");
        for peer in PEERS {
            self.servers[number].command::<()>(&["ACL", "SETUSER", peer, "on"]);
        }
    }

    fn allow(&self, number: usize, sign: &str) {
        let rights = DENIED.map(|command| format!("{sign}{command}"));
        let mut words = vec!["ACL", "SETUSER", "default"];
        words.extend(rights.iter().map(String::as_str));
        self.servers[number].command(&words)
    }

    /// Returns the master that each running sentinel reports.
    fn reported_masters(&self) -> Vec<Option<usize>> {
        let reported_masters = |sentinel: &Server| {
            let words = ["SENTINEL", "get-master-addr-by-name", MASTER];
            let (_, port): (String, u16) = sentinel.query(&words).ok()?;
            self.index_of(port)
        };
        let running = self
            .sentinels
            .iter()
            .filter(|sentinel| sentinel.is_running());
        running.map(reported_masters).collect()
    }

    /// Returns the master that all reports agree on, if that server confirms that it is a master.
    fn agreed_master(&self, reported_masters: &[Option<usize>]) -> Option<usize> {
        let master = (*reported_masters.first()?)?;
        let agreed_master = reported_masters
            .iter()
            .all(|&number| number == Some(master));
        let server = &self.servers[master];
        (agreed_master && server.is_running() && server.is_master()).then_some(master)
    }

    fn index_of(&self, port: u16) -> Option<usize> {
        self.servers
            .iter()
            .position(|server| server.announced_port() == port)
    }

    /// Returns whether the condition that [`Self::settled`] waits for holds.
    pub fn is_settled(&self) -> bool {
        let mut all = self.servers.iter().chain(&self.sentinels);
        let all_run = all.all(Server::is_running);
        let Some(master) = self
            .agreed_master(&self.reported_masters())
            .filter(|_| all_run)
        else {
            return false;
        };
        let port = self.servers[master].announced_port();
        let mut replicas = self
            .servers
            .iter()
            .filter(|one| one.announced_port() != port);
        replicas.all(|replica| replica.master_port() == Some(port))
            && self
                .sentinels
                .iter()
                .all(|sentinel| self.knows_all_peers(sentinel))
    }

    /// Returns whether a sentinel knows all its peers and considers them healthy. Its information
    /// about a replica's link can be 10 s old, and what it has heard from other sentinels
    /// (`master_down`) can be older.
    fn knows_all_peers(&self, sentinel: &Server) -> bool {
        let others = |what: &str| -> Vec<HashMap<String, String>> {
            let answer = sentinel.query(&["SENTINEL", what, MASTER]);
            answer.unwrap_or_default()
        };
        let (replicas, sentinels) = (others("SLAVES"), others("SENTINELS"));
        let words = ["SENTINEL", "MASTER", MASTER];
        let master: HashMap<String, String> = sentinel.query(&words).unwrap_or_default();
        let up = |other: &HashMap<String, String>| {
            let mut flags = other["flags"].split(',');
            flags.all(|flag| !["s_down", "o_down", "disconnected"].contains(&flag))
        };
        replicas.len() + 1 == self.servers.len()
            && sentinels.len() + 1 == self.sentinels.len()
            && master.get("flags").is_some_and(|flags| flags == "master")
            && replicas.iter().all(|one| one["flags"] == "slave")
            && sentinels.iter().all(up)
    }

    /// Introduces the sentinels to each other immediately. They only announce themselves every 2 s.
    fn introduce(&self) {
        let master = self.servers[0].announced_port();
        for sentinel in &self.sentinels {
            let port = sentinel.announced_port();
            let id = id_of(sentinel);
            let hello = format!("127.0.0.1,{port},{id},0,{MASTER},127.0.0.1,{master},0");
            let others = self
                .sentinels
                .iter()
                .filter(|other| other.port != sentinel.port);
            for other in others {
                other.command::<()>(&["PUBLISH", "__sentinel__:hello", &hello]);
            }
        }
    }
}

impl Server {
    /// Replaces a sentinel with a new one on the same port, which monitors nothing.
    pub fn recreate_sentinel(&mut self) {
        self.recreate_sentinel_with("");
    }

    /// Replaces a sentinel with a new one on the same port, which starts with `configuration`.
    pub fn recreate_sentinel_with(&mut self, configuration: &str) {
        self.kill();
        fs::write(self.folder().join(CONFIGURATION), configuration)
            .expect("replacing the sentinel's configuration should succeed");
        self.restart();
    }

    /// Makes a sentinel monitor `master`, with a quorum of 2.
    pub fn monitor(&self, master: &Self) {
        let port = master.announced_port().to_string();
        self.command(&["SENTINEL", "MONITOR", MASTER, "127.0.0.1", &port, "2"])
    }
}

/// Returns the ID that a sentinel saved when it started. Redis 6.0 has no `SENTINEL MYID`.
fn id_of(sentinel: &Server) -> String {
    let saved = saved_configuration(sentinel);
    let mut lines = saved.lines();
    let id = lines.find_map(|line| line.strip_prefix("sentinel myid "));
    id.expect("the sentinel should have saved its ID")
        .to_owned()
}

fn saved_configuration(sentinel: &Server) -> String {
    fs::read_to_string(sentinel.folder().join(CONFIGURATION))
        .expect("reading the sentinel's configuration should succeed")
}

/// Starts a master and its replicas.
fn start_servers(options: &SentinelOptions) -> Vec<Server> {
    if kvrocks::is_selected() {
        let launch = options.launch.clone().configuration("");
        let servers = Launch::start_all(vec![launch; options.replicas + 1]);
        replicate_from_first(&servers);
        return servers;
    }
    let launch = options.launch.clone().configuration("").and(&[
        "--replica-read-only",
        "no",
        "--repl-diskless-sync",
        "yes",
        "--repl-diskless-sync-delay",
        "0",
    ]);
    let servers = Launch::start_all(vec![launch; options.replicas + 1]);
    for server in &servers {
        for peer in PEERS {
            server.add_user(peer, &["~*", "&*", "+@all"]);
        }
        server.command::<()>(&["CONFIG", "SET", "masteruser", "replica"]);
        server.command::<()>(&["CONFIG", "SET", "masterauth", "pw"]);
    }
    replicate_from_first(&servers);
    servers
}

/// Makes the other servers replicas of the first, in a way that survives a restart.
fn replicate_from_first(servers: &[Server]) {
    let (master, replicas) = servers
        .split_first()
        .expect("there should be at least one server");
    for replica in replicas {
        replica.replicate(master);
    }
    for server in servers {
        server.command::<()>(&["CONFIG", "REWRITE"]);
    }
    // A sentinel that finds the replicas on its first poll does not have to wait 10 s for the next.
    eventually_blocking("the replicas are replicating from the master", || {
        replicas.iter().all(Server::is_replicating)
    });
}

fn start_sentinels(options: &SentinelOptions, master: &Server) -> Vec<Server> {
    let SentinelOptions {
        down_after,
        failover_timeout,
        ..
    } = options;
    let port = master.announced_port();
    let quorum = options.sentinels / 2 + 1;
    let configuration = format!(
        "sentinel monitor {MASTER} 127.0.0.1 {port} {quorum}\n\
         sentinel auth-user {MASTER} sentinel\n\
         sentinel auth-pass {MASTER} pw\n\
         sentinel down-after-milliseconds {MASTER} {}\n\
         sentinel failover-timeout {MASTER} {}\n\
         sentinel parallel-syncs {MASTER} 100\n",
        down_after.as_millis(),
        failover_timeout.as_millis(),
    );
    let launch = options
        .launch
        .clone()
        .configuration(configuration)
        .and(&["--sentinel"]);
    Launch::start_all(vec![launch; options.sentinels])
}
