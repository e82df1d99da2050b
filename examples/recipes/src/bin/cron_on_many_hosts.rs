//! A scheduled job that all hosts start and one host runs, although their clocks differ.
//!
//! ```sh
//! cargo add anyhow redlease tokio --features tokio/full
//! cargo run
//! ```
//!
//! Starts four processes whose clocks are up to 150 ms apart, has them run a job every second, and
//! checks that each run took place once. Uses the Redis server in `REDIS_URL`,
//! or `redis://127.0.0.1/`.

use std::env;
use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use redlease::{Error, Locker};
use tokio::process::Command;
use tokio::time::sleep;

/// How many seconds are between two runs.
const PERIOD: u64 = 1;

/// A host that is later than this for a run, because it is overloaded or was paused, skips the run.
const MAX_DELAY: Duration = Duration::from_secs(300);

/// How far the clocks of two hosts may differ.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(300);

/// Runs the job at the given times, in seconds since 1970. `ahead` is how far this host's clock is
/// ahead; leave it out where the clocks differ by themselves.
async fn keep_schedule(
    locker: &Locker,
    times: impl Iterator<Item = u64>,
    ahead: Duration,
) -> Result<()> {
    for time in times {
        let due = UNIX_EPOCH + Duration::from_secs(time) - ahead;
        sleep(due.duration_since(SystemTime::now()).unwrap_or_default()).await;
        if due.elapsed().unwrap_or_default() > MAX_DELAY {
            // The lock of that run may be free again, although another host has run it.
            eprintln!("too late for the run of {time}");
        } else if let Err(error) = run_once(locker, time).await {
            eprintln!("the run of {time} failed, and is not repeated: {error:#}");
        }
    }
    Ok(())
}

/// Runs the job unless another host does or did.
async fn run_once(locker: &Locker, time: u64) -> Result<()> {
    // Each run has a lock of its own, which stays taken when the run has ended. (The counter of its
    // fencing tokens, a small key, stays for an hour.)
    let lock = locker.mutex(format!("lock:recipes:report:{time}"));
    // Twice the delay leaves time for an acquisition that is retried in an outage.
    let lock = lock.hold_at_least(2 * MAX_DELAY + MAX_CLOCK_DIFFERENCE);
    let one_try = lock.wait_limit(Duration::ZERO);
    match one_try.run(async |_| report(time).await).await {
        Err(Error::Taken { .. }) => Ok(()),
        outcome => outcome?,
    }
}

/// The job. The demonstration counts the lines that it prints.
async fn report(time: u64) -> Result<()> {
    sleep(Duration::from_millis(10)).await;
    println!("{time}");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let url = env::var("REDIS_URL").unwrap_or_else(|_| "redis://127.0.0.1/".into());
    let arguments = env::args().skip(1).map(|argument| argument.parse());
    let arguments: Vec<u64> = arguments.collect::<Result<_, _>>()?;
    let [first, last, ahead] = arguments[..] else {
        return demonstrate(&url).await;
    };
    // Starts also while Redis is away.
    let locker = Locker::builder().connect_lazily(url)?;
    // A service would go on without an end: `(first..)`.
    let times = (first..=last).step_by(PERIOD as usize);
    keep_schedule(&locker, times, Duration::from_millis(ahead)).await
}

async fn demonstrate(url: &str) -> Result<()> {
    Locker::connect(url).await?; // fails at once if there is no Redis

    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let (first, last) = (now + 2, now + 5);
    let mut hosts = Vec::new();
    for ahead in [0, 50, 100, 150] {
        let mut host = Command::new(env::current_exe()?);
        host.args([first, last, ahead].map(|number| number.to_string()));
        host.stdout(Stdio::piped()).kill_on_drop(true);
        hosts.push((ahead, host.spawn()?));
    }
    println!("  4 hosts run a job at {first}, and every second until {last}");

    let mut runs = Vec::new();
    for (ahead, host) in hosts {
        let output = host.wait_with_output().await?;
        ensure!(output.status.success(), "a host failed");
        for line in String::from_utf8(output.stdout)?.lines() {
            println!("  the run of {line} took place on the host that is {ahead} ms ahead");
            runs.push(line.parse::<u64>().context("not a time")?);
        }
    }
    runs.sort_unstable();
    let expected: Vec<u64> = (first..=last).step_by(PERIOD as usize).collect();
    ensure!(runs == expected, "not once each: {runs:?}");
    println!("Done: each of {} runs took place once.", runs.len());
    Ok(())
}
