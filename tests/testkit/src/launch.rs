//! Starts the first redis-server on the `PATH`, whatever its version, or else valkey-server.

use std::ffi::OsString;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tempfile::TempDir;

use crate::kvrocks;
use crate::network::Network;
use crate::process::{becomes_ready, kill_and_wait, spawn_in};
use crate::programs::server_program;
use crate::tls::Tls;

/// The name of the configuration file in the server's folder.
pub(crate) const CONFIGURATION: &str = "redis.conf";

/// The name of the unix socket in the server's folder.
pub(crate) const SOCKET: &str = "redis.sock";

/// The lowest port and the size of the range. The range is below the ephemeral ports, because an
/// outgoing connection could otherwise occupy the port of a server that is about to restart.
const PORTS: (u16, u16) = (10_000, 10_000);

/// The offset from a server's port to its cluster bus port.
pub(crate) const BUS_PORT_OFFSET: u16 = 10_000;
/// The number of ports to try.
pub(crate) const ATTEMPTS: usize = 10;

/// The options for starting a server.
#[derive(Clone, Debug, Default)]
pub struct Launch {
    pub(crate) arguments: Vec<String>,
    environment: Vec<(OsString, OsString)>,
    /// A command that executes the server in its own place.
    wrapper: Vec<&'static str>,
    configuration: Option<String>,
    /// The names and contents of files to create in the server's folder before its first start.
    files: Vec<(&'static str, String)>,
    /// Only the configuration decides what the server persists.
    is_plain: bool,
    /// The loopback address to listen on, if it is not 127.0.0.1.
    pub(crate) host: Option<Ipv4Addr>,
    tls: Option<Tls>,
    pub(crate) network: Option<Network>,
}

impl Launch {
    /// Returns a launch with additional arguments, such as `--requirepass x`. The server persists
    /// nothing unless the arguments enable it.
    #[must_use]
    pub fn with(arguments: &[&str]) -> Self {
        Self::default().and(arguments)
    }

    /// Returns a launch with this configuration file and the server's own defaults, as a user would
    /// run it. The server is only told where to listen.
    #[must_use]
    pub fn plain(configuration: &str) -> Self {
        let plain = Self {
            is_plain: true,
            ..Self::default()
        };
        plain.configuration(configuration)
    }

    /// Adds arguments.
    #[must_use]
    pub fn and(mut self, arguments: &[&str]) -> Self {
        self.arguments
            .extend(arguments.iter().map(|&a| a.to_owned()));
        self
    }

    /// Sets an environment variable for the server.
    #[must_use]
    pub fn env(mut self, name: impl Into<OsString>, value: impl Into<OsString>) -> Self {
        self.environment.push((name.into(), value.into()));
        self
    }

    /// Starts the server through a command that replaces itself with it, such as `setarch -R`.
    #[must_use]
    pub fn wrapped_in(mut self, wrapper: &[&'static str]) -> Self {
        self.wrapper = wrapper.to_vec();
        self
    }

    /// Gives the server its own configuration file with this text. The server can rewrite the file,
    /// and reads the rewritten version when it restarts. Arguments take precedence over the file.
    #[must_use]
    pub fn configuration(mut self, text: impl Into<String>) -> Self {
        self.configuration = Some(text.into());
        self
    }

    /// Creates a file in the server's folder before its first start.
    pub(crate) fn file(mut self, name: &'static str, contents: String) -> Self {
        self.files.push((name, contents));
        self
    }

    /// Makes the server also listen with TLS, on [`Server::tls_port`](crate::Server::tls_port). It
    /// then uses TLS to connect to other servers, such as its master or other cluster nodes.
    #[must_use]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Puts the server in a network that can be partitioned. Other servers, sentinels and the
    /// clients that they direct to it all connect through that network. This cannot be combined
    /// with TLS.
    #[must_use]
    pub fn network(mut self, network: &Network) -> Self {
        self.network = Some(network.clone());
        self
    }

    /// Returns the loopback address that the server listens on.
    pub(crate) fn host(&self) -> Ipv4Addr {
        self.host.unwrap_or(Ipv4Addr::LOCALHOST)
    }

    /// Returns whether the server also listens with TLS.
    pub(crate) fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Allows a cluster bus without TLS, if `output` shows that the server refused to start for
    /// that reason, as Redis does since 8.12. The bus only listens on loopback. The option cannot
    /// be passed in advance, because servers that do not know it abort.
    pub(crate) fn unprotect_bus_if_required(self, output: &str) -> Self {
        if output.contains("cluster-bus-port-protected-mode") {
            self.and(&["--cluster-bus-port-protected-mode", "no"])
        } else {
            self
        }
    }

    /// Restarts the server and waits until it responds. Returns `None` if it does not come up.
    pub(crate) fn respawn(&self, port: u16, folder: &TempDir) -> io::Result<Option<Child>> {
        let mut child = self.spawn(port, folder.path())?;
        if wait_until_up(&mut child, folder.path()) {
            return Ok(Some(child));
        }
        kill_and_wait(&mut child);
        Ok(None)
    }

    pub(crate) fn configure(&self, folder: &Path) -> io::Result<()> {
        for (name, contents) in &self.files {
            fs::write(folder.join(name), contents)?;
        }
        let Some(text) = &self.configuration else {
            return Ok(());
        };
        fs::write(folder.join(CONFIGURATION), text)
    }

    pub(crate) fn spawn(&self, port: u16, folder: &Path) -> io::Result<Child> {
        let is_kvrocks = kvrocks::is_selected() && !self.is_sentinel();
        let mut command = if is_kvrocks {
            kvrocks::command()
        } else {
            let words = [&self.wrapper[..], &[server_program()]].concat();
            let mut command = Command::new(words[0]);
            command.args(&words[1..]);
            command
        };
        if self.configuration.is_some() {
            command.args(is_kvrocks.then_some("-c")).arg(CONFIGURATION);
        }
        command
            .args(["--port", &port.to_string()])
            .args(["--bind", &self.host().to_string()])
            .args(["--unixsocket", SOCKET]);
        if !self.is_plain && !is_kvrocks {
            command.args(["--save", "", "--appendonly", "no"]);
        }
        if let Some(tls) = &self.tls {
            command
                .args(["--tls-port", &second_port(port).to_string()])
                .args(["--tls-replication", "yes", "--tls-cluster", "yes"])
                .args(tls.arguments());
        }
        if self.network.is_some() {
            assert!(
                !self.has_tls(),
                "a server in a `Network` must not use TLS, which hides who is calling"
            );
            command.args(self.announce_arguments(second_port(port)));
        }
        command
            .args(&self.arguments)
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null());
        spawn_in(folder, &mut command)
    }

