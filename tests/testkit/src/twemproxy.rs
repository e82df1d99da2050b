//! Runs twemproxy, a real proxy that shards keys across several servers and speaks RESP2.

use std::fs;
use std::net::TcpStream;
use std::process::Child;

use tempfile::TempDir;

use crate::launch::{Port, second_port};
use crate::process::{becomes_ready, kill_and_wait, output_in, spawn_in, system_command};
use crate::url::NO_GRACE;

/// A twemproxy on a free loopback port. It is killed on drop.
#[derive(Debug)]
pub struct Twemproxy {
    child: Child,
    port: Port,
    folder: TempDir,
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

    /// Returns the loopback port that the proxy listens on.
    pub fn port(&self) -> u16 {
        self.port.number
    }

    /// Returns the proxy's URL.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/{NO_GRACE}", self.port.number)
    }

    fn start(servers: &[u16], more_settings: &str) -> Self {
        let folder = tempfile::tempdir().expect("creating a temporary directory should succeed");
        let reserved = Port::free().expect("reserving a loopback port should succeed");
        let port = reserved.number;
        let mut settings = format!(
            "pool:\n  listen: 127.0.0.1:{port}\n  redis: true\n  hash: murmur\n  \
             distribution: modula\n{more_settings}  servers:\n"
        );
        for server in servers {
            settings += &format!("    - 127.0.0.1:{server}:1\n");
        }
        fs::write(folder.path().join("settings"), settings)
            .expect("writing twemproxy's configuration should succeed");
        let mut command = system_command("nutcracker");
        command
            .args(["--conf-file=settings", "--stats-addr=127.0.0.1"])
            .arg(format!("--stats-port={}", second_port(port)))
            // By default, Debian's build logs to a file that ordinary users cannot open.
            .arg("--output=/dev/stderr");
        let child = spawn_in(folder.path(), &mut command);
        let mut proxy = Self {
            child: child.unwrap_or_else(|error| panic!("{error}")),
            port: reserved,
            folder,
        };
        let is_listening = || TcpStream::connect(("127.0.0.1", port)).is_ok();
        assert!(
            becomes_ready(&mut proxy.child, is_listening),
            "nutcracker did not start:\n{}",
            output_in(proxy.folder.path())
        );
        proxy
    }
}

impl Drop for Twemproxy {
    fn drop(&mut self) {
        kill_and_wait(&mut self.child);
    }
}
