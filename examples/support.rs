//! What the examples share: a Redis to run on, and a store that checks fencing tokens.

#![allow(
    clippy::exhaustive_enums,
    clippy::missing_errors_doc,
    reason = "nobody outside the examples uses it"
)]

use std::sync::Mutex;
use std::time::Duration;

/// The Redis that an example runs on, if there is one.
pub enum Redis {
    /// The server in `REDIS_URL`.
    Given(String),
    /// A `redis-server` from the PATH, for the length of the run.
    #[cfg(unix)]
    Private(Box<testkit::Server>),
    /// None: the example runs on the in-memory backend.
    Absent,
}

impl Redis {
    /// Looks for a Redis, and says in one line what it found.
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
                println!("Redis: a private redis-server on port {}", server.port);
                Ok(Self::Private(Box::new(server)))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                Err("there is no redis-server on the PATH".to_owned())
            }
            Err(error) => Err(format!("the redis-server on the PATH fails: {error}")),
        }
    }

    /// `testkit` starts servers only on Unix.
    #[cfg(not(unix))]
    fn start_private() -> Result<Self, String> {
        Err("REDIS_URL is not set".to_owned())
    }

    /// Where it is, if there is one.
    pub fn url(&self) -> Option<String> {
        match self {
            Self::Given(url) => Some(url.clone()),
            #[cfg(unix)]
            Self::Private(server) => Some(server.url()),
            Self::Absent => None,
        }
    }

    /// Its URL if it is a single server, which a plain client of redis-rs can reach as well.
    pub fn single_server_url(&self) -> Option<String> {
        let is_single = |url: &String| redis::parse_redis_url(url).is_some();
        self.url().filter(is_single)
    }

    /// What keeps the example's keys apart from all others on a server that is not its own.
    pub fn prefix(&self) -> String {
        match self {
            Self::Given(_) => format!("redlease-example:{}:", std::process::id()),
            _ => String::new(),
        }
    }
}

/// Overwrites a key for half a second, as a program with a bug would, over a connection of its
/// own.
pub fn overwrite(url: &str, key: &str) -> redis::RedisResult<()> {
    let mut connection = redis::Client::open(url)?.get_connection()?;
    let mut set = redis::cmd("SET");
    set.arg(key).arg("a program with a bug").arg("PX").arg(500);
    set.exec(&mut connection)
}

/// A store that refuses a write whose fencing token is older than one that it has seen.
#[derive(Default)]
pub struct Store {
    newest: Mutex<u64>,
}

impl Store {
    /// Says what becomes of a write.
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

/// Prints how long a key still lives, `step` quarters of a second into a job.
pub fn print_lifetime(step: u32, left: Duration, before: Duration, of: Duration) {
    const WIDTH: f64 = 30.0;
    let filled = (left.as_secs_f64() / of.as_secs_f64() * WIDTH).round();
    let bar = "#".repeat(filled.clamp(0.0, WIDTH) as usize);
    let note = if left > before { " < renewed" } else { "" };
    println!(
        "  {:4} ms: the key lives for {:4} ms  {bar}{note}",
        step * 250,
        left.as_millis()
    );
}
