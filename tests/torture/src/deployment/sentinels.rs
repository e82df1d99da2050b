//! Injects faults into a Sentinel deployment, and tracks its master.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use testkit::{MASTER, Sentinels, Server};
use tokio::time::sleep;

use crate::deployment::Side;
use crate::deployment::steps::{Error, cut_off_replicas, freeze, one_of, restart, thaw};
use crate::faults::Fault;
use crate::primitive::LONGEST_TTL;
use crate::server::connect;

/// How often to ask the sentinels for the master.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for a sentinel's reply.
const TIMEOUT: Duration = Duration::from_millis(50);

/// Tracks the port of the server that a majority of sentinels report as the master, until the
/// program exits.
pub(super) fn follow_master(sentinels: Vec<u16>) -> Arc<AtomicU16> {
    let master = Arc::new(AtomicU16::new(0));
    let followed = Arc::clone(&master);
    std::thread::spawn(move || {
        let mut connections: HashMap<u16, redis::Connection> = HashMap::new();
        loop {
            let mut votes: HashMap<u16, usize> = HashMap::new();
            for &sentinel in &sentinels {
                match named(&mut connections, sentinel) {
                    Ok(port) => *votes.entry(port).or_default() += 1,
                    Err(_) => drop(connections.remove(&sentinel)),
                }
            }
            let most = votes.into_iter().max_by_key(|&(_, votes)| votes);
            if let Some((port, votes)) = most
                && votes > sentinels.len() / 2
            {
                followed.store(port, Ordering::SeqCst);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    });
    master
}

fn named(
    connections: &mut HashMap<u16, redis::Connection>,
    sentinel: u16,
) -> redis::RedisResult<u16> {
    let connection = match connections.entry(sentinel) {
        Entry::Occupied(open) => open.into_mut(),
        Entry::Vacant(missing) => {
            let connection = connect(sentinel)?;
            connection.set_read_timeout(Some(TIMEOUT))?;
            missing.insert(connection)
        }
    };
    let mut command = redis::cmd("SENTINEL");
    command.arg("get-master-addr-by-name").arg(MASTER);
    let (_, port): (String, u16) = command.query(connection)?;
    Ok(port)
}

pub(super) async fn inject(
    deployment: &mut Sentinels,
    fault: Fault,
    length: Duration,
    side: &Side<'_>,
    random: &mut fastrand::Rng,
) -> Result<(), Error> {
    let master = deployment.master();
    let replicas = deployment.replicas();
    let sentinel = random.usize(..deployment.sentinels.len());
    match fault {
        Fault::Freeze => freeze(&[&deployment.servers[master]], length).await,
        Fault::Restart => restart(&mut deployment.servers[master], length).await,
        Fault::KillReplica => {
            restart(&mut deployment.servers[one_of(&replicas, random)], length).await;
        }
        Fault::FreezeSentinel => freeze(&[&deployment.sentinels[sentinel]], length).await,
        Fault::KillSentinel => restart(&mut deployment.sentinels[sentinel], length).await,
        Fault::SentinelFailover => {
            deployment.failover(deployment.master()).await;
        }
        Fault::CutOff => {
            deployment.cut_off(master);
            deployment.switched(master).await;
            // A lease that is still renewed on the old master only violates P4 if it is held for
            // longer than its TTL from this point on. Any worker may still be using that master.
            let lanes: Vec<usize> = (0..side.workers.count()).collect();
            side.workers.linger(&lanes);
            sleep(length).await;
            deployment.reconnect(master);
        }
        Fault::RestartEmpty => {
            side.restart_empty(&mut deployment.servers[master], length)
                .await?
        }
        Fault::Partition => {
            side.cut_off_with(&[&deployment.servers[master]]);
            deployment.switched(master).await;
            sleep(LONGEST_TTL + length).await;
            side.network.heal();
        }
        Fault::KillMaster | Fault::FreezeMaster => {
            let is_behind = random.bool();
            if is_behind {
                let behind = servers(deployment, &replicas);
                cut_off_replicas(&deployment.servers[master], &behind).await?;
            }
            if fault == Fault::KillMaster {
                deployment.servers[master].kill();
            } else {
                deployment.servers[master].freeze();
            }
            if is_behind {
                thaw(&servers(deployment, &replicas));
            }
            deployment.switched(master).await;
            sleep(length).await;
            if fault == Fault::KillMaster {
                deployment.servers[master].restart();
            } else {
                deployment.servers[master].thaw();
            }
        }
        _ => {
            return Err(
                format!("the fault {} is not available with Sentinel", fault.name()).into(),
            );
        }
    }
    Ok(())
}

fn servers<'a>(deployment: &'a Sentinels, numbers: &[usize]) -> Vec<&'a Server> {
    let numbers = numbers.iter();
    numbers.map(|&number| &deployment.servers[number]).collect()
}
