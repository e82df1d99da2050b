//! Leader election: one of several processes is the leader, and the others know its address. When
//! the leader exits or is killed, another process takes over.
//!
//! ```sh
//! cargo add anyhow redlease rustix tokio --features rustix/process,tokio/full
//! cargo run
//! ```
//!
//! The demo starts three processes, shuts down the first leader, kills the second, and prints how
//! long it takes each time until every process knows the new leader. Uses the Redis server in
//! `REDIS_URL`, or `redis://127.0.0.1/`. Unix only.

use std::collections::HashMap;
use std::env;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use redlease::{Error, Locker};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::select;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

/// If the leader crashes, it can take about this long for another process to take over.
const TTL: Duration = Duration::from_secs(3);

#[tokio::main]
async fn main() -> Result<()> {
    if env::args().nth(1).is_none() {
        return demonstrate().await;
    }
    let url = env::var("REDIS_URL").unwrap_or_else(|_| "redis://127.0.0.1/".into());
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?);
    // Connecting lazily lets the service start even if Redis is down.
    serve(Locker::builder().connect_lazily(url)?, listener).await
}

/// Does the leader's work whenever this process is elected, and answers probes, until SIGTERM.
async fn serve(locker: Locker, listener: TcpListener) -> Result<()> {
    // systemd, Docker and Kubernetes stop a service with SIGTERM.
    let mut terminated = signal(SignalKind::terminate())?;
    let address = listener.local_addr()?.to_string();
    let lock = locker.mutex("lock:recipes:leader").owner(address).ttl(TTL);
    let (campaign, mut watch, mut leader) = (lock.campaign(), lock.watch(), None);
    let mut work = Box::pin(async {
        loop {
            let term = match campaign.elected().await {
                // For example, the password is wrong. The next call retries after a delay.
                Err(Error::Refused { .. }) => continue,
                term => term?,
            };
            select! {
                biased; // check the token first, so `lead` is never polled after the term ends
                () = term.ended().cancelled_owned() => {}
                outcome = lead(term.fencing_token()) => return outcome,
            }
        }
    });
    loop {
        select! {
            outcome = &mut work => break outcome?,
            // After an error, the leader is unknown. A fatal error also ends `work`.
            now = watch.changed() => leader = now.ok().and_then(|mut now| now.holders.pop()?.owner),
            probe = listener.accept() => answer(probe?.0, campaign.is_leader(), &leader).await,
            _ = terminated.recv() => break,
        }
    }
    // Stop the work before resigning, because another process takes over immediately.
    drop(work);
    Ok(campaign.resign().await?)
}

/// The leader's work. If it returns, the service exits and another process takes over.
///
/// This future is dropped when the term ends or the service shuts down. A write that it has already
/// sent can still arrive after the next leader has started, so every write needs the fencing token.
async fn lead(fencing_token: u64) -> Result<()> {
    eprintln!(
        "  process {} is the leader for term {fencing_token}",
        std::process::id()
    );
    loop {
        // Do the work here, and send the fencing token with every write.
        sleep(Duration::from_millis(100)).await;
    }
}

/// Replies with `ready` if this process is the leader, and with the leader's address otherwise.
async fn answer(mut probe: TcpStream, is_ready: bool, leader: &Option<String>) {
    let text = match leader {
        _ if is_ready => "ready",
        Some(address) => address,
        None => "unknown",
    };
    let _ = probe.write_all(text.as_bytes()).await;
}

async fn demonstrate() -> Result<()> {
    let mut processes = HashMap::new();
    for _ in 0..3 {
        let mut command = Command::new(env::current_exe()?);
        command.arg("candidate").stdout(Stdio::piped());
        let mut process = command.kill_on_drop(true).spawn()?;
        let output = BufReader::new(process.stdout.take().context("no output")?);
        let address = output.lines().next_line().await?.context("no address")?;
        processes.insert(address, process);
    }

    let (mut leader, _) = next_leader(&mut processes).await?;
    terminate(&leader)?;
    let (mut second, after_stop) = next_leader(&mut processes).await?;
    println!("  the leader shut down: every process knew the new leader after {after_stop:.1?}");
    ensure!(leader.wait().await?.success(), "the leader failed");

    second.kill().await?;
    let (mut third, after_kill) = next_leader(&mut processes).await?;
    println!("  the leader was killed: another process took over after {after_kill:.1?}");
    terminate(&third)?;
    ensure!(third.wait().await?.success(), "the leader failed");

    // Without a release, the lock would have stayed held for at least two thirds of the TTL.
    ensure!(after_stop < TTL / 2, "the leader did not release the lock");
    ensure!(
        after_kill < TTL * 2,
        "the killed leader's lock did not expire"
    );
    println!("Done: another process took over both times (the TTL is {TTL:?}).");
    Ok(())
}

/// Waits until all processes agree on a leader. Returns that process and the time it took.
async fn next_leader(processes: &mut HashMap<String, Child>) -> Result<(Child, Duration)> {
    let asked = Instant::now();
    let wait = async {
        loop {
            let mut answers = HashMap::new();
            for address in processes.keys() {
                let mut answer = String::new();
                let mut probe = TcpStream::connect(address).await?;
                probe.read_to_string(&mut answer).await?;
                answers.insert(address.clone(), answer);
            }
            let ready = answers.extract_if(|_, answer| answer == "ready").next();
            if let Some((leader, _)) = ready
                && answers.values().all(|answer| *answer == leader)
                && let Some(process) = processes.remove(&leader)
            {
                return Ok((process, asked.elapsed()));
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TTL * 5, wait)
        .await
        .context("no leader was elected")?
}

fn terminate(process: &Child) -> Result<()> {
    let pid = process.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    Ok(kill_process(
        pid.context("the process has exited")?,
        Signal::TERM,
    )?)
}
