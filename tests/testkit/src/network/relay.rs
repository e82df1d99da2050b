//! The relay in front of each server in a network, which forwards bytes unless a partition blocks
//! them.

use std::io;
use std::sync::{Mutex, MutexGuard};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::launch::{BUS_PORT_OFFSET, second_port};
use crate::network::Network;
use crate::proxy::runtime;

/// A caller identifies itself within this many bytes.
const MAX_FIRST_BYTES: usize = 512;
const BUFFER_SIZE: usize = 16 * 1024;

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
        self.wait_while_slow().await;
        self.wait_until_reachable().await;

        let mut server = TcpStream::connect(("127.0.0.1", target)).await?;
        server.set_nodelay(true)?;
        server.write_all(&first[..length]).await?;
        let (from_server, to_server) = server.into_split();
        tokio::select! {
            end = self.forward_requests(from_caller, to_server) => end,
            end = self.forward_replies(from_server, to_caller) => end,
        }
    }

    async fn forward_requests(
        &self,
        mut from: OwnedReadHalf,
        mut to: OwnedWriteHalf,
    ) -> io::Result<()> {
        let mut buffer = vec![0; BUFFER_SIZE];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            self.record_first_bytes(&buffer[..length]);
            self.wait_until_reachable().await;
            to.write_all(&buffer[..length]).await?;
        }
        // Closing a connection is not visible across a partition either.
        self.wait_until_reachable().await;
        Ok(())
    }

    /// Keeps reading while earlier replies are delayed, so that their delays do not add up.
    async fn forward_replies(
        &self,
        mut from: OwnedReadHalf,
        mut to: OwnedWriteHalf,
    ) -> io::Result<()> {
        let (sender, mut in_flight) = unbounded_channel();
        let read = async move {
            let mut buffer = vec![0; BUFFER_SIZE];
            while let Ok(length @ 1..) = from.read(&mut buffer).await {
                let _ = sender.send((self.delayed_until(), buffer[..length].to_vec()));
            }
            Ok(())
        };
        let write = async {
            while let Some((delayed_until, bytes)) = in_flight.recv().await {
                if let Some(until) = delayed_until {
                    sleep_until(until).await;
                }
                self.wait_until_reachable().await;
                to.write_all(&bytes).await?;
            }
            self.wait_until_reachable().await;
            Ok(())
        };
        tokio::try_join!(read, write).map(drop)
    }

    /// Returns when a reply that the server sends now should arrive, if this link is slow.
    fn delayed_until(&self) -> Option<Instant> {
        let (side, delay) = &*self.network.slow.borrow();
        let is_slow = side.has_both_ends(self.server, &self.first_bytes());
        is_slow.then(|| Instant::now() + *delay)
    }

    fn first_bytes(&self) -> MutexGuard<'_, Vec<u8>> {
        self.first_bytes
            .lock()
            .expect("the mutex should not be poisoned")
    }

    fn record_first_bytes(&self, bytes: &[u8]) {
        let mut first_bytes = self.first_bytes();
        let room = MAX_FIRST_BYTES - first_bytes.len();
        first_bytes.extend(bytes.iter().take(room));
    }

    async fn wait_while_slow(&self) {
        let mut slow = self.network.slow.subscribe();
        let fast = slow.wait_for(|(side, _)| !side.has_both_ends(self.server, &self.first_bytes()));
        fast.await.expect("the network should outlive its links");
    }

    async fn wait_until_reachable(&self) {
        let mut cut_off = self.network.cut_off.subscribe();
        let open = cut_off.wait_for(|side| side.allows_traffic(self.server, &self.first_bytes()));
        open.await.expect("the network should outlive its links");
    }
}
