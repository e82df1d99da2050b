//! Steps shared by the Sentinel and Cluster faults.

use std::time::Duration;

use testkit::{Network, Server};
use tokio::time::sleep;

use crate::primitive::LONGEST_TTL;
use crate::server::delete_data;
use crate::worker::client_name;
use crate::workers::Workers;

/// The longest time for which a safe fault freezes a master.
pub const MAX_FREEZE: Duration = Duration::from_millis(1500);
/// The longest time before a killed server is restarted. Starting up takes additional time.
const ABSENCE: Duration = Duration::from_millis(900);
/// How far the replicas fall behind their master.
const LAG: Duration = Duration::from_millis(300);

pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// A set of workers that can be partitioned from the rest.
pub struct Side<'a> {
    pub network: &'a Network,
    pub workers: &'a Workers,
    pub lanes: &'a [usize],
}

impl Side<'_> {
    /// Silently partitions the workers, together with `servers`, from everything else.
    pub(super) fn cut_off_with(&self, servers: &[&Server]) {
        let names: Vec<_> = self.lanes.iter().copied().map(client_name).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        self.network.partition(servers, &names);
    }

    /// Restarts a master without its data before the failure is detected, while the workers are cut
    /// off and cannot notice.
    pub(super) async fn restart_empty(
        &self,
        master: &mut Server,
        length: Duration,
    ) -> Result<(), Error> {
        self.cut_off_with(&[]);
        master.kill();
        delete_data(master)?;
        master.restart();
        // A replica that has synced from the empty master must not be promoted until all leases
        // have expired.
        sleep(length.max(LONGEST_TTL)).await;
        self.network.heal();
        Ok(())
    }
}

pub fn one_of(numbers: &[usize], random: &mut fastrand::Rng) -> usize {
    numbers[random.usize(..numbers.len())]
}

/// Freezes the servers for a while.
pub async fn freeze(servers: &[&Server], length: Duration) {
    servers.iter().for_each(|server| server.freeze());
    sleep(length.min(MAX_FREEZE)).await;
    servers.iter().for_each(|server| server.thaw());
}

pub fn thaw(servers: &[&Server]) {
    servers.iter().for_each(|server| server.thaw());
}

/// Kills a server and restarts it with all the writes that it acknowledged.
pub async fn restart(server: &mut Server, length: Duration) {
    server.kill();
    sleep(length.min(ABSENCE)).await;
    server.restart();
}

/// Freezes a master's replicas, so that they miss all further writes.
pub async fn cut_off_replicas(master: &Server, replicas: &[&Server]) -> Result<(), Error> {
    replicas.iter().for_each(|replica| replica.freeze());
    // Anything that was already sent is still waiting for them in the socket buffers.
    master.query::<i64>(&["CLIENT", "KILL", "TYPE", "replica"])?;
    sleep(LAG).await;
    Ok(())
}
