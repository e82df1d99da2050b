//! A redis-server owned by the run, which keeps all acknowledged writes across a restart.

use std::io;
use std::ops::Deref;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use testkit::{Launch, eventually_blocking};

use crate::clock::Clock;

/// Arguments that make the server log every write before replying, and sync replicas without delay.
pub const PERSISTENT: [&str; 6] = [
    "--appendonly",
    "yes",
    "--appendfsync",
    "no",
    "--repl-diskless-sync-delay",
    "0",
];
/// The timeout for direct connections, which bypass the proxies.
const TIMEOUT: Duration = Duration::from_secs(1);

pub struct Server {
    process: testkit::Server,
    /// The server's fake clock, or `None` if it uses the machine's clock.
    clock: Option<Clock>,
}

impl Server {
    pub fn start(launch: Launch) -> io::Result<Self> {
        Ok(Self {
            process: launch.start()?,
            clock: None,
        })
    }

    /// Starts a server with a fake clock.
    pub fn start_with_clock(mut launch: Launch) -> io::Result<Self> {
        let clock = Clock::new()?;
        for (name, value) in clock.environment() {
            launch = launch.env(name, value);
        }
        Ok(Self {
            process: launch.start()?,
            clock: Some(clock),
        })
    }

    pub fn kill(&mut self) {
        self.process.kill();
    }

    pub fn restart(&mut self) -> io::Result<()> {
        self.kill();
        if let Some(clock) = &mut self.clock {
            clock.begin()?;
        }
        self.process.restart();
        eventually_blocking("the restarted server has loaded its data", || {
            self.query::<()>(&["PING"]).is_ok()
        });
        Ok(())
    }

    /// Returns the server's fake clock, or an error if it has none.
    pub fn clock(&mut self) -> io::Result<&mut Clock> {
        let error = || io::Error::other("the server was not started with a fake clock");
        self.clock.as_mut().ok_or_else(error)
    }
}

impl Deref for Server {
    type Target = testkit::Server;

    fn deref(&self) -> &testkit::Server {
        &self.process
    }
}

/// Deletes a server's saved data, and fails if there is none. Before Redis 7, the data is a single
/// file.
pub fn delete_data(server: &testkit::Server) -> io::Result<()> {
    std::fs::remove_dir_all(server.folder().join("appendonlydir"))
        .or_else(|_| std::fs::remove_file(server.folder().join("appendonly.aof")))
}

pub fn connect(port: u16) -> redis::RedisResult<redis::Connection> {
    let client = redis::Client::open(format!("redis://127.0.0.1:{port}/"))?;
    let connection = client.get_connection_with_timeout(TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

pub fn signal_to(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, signal);
    }
}
