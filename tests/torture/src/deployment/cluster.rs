//! Injects faults into a cluster.

use std::time::Duration;

use testkit::{Cluster, Server, slot_of};
use tokio::time::sleep;

use crate::deployment::Side;
use crate::deployment::steps::{
    Error, MAX_FREEZE, cut_off_replicas, freeze, one_of, restart, thaw,
};
use crate::faults::Fault;
use crate::history::key;
use crate::primitive::{LONGEST_TTL, TTLS};

/// The maximum number of slots for redis-cli to move. It moves them one at a time.
const MAX_SLOTS: usize = 100;

pub(super) async fn inject(
    cluster: &mut Cluster,
    fault: Fault,
    length: Duration,
    side: &Side<'_>,
    random: &mut fastrand::Rng,
) -> Result<(), Error> {
    let masters = masters(cluster);
    let index = random.usize(..TTLS.len());
    let slot = slot_of(&key(index));
    let master = cluster.master_of_slot(slot);
    match fault {
        Fault::Freeze => {
            let mut hung = masters;
            random.shuffle(&mut hung);
            hung.truncate(random.usize(1..=hung.len()));
            freeze(&servers(cluster, &hung), length).await;
        }
        Fault::Restart => restart(&mut cluster.nodes[master], length).await,
        Fault::KillReplica => {
            let replica = one_of(&cluster.replicas_of(master), random);
            restart(&mut cluster.nodes[replica], length).await;
        }
        Fault::SlotMove => {
            let to = one_of(&others(&masters, &[master]), random);
            move_slot(cluster, index, to, length, random).await;
        }
        Fault::FreezeAndMove => {
            let to = one_of(&others(&masters, &[master]), random);
            let hung = others(&masters, &[master, to]);
            let hung = servers(cluster, &hung);
            hung.iter().for_each(|server| server.freeze());
            move_slot(cluster, index, to, length.min(MAX_FREEZE) / 2, random).await;
            thaw(&hung);
        }
        Fault::Reshard => reshard(cluster, &masters, random).await,
        Fault::ClusterFailover => {
            let replica = one_of(&cluster.replicas_of(master), random);
            cluster.failover(replica).await;
        }
        Fault::Takeover => {
            let replicas = cluster.replicas_of(master);
            let replicas = servers(cluster, &replicas);
            cut_off_replicas(&cluster.nodes[master], &replicas).await?;
            thaw(&replicas);
            // The replica catches up as soon as it reconnects, which takes at most a second.
            replicas[0].query::<()>(&["CLUSTER", "FAILOVER", "TAKEOVER"])?;
            cluster.switched(slot, master).await;
        }
        Fault::RestartEmpty => {
            side.restart_empty(&mut cluster.nodes[master], length)
                .await?
        }
        Fault::Partition => {
            side.cut_off_with(&[&cluster.nodes[master]]);
            // By the time the cluster fails over by itself, the old master has long stopped
            // serving.
            if random.u32(..4) > 0 {
                force_failover(cluster, master)?;
            }
            cluster.switched(slot, master).await;
            sleep(LONGEST_TTL + length).await;
            side.network.heal();
        }
        Fault::KillMaster | Fault::FreezeMaster => {
            let replicas = cluster.replicas_of(master);
            let is_behind = random.bool();
            if is_behind {
                cut_off_replicas(&cluster.nodes[master], &servers(cluster, &replicas)).await?;
            }
            if fault == Fault::KillMaster {
                cluster.nodes[master].kill();
            } else {
                cluster.nodes[master].freeze();
            }
            if is_behind {
                thaw(&servers(cluster, &replicas));
            }
            cluster.switched(slot, master).await;
            sleep(length).await;
            if fault == Fault::KillMaster {
                cluster.nodes[master].restart();
            } else {
                cluster.nodes[master].thaw();
            }
        }
        _ => return Err(format!("the fault {} is not available on Cluster", fault.name()).into()),
    }
    Ok(())
}

/// Forces a failover to the most up-to-date replica, which has every write that any replica
/// confirmed.
fn force_failover(cluster: &Cluster, master: usize) -> Result<(), Error> {
    let replicas = servers(cluster, &cluster.replicas_of(master));
    let best = replicas.into_iter().max_by_key(|replica| replica.offset());
    let best = best.ok_or("the master has no replica to promote")?;
    Ok(best.query(&["CLUSTER", "FAILOVER", "FORCE"])?)
}

fn masters(cluster: &Cluster) -> Vec<usize> {
    let nodes = 0..cluster.nodes.len();
    nodes.filter(|&n| !cluster.slots_of(n).is_empty()).collect()
}

fn others(all: &[usize], without: &[usize]) -> Vec<usize> {
    let all = all.iter().copied();
    all.filter(|number| !without.contains(number)).collect()
}

fn servers<'a>(cluster: &'a Cluster, numbers: &[usize]) -> Vec<&'a Server> {
    numbers.iter().map(|&node| &cluster.nodes[node]).collect()
}

/// Moves a key's slot manually. Between the steps, the lock key and its related keys may be on
/// different masters (TRYAGAIN), or all on the new one (ASK).
async fn move_slot(
    cluster: &Cluster,
    index: usize,
    to: usize,
    length: Duration,
    random: &mut fastrand::Rng,
) {
    let key = key(index);
    let step = cluster.move_slot(slot_of(&key), to);
    let pause = length / 4;
    step.import();
    sleep(pause).await;
    step.migrate();
    sleep(pause).await;
    match random.u32(..3) {
        0 => step.migrate_keys(&[&key]),
        1 => step.migrate_keys(&[&format!("{{{key}}}:fence")]),
        _ => {}
    }
    sleep(pause).await;
    step.move_keys();
    sleep(pause).await;
    step.assign();
}

/// Moves slots with redis-cli, including the slot of one lock key. redis-cli moves a master's
/// lowest slots first.
async fn reshard(cluster: &Cluster, masters: &[usize], random: &mut fastrand::Rng) {
    let mut places = Vec::new();
    for slot in (0..TTLS.len()).map(|index| slot_of(&key(index))) {
        for &master in masters {
            let slots = cluster.slots_of(master);
            let lower = slots.iter().filter(|&&other| other < slot).count();
            if lower < MAX_SLOTS {
                places.push((slot, master, lower + 1));
            }
        }
    }
    let (slot, from, count) = places[random.usize(..places.len())];
    if cluster.master_of_slot(slot) != from {
        cluster.move_slot(slot, from).run();
        cluster.settled().await;
    }
    let to = one_of(&others(masters, &[from]), random);
    let count = u16::try_from(count).expect("the count should be at most `MAX_SLOTS`");
    cluster.reshard(from, to, count).await;
}
