//! Runs twemproxy, a real proxy that shards keys across several servers and speaks RESP2.

use std::env;
use std::fs;
use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::process::kill_and_wait;
use crate::wait::eventually_blocking;

/// A twemproxy on a free loopback port. It is killed on drop.
#[derive(Debug)]
pub struct Twemproxy {
    child: Child,
    port: u16,
    _folder: TempDir,
}

impl Twemproxy {
    /// Starts a proxy that shards keys across the servers on these loopback ports, hashing the
    /// whole key.
    pub fn in_front_of(servers: &[u16]) -> Self {
        Self::start(servers, "")
    }

    /// Like [`Self::in_front_of`], but only hashes the part between the braces if a key has any.
    pub fn with_hash_tags(servers: &[u16]) -> Self {
        Self::start(servers, "  hash_tag: \"{}\"\n")
    }

    /// Returns the proxy's URL.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/", self.port)
    }

    fn start(servers: &[u16], more_settings: &str) -> Self {
        // Another process may take a free port before twemproxy binds it.
        for _ in 0..10 {
            let (port, folder) = (
                free_port(),
                tempfile::tempdir().expect("creating a temporary directory should succeed"),
            );
            let mut settings = format!(
                "pool:\n  listen: 127.0.0.1:{port}\n  redis: true\n  hash: murmur\n  \
                 distribution: modula\n{more_settings}  servers:\n"
            );
            for server in servers {
                settings += &format!("    - 127.0.0.1:{server}:1\n");
            }
            fs::write(folder.path().join("settings"), settings)
                .expect("writing twemproxy's configuration should succeed");
            let mut proxy = Self {
                child: spawn(folder.path()),
                port,
                _folder: folder,
            };
            if proxy.wait_until_up() {
                return proxy;
            }
        }
        panic!("nutcracker exited immediately in each of 10 attempts to start it");
    }

    /// Waits until the proxy is listening or has exited.
    fn wait_until_up(&mut self) -> bool {
        let mut has_ended = false;
        eventually_blocking("twemproxy is listening or has exited", || {
            has_ended = self
                .child
                .try_wait()
                .expect("waiting for the child process should succeed")
                .is_some();
            has_ended || TcpStream::connect(("127.0.0.1", self.port)).is_ok()
        });
        !has_ended
    }
}

impl Drop for Twemproxy {
    fn drop(&mut self) {
        kill_and_wait(&mut self.child);
    }
}

fn free_port() -> u16 {
    let listener =
        TcpListener::bind(("127.0.0.1", 0)).expect("binding a free loopback port should succeed");
    listener
        .local_addr()
        .expect("the listener should have a local address")
        .port()
}

fn spawn(folder: &Path) -> Child {
    // Debian installs it in a folder that is only on root's `PATH`.
    let path = env::var("PATH").unwrap_or_default();
    let child = Command::new("nutcracker")
        .current_dir(folder)
        .env("PATH", format!("{path}:/usr/sbin"))
        .args(["--conf-file=settings", "--stats-addr=127.0.0.1"])
        .arg(format!("--stats-port={}", free_port()))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    match child {
        Ok(child) => child,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            panic!("nutcracker is not on the PATH; install it: apt-get install -y nutcracker")
        }
        Err(error) => panic!("failed to start nutcracker: {error}"),
    }
}
