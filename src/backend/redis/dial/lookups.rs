//! Looks up a server's host name before connecting to it, and tracks whether DNS is to blame for a
//! connection that is late.
//!
//! If the first name server is down or a packet is lost, the C library answers after 5 s, which is
//! all the time that we allow for connecting. A lookup therefore has its own timeout, and a slow
//! one does not count against the deadline for connecting. Its answer serves a single attempt, and
//! is never stored or shared, because the name can move to another server.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redis::{ConnectionAddr, RedisError};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use crate::backend::redis::errors::class::{fault_of, is_permanent_connect_error};
use crate::backend::timeout::pause_aware_timeout;
use crate::error::Fault;
use crate::util::dns::Resolver;

/// A lookup that takes longer than this is slow.
const SLOW_LOOKUP: Duration = Duration::from_millis(250);
/// When to start a second lookup, in case a packet of the first one was lost.
const REPEAT_AFTER: Duration = Duration::from_secs(1);
/// How many lookups of one server can be repeated at a time. While DNS is down, repeating all of
/// them would double the threads and sockets that wait for it.
const MAX_REPEATS: usize = 3;
/// How long a repeat waits for its turn. Every runtime needs its own lookup, and if DNS works again,
/// the repeats ahead of it finish quickly.
const MAX_REPEAT_WAIT: Duration = Duration::from_secs(1);
/// The timeout for a lookup, unless the deadline for connecting is later.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The lookups for the connections to one server.
pub(crate) struct Lookups {
    resolver: Resolver,
    repeats: Semaphore,
    waiting_for: Mutex<WaitingFor>,
    shortest_delay: Mutex<Option<Duration>>,
}

/// The answer to a lookup.
pub(crate) struct Resolved {
    /// Only empty for a Unix socket.
    pub(crate) addresses: Vec<SocketAddr>,
    /// How much to add to the deadline for connecting. This is zero unless the lookup was slow.
    pub(crate) delay: Duration,
}

/// What has kept us from connecting since the server last responded.
enum WaitingFor {
    Nothing,
    /// A lookup is late.
    Dns(Fault),
    /// A lookup has been answered. Further attempts may have slow lookups, but the server has
    /// already had its chance.
    Server,
}

impl Lookups {
    pub(crate) fn new(resolver: &Resolver) -> Self {
        Self {
            resolver: resolver.clone(),
            repeats: Semaphore::new(MAX_REPEATS),
            waiting_for: Mutex::new(WaitingFor::Nothing),
            shortest_delay: Mutex::default(),
        }
    }

