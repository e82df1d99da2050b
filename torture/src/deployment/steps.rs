//! The steps that the faults of Sentinel and of Cluster have in common.

use std::time::Duration;

use testkit::{Network, Server};
use tokio::time::sleep;

use crate::primitive::LONGEST_TTL;
use crate::server::delete_data;
use crate::worker::client_name;

/// For how long a safe fault silences a master at most.
pub const MAX_FREEZE: Duration = Duration::from_millis(1500);
/// How long a server is away that comes back; it takes time to start.
const ABSENCE: Duration = Duration::from_millis(900);
/// What replicas lack of a master's last writes.
const LAG: Duration = Duration::from_millis(300);

pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// Some workers, which can be cut off from all others.
pub struct Side<'a> {
    pub network: &'a Network,
    pub lanes: &'a [usize],
}

impl Side<'_> {
    /// Cuts the workers off silently, with these servers on their side.
    pub(super) fn cut_off_with(&self, servers: &[&Server]) {
        let names: Vec<_> = self.lanes.iter().copied().map(client_name).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        self.network.partition(servers, &names);
    }

    /// A master comes back empty before it is missed, while the workers cannot hear of that.
    pub(super) async fn restart_empty(
        &self,
        master: &mut Server,
        length: Duration,
    ) -> Result<(), Error> {
        self.cut_off_with(&[]);
        master.kill();
        delete_data(master)?;
        master.restart();
        // A replica that has copied the empty master must not be promoted while leases last.
        sleep(length.max(LONGEST_TTL)).await;
        self.network.heal();
        Ok(())
    }
}

pub fn one_of(numbers: &[usize], random: &mut fastrand::Rng) -> usize {
    numbers[random.usize(..numbers.len())]
}

/// Stops servers for a while.
pub async fn freeze(servers: &[&Server], length: Duration) {
    servers.iter().for_each(|server| server.freeze());
    sleep(length.min(MAX_FREEZE)).await;
    servers.iter().for_each(|server| server.thaw());
}

pub fn thaw(servers: &[&Server]) {
    servers.iter().for_each(|server| server.thaw());
}

/// Ends a server, which comes back with what it acknowledged.
pub async fn restart(server: &mut Server, length: Duration) {
    server.kill();
    sleep(length.min(ABSENCE)).await;
    server.restart();
}

/// Stops the replicas of a master, which lack what is written from now on.
pub async fn cut_off_replicas(master: &Server, replicas: &[&Server]) -> Result<(), Error> {
    replicas.iter().for_each(|replica| replica.freeze());
    // What was sent already waits for them in the system's buffers.
    master.query::<i64>(&["CLIENT", "KILL", "TYPE", "replica"])?;
    sleep(LAG).await;
    Ok(())
}
