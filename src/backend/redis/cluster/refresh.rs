//! Refreshes the slot map by asking the servers of a cluster.
//!
//! All masters are asked at once, including those to which no connection is open: they may be the
//! only ones that know of a change. If none of them replied last time, the servers that the user
//! named are asked as well. Servers learn of a change at different times, and one that the others
//! consider dead keeps reporting the old state. So of the replies that arrive soon after the first,
//! the most frequent one is used. A server that hangs is not waited for.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use crate::backend::MIN_FIRST_CONNECT_TIMEOUT;
use crate::backend::fan_out::FanOut;
use crate::backend::redis::cluster::map::SlotMap;
use crate::backend::redis::cluster::{Cluster, host_of};
use crate::backend::redis::connection::error_class::server_error;
use crate::backend::redis::connection::server_error::ServerError;
use crate::backend::redis::pool::Connections;
use crate::error::Fault;

/// How long a refresh waits for replies, once there has been a slot map.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the other servers are waited for once one has reported all slots.
const WAIT_FOR_OTHER_MAPS: Duration = Duration::from_millis(30);
/// The shortest pause between two refreshes.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a panic.
const PAUSE_AFTER_PANIC: Duration = Duration::from_secs(1);

impl Cluster {
    /// Refreshes the map whenever it may be out of date, for as long as the current runtime lives.
    /// Runs on the watchdog, which user code does not block (N2). Starts again after a panic.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let _ = tokio::spawn(Arc::clone(&self).refresh_on_demand()).await;
            sleep(PAUSE_AFTER_PANIC).await;
            self.refresh_needed.notify_one();
        }
    }

    async fn refresh_on_demand(self: Arc<Self>) {
        loop {
            self.refresh_needed.notified().await;
            match self.fetch_slot_map().await {
                Ok(map) => {
                    self.update(map);
                    *self.fault.lock() = None;
                }
                Err(fault) => *self.fault.lock() = Some(fault),
            }
            self.notify_of_change();
            sleep(MIN_REFRESH_INTERVAL).await;
        }
    }

    /// Asks the servers for their slot maps, and returns the one that most of them report.
    async fn fetch_slot_map(&self) -> Result<SlotMap, Fault> {
        let masters = self.topology.read().connections.clone();
        let is_first = masters.is_empty();
        let timeout = if is_first {
            MIN_FIRST_CONNECT_TIMEOUT
        } else {
            REFRESH_TIMEOUT
        };
        let mut deadline = Instant::now() + timeout;
        let mut requests = FanOut::new();
        let is_any_live = masters.iter().any(|master| master.replying().is_some());
        for (number, master) in masters.into_iter().enumerate() {
            requests.push(number, fetch_from(master, deadline));
        }
        if !is_any_live {
            for (number, seed) in self.seed_connections().iter().enumerate() {
                requests.push(number, fetch_from_seed(Arc::clone(seed), deadline));
            }
        }
        let mut maps = Vec::new();
        let mut fault = None;
        while let Ok(Some((_, reply))) = timeout_at(deadline, requests.next()).await {
            match reply {
                Ok(map) => {
                    if map.is_whole() {
                        deadline = deadline.min(Instant::now() + WAIT_FOR_OTHER_MAPS);
                    }
                    maps.push(map);
                }
                // A permanent refusal is reported rather than a missing reply.
                Err(failed) if failed.permanent => fault = Some(failed),
                Err(failed) => {
                    fault.get_or_insert(failed);
                }
            }
        }
        // The remaining requests run until they time out. Otherwise a silent connection would never be
        // noticed and replaced.
        requests.finish_in_background();
        most_agreed(maps).ok_or_else(|| fault.unwrap_or_else(|| self.no_map_fault()))
    }
}

/// The slot map according to one server.
async fn fetch_from(connections: Arc<Connections>, deadline: Instant) -> Result<SlotMap, Fault> {
    let connection = connections.open(deadline).await?;
    let mut command = redis::cmd("CLUSTER");
    command.arg("SLOTS");
    let reply = match connection.request(&command, deadline).await {
        // A server that replies "cluster support disabled" ends up here, too.
        Err(fault) if server_error(&fault) == ServerError::MissingCommand => {
            let text = "the server is not part of a Redis Cluster: connect with `Locker::connect` \
                        and a redis:// url";
            return Err(connection.refusal(text.to_owned()));
        }
        reply => reply?,
    };
    let map = SlotMap::parse(&reply, host_of(connection.server()));
    map.ok_or_else(|| connection.unexpected(&reply))
}

/// The slot map according to a seed. These connections carry no other requests, so they are closed
/// afterwards.
async fn fetch_from_seed(seed: Arc<Connections>, deadline: Instant) -> Result<SlotMap, Fault> {
    let reply = fetch_from(Arc::clone(&seed), deadline).await;
    seed.close();
    reply
}

/// The slot map that most servers report. A map of all slots is preferred. Returns `None` if no map
/// has a slot.
fn most_agreed(maps: Vec<SlotMap>) -> Option<SlotMap> {
    let mut votes: HashMap<SlotMap, usize> = HashMap::new();
    for map in maps {
        *votes.entry(map).or_default() += 1;
    }
    let known = votes.into_iter().filter(|(map, _)| map.covered() > 0);
    let most = known.max_by_key(|(map, votes)| (map.is_whole(), *votes, map.covered()));
    most.map(|(map, _)| map)
}
