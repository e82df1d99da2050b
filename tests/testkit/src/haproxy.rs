//! Runs HAProxy, as a real middlebox that closes idle connections.

use std::fs;
use std::net::TcpStream;
use std::process::Child;
use std::time::Duration;

use tempfile::TempDir;

use crate::launch::Port;
use crate::process::{becomes_ready, kill_and_wait, output_in, spawn_in, system_command};
use crate::url::NO_GRACE;

/// An HAProxy in TCP mode on a free loopback port. It is killed on drop.
#[derive(Debug)]
pub struct HaProxy {
    child: Child,
    port: Port,
    folder: TempDir,
}

impl HaProxy {
    /// Starts a proxy for the server on the given loopback port, which closes connections that have
    /// been idle for `idle`. Panics if `haproxy` is missing or does not start.
    pub fn in_front_of(server: u16, idle: Duration) -> Self {
        let folder = tempfile::tempdir().expect("creating a temporary directory should succeed");
        let reserved = Port::free().expect("reserving a loopback port should succeed");
        let port = reserved.number;
        let idle = idle.as_millis();
        // HAProxy only starts if it may open two file descriptors for each of `maxconn` clients.
        let settings = format!(
            "global\n  maxconn 100\n\
             defaults\n  mode tcp\n  timeout connect 5s\n  timeout client {idle}ms\n  \
             timeout server {idle}ms\n\
             listen redis\n  bind 127.0.0.1:{port}\n  server redis 127.0.0.1:{server}\n"
        );
        let file = folder.path().join("haproxy.cfg");
        fs::write(&file, settings).expect("writing haproxy's configuration should succeed");
        let mut command = system_command("haproxy");
        let child = spawn_in(folder.path(), command.args(["-db", "-f"]).arg(&file));
        let mut proxy = Self {
            child: child.unwrap_or_else(|error| panic!("{error}")),
            port: reserved,
            folder,
        };
        let is_listening = || TcpStream::connect(("127.0.0.1", port)).is_ok();
        assert!(
            becomes_ready(&mut proxy.child, is_listening),
            "haproxy did not start:\n{}",
            output_in(proxy.folder.path())
        );
        proxy
    }

    /// Returns the loopback port that the proxy listens on.
    pub fn port(&self) -> u16 {
        self.port.number
    }

    /// Returns the proxy's address.
    pub fn server(&self) -> String {
        format!("127.0.0.1:{}", self.port.number)
    }

    /// Returns the proxy's URL.
    pub fn url(&self) -> String {
        format!("redis://{}/{NO_GRACE}", self.server())
    }
}

impl Drop for HaProxy {
    fn drop(&mut self) {
        kill_and_wait(&mut self.child);
    }
}
