//! Refreshes the slot map by asking the servers of a cluster.
//!
//! All masters are asked at once, including those to which no connection is open: they may be the
//! only ones that know of a change. Servers learn of a change at different times, and one that the others
//! consider dead keeps reporting the old state. So of the replies that arrive soon after the first,
//! the most frequent one is used. A server that hangs is not waited for.
//!
//! A cluster works only while more than half of its masters do. With fewer, it may have been replaced, so
//! the *seeds* count as well: the servers that the user named. If most of them know none of
//! our nodes, their cluster takes the place of ours (N4).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use crate::backend::MIN_FIRST_CONNECT_TIMEOUT;
use crate::backend::fan_out::FanOut;
use crate::backend::redis::cluster::map::SlotMap;
use crate::backend::redis::cluster::members::Members;
use crate::backend::redis::cluster::{Cluster, host_of};
use crate::backend::redis::connection::error_class::server_error;
use crate::backend::redis::connection::server_error::ServerError;
use crate::backend::redis::pool::Connections;
use crate::error::{Fault, RefusalReason};

/// How long a refresh waits for replies, once there has been a slot map.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the other servers are waited for once one has reported all slots.
const WAIT_FOR_OTHER_MAPS: Duration = Duration::from_millis(30);
/// The shortest pause between two refreshes.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a panic.
const PAUSE_AFTER_PANIC: Duration = Duration::from_secs(1);

/// What one server reports about its cluster.
struct Report {
    slots: SlotMap,
    members: Members,
}

/// The reports of one refresh. Each has at least one slot.
#[derive(Default)]
struct Reports {
    of_masters: Vec<Report>,
    of_seeds: Vec<Report>,
    /// Those of seeds that know none of our nodes.
    of_strangers: Vec<Report>,
    /// Whether more than half of the masters have reported.
    has_majority: bool,
    /// Why a server has not reported.
    fault: Option<Fault>,
}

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
            let outcome = self.apply(self.ask_servers().await);
            *self.fault.lock() = outcome.err();
            self.notify_of_change();
            sleep(MIN_REFRESH_INTERVAL).await;
        }
    }

    /// Replaces the slot map by the one that most of the servers that count have reported.
    fn apply(&self, reports: Reports) -> Result<(), Fault> {
        let mut counted = Vec::from_iter(&reports.of_masters);
        if !reports.has_majority {
            if reports.show_another_cluster(self.seeds.len()) {
                self.close_connections();
                counted = Vec::from_iter(&reports.of_strangers);
            } else {
                // Either side may be stale, so the seeds together have the vote of one master.
                counted.extend(most_agreed(&reports.of_seeds));
            }
        }
        let Some(report) = most_agreed(counted) else {
            return Err(reports.fault.unwrap_or_else(|| self.no_map_fault()));
        };
        self.update(report.slots.clone(), report.members.clone());
        Ok(())
    }

    /// Asks the servers for their slot maps.
    async fn ask_servers(&self) -> Reports {
        let masters = self.topology.read().connections.clone();
        let members = self.topology.read().members.clone();
        let is_first = masters.is_empty();
        let timeout = if is_first {
            MIN_FIRST_CONNECT_TIMEOUT
        } else {
            REFRESH_TIMEOUT
        };
        let mut deadline = Instant::now() + timeout;
        let mut requests = FanOut::new();
        let master_count = masters.len();
        let live = masters.iter().filter(|master| master.replying().is_some());
        if 2 * live.count() <= master_count {
            for (number, seed) in self.seed_connections().iter().enumerate() {
                let request = fetch_from_seed(Arc::clone(seed), deadline);
                requests.push(master_count + number, request);
            }
        }
        for (number, master) in masters.into_iter().enumerate() {
            requests.push(number, fetch_from_master(master, deadline));
        }
        let mut reports = Reports::default();
        while let Ok(Some((number, reply))) = timeout_at(deadline, requests.next()).await {
            match reply {
                Ok(report) if report.slots.covered() == 0 => {}
                Ok(report) if number < master_count => reports.of_masters.push(report),
                Ok(report) if members.may_be_with(&report.members) => reports.of_seeds.push(report),
                Ok(report) => reports.of_strangers.push(report),
                // A permanent refusal is reported rather than a missing reply.
                Err(fault) if fault.permanent => reports.fault = Some(fault),
                Err(fault) => {
                    reports.fault.get_or_insert(fault);
                }
            }
            reports.has_majority = 2 * reports.of_masters.len() > master_count;
            if reports.are_enough() {
                deadline = deadline.min(Instant::now() + WAIT_FOR_OTHER_MAPS);
            }
        }
        // The remaining requests run until they time out. Otherwise a silent connection would never be
        // noticed and replaced.
        requests.finish_in_background();
        reports
    }
}

