//! The peer process for Rust lock libraries. It reads one command per line, consisting of `try`,
//! `lock` or `release` and a key, and replies with `true` or `false`. The first argument is the
//! name of the crate, and the second is a comma-separated list of server ports.

use std::collections::HashMap;
use std::io::stdin;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use async_redis_lock::{Error, Locker, Options};
use rslock::{LockError, LockManager};

/// Longer than any test takes.
const TTL: Duration = Duration::from_secs(60);

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [library, ports] = &arguments[..] else {
        bail!("expected two arguments: a crate name and a comma-separated list of ports");
    };
    let url = |port| format!("redis://127.0.0.1:{port}/");
    let urls: Vec<String> = ports.split(',').map(url).collect();
    match library.as_str() {
        "rslock" => rslock(urls).await,
        "async-redis-lock" => async_redis_lock(&urls[0]).await,
        _ => bail!("unknown peer library: {library}"),
    }
}

async fn rslock(urls: Vec<String>) -> Result<()> {
    let manager = LockManager::new(urls);
    let mut held = HashMap::new();
    while let Some((word, key)) = next_command()? {
        let lock = match word.as_str() {
            "release" => {
                let lock: rslock::Lock = held
                    .remove(&key)
                    .context("cannot release a lock that this peer does not hold")?;
                lock.release().await;
                println!("true");
                continue;
            }
            "lock" => Ok(manager.acquire(key.as_str(), TTL).await?.lock),
            _ => manager.lock(key.as_str(), TTL).await,
        };
        match lock {
            Ok(lock) => println!("{}", held.insert(key, lock).is_none()),
            Err(LockError::Unavailable) => println!("false"),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

async fn async_redis_lock(url: &str) -> Result<()> {
    let locker = Locker::from_redis_url(url).await?;
    let mut held = HashMap::new();
    while let Some((word, key)) = next_command()? {
        if word == "release" {
            let lock: async_redis_lock::Lock = held
                .remove(&key)
                .context("cannot release a lock that this peer does not hold")?;
            lock.release().await?;
            println!("true");
            continue;
        }
        let wait = (word != "lock").then_some(Duration::ZERO);
        let options = Options::new().ttl(TTL).timeout(wait);
        match locker.acquire_with_options(&options, &key).await {
            Ok(lock) => println!("{}", held.insert(key, lock).is_none()),
            Err(Error::Timeout) => println!("false"),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Reads the next command and its key, or returns `None` at the end of the input.
fn next_command() -> Result<Option<(String, String)>> {
    let mut line = String::new();
    if stdin().read_line(&mut line)? == 0 {
        return Ok(None);
    }
    let (word, key) = line
        .trim_end()
        .split_once(' ')
        .context("expected a command and a key, separated by a space")?;
    Ok(Some((word.to_owned(), key.to_owned())))
}
