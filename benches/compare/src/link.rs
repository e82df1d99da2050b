//! A proxy that delays all traffic to and from a server. It uses threads because tokio's timers
//! have millisecond resolution, and a round trip within a data centre is shorter than that.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use testkit::NO_GRACE;

use crate::figure::Spread;

const BUFFER: usize = 64 * 1024;
/// How many round trips are timed for [`Link::round_trip_millis`].
const PINGS: usize = 101;

/// Accepts connections until it is dropped.
pub struct Link {
    address: SocketAddr,
    is_closed: Arc<AtomicBool>,
}

impl Link {
    /// Creates a link to a loopback port. Each direction takes `delay`, plus scheduling overhead.
    pub fn in_front_of(port: u16, delay: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let link = Self {
            address: listener.local_addr()?,
            is_closed: Arc::default(),
        };
        let is_closed = Arc::clone(&link.is_closed);
        thread::spawn(move || -> io::Result<()> {
            loop {
                let (client, _) = listener.accept()?;
                if is_closed.load(Ordering::SeqCst) {
                    return Ok(());
                }
                let server = TcpStream::connect(("127.0.0.1", port))?;
                forward(client.try_clone()?, server.try_clone()?, delay)?;
                forward(server, client, delay)?;
            }
        });
        Ok(link)
    }

    pub fn port(&self) -> u16 {
        self.address.port()
    }

    pub fn url(&self) -> String {
        format!("redis://{}/{NO_GRACE}", self.address)
    }

    /// Returns the median round-trip time of a `PING`.
    pub fn round_trip_millis(&self) -> Result<f64> {
        let mut connection = redis::Client::open(self.url())?.get_connection()?;
        let ping = |_| {
            let sent = Instant::now();
            redis::cmd("PING").exec(&mut connection)?;
            Ok(sent.elapsed().as_secs_f64() * 1e3)
        };
        Ok(Spread::of((0..PINGS).map(ping).collect::<Result<_>>()?).median)
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::SeqCst);
        // Wake up the accepting thread.
        let _ = TcpStream::connect(self.address);
    }
}

/// Forwards one direction until the sender disconnects. Reading and writing use separate threads,
/// so that delayed bytes do not hold up the ones behind them.
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, in_flight) = mpsc::channel();
    thread::spawn(move || {
        let mut bytes = vec![0; BUFFER];
        while let Ok(count @ 1..) = from.read(&mut bytes) {
            let _ = sender.send((Instant::now() + delay, bytes[..count].to_vec()));
        }
    });
    thread::spawn(move || -> io::Result<()> {
        for (due, bytes) in in_flight {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)?;
        }
        to.shutdown(Shutdown::Write)
    });
    Ok(())
}
