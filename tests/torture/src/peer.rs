//! A process that runs lock commands, which `rolling.rs` uses to test two versions together.
//!
//! It reads one command per line from stdin, and replies to each with one line:
//!
//! * `lock PART KEYS MILLIS`: acquires the lock with the given TTL. Replies `got TOKEN`
//! * `queue PART KEY COUNT`: waits until the lock has `COUNT` waiters. Replies `queued`
//! * `release`: releases the lock. Replies `released`
//! * `give`: converts the guard into a lease that can be transferred. Replies `lease TEXT`
//! * `adopt TEXT`: adopts such a lease. Replies `got TOKEN`
//!
//! If a command fails or times out, the reply is `error COMMAND: …`.

use std::error::Error;
use std::time::Duration;

use clap::Args;
use redlease::{LockGuard, Locker};
use tokio::time::{sleep, timeout};

use crate::engine::Engine;
use crate::primitive::Part;
use crate::worker::{connect, emit};

/// Longer than any command takes, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Args, Debug)]
pub struct Arguments {
    #[arg(long)]
    pub engine: Engine,
    #[arg(long, value_delimiter = ',')]
    pub ports: Vec<u16>,
}

pub fn run(arguments: &Arguments) -> Result<(), Box<dyn Error>> {
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(async {
        let builder = || Locker::builder().owner("peer");
        let locker = connect(arguments.engine, &arguments.ports, "peer", "", builder).await;
        let mut guard = None;
        for line in std::io::stdin().lines() {
            let line = line?;
            let answer = timeout(TIMEOUT, execute(&line, &locker, &mut guard)).await;
            let answer = answer.unwrap_or_else(|late| Err(late.into()));
            emit(
                &answer.unwrap_or_else(|error| format!("error {line}: {error}").replace('\n', " ")),
            );
        }
        Ok(())
    })
}

async fn execute(
    order: &str,
    locker: &Locker,
    guard: &mut Option<LockGuard>,
) -> Result<String, Box<dyn Error>> {
    let words: Vec<&str> = order.split(' ').collect();
    let lock = |part, keys: &str| {
        let part = Part::parse(part).ok_or("unknown kind of lock")?;
        let keys = keys.split('+').map(str::to_owned).collect();
        Ok::<_, &str>(part.of(locker, keys))
    };
    let got = match words[..] {
        ["lock", part, keys, millis] => {
            let ttl = Duration::from_millis(millis.parse()?);
            lock(part, keys)?.ttl(ttl).lock().await?
        }
        ["adopt", lease] => locker.adopt(lease).await?,
        ["queue", part, key, count] => {
            let (lock, count) = (lock(part, key)?, count.parse()?);
            while lock.holders().await?.waiting != count {
                sleep(Duration::from_millis(2)).await;
            }
            return Ok("queued".to_owned());
        }
        ["release"] => {
            let guard = guard.take().ok_or("this process holds no lock")?;
            guard.unlock().await?;
            return Ok("released".to_owned());
        }
        ["give"] => {
            let guard = guard.take().ok_or("this process holds no lock")?;
            return Ok(format!("lease {}", guard.into_lease().await?));
        }
        _ => return Err("unknown command".into()),
    };
    let token = got.fencing_token();
    *guard = Some(got);
    Ok(format!("got {token}"))
}