    fn is_sentinel(&self) -> bool {
        self.arguments.iter().any(|word| word == "--sentinel")
    }

    /// Returns the arguments that make the server announce this port to others.
    fn announce_arguments(&self, port: u16) -> Vec<String> {
        let bus = port + BUS_PORT_OFFSET;
        let arguments = if self.is_sentinel() {
            format!("--sentinel announce-port {port}")
        } else {
            format!(
                "--replica-announce-port {port} --cluster-announce-port {port} \
                 --cluster-announce-bus-port {bus}"
            )
        };
        arguments.split(' ').map(str::to_owned).collect()
    }
}

/// Returns the second port of the server on `port`, which is used for TLS or for its network relay.
pub(crate) fn second_port(port: u16) -> u16 {
    port + 1
}

/// A reservation of a port, its second port and the cluster bus ports of both. No other test server
/// gets them while this server exists, even if it is temporarily down.
#[derive(Debug)]
pub(crate) struct Port {
    pub(crate) number: u16,
    /// The UDP port with the same number. Unlike a lock file, it works across processes of different
    /// users, and leaves nothing behind.
    _reservation: UdpSocket,
}

impl Port {
    pub(crate) fn free() -> io::Result<Self> {
        let (port, ()) = Self::reserve(|number| {
            let second = second_port(number);
            let ports = [
                number,
                second,
                number + BUS_PORT_OFFSET,
                second + BUS_PORT_OFFSET,
            ];
            let free = |&port| TcpListener::bind(("127.0.0.1", port)).is_ok();
            ports.iter().all(free).then_some(())
        })?;
        Ok(port)
    }

    /// Listens on a free port, which then needs no reservation.
    pub(crate) fn listen() -> TcpListener {
        let reserved = Self::reserve(|number| TcpListener::bind(("127.0.0.1", number)).ok());
        let (_, listener) = reserved.expect("binding a free loopback port should succeed");
        listener
    }

    /// Reserves the first port for which `bind` succeeds.
    fn reserve<T>(bind: impl Fn(u16) -> Option<T>) -> io::Result<(Self, T)> {
        for _ in 0..ATTEMPTS {
            let number = next_port();
            let reservation = match UdpSocket::bind(("127.0.0.1", number)) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => continue,
                reservation => reservation?,
            };
            if let Some(bound) = bind(number) {
                let port = Self {
                    number,
                    _reservation: reservation,
                };
                return Ok((port, bound));
            }
        }
        Err(io::Error::other("no free port"))
    }
}

/// Returns the next port to try. A port only comes up again after all the others, because a locker
/// can outlive its test: it retries a release until the lease expires, and would send it to the
/// next server on that port. The order is random, so that processes rarely try the same ports.
fn next_port() -> u16 {
    static ORDER: LazyLock<Vec<u16>> = LazyLock::new(|| {
        let ((lowest, count), random) = (PORTS, RandomState::new());
        let mut ports: Vec<_> = (lowest..lowest + count).step_by(2).collect();
        ports.sort_by_cached_key(|port| random.hash_one(port));
        ports
    });
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    ORDER[NEXT.fetch_add(1, Ordering::Relaxed) % ORDER.len()]
}

/// Waits until the server responds or exits. Any reply counts, since the server may require a
/// password. The check uses the Unix socket, because the server opens it last and no other server
/// can reply on it.
pub(crate) fn wait_until_up(child: &mut Child, folder: &Path) -> bool {
    becomes_ready(child, || responds_to_ping(&folder.join(SOCKET)))
}

fn responds_to_ping(socket: &Path) -> bool {
    let answer = UnixStream::connect(socket).and_then(|mut stream| {
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        stream.write_all(b"PING\r\n")?;
        stream.read(&mut [0; 64])
    });
    answer.is_ok_and(|length| length > 0)
}
