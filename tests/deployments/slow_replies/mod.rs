//! Tests for leases whose renewals are answered later than `command_timeout`.
//!
//! Most of them have a short timeout, frequent renewals and a TTL that outlasts the test, so that
//! they are quick and do not need a prompt machine.

mod connections;
mod late_witness;
mod old_masters;
mod slow_sentinels;
mod survival;

use std::collections::HashMap;
use std::time::Duration;

use redlease::{Builder, Lock, LockGuard, Locker};
use testkit::*;

use crate::common::stores::{without_failovers, without_node_failures};
use crate::common::waiters::until_renewed;

const TTL: Duration = Duration::from_secs(60);
/// Longer than the 500 ms to which a slow link can raise a short timeout.
const ROUND_TRIP: Duration = Duration::from_millis(600);

fn scaled_down() -> Builder {
    Locker::builder()
        .command_timeout(Duration::from_millis(200))
        .renew_every(Duration::from_millis(200))
        .ttl(TTL)
        .outage_limit(DEADLINE)
        .flush_timeout(Duration::ZERO)
}

/// Acquires a lock and loads its renewal script. After that, only patient renewals use `EVAL`.
async fn hold(lock: Lock) -> LockGuard {
    let guard = lock.lock().await.unwrap();
    guard.renew().await.unwrap();
    guard
}

/// Withholds the server's replies, and waits until it has run `count` patient renewals. `meanwhile`
/// is called as soon as the replies are withheld.
async fn withhold_replies(link: &Proxy, server: &Server, count: u64, meanwhile: impl FnOnce()) {
    let before = server.calls("eval");
    link.set(Mode::Pass, Mode::Hold);
    meanwhile();
    let have_run = || server.calls("eval") >= before + count;
    eventually("the patient renewals have run", have_run).await;
}

/// A proxy in front of each server.
struct Links {
    proxies: Vec<Proxy>,
    /// The proxy's port for each server's port.
    ports: HashMap<u16, u16>,
}

impl Links {
    fn to(servers: &[Server]) -> Self {
        let ports = servers.iter().map(Server::announced_port);
        let proxies: Vec<_> = ports.clone().map(Proxy::in_front_of).collect();
        let ports = ports.zip(proxies.iter().map(Proxy::port)).collect();
        Self { proxies, ports }
    }

    fn urls(&self) -> Vec<String> {
        self.proxies.iter().map(Proxy::url).collect()
    }

    /// Sends connections to announced addresses through the proxies.
    fn route(&self, builder: Builder) -> Builder {
        let ports = self.ports.clone();
        builder.address_map(move |host, port| (host.to_owned(), *ports.get(&port).unwrap_or(&port)))
    }

    fn slow_down(&self, round_trip: Duration) {
        for proxy in &self.proxies {
            proxy.set(Mode::Delay(round_trip / 2), Mode::Delay(round_trip / 2));
        }
    }
}

/// Starts a master with one replica, which only fails over when it is told to.
fn sentinels() -> Sentinels {
    Sentinels::with(&SentinelOptions {
        replicas: 1,
        sentinels: 1,
        ..without_failovers()
    })
}
