//! Several independent servers, as used by a quorum.

use std::time::Duration;

use crate::proxy::{Mode, Proxy};
use crate::server::Server;

/// Independent servers.
#[derive(Debug)]
pub struct Servers(pub Vec<Server>);

impl Servers {
    /// Starts `count` servers.
    pub fn start(count: usize) -> Self {
        Self((0..count).map(|_| Server::start()).collect())
    }

    /// Returns the TCP URLs of the servers.
    pub fn urls(&self) -> Vec<String> {
        self.0.iter().map(Server::url).collect()
    }

    /// Returns a link to each server, for a host that is next to the server at index `near`. The
    /// other links delay each direction by `one_way`.
    pub fn links_from(&self, near: usize, one_way: Duration) -> Vec<Proxy> {
        let link = |(index, server): (usize, &Server)| {
            let link = Proxy::in_front_of(server.announced_port());
            if index != near {
                link.set(Mode::Delay(one_way), Mode::Delay(one_way));
            }
            link
        };
        self.0.iter().enumerate().map(link).collect()
    }

    /// Returns the number of servers that have `key`.
    pub fn with_key(&self, key: &str) -> usize {
        self.values(key).iter().flatten().count()
    }

    /// Returns whether `key` has `value` on every server. Use this after the lock has changed hands,
    /// because a minority of the servers may still have the previous holder's value.
    pub fn all_have(&self, key: &str, value: &str) -> bool {
        let values = self.values(key);
        values.iter().all(|found| found.as_deref() == Some(value))
    }

    /// Returns the value of `key` on each server.
    pub fn values(&self, key: &str) -> Vec<Option<String>> {
        self.0.iter().map(|server| server.get(key)).collect()
    }
}
