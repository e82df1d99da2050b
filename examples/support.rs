//! Helpers for the examples: finding a Redis server, and a store that checks fencing tokens.

#![allow(
    clippy::exhaustive_enums,
    clippy::missing_errors_doc,
    reason = "only the examples use this crate"
)]

use std::sync::Mutex;
use std::time::Duration;

/// The Redis server that an example runs on, if there is one.
pub enum Redis {
    /// The server in `REDIS_URL`.
    Given(String),
    /// A `redis-server` or `valkey-server` from the PATH, which runs until the example exits.
    #[cfg(unix)]
    Private(Box<testkit::Server>),
    /// No server was found, so the example runs on the in-memory backend.
    Absent,
}

impl Redis {
    /// Finds or starts a Redis server, and prints which one is used.
    pub fn find() -> Self {
        if let Ok(url) = std::env::var("REDIS_URL")
            && !url.is_empty()
        {
            println!("Redis: the server in REDIS_URL");
            return Self::Given(url);
        }
        Self::start_private().unwrap_or_else(|why| {
            println!("Redis: {why}, so this runs on the in-memory backend");
            Self::Absent
        })
    }

    #[cfg(unix)]
    fn start_private() -> Result<Self, String> {
        match testkit::Launch::default().start() {
            Ok(server) => {
                let program = testkit::server_program();
                println!("Redis: a private {program} on port {}", server.port);
                Ok(Self::Private(Box::new(server)))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                Err("there is no redis-server on the PATH".to_owned())
            }
            Err(error) => Err(format!("no private server is available ({error})")),
        }
    }

    /// `testkit` starts servers only on Unix.
    #[cfg(not(unix))]
    fn start_private() -> Result<Self, String> {
        Err("REDIS_URL is not set".to_owned())
    }

    /// Returns the server's URL, or `None` if there is no server.
    pub fn url(&self) -> Option<String> {
        match self {
            Self::Given(url) => Some(url.clone()),
            #[cfg(unix)]
            Self::Private(server) => Some(testkit::bare(server.url())),
            Self::Absent => None,
        }
    }

    /// Returns the URL if it points to a single server, which a plain redis-rs client can also use.
    pub fn single_server_url(&self) -> Option<String> {
        let is_single = |url: &String| redis::parse_redis_url(url).is_some();
        self.url().filter(is_single)
    }

    /// Returns a prefix that keeps the example's keys separate from other data on a shared server.
    pub fn prefix(&self) -> String {
        match self {
            Self::Given(_) => format!("redlease-example:{}:", std::process::id()),
            _ => String::new(),
        }
    }
}

/// Simulates a buggy program by overwriting a key from a separate connection. The new value expires
/// after half a second.
pub fn overwrite(url: &str, key: &str) -> redis::RedisResult<()> {
    let mut connection = redis::Client::open(url)?.get_connection()?;
    let mut set = redis::cmd("SET");
    set.arg(key).arg("a program with a bug").arg("PX").arg(500);
    set.exec(&mut connection)
}

/// A store that refuses a write if it has already seen a newer fencing token.
#[derive(Default)]
pub struct Store {
    newest: Mutex<u64>,
}

impl Store {
    /// Attempts a write, and prints whether it was accepted.
    pub fn write(&self, who: &str, token: u64) {
        let Ok(mut newest) = self.newest.lock() else {
            return;
        };
        if token < *newest {
            println!("  {who} writes with token {token}: refused, the store has seen a newer one");
        } else {
            *newest = token;
            println!("  {who} writes with token {token}: accepted");
        }
    }
}

/// Prints a key's remaining TTL as a bar. `step` is the elapsed time in quarters of a second.
pub fn print_lifetime(step: u32, left: Duration, before: Duration, of: Duration) {
    const WIDTH: f64 = 30.0;
    let filled = (left.as_secs_f64() / of.as_secs_f64() * WIDTH).round();
    let bar = "#".repeat(filled.clamp(0.0, WIDTH) as usize);
    let note = if left > before { " < renewed" } else { "" };
    println!(
        "  {:4} ms: the key expires in {:4} ms  {bar}{note}",
        step * 250,
        left.as_millis()
    );
}
