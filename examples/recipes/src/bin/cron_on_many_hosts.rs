//! A scheduled job that every host starts but only one runs, even if their clocks differ.
//!
//! ```sh
//! cargo add anyhow redlease tokio --features tokio/full
//! cargo run
//! ```
//!
//! The demo starts four processes whose clocks are up to 150 ms apart. They schedule a job every
//! second, and the demo checks that each run happens exactly once. Uses the Redis server in
//! `REDIS_URL`.

use std::env;
use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use redlease::{Error, Locker};
use tokio::process::Command;
use tokio::time::sleep;

/// The time between runs, in seconds.
const PERIOD: u64 = 1;

/// A host that is later than this, for example because it was overloaded or paused, skips the run.
const MAX_DELAY: Duration = Duration::from_secs(300);

/// The maximum clock skew between any two hosts.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(300);

/// Runs the job at the given Unix timestamps. `ahead` simulates a clock that is fast, for the demo.
/// Remove it in your own program.
async fn keep_schedule(
    locker: &Locker,
    times: impl Iterator<Item = u64>,
    ahead: Duration,
) -> Result<()> {
    for time in times {
        let due = UNIX_EPOCH + Duration::from_secs(time) - ahead;
        sleep(due.duration_since(SystemTime::now()).unwrap_or_default()).await;
        if due.elapsed().unwrap_or_default() > MAX_DELAY {
            // Another host may have done this run so long ago that its lock has expired.
            eprintln!("skipping run {time}: too late");
        } else if let Err(error) = run_once(locker, time).await {
            eprintln!("run {time} failed and will not be retried: {error:#}");
        }
    }
    Ok(())
}

/// Runs the job, unless another host is running it or has already run it.
async fn run_once(locker: &Locker, time: u64) -> Result<()> {
    // Each run has its own lock, which stays held after the run finishes. The lock's fencing
    // counter, a small key, stays in Redis for an hour. A run that takes longer than `PERIOD` can
    // overlap the next one on another host, unless the job also acquires a lock with a fixed key.
    let lock = locker.mutex(format!("lock:recipes:report:{time}"));
    // Doubling the delay allows for a host that has to retry the acquire during an outage.
    let lock = lock.hold_at_least(2 * MAX_DELAY + MAX_CLOCK_DIFFERENCE);
    let one_try = lock.wait_limit(Duration::ZERO);
    match one_try.run(async |_| report(time).await).await {
        Err(Error::Taken { .. }) => Ok(()),
        outcome => outcome?,
    }
}

/// The job itself. The demo counts the lines it prints.
async fn report(time: u64) -> Result<()> {
    sleep(Duration::from_millis(10)).await;
    println!("{time}");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let url = env::var("REDIS_URL").context("set REDIS_URL to the Redis that all hosts share")?;
    let arguments = env::args().skip(1).map(|argument| argument.parse());
    let arguments: Vec<u64> = arguments.collect::<Result<_, _>>()?;
    let [first, last, ahead] = arguments[..] else {
        return demonstrate(&url).await;
    };
    // Connecting lazily lets the program start even if Redis is down.
    let locker = Locker::builder().connect_lazily(url)?;
    // A real service would run forever, with `(first..)`.
    let times = (first..=last).step_by(PERIOD as usize);
    keep_schedule(&locker, times, Duration::from_millis(ahead)).await
}

async fn demonstrate(url: &str) -> Result<()> {
    Locker::connect(url).await?; // fail early if Redis isn't running

    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let (first, last) = (now + 2, now + 5);
    let mut hosts = Vec::new();
    for ahead in [0, 50, 100, 150] {
        let mut host = Command::new(env::current_exe()?);
        host.args([first, last, ahead].map(|number| number.to_string()));
        host.stdout(Stdio::piped()).kill_on_drop(true);
        hosts.push((ahead, host.spawn()?));
    }
    println!("  4 hosts schedule a job every second from {first} to {last}");

    let mut runs = Vec::new();
    for (ahead, host) in hosts {
        let output = host.wait_with_output().await?;
        ensure!(output.status.success(), "a host failed");
        for line in String::from_utf8(output.stdout)?.lines() {
            println!("  run {line} was done by the host whose clock is {ahead} ms fast");
            runs.push(line.parse::<u64>().context("invalid timestamp")?);
        }
    }
    runs.sort_unstable();
    let expected: Vec<u64> = (first..=last).step_by(PERIOD as usize).collect();
    ensure!(runs == expected, "missing or duplicate runs: {runs:?}");
    println!("Done: all {} runs happened exactly once.", runs.len());
    Ok(())
}
