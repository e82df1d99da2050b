//! A redis-server that runs as a child process.

use std::io;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use redis::{IntoConnectionInfo, RedisConnectionInfo};
use tempfile::TempDir;

use crate::descriptors::raise_soft_limit;
use crate::launch::{ATTEMPTS, Launch, Port, SOCKET, second_port, wait_until_up};
use crate::network::{Network, Relay};
use crate::process::{freeze, kill_and_wait, output_in, terminate, thaw};
use crate::url::NO_GRACE;
use crate::wait::{DEADLINE, eventually_blocking};

/// A server with its own folder, which listens on a free loopback port and a Unix socket. It is
/// killed on drop.
#[derive(Debug)]
pub struct Server {
    child: Child,
    /// The server's loopback port.
    pub port: u16,
    _relay: Option<Relay>,
    _reserved: Port,
    folder: TempDir,
    launch: Box<Launch>,
    /// The server is neither frozen nor killed.
    is_running: AtomicBool,
}

impl Server {
    fn new(
        child: Child,
        port: Port,
        relay: Option<Relay>,
        folder: TempDir,
        launch: Launch,
    ) -> Self {
        Self {
            child,
            port: port.number,
            _relay: relay,
            _reserved: port,
            folder,
            launch: Box::new(launch),
            is_running: AtomicBool::new(true),
        }
    }

    /// Starts a server for a test.
    pub fn start() -> Self {
        Self::with(&[])
    }

    /// Starts a server for a test, with additional arguments.
    pub fn with(arguments: &[&str]) -> Self {
        Self::launch(Launch::with(arguments)).unwrap_or_else(|error| panic!("{error}"))
    }

    pub(crate) fn launch(launch: Launch) -> io::Result<Self> {
        let server = launch.start()?;
        server.report_version();
        Ok(server)
    }

    /// Returns the server's TCP URL.
    pub fn url(&self) -> String {
        format!("redis://{}:{}/{NO_GRACE}", self.launch.host(), self.port)
    }

    /// Returns the server's TLS URL. Panics if it was started without TLS.
    pub fn tls_url(&self) -> String {
        assert!(
            self.launch.has_tls(),
            "`tls_url` needs a server that was started with TLS"
        );
        format!(
            "rediss://{}:{}/{NO_GRACE}",
            self.launch.host(),
            self.tls_port()
        )
    }

    /// Returns the port on which the server listens with TLS, if TLS is enabled.
    pub fn tls_port(&self) -> u16 {
        second_port(self.port)
    }

    /// Returns the port by which other servers, sentinels and cluster clients know this server.
    pub fn announced_port(&self) -> u16 {
        if self.launch.has_tls() || self.network().is_some() {
            second_port(self.port)
        } else {
            self.port
        }
    }

    pub(crate) fn network(&self) -> Option<&Network> {
        self.launch.network.as_ref()
    }

    /// Returns the server's working directory, where it also saves its data.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns the path of the server's Unix socket.
    pub fn socket(&self) -> PathBuf {
        self.folder().join(SOCKET)
    }

    /// Opens a plain redis-rs connection, for acting as a foreign client.
    ///
    /// # Errors
    ///
    /// Fails if the server does not accept the connection within [`DEADLINE`].
    pub fn connect(&self) -> redis::RedisResult<redis::Connection> {
        // Tests poll over new connections, so spare them the two `CLIENT SETINFO` commands.
        let settings = RedisConnectionInfo::default().set_skip_set_lib_name();
        let info = self
            .url()
            .into_connection_info()?
            .set_redis_settings(settings);
        let client = redis::Client::open(info)?;
        let connection = client.get_connection_with_timeout(DEADLINE)?;
        connection.set_read_timeout(Some(DEADLINE))?;
        Ok(connection)
    }

    /// Like [`Self::connect`], but panics on failure.
    pub fn client(&self) -> redis::Connection {
        self.connect()
            .expect("connecting to the test server should succeed")
    }