impl Reports {
    /// Whether the seeds lead to a cluster that has replaced ours. While one of our masters replies, the seeds
    /// that are silent count as ours: one address that was reused must not lead away from a cluster in trouble.
    fn show_another_cluster(&self, seed_count: usize) -> bool {
        let strangers = self.of_strangers.len();
        if self.of_masters.is_empty() {
            strangers > self.of_seeds.len()
        } else {
            2 * strangers > seed_count
        }
    }

    /// Whether there is a map of all slots, and our cluster is known not to have been replaced.
    fn are_enough(&self) -> bool {
        let mut ours = self.of_masters.iter().chain(&self.of_seeds);
        (self.has_majority || !self.of_seeds.is_empty())
            && ours.any(|report| report.slots.is_whole())
    }
}

/// The slot map according to one server.
async fn fetch_from(connections: Arc<Connections>, deadline: Instant) -> Result<Report, Fault> {
    let connection = connections.open(deadline).await?;
    let mut command = redis::cmd("CLUSTER");
    command.arg("SLOTS");
    let reply = match connection.request(&command, deadline).await {
        // A server that replies "cluster support disabled" ends up here, too.
        Err(fault) if server_error(&fault) == ServerError::MissingCommand => {
            let text = "the server is not part of a Redis Cluster: connect with `Locker::connect` \
                        and a redis:// url";
            return Err(connection
                .refusal(text.to_owned())
                .because(RefusalReason::WrongUrl));
        }
        reply => reply?,
    };
    let slots = SlotMap::parse(&reply, host_of(connection.server()));
    Ok(Report {
        slots: slots.ok_or_else(|| connection.unexpected(&reply))?,
        members: Members::with_slots(&reply),
    })
}

/// The slot map according to a master. One that knows of no slots has left the cluster, so its connections are
/// closed: they would count as those of a working master.
async fn fetch_from_master(master: Arc<Connections>, deadline: Instant) -> Result<Report, Fault> {
    let report = fetch_from(Arc::clone(&master), deadline).await?;
    if report.slots.covered() == 0 && report.members.is_empty() {
        master.close();
    }
    Ok(report)
}

/// The slot map according to a seed. These connections carry no other requests, so they are closed
/// afterwards.
async fn fetch_from_seed(seed: Arc<Connections>, deadline: Instant) -> Result<Report, Fault> {
    let reply = fetch_from(Arc::clone(&seed), deadline).await;
    seed.close();
    reply
}

/// A report with the slot map that most servers report. A map of all slots is preferred. Chance
/// decides a tie, so that a stale map does not win each refresh.
fn most_agreed<'a>(reports: impl IntoIterator<Item = &'a Report>) -> Option<&'a Report> {
    let mut votes: HashMap<&SlotMap, (usize, &Report)> = HashMap::new();
    for report in reports {
        votes.entry(&report.slots).or_insert((0, report)).0 += 1;
    }
    let rank = |&(votes, report): &(usize, &Report)| {
        (report.slots.is_whole(), votes, report.slots.covered())
    };
    let most = votes.into_values().max_by_key(rank);
    most.map(|(_, report)| report)
}
