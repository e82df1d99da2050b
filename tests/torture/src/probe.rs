//! P7: deletes a key while it is held, and checks that the holder does not recreate it. The probe
//! uses its own uncontended key, because a late heartbeat can briefly bring back a value in a
//! contended one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use redlease::Locker;

use crate::history::now;
use crate::server::connect;

const KEY: &str = "torture:probe";
const TTL: Duration = Duration::from_millis(300);
/// The lease's age when its key is deleted. The first is young enough that a check discovers the
/// deletion. By the second, a renewal has been due, after which Redis sends a notification.
const AGES: [Duration; 2] = [Duration::ZERO, Duration::from_millis(150)];
const PAUSE: Duration = Duration::from_millis(500);

/// Probes until `until`, and returns the violations found.
pub async fn run(port: Arc<AtomicU16>, until: u64) -> Vec<String> {
    let mut violations = Vec::new();
    let mut ages = AGES.into_iter().cycle();
    while now() < until {
        tokio::time::sleep(PAUSE).await;
        let age = ages.next().unwrap_or_default();
        if let Ok(Some(violation)) = once(port.load(Ordering::SeqCst), age).await {
            violations.push(violation);
        }
    }
    violations
}

/// Probes once. An error means that a fault interfered and nothing was checked.
async fn once(port: u16, age: Duration) -> Result<Option<String>, Box<dyn std::error::Error>> {
    let locker = Locker::connect(format!("redis://127.0.0.1:{port}/")).await?;
    let lock = locker.mutex(KEY).ttl(TTL);
    // If we waited longer, an attempt that timed out could still run after the one that succeeded.
    let Some(guard) = tokio::time::timeout(TTL, lock.try_lock()).await?? else {
        return Ok(None);
    };
    tokio::time::sleep(age).await;
    redis::cmd("DEL").arg(KEY).exec(&mut connect(port)?)?;
    // Wait until a renewal has been due.
    tokio::time::sleep(TTL * 2 / 3).await;
    let value: Option<String> = redis::cmd("GET").arg(KEY).query(&mut connect(port)?)?;
    let is_back = value.is_some_and(|value| value == guard.value());
    Ok(is_back.then(|| "P7: a lock's key was deleted, but its holder recreated it".to_owned()))
}