    /// Runs one command and returns its reply.
    ///
    /// # Errors
    ///
    /// Fails if the server does not reply within [`DEADLINE`], or replies with an error.
    pub fn query<T: redis::FromRedisValue>(&self, words: &[&str]) -> redis::RedisResult<T> {
        let mut command = redis::Cmd::new();
        for word in words {
            command.arg(*word);
        }
        command.query(&mut self.connect()?)
    }

    /// Like [`Self::query`], but panics on failure.
    pub fn command<T: redis::FromRedisValue>(&self, words: &[&str]) -> T {
        match self.query(words) {
            Ok(reply) => reply,
            Err(error) => panic!("{words:?}: {error}"),
        }
    }

    /// Writes a snapshot, which a restart loads.
    pub fn save(&self) {
        // A replica can be in sync before its master has noticed the end of the background save
        // for it, and `SAVE` is refused until then.
        eventually_blocking("the server saves", || match self.query::<()>(&["SAVE"]) {
            Ok(()) => true,
            Err(error) if error.to_string().contains("already in progress") => false,
            Err(error) => panic!("SAVE: {error}"),
        });
    }

    /// Returns the server's name and version, such as `redis 7.0.15`.
    ///
    /// # Errors
    ///
    /// Fails if the server does not report them, for example because it requires a password.
    pub fn version(&self) -> redis::RedisResult<String> {
        let info: String = self.query(&["INFO", "server"])?;
        // Valkey and Kvrocks also report the version of Redis that they are compatible with.
        let version = |name: &str| {
            let mut lines = info.lines();
            let version = lines.find_map(|line| line.strip_prefix(&format!("{name}_version:")))?;
            Some(format!("{name} {version}"))
        };
        let version = ["valkey", "kvrocks", "redis"].into_iter().find_map(version);
        Ok(version.expect("INFO should report the server's version"))
    }

    /// Runs an `INFO` or `CLUSTER INFO` command, and returns the value of the field `name`.
    pub fn info(&self, words: &[&str], name: &str) -> Option<String> {
        let info: String = self.query(words).ok()?;
        let value = info
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.map(str::to_owned)
    }

    /// Assigns all slots to a server in cluster mode.
    pub fn own_all_slots(&self) {
        self.own_slots(0..=16_383);
    }

    /// Assigns the given slots to a server in cluster mode.
    pub(crate) fn own_slots(&self, slots: RangeInclusive<u16>) {
        let slots: Vec<String> = slots.map(|slot| slot.to_string()).collect();
        let mut words = vec!["CLUSTER", "ADDSLOTS"];
        words.extend(slots.iter().map(String::as_str));
        self.command(&words)
    }

    /// Returns whether `key` exists.
    pub fn exists(&self, key: &str) -> bool {
        self.command(&["EXISTS", key])
    }

    /// Returns the string stored at `key`.
    pub fn get(&self, key: &str) -> Option<String> {
        self.command(&["GET", key])
    }

    /// Returns how many times a command has been called, according to the server's statistics.
    pub fn calls(&self, command: &str) -> u64 {
        count(&self.command::<String>(&["INFO", "commandstats"]), command)
    }

    /// Returns whether the server notifies a client of writes by the client's own scripts, even
    /// when asked not to.
    pub fn reports_own_writes(&self) -> bool {
        let version = self
            .version()
            .expect("the server should report its version");
        version.strip_prefix("redis ").is_some_and(|version| {
            let parts = version.split('.').map(|part| part.parse().unwrap());
            let version: Vec<u32> = parts.collect();
            version < vec![6, 2, 8] || (vec![7, 0, 0]..vec![7, 0, 5]).contains(&version)
        })
    }

    /// Returns whether the server is neither frozen nor killed.
    pub fn is_running(&self) -> bool {
        self.is_running.load(Ordering::SeqCst)
    }

    /// Pauses the server's process until [`Self::thaw`] is called.
    pub fn freeze(&self) {
        self.is_running.store(false, Ordering::SeqCst);
        freeze(&self.child);
    }

    /// Resumes a frozen server.
    pub fn thaw(&self) {
        thaw(&self.child);
        self.is_running.store(true, Ordering::SeqCst);
    }

