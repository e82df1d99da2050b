//! Runs HAProxy, as a real middlebox that closes idle connections.

use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use crate::process::kill_and_wait;

/// An HAProxy in TCP mode on a free loopback port. It is killed on drop.
#[derive(Debug)]
pub struct HaProxy {
    child: Child,
    port: u16,
    _folder: TempDir,
}

impl HaProxy {
    /// Starts a proxy for the server on the given loopback port, which closes connections that have
    /// been idle for `idle`. Panics with installation instructions if `haproxy` is missing.
    pub fn in_front_of(server: u16, idle: Duration) -> Self {
        let folder = tempfile::tempdir().expect("creating a temporary directory should succeed");
        // The listener is passed as standard input, so that no other process can take the port in
        // the meantime.
        let listener = TcpListener::bind(("127.0.0.1", 0))
            .expect("binding a free loopback port should succeed");
        let port = listener
            .local_addr()
            .expect("the listener should have a local address")
            .port();
        let idle = idle.as_millis();
        let settings = format!(
            "global\n  maxconn 1000\n\
             defaults\n  mode tcp\n  timeout connect 5s\n  timeout client {idle}ms\n  \
             timeout server {idle}ms\n\
             listen redis\n  bind fd@0\n  server redis 127.0.0.1:{server}\n"
        );
        let file = folder.path().join("haproxy.cfg");
        fs::write(&file, settings).expect("writing haproxy's configuration should succeed");
        let child = Command::new("haproxy")
            .arg("-db")
            .arg("-f")
            .arg(&file)
            .stdin(OwnedFd::from(listener))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let child = match child {
            Ok(child) => child,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                panic!("haproxy is not on the PATH; install it: apt-get install -y haproxy")
            }
            Err(error) => panic!("failed to start haproxy: {error}"),
        };
        Self {
            child,
            port,
            _folder: folder,
        }
    }

    /// Returns the proxy's address.
    pub fn server(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the proxy's URL.
    pub fn url(&self) -> String {
        format!("redis://{}/", self.server())
    }
}

impl Drop for HaProxy {
    fn drop(&mut self) {
        kill_and_wait(&mut self.child);
    }
}
