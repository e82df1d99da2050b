//! A network that can be partitioned silently. No bytes pass between the two sides, and neither
//! side is notified: existing connections stay open, and new ones hang. It can also delay replies.
//!
//! Each server is behind a relay, and announces the relay's port as its own. All connections come
//! from the same address, so the relay identifies the caller from the first bytes of a connection.

mod relay;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::sentinels::MASTER;
use crate::server::Server;
use crate::url::NO_GRACE;

pub(crate) use relay::Relay;

/// The links between servers, sentinels and clients. Clones refer to the same network.
///
/// A server joins the network through [`Launch::network`](crate::Launch::network), and a client
/// joins by using the network's URLs. [`Server::url`] and [`Server::command`] bypass the network,
/// so a test can always inspect a server.
///
/// ```no_run
/// # use testkit::{Launch, Network, SentinelOptions, Sentinels};
/// # async fn example() {
/// let network = Network::new();
/// let launch = Launch::default().network(&network);
/// let set = Sentinels::with(&SentinelOptions { launch, ..SentinelOptions::default() });
/// // What `Locker::sentinel` takes. For a cluster, the URLs of its nodes are enough.
/// let (sentinels, master) = (network.urls(&set.sentinels, "holder"), network.master_url("holder"));
///
/// network.partition(&[&set.servers[0]], &["holder"]);
/// set.switched(0).await;
/// network.heal();
/// # }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Network {
    cut_off: Arc<watch::Sender<Side>>,
    /// The servers and clients between which replies are delayed, and the delay.
    slow: Arc<watch::Sender<(Side, Duration)>>,
}

/// The servers and clients that a partition or a delay applies to. Empty if there is none.
#[derive(Debug, Default)]
struct Side {
    /// The ports that the servers announce.
    servers: Vec<u16>,
    /// The passwords of the clients.
    clients: Vec<String>,
}

impl Network {
    /// Creates a network without a partition.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the URL that the named client uses to reach a server or a sentinel. It contains a
    /// user name, which a sentinel only accepts since Redis 6.2.
    pub fn url(&self, server: &Server, client: &str) -> String {
        url(&format!("127.0.0.1:{}", self.port_of(server)), client)
    }

    /// Like [`Self::url`], but for several servers.
    pub fn urls(&self, servers: &[Server], client: &str) -> Vec<String> {
        servers.iter().map(|one| self.url(one, client)).collect()
    }

    /// Returns the URL that the named client uses to ask sentinels for their master.
    pub fn master_url(&self, client: &str) -> String {
        url(MASTER, client)
    }

    /// Returns the credentials that identify the named client, as `user:password`.
    pub fn login(client: &str) -> String {
        // The default user has no password, so it accepts any password.
        format!("default:{}", password(client))
    }

    /// Cuts these servers and clients off from the rest, replacing any earlier partition. They can
    /// still reach each other. Sentinels and unnamed clients are on the other side.
    ///
    /// A replica only identifies itself after the first reply, so it cannot reconnect to a master
    /// that is cut off together with it. An existing link keeps working.
    pub fn partition(&self, servers: &[&Server], clients: &[&str]) {
        self.cut_off.send_replace(self.side(servers, clients));
    }

    /// Ends the partition. Anything sent in the meantime is now delivered, as it would be by TCP.
    pub fn heal(&self) {
        self.cut_off.send_replace(Side::default());
    }

    /// Delays everything that these servers send to these clients, replacing any earlier delay.
    /// Their new connections hang until the delay ends, as on an overloaded server. Replication and
    /// the cluster bus are not affected.
    pub fn delay_replies(&self, servers: &[&Server], clients: &[&str], delay: Duration) {
        self.slow.send_replace((self.side(servers, clients), delay));
    }

    /// Stops delaying replies. Replies that are already in flight still arrive late.
    pub fn end_delay(&self) {
        self.slow.send_replace(Default::default());
    }

    fn side(&self, servers: &[&Server], clients: &[&str]) -> Side {
        Side {
            servers: servers.iter().map(|one| self.port_of(one)).collect(),
            clients: clients.iter().map(|client| password(client)).collect(),
        }
    }

    fn port_of(&self, server: &Server) -> u16 {
        let is_this = |other: &Self| Arc::ptr_eq(&self.cut_off, &other.cut_off);
        assert!(
            server.network().is_some_and(is_this),
            "the server must have been launched in this network"
        );
        server.announced_port()
    }
}

impl Side {
    /// Returns whether bytes can pass between a server and the caller whose connection began with
    /// `first_bytes`.
    fn allows_traffic(&self, server: u16, first_bytes: &[u8]) -> bool {
        self.servers.contains(&server) == self.has_caller(first_bytes)
    }

    fn has_both_ends(&self, server: u16, first_bytes: &[u8]) -> bool {
        self.servers.contains(&server) && self.has_client(first_bytes)
    }

    fn has_caller(&self, first_bytes: &[u8]) -> bool {
        if let Some(port) = bus_sender_port(first_bytes) {
            return self.servers.contains(&port);
        }
        let text = String::from_utf8_lossy(first_bytes);
        let is_replica = |port| text.contains(&format!("listening-port\r\n$5\r\n{port}\r\n"));
        self.has_client(first_bytes) || self.servers.iter().any(is_replica)
    }

    fn has_client(&self, first_bytes: &[u8]) -> bool {
        let text = String::from_utf8_lossy(first_bytes);
        let is_client = |password| text.contains(&format!("\r\n{password}\r\n"));
        self.clients.iter().any(is_client)
    }
}

/// Returns the port of the node that sent a cluster bus message. The port follows the signature,
/// the length and the version.
fn bus_sender_port(message: &[u8]) -> Option<u16> {
    let port = message.strip_prefix(b"RCmb")?.get(6..8)?;
    Some(u16::from_be_bytes([port[0], port[1]]))
}

fn url(host: &str, client: &str) -> String {
    format!("redis://{}@{host}/{NO_GRACE}", Network::login(client))
}

fn password(client: &str) -> String {
    format!("client-{client}")
}
