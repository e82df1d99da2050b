//! The links to a server. Each worker has its own proxy, so that it can be cut off individually.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use testkit::Proxy;

pub struct Links {
    /// The server's port.
    pub target: Arc<AtomicU16>,
    lanes: Vec<Proxy>,
}

impl Links {
    /// Creates the links to each server. Waiters on a quorum queue on the server whose name sorts
    /// first, so the proxies are assigned such that their names sort in server order in every lane.
    pub fn to(servers: &[u16], lanes: usize) -> Vec<Self> {
        let target = |&server| Self {
            target: Arc::new(AtomicU16::new(server)),
            lanes: Vec::new(),
        };
        let mut links: Vec<Self> = servers.iter().map(target).collect();
        for _ in 0..lanes {
            let mut lane: Vec<_> = servers
                .iter()
                .map(|&port| Proxy::in_front_of(port))
                .collect();
            lane.sort_by_key(Proxy::server);
            for ((proxy, links), &server) in lane.into_iter().zip(&mut links).zip(servers) {
                proxy.redirect_to(server);
                links.lanes.push(proxy);
            }
        }
        links
    }

    pub fn lane(&self, lane: usize) -> &Proxy {
        &self.lanes[lane]
    }

    /// Routes new connections to another server. Existing connections are not affected.
    pub fn redirect_to(&self, server: u16) {
        self.target.store(server, Ordering::SeqCst);
        self.lanes.iter().for_each(|lane| lane.redirect_to(server));
    }

    /// Breaks the connections of all lanes.
    pub fn cut(&self) {
        self.lanes.iter().for_each(Proxy::cut);
    }
}
