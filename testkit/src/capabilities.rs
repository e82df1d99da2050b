//! What the server on the PATH can do. It is asked; nothing is concluded from its version.

use std::io::{Write, stderr};
use std::sync::atomic::{AtomicBool, Ordering};

use redis::Value;

use crate::launch::Launch;
use crate::server::Server;
use crate::tls::Tls;

impl Server {
    /// A server that has a command. Where it has not, none, and the test says that it is left out.
    pub fn with_command(command: &str) -> Option<Self> {
        let server = Self::start();
        let known: Vec<Value> = server.command(&["COMMAND", "INFO", command]);
        if known != [Value::Nil] {
            return Some(server);
        }
        report_skip(&format!("the server has no {command}"));
        None
    }

    /// A server that listens with TLS, too. Where it is built without TLS, none, and the test says
    /// that it is left out.
    pub fn with_tls(tls: Tls) -> Option<Self> {
        let launch = Launch::with_tls(tls)?;
        Some(Self::launch(launch).unwrap_or_else(|error| panic!("{error}")))
    }

    /// A master that refuses the writes of scripts while it lacks replicas (`min-replicas-to-write`).
    /// Where it does not, none, and the test says that it is left out.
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

    /// Whether the server speaks RESP3. Where it does not, the test says that it is left out.
    pub fn has_hello(&self) -> bool {
        let known: Vec<Value> = self.command(&["COMMAND", "INFO", "HELLO"]);
        let has = known != [Value::Nil];
        if !has {
            report_skip("the server has no HELLO");
        }
        has
    }

    /// Whether a parameter can be set.
    pub fn has_parameter(&self, name: &str) -> bool {
        let values: Vec<String> = self.command(&["CONFIG", "GET", name]);
        !values.is_empty()
    }

    /// Whether users have rights to channels.
    pub fn has_channel_acls(&self) -> bool {
        self.has_parameter("acl-pubsub-default")
    }

    /// Makes a user with the password `pw`. Rights to channels (`&…`) are passed over where there
    /// are none: everybody may use all channels there.
    pub fn add_user(&self, name: &str, rights: &[&str]) {
        let mut words = vec!["ACL", "SETUSER", name, "on", ">pw"];
        words.extend(rights);
        if !self.has_channel_acls() {
            words.retain(|word| !word.starts_with('&'));
        }
        self.command(&words)
    }

    /// Says once a program which server its tests run on.
    pub(crate) fn report_version(&self) {
        static DONE: AtomicBool = AtomicBool::new(false);
        if DONE.swap(true, Ordering::SeqCst) {
            return;
        }
        // One that wants a password does not tell; the next may.
        let Ok(version) = self.version() else {
            return DONE.store(false, Ordering::SeqCst);
        };
        print_uncaptured(&format!("tested on {version}"));
    }
}

impl Launch {
    /// Of servers that listen with TLS, too; as [`Server::with_tls`].
    pub fn with_tls(tls: Tls) -> Option<Self> {
        // One that is built with TLS complains of the missing certificate; others know no such
        // parameter, or crash.
        let words = ["CONFIG", "SET", "tls-replication", "yes"];
        let answer = Server::start().query::<()>(&words);
        if answer.is_err_and(|error| error.to_string().contains("TLS configuration")) {
            return Some(Self::default().tls(tls));
        }
        report_skip("the server is built without TLS");
        None
    }
}

/// Says that the running test, or a part of it, is left out.
pub fn report_skip(why: &str) {
    print_for_test("left out", why);
}

/// Says that the running test repeats a step.
pub fn report_retry(why: &str) {
    print_for_test("repeated", why);
}

fn print_for_test(what: &str, why: &str) {
    let thread = std::thread::current();
    print_uncaptured(&format!("{what}: {}: {why}", thread.name().unwrap_or("?")));
}

/// Says something even if the test passes: what it prints with `println!` is kept back then.
fn print_uncaptured(what: &str) {
    writeln!(stderr(), "{what}").expect("standard error");
}
