//! Detects what the server on the `PATH` supports, by querying it rather than relying on its
//! version.

use std::collections::HashMap;
use std::io::{Write, stderr};
use std::sync::atomic::{AtomicBool, Ordering};

use redis::Value;

use crate::launch::Launch;
use crate::server::Server;
use crate::tls::Tls;

impl Server {
    /// Starts a server that supports `command`. If the server does not, reports a skip and returns
    /// `None`.
    pub fn with_command(command: &str) -> Option<Self> {
        let server = Self::start();
        let known: Vec<Value> = server.command(&["COMMAND", "INFO", command]);
        if known != [Value::Nil] {
            return Some(server);
        }
        report_skip(&format!("the server has no {command}"));
        None
    }

    /// Starts a server that also listens with TLS. If the server was built without TLS, reports a
    /// skip and returns `None`.
    pub fn with_tls(tls: Tls) -> Option<Self> {
        let launch = Launch::with_tls(tls)?;
        Some(Self::launch(launch).unwrap_or_else(|error| panic!("{error}")))
    }

    /// Starts a master that refuses writes from scripts while it has too few replicas
    /// (`min-replicas-to-write`). If the server allows them, reports a skip and returns `None`.
    pub fn with_min_replicas_check() -> Option<Self> {
        let server = Self::start();
        server.command::<()>(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
        let write = ["EVAL", "return redis.call('DEL', KEYS[1])", "1", "k"];
        let refused = server.query::<i64>(&write).is_err();
        server.command::<()>(&["CONFIG", "SET", "min-replicas-to-write", "0"]);
        if refused {
            return Some(server);
        }
        report_skip("the server lets scripts write without replicas");
        None
    }

    /// Returns whether the server supports RESP3, and reports a skip if it does not.
    pub fn has_hello(&self) -> bool {
        let known: Vec<Value> = self.command(&["COMMAND", "INFO", "HELLO"]);
        let has = known != [Value::Nil];
        if !has {
            report_skip("the server has no HELLO");
        }
        has
    }

    /// Returns whether the server has this configuration parameter.
    pub fn has_parameter(&self, name: &str) -> bool {
        let values: Vec<String> = self.command(&["CONFIG", "GET", name]);
        !values.is_empty()
    }

    /// Returns whether the server can be made to load its data slowly while it keeps replying, and
    /// reports a skip if it cannot.
    pub fn can_load_slowly(&self) -> bool {
        let can = self.has_parameter("loading-process-events-interval-bytes");
        if !can {
            report_skip("the server cannot be made to load slowly");
        }
        can
    }

    /// Returns whether the server can pause only writes, and reports a skip if it cannot.
    pub fn can_pause_writes(&self) -> bool {
        let can = self.query::<()>(&["CLIENT", "PAUSE", "0", "WRITE"]).is_ok();
        if !can {
            report_skip("the server cannot pause only writes");
        }
        can
    }

    /// Returns whether the server has ACL users. A sentinel has none before Redis 6.2.
    pub fn has_users(&self) -> bool {
        let user = self.query::<String>(&["ACL", "WHOAMI"]);
        !user.is_err_and(|error| error.to_string().contains("unknown command"))
    }

    /// Returns whether the server's ACLs cover channels.
    pub fn has_channel_acls(&self) -> bool {
        // This also works on a sentinel, which has no `CONFIG` command.
        let user: HashMap<String, Value> = self.command(&["ACL", "GETUSER", "default"]);
        user.contains_key("channels")
    }

    /// Creates a user with the password `pw`. See [`Self::set_user`].
    pub fn add_user(&self, name: &str, rights: &[&str]) {
        self.set_user(name, &[&["on", ">pw"], rights].concat());
    }

    /// Runs `ACL SETUSER`. Channel rules (`&…` and `resetchannels`) are omitted if the server does
    /// not support them, in which case every user may use every channel.
    pub fn set_user(&self, name: &str, rules: &[&str]) {
        let mut words = [&["ACL", "SETUSER", name], rules].concat();
        if !self.has_channel_acls() {
            words.retain(|word| !word.starts_with('&') && *word != "resetchannels");
        }
        self.command(&words)
    }

    /// Prints which server the tests run on, once per process.
    pub(crate) fn report_version(&self) {
        static DONE: AtomicBool = AtomicBool::new(false);
        if DONE.swap(true, Ordering::SeqCst) {
            return;
        }
        // A server that requires a password does not report its version, but the next one may.
        let Ok(version) = self.version() else {
            return DONE.store(false, Ordering::SeqCst);
        };
        print_uncaptured(&format!("tested on {version}"));
    }
}

impl Launch {
    /// Returns a launch for servers that also listen with TLS. See [`Server::with_tls`].
    pub fn with_tls(tls: Tls) -> Option<Self> {
        // A server built with TLS complains about the missing certificate. Other servers do not
        // know the parameter, or crash.
        let words = ["CONFIG", "SET", "tls-replication", "yes"];
        let answer = Server::start().query::<()>(&words);
        if answer.is_err_and(|error| error.to_string().contains("TLS configuration")) {
            return Some(Self::default().tls(tls));
        }
        report_skip("the server is built without TLS");
        None
    }
}

/// Reports that the current test, or part of it, is skipped.
pub fn report_skip(why: &str) {
    print_for_test("left out", why);
}

/// Reports that the current test is retrying a step.
pub fn report_retry(why: &str) {
    print_for_test("repeated", why);
}

fn print_for_test(what: &str, why: &str) {
    let thread = std::thread::current();
    print_uncaptured(&format!("{what}: {}: {why}", thread.name().unwrap_or("?")));
}

/// Prints a line even if the test passes, in which case `println!` output would be captured.
pub(crate) fn print_uncaptured(what: &str) {
    writeln!(stderr(), "{what}").expect("writing to standard error should succeed");
}
