//! The implementation of each fault.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::process::Signal;
use testkit::{Launch, Mode, Proxy};
use tokio::sync::MutexGuard;
use tokio::time::sleep;

use crate::faults::Fault;
use crate::history::{key, now};
use crate::primitive::{LONGEST_TTL, TTLS};
use crate::server::{Server, delete_data, signal_to};
use crate::target::{HEAD_START, Outcome, Scope, Target};

/// How long a server that lost its keys stays down after the last of them would have expired.
const RESTART_MARGIN: Duration = Duration::from_millis(100);
/// The maximum clock drift, in parts per million. P1 allows 1%.
const DRIFT: i32 = 9_000;
/// How long some servers of a quorum are unreachable, so that locks are acquired without them.
const ABSENCE: Duration = Duration::from_millis(400);
const CLOCK_LEAD: Duration = Duration::from_secs(3600);

impl Target {
    pub async fn inject(&self, fault: Fault, scope: &Scope, random: &mut fastrand::Rng) -> Outcome {
        let &Scope { length, .. } = scope;
        let Scope { lanes, links, .. } = scope;
        match fault {
            Fault::Freeze => {
                let servers = self.lock_servers(&scope.nodes).await;
                servers.iter().for_each(|server| server.freeze());
                sleep(length).await;
                servers.iter().for_each(|server| server.thaw());
            }
            Fault::PauseWorkers => {
                let pids: Vec<u32> = lanes.iter().filter_map(|&l| self.workers.pid(l)).collect();
                for &pid in &pids {
                    signal_to(pid, Signal::STOP);
                }
                sleep(length).await;
                for &pid in &pids {
                    signal_to(pid, Signal::CONT);
                }
            }
            Fault::KillWorkers => lanes.iter().for_each(|&lane| self.workers.kill(lane)),
            Fault::KillHolders => self.kill_holders(scope).await,
            Fault::Block => {
                let order = format!("block {}", length.as_millis());
                lanes.iter().for_each(|&l| self.workers.order(l, &order));
                sleep(length).await;
            }
            Fault::Restart => self.restart(&scope.nodes, length, false).await?,
            Fault::RestartEmptyLate => {
                let delay = LONGEST_TTL + RESTART_MARGIN + length / 4;
                self.restart(&scope.nodes, delay, true).await?;
            }
            Fault::Cut => self.cut(links, length, Mode::Hold, Mode::Hold).await,
            Fault::CutRequests => self.cut(links, length, Mode::Hold, Mode::Pass).await,
            Fault::CutReplies => self.cut(links, length, Mode::Pass, Mode::Hold).await,
            Fault::CutLinks => self.cut_intermittently(scope, random).await,
            Fault::Delay => self.delay(scope, random).await,
            Fault::Drip => self.cut(links, length, Mode::Drip, Mode::Drip).await,
            Fault::Reset => {
                let moment = Duration::from_millis(20);
                self.cut(links, moment, Mode::Pass, Mode::Reset).await;
            }
            Fault::Refuse => {
                self.change(links, Proxy::refuse);
                sleep(length).await;
                self.restore_links(links);
            }
            Fault::ClientKill => {
                let servers = self.lock_servers(&scope.nodes).await;
                for kind in ["normal", "pubsub"] {
                    send_to_all(&servers, &["CLIENT", "KILL", "TYPE", kind, "SKIPME", "yes"])?;
                }
            }
            Fault::ClientPause => {
                let kind = if random.bool() { "ALL" } else { "WRITE" };
                let millis = length.as_millis().to_string();
                // Keep the servers locked, because a paused server would not answer another fault's
                // commands either.
                let servers = self.lock_servers(&scope.nodes).await;
                send_to_all(&servers, &["CLIENT", "PAUSE", &millis, kind])?;
                sleep(length).await;
            }
            Fault::ScriptFlush => {
                send_to_all(&self.lock_servers(&scope.nodes).await, &["SCRIPT", "FLUSH"])?
            }
            Fault::OutOfMemory => {
                let servers = self.lock_servers(&scope.nodes).await;
                send_to_all(&servers, &["CONFIG", "SET", "maxmemory", "1"])?;
                sleep(length).await;
                send_to_all(&servers, &["CONFIG", "SET", "maxmemory", "0"])?;
            }
            Fault::ClockRate => {
                let mut servers = self.lock_servers(&scope.nodes).await;
                for server in &mut servers {
                    let drift = f64::from(random.i32(-DRIFT..=DRIFT)) / 1e6;
                    server.clock()?.run_at(1.0 + drift)?;
                }
                sleep(length).await;
                for server in &mut servers {
                    server.clock()?.run_at(1.0)?;
                }
            }
            Fault::RestartEmpty => {
                self.lose_keys(fault, scope, random).await?;
                // A replica that has synced from the empty master must not be promoted until all
                // leases have expired.
                sleep(LONGEST_TTL.saturating_sub(length)).await;
                self.restore_replicas().await;
            }
            Fault::FlushAll | Fault::Evict | Fault::ClockStep => {
                self.lose_keys(fault, scope, random).await?;
            }
            Fault::Promote => {
                self.promote(scope).await?;
                self.restore_replicas().await;
            }
            Fault::Partition => self.partition(scope, random).await?,
            Fault::KillMaster => self.kill_master(scope, random).await?,
            Fault::Lag => self.lag(scope, random).await?,
            _ => return Err(format!("{} needs Sentinel or Cluster", fault.name()).into()),
        }
        Ok(())
    }