    /// Kills the server. Any data that it saved stays in its folder.
    pub fn kill(&mut self) {
        self.is_running.store(false, Ordering::SeqCst);
        kill_and_wait(&mut self.child);
    }

    /// Shuts the server down with `SIGTERM`, as a service manager would.
    pub fn shut_down(&mut self) {
        self.is_running.store(false, Ordering::SeqCst);
        terminate(&mut self.child);
    }

    /// Restarts the server on the same port and with its saved data, which it may still be loading
    /// when this returns. Panics if the server does not come back.
    pub fn restart(&mut self) {
        self.kill();
        let until = Instant::now() + DEADLINE;
        while Instant::now() < until {
            let child = self.launch.respawn(self.port, &self.folder);
            if let Some(child) = child.expect("spawning the server again should succeed") {
                self.child = child;
                self.is_running.store(true, Ordering::SeqCst);
                return;
            }
        }
        let output = output_in(self.folder());
        panic!("redis-server did not come back up after the restart:\n{output}");
    }

    /// Restarts a running server at another loopback address, which it also connects from.
    pub(crate) fn restart_at(&mut self, host: Ipv4Addr) {
        // Before Redis 7, a server connects from the address that it listens on.
        if self.has_parameter("bind-source-addr") {
            let source = ["--bind-source-addr".to_owned(), host.to_string()];
            self.launch.arguments.extend(source);
        }
        self.launch.host = Some(host);
        self.restart();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

fn count(stats: &str, command: &str) -> u64 {
    let prefix = format!("cmdstat_{command}:calls=");
    let line = stats.lines().find_map(|line| line.strip_prefix(&prefix));
    let count = line.and_then(|rest| rest.split(',').next());
    count.map_or(0, |count| {
        count
            .parse()
            .expect("the call count in INFO commandstats should be a number")
    })
}

impl Launch {
    /// Starts the server and waits until it responds. The first call in a process also raises its
    /// soft limit of open files.
    ///
    /// # Errors
    ///
    /// Returns a `NotFound` error if there is no redis-server or valkey-server on the `PATH`. If
    /// the server does not come up, returns an error of another kind that includes its output.
    pub fn start(mut self) -> io::Result<Server> {
        raise_soft_limit();
        let folder = tempfile::tempdir().map_err(|error| {
            io::Error::other(format!("cannot create a temporary directory: {error}"))
        })?;
        // Another process may take a free port before the server binds it.
        for _ in 0..ATTEMPTS {
            let port = Port::free().map_err(|error| {
                io::Error::other(format!("cannot reserve a loopback port: {error}"))
            })?;
            self.configure(folder.path())?;
            let relay = self.network.as_ref();
            let relay = relay.map(|network| Relay::in_front_of(port.number, network));
            let relay = match relay.transpose() {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => continue,
                relay => relay?,
            };
            let mut child = self.spawn(port.number, folder.path())?;
            if wait_until_up(&mut child, folder.path()) {
                return Ok(Server::new(child, port, relay, folder, self));
            }
            kill_and_wait(&mut child);
            self = self.unprotect_bus_if_required(&output_in(folder.path()));
        }
        let (arguments, output) = (self.arguments, output_in(folder.path()));
        Err(io::Error::other(format!(
            "redis-server did not start with {arguments:?}:\n{output}"
        )))
    }

    /// Starts several servers concurrently, and waits until all of them respond. Panics if one does
    /// not come up.
    pub(crate) fn start_all(launches: Vec<Self>) -> Vec<Server> {
        let servers: Vec<_> = thread::scope(|scope| {
            let start = |launch: Self| scope.spawn(|| launch.start());
            let threads: Vec<_> = launches.into_iter().map(start).collect();
            let ends = threads.into_iter().map(thread::ScopedJoinHandle::join);
            ends.collect()
        });
        let servers: io::Result<Vec<_>> = servers
            .into_iter()
            .map(|end| end.expect("the thread that starts a server should not panic"))
            .collect();
        let servers = servers.unwrap_or_else(|error| panic!("{error}"));
        servers.iter().for_each(Server::report_version);
        servers
    }
}
