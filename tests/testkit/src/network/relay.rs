//! The relay in front of each server in a network, which forwards bytes unless a partition blocks
//! them.

use std::io;
use std::sync::Mutex;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::launch::{BUS_PORT_OFFSET, second_port};
use crate::network::Network;
use crate::proxy::runtime;

/// A caller identifies itself within this many bytes.
const MAX_FIRST_BYTES: usize = 512;

/// Listens on the ports that a server announces, for requests and for the cluster bus. Stops on
/// drop.
#[derive(Debug)]
pub(crate) struct Relay {
    _listeners: JoinSet<()>,
}

impl Relay {
    pub(crate) fn in_front_of(server: u16, network: &Network) -> io::Result<Self> {
        let announced = second_port(server);
        let mut listeners = JoinSet::new();
        for (front, back) in [
            (announced, server),
            (announced + BUS_PORT_OFFSET, server + BUS_PORT_OFFSET),
        ] {
            let listener = std::net::TcpListener::bind(("127.0.0.1", front))?;
            listener.set_nonblocking(true)?;
            let accepting = accept(listener, back, announced, network.clone());
            listeners.spawn_on(accepting, runtime());
        }
        Ok(Self {
            _listeners: listeners,
        })
    }
}

async fn accept(listener: std::net::TcpListener, target: u16, server: u16, network: Network) {
    let listener = TcpListener::from_std(listener)
        .expect("registering the listener with the runtime should succeed");
    let mut links = JoinSet::new();
    loop {
        let (caller, _) = listener
            .accept()
            .await
            .expect("the relay should accept a connection");
        let link = Link {
            network: network.clone(),
            server,
            first_bytes: Mutex::default(),
        };
        links.spawn(link.serve(caller, target));
        while links.try_join_next().is_some() {}
    }
}

/// One connection to a server.
struct Link {
    network: Network,
    /// The port that the server announces.
    server: u16,
    /// The first bytes that the caller sent.
    first_bytes: Mutex<Vec<u8>>,
}

impl Link {
    async fn serve(self, caller: TcpStream, target: u16) -> io::Result<()> {
        caller.set_nodelay(true)?;
        let (mut from_caller, to_caller) = caller.into_split();
        // Across a partition, a caller does not even learn that the server is down.
        let mut first = vec![0; MAX_FIRST_BYTES];
        let length = from_caller.read(&mut first).await?;
        self.record_first_bytes(&first[..length]);
        self.wait_until_reachable().await;

        let mut server = TcpStream::connect(("127.0.0.1", target)).await?;
        server.set_nodelay(true)?;
        server.write_all(&first[..length]).await?;
        let (from_server, to_server) = server.into_split();
        tokio::select! {
            end = self.forward(from_caller, to_server, |bytes| self.record_first_bytes(bytes)) => end,
            end = self.forward(from_server, to_caller, |_| ()) => end,
        }
    }

    /// Forwards bytes in one direction, passing them to `inspect` first.
    async fn forward(
        &self,
        mut from: OwnedReadHalf,
        mut to: OwnedWriteHalf,
        inspect: impl Fn(&[u8]),
    ) -> io::Result<()> {
        let mut buffer = vec![0; 16 * 1024];
        loop {
            let length = from.read(&mut buffer).await.unwrap_or(0);
            inspect(&buffer[..length]);
            // Closing a connection is not visible across a partition either.
            self.wait_until_reachable().await;
            if length == 0 {
                return Ok(());
            }
            to.write_all(&buffer[..length]).await?;
        }
    }

    fn record_first_bytes(&self, bytes: &[u8]) {
        let mut first_bytes = self
            .first_bytes
            .lock()
            .expect("the mutex should not be poisoned");
        let room = MAX_FIRST_BYTES - first_bytes.len();
        first_bytes.extend(bytes.iter().take(room));
    }

    async fn wait_until_reachable(&self) {
        let mut cut_off = self.network.cut_off.subscribe();
        let open = cut_off.wait_for(|side| {
            side.allows_traffic(
                self.server,
                &self
                    .first_bytes
                    .lock()
                    .expect("the mutex should not be poisoned"),
            )
        });
        open.await.expect("the network should outlive its links");
    }
}