    /// Locks the servers, so that no other fault uses them in the meantime.
    async fn lock_servers(&self, nodes: &[usize]) -> Vec<MutexGuard<'_, Server>> {
        let mut servers = Vec::new();
        // Lock in ascending order to avoid deadlocks between faults.
        for &node in nodes {
            servers.push(self.nodes[node].server.lock().await);
        }
        servers
    }

    /// Kills workers while they hold locks. Other holders of the same shared locks keep renewing.
    async fn kill_holders(&self, scope: &Scope) {
        // Give the locks time to change hands after the previous fault of this kind.
        sleep(scope.length).await;
        for lane in 0..self.workers.count() {
            self.workers.order(lane, "linger 1200");
        }
        sleep(HEAD_START).await;
        scope.lanes.iter().for_each(|&lane| self.workers.kill(lane));
    }

    async fn cut(&self, links: &[(usize, usize)], length: Duration, requests: Mode, replies: Mode) {
        self.set(links, requests, replies);
        sleep(length).await;
        self.restore_links(links);
    }

    async fn delay(&self, scope: &Scope, random: &mut fastrand::Rng) {
        let delay = Mode::Delay(Duration::from_millis(match random.bool() {
            true => random.u64(1..40),
            false => random.u64(40..700),
        }));
        let (requests, replies) = match random.u32(..3) {
            0 => (delay, delay),
            1 => (delay, Mode::Pass),
            _ => (Mode::Pass, delay),
        };
        self.cut(&scope.links, 2 * scope.length, requests, replies)
            .await;
    }

    /// Briefly cuts a different set of links each time, in one or both directions, so that the cuts
    /// fall between the requests of a single acquire.
    async fn cut_intermittently(&self, scope: &Scope, random: &mut fastrand::Rng) {
        let cuts = random.u32(1..20);
        for _ in 0..cuts {
            let lost = random.usize(1..self.nodes.len());
            let links = self.links(&scope.lanes, lost, random);
            for link in &links {
                let (requests, replies) = match random.u32(..3) {
                    0 => (Mode::Hold, Mode::Hold),
                    1 => (Mode::Hold, Mode::Pass),
                    _ => (Mode::Pass, Mode::Hold),
                };
                self.set(&[*link], requests, replies);
            }
            sleep(scope.length / cuts).await;
            self.restore_links(&links);
        }
    }

    async fn restart(&self, nodes: &[usize], delay: Duration, empty: bool) -> Outcome {
        let mut servers = self.lock_servers(nodes).await;
        for server in &mut servers {
            server.kill();
            if empty {
                delete_data(server)?;
            }
        }
        sleep(delay).await;
        for server in &mut servers {
            server.restart()?;
        }
        Ok(())
    }

    /// Makes servers lose their keys while some holders are cut off and cannot notice. If those
    /// servers are a minority, the locks are first acquired on a bare majority that includes them.
    /// The remaining servers are unreachable at that point, and never learn about the locks.
    async fn lose_keys(&self, fault: Fault, scope: &Scope, random: &mut fastrand::Rng) -> Outcome {
        let mut servers = self.lock_servers(&scope.nodes).await;
        let absent = self.absent(&scope.nodes);
        let away = links_between(0..self.workers.count(), &absent);
        if !away.is_empty() {
            self.set(&away, Mode::Hold, Mode::Hold);
            sleep(ABSENCE).await;
        }
        let links = self.isolate_holders(&scope.lanes).await;
        match fault {
            Fault::FlushAll => send_to_all(&servers, &["FLUSHALL"])?,
            Fault::RestartEmpty => {
                for server in &mut servers {
                    server.kill();
                    delete_data(server)?;
                    server.restart()?;
                }
            }
            Fault::ClockStep => {
                // A forward jump expires all keys immediately, and a backward jump makes them last
                // longer.
                let seconds = 0.3 + 2.0 * random.f64();
                let is_backward = random.u32(..4) == 0;
                let by = if is_backward { -seconds } else { seconds };
                for server in &mut servers {
                    server.clock()?.step(by)?;
                }
            }
            _ => servers.iter().try_for_each(|server| evict(server))?,
        }
        // Requests that the holders sent to the absent servers stay blocked.
        let back = away.iter().filter(|way| !links.contains(way));
        self.restore_links(&back.copied().collect::<Vec<_>>());
        sleep(scope.length).await;
        self.restore_links(&links);
        Ok(())
    }

    /// Returns as many other servers as can be unreachable, if `nodes` is a minority.
    fn absent(&self, nodes: &[usize]) -> Vec<usize> {
        if nodes.len() > self.minority() {
            return Vec::new();
        }
        let others = (0..self.nodes.len()).filter(|node| !nodes.contains(node));
        others.take(self.minority()).collect()
    }

    /// Cuts off the lanes, and tells their tasks to keep the locks that they hold.
    pub async fn isolate_holders(&self, lanes: &[usize]) -> Vec<(usize, usize)> {
        let everywhere: Vec<usize> = (0..self.nodes.len()).collect();
        let links = links_between(lanes.iter().copied(), &everywhere);
        for &lane in lanes {
            self.workers.order(lane, "linger 500");
        }
        self.set(&links, Mode::Hold, Mode::Hold);
        sleep(Duration::from_millis(10)).await;
        links
    }

    /// Makes one server reply late and keep losing its lock keys. Its counters also lag behind the
    /// other servers', which are raised as if by clients whose clocks are an hour ahead. As a
    /// result, the counters within a majority always differ, and locks change hands in the middle
    /// of an acquire.
    async fn lag(&self, scope: &Scope, random: &mut fastrand::Rng) -> Outcome {
        let everywhere: Vec<usize> = (0..self.nodes.len()).collect();
        let servers = self.lock_servers(&everywhere).await;
        let mut connections = Vec::new();
        for server in &servers {
            connections.push(server.connect()?);
        }
        let hit = scope.nodes[0];
        let mut late = connections.swap_remove(hit);
        let links: Vec<_> = (0..self.workers.count()).map(|lane| (lane, hit)).collect();
        for link in &links {
            let delay = Duration::from_millis(random.u64(1..6));
            self.set(&[*link], Mode::Delay(delay), Mode::Pass);
        }
        let until = now() + u64::try_from(scope.length.as_nanos())?;
        while now() < until {
            let number = (SystemTime::now().duration_since(UNIX_EPOCH)? + CLOCK_LEAD).as_micros();
            for connection in &mut connections {
                raise_counters(connection, number)?;
            }
            for _ in 0..10 {
                delete_locks(&mut late)?;
                sleep(Duration::from_millis(1)).await;
            }
        }
        self.restore_links(&links);
        Ok(())
    }

    /// Promotes replicas that are missing the latest writes.
    async fn promote(&self, scope: &Scope) -> Outcome {
        let mut masters = self.lock_servers(&scope.nodes).await;
        let mut replicas = Vec::new();
        for master in &masters {
            replicas.push(replica(master, &self.launch).await?);
        }
        for replica in &replicas {
            replica.query::<()>(&["REPLICAOF", "NO", "ONE"])?;
        }
        // Long enough for locks to change hands on the old masters.
        sleep(Duration::from_millis(300)).await;
        let links = self.isolate_holders(&scope.lanes).await;
        for (&node, replica) in scope.nodes.iter().zip(&replicas) {
            let to_node = &self.nodes[node].links;
            to_node.redirect_to(replica.port);
            for lane in (0..self.workers.count()).filter(|lane| !scope.lanes.contains(lane)) {
                to_node.lane(lane).cut();
            }
        }
        sleep(scope.length).await;
        for ((&node, master), replica) in scope.nodes.iter().zip(&mut masters).zip(replicas) {
            self.nodes[node].links.cut();
            **master = replica;
        }
        self.restore_links(&links);
        Ok(())
    }
}

