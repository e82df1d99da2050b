//! Which workers a fault cuts off, and the network in which it does so.

use std::time::Duration;

use testkit::{Network, Server};
use tokio::time::sleep;

use crate::deployment::steps::Error;
use crate::primitive::LONGEST_TTL;
use crate::server::forget_data;
use crate::worker::client_name;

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
        forget_data(master)?;
        master.restart();
        // A replica that has copied the empty master must not be promoted while leases last.
        sleep(length.max(LONGEST_TTL)).await;
        self.network.heal();
        Ok(())
    }
}