    /// Resolves `address` for one connection attempt. `server` is its name in errors.
    pub(crate) async fn resolve(
        &self,
        server: &Arc<str>,
        address: &ConnectionAddr,
        deadline: Instant,
    ) -> Result<Resolved, Fault> {
        let began = Instant::now();
        let addresses = match address {
            ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
                match host.parse::<IpAddr>() {
                    Ok(ip) => vec![SocketAddr::new(ip, *port)],
                    Err(_) => self.look_up(server, host, *port, deadline).await?,
                }
            }
            _ => Vec::new(),
        };
        *self.waiting_for.lock() = WaitingFor::Server;
        let took = began.elapsed();
        let delay = if took < SLOW_LOOKUP {
            Duration::ZERO
        } else {
            took
        };
        let mut shortest = self.shortest_delay.lock();
        *shortest = Some(delay.min(shortest.unwrap_or(delay)));
        Ok(Resolved { addresses, delay })
    }

    /// Returns the shortest [delay](Resolved::delay) so far, unless no lookup has been answered.
    pub(crate) fn shortest_delay(&self) -> Option<Duration> {
        *self.shortest_delay.lock()
    }

    /// Called when the server has replied, or has refused the connection.
    pub(crate) fn on_response(&self) {
        *self.waiting_for.lock() = WaitingFor::Nothing;
    }

    /// Returns the fault for a caller that has run out of time while waiting for these servers, if a
    /// lookup is late and none of the servers is.
    ///
    /// While another sentinel or cluster node is silent, a late lookup is therefore reported as an
    /// ordinary timeout. The fault only describes the last attempt, so it can also name DNS although
    /// the server is refusing connections too.
    pub(crate) fn late<'a>(servers: impl IntoIterator<Item = &'a Self>) -> Option<Fault> {
        let mut late = None;
        for server in servers {
            match &*server.waiting_for.lock() {
                WaitingFor::Nothing => {}
                WaitingFor::Dns(fault) => late = late.or_else(|| Some(fault.clone())),
                WaitingFor::Server => return None,
            }
        }
        late
    }

    async fn look_up(
        &self,
        server: &Arc<str>,
        host: &str,
        port: u16,
        deadline: Instant,
    ) -> Result<Vec<SocketAddr>, Fault> {
        let began = Instant::now();
        let late = || Fault::late_lookup(server, host);
        let repeated = async {
            sleep(SLOW_LOOKUP).await;
            self.resolver.count_slow_lookup();
            self.on_slow_lookup(late());
            sleep(REPEAT_AFTER - SLOW_LOOKUP).await;
            let turn = timeout(MAX_REPEAT_WAIT, self.repeats.acquire());
            let _permit = turn.await.ok()?.ok()?;
            self.resolver.addresses_of(host, port).await.ok()
        };
        let answer = async {
            tokio::select! {
                biased;
                answer = self.resolver.addresses_of(host, port) => answer,
                Some(addresses) = repeated => Ok(addresses),
            }
        };
        let fault = match pause_aware_timeout(deadline.max(began + LOOKUP_TIMEOUT), answer).await {
            Some(Ok(addresses)) => return Ok(addresses),
            Some(Err(error)) => failed_lookup(server, error),
            None => late(),
        };
        *self.waiting_for.lock() = if began.elapsed() < SLOW_LOOKUP {
            WaitingFor::Nothing
        } else {
            WaitingFor::Dns(late())
        };
        Err(fault)
    }

    fn on_slow_lookup(&self, fault: Fault) {
        let mut waiting_for = self.waiting_for.lock();
        if !matches!(*waiting_for, WaitingFor::Server) {
            *waiting_for = WaitingFor::Dns(fault);
        }
    }
}

fn failed_lookup(server: &Arc<str>, error: io::Error) -> Fault {
    let error = RedisError::from(error);
    fault_of(is_permanent_connect_error(&error), server, error)
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;

    use super::*;

    /// Each runtime has its own connection, and a web server can have a runtime for each core.
    #[tokio::test(start_paused = true)]
    async fn a_brief_loss_of_packets_delays_no_runtime_until_the_resolver_retries() {
        for runtimes in [8, 64] {
            let began = Instant::now();
            let lookups = Lookups::new(&Resolver::new(move |_, port| async move {
                let is_lost = began.elapsed() < Duration::from_millis(300);
                sleep(Duration::from_millis(if is_lost { 5000 } else { 20 })).await;
                Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))])
            }));
            let server = "a.test".into();
            let all = (0..runtimes).map(|_| lookups.look_up(&server, &server, 1, began));
            assert!(join_all(all).await.iter().all(Result::is_ok));
            let took = began.elapsed();
            assert!(took < 2 * REPEAT_AFTER, "{runtimes} lookups took {took:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_few_lookups_are_repeated_while_dns_is_down() {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let lookups = Lookups::new(&Resolver::new(|_, _| {
            COUNT.fetch_add(1, Ordering::Relaxed);
            pending()
        }));
        let server = "a.test".into();
        for _ in 0..2 {
            join_all((0..20).map(|_| lookups.look_up(&server, &server, 1, Instant::now()))).await;
            assert_eq!(COUNT.swap(0, Ordering::Relaxed), 20 + MAX_REPEATS);
        }
    }
}