fn links_between(lanes: impl Iterator<Item = usize>, nodes: &[usize]) -> Vec<(usize, usize)> {
    let to_all = |lane| nodes.iter().map(move |&node| (lane, node));
    lanes.flat_map(to_all).collect()
}

/// Deletes all lock keys.
fn delete_locks(connection: &mut redis::Connection) -> redis::RedisResult<()> {
    let keys: Vec<_> = (0..TTLS.len()).map(key).collect();
    redis::cmd("DEL").arg(keys).exec(connection)
}

/// Like an acquire, this script never lowers a counter.
const RAISE: &str = "
    local last = redis.call('GET', KEYS[1])
    if not last or tonumber(last) < tonumber(ARGV[1]) then
        redis.call('MSET', KEYS[1], ARGV[1], KEYS[2], 'ahead of its time')
    end";

/// Raises the counters as if a client whose clock is an hour ahead had acquired every lock.
fn raise_counters(connection: &mut redis::Connection, number: u128) -> redis::RedisResult<()> {
    let mut pipe = redis::pipe();
    for index in 0..TTLS.len() {
        let fence = format!("{{{}}}:fence", key(index));
        let owner = format!("{fence}-owner");
        let call = pipe.cmd("EVAL").arg(RAISE).arg(2).arg(fence).arg(owner);
        call.arg(number.to_string());
    }
    pipe.exec(connection)
}

fn send_to_all(servers: &[MutexGuard<'_, Server>], words: &[&str]) -> redis::RedisResult<()> {
    servers
        .iter()
        .try_for_each(|server| server.query::<redis::Value>(words).map(drop))
}

async fn replica(
    master: &Server,
    launch: &Launch,
) -> Result<Server, Box<dyn std::error::Error + Send + Sync>> {
    let replica = Server::start(launch.clone())?;
    let port = master.port.to_string();
    replica.query::<()>(&["REPLICAOF", "127.0.0.1", &port])?;
    for _ in 0..1000 {
        let state: String = replica.query(&["INFO", "replication"])?;
        if state.contains("master_link_status:up") {
            break;
        }
        sleep(Duration::from_millis(10)).await;
    }
    Ok(replica)
}

fn evict(server: &Server) -> redis::RedisResult<()> {
    let set = |what, value| server.query::<()>(&["CONFIG", "SET", what, value]);
    set("maxmemory-policy", "allkeys-random")?;
    set("maxmemory", "1")?;
    // Any command that allocates memory triggers eviction.
    for _ in 0..50 {
        let _ = server.query::<()>(&["SET", "torture:filler", "x", "PX", "1"]);
    }
    set("maxmemory", "0")?;
    set("maxmemory-policy", "noeviction")
}
