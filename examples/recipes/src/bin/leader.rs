//! One of several processes leads, and the others know its address. When it ends or is killed, another
//! takes over.
//!
//! ```sh
//! cargo add anyhow redlease rustix tokio --features rustix/process,tokio/full
//! cargo run
//! ```
//!
//! Starts three processes, stops the first leader, kills the second, and prints how long it took until
//! all knew the next. Uses the Redis server in `REDIS_URL`, or `redis://127.0.0.1/`. Unix only.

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

/// After a crash there is no leader for about this long, at most.
const TTL: Duration = Duration::from_secs(3);

#[tokio::main]
async fn main() -> Result<()> {
    if env::args().nth(1).is_none() {
        return demonstrate().await;
    }
    let url = env::var("REDIS_URL").unwrap_or_else(|_| "redis://127.0.0.1/".into());
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?);
    // Starts also while Redis is away.
    serve(Locker::builder().connect_lazily(url)?, listener).await
}

/// The service: leads whenever it is elected, and answers probes, until it is told to end.
async fn serve(locker: Locker, listener: TcpListener) -> Result<()> {
    // Sent by systemd, Docker and Kubernetes.
    let mut terminated = signal(SignalKind::terminate())?;
    let address = listener.local_addr()?.to_string();
    let lock = locker.mutex("lock:recipes:leader").owner(address).ttl(TTL);
    let (campaign, mut watch, mut leader) = (lock.campaign(), lock.watch(), None);
    let mut work = Box::pin(async {
        loop {
            let term = match campaign.elected().await {
                // A wrong password, for instance. The next call tries again, after a pause.
                Err(Error::Refused { .. }) => continue,
                term => term?,
            };
            select! {
                biased; // the token first, so that the work takes no step after the term
                () = term.ended().cancelled_owned() => {}
                outcome = lead(term.fencing_token()) => return outcome,
            }
        }
    });
    loop {
        select! {
            outcome = &mut work => break outcome?,
            // After an error the leader is unknown. One that is final ends `work` as well.
            now = watch.changed() => leader = now.ok().and_then(|mut now| now.holders.pop()?.owner),
            probe = listener.accept() => answer(probe?.0, campaign.is_leader(), &leader).await,
            _ = terminated.recv() => break,
        }
    }
    // The work stops first; then the next process leads at once.
    drop(work);
    Ok(campaign.resign().await?)
}

/// The work of the leader. It is dropped at its next `.await` when the term ends. If it returns, the
/// service ends, and another process leads.
async fn lead(fencing_token: u64) -> Result<()> {
    eprintln!(
        "  process {} leads, term {fencing_token}",
        std::process::id()
    );
    loop {
        // … what only one process may do, with the fencing token in each write …
        sleep(Duration::from_millis(100)).await;
    }
}

/// Tells a probe whether this process is ready for requests, or else where they have to go.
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
    println!("  the leader was stopped: all know the next after {after_stop:.1?}");
    ensure!(leader.wait().await?.success(), "the leader failed");

    second.kill().await?;
    let (mut third, after_kill) = next_leader(&mut processes).await?;
    println!("  the leader was killed: another leads after {after_kill:.1?}");
    terminate(&third)?;
    ensure!(third.wait().await?.success(), "the leader failed");

    // A lock that was not released would have lasted for two thirds of the TTL at least.
    ensure!(after_stop < TTL / 2, "the leader did not release the lock");
    ensure!(after_kill < TTL * 2, "a killed leader's lock was not freed");
    println!("Done: each time another process took over, after a kill within the TTL of {TTL:?}.");
    Ok(())
}

/// Waits until one of the processes is ready and the others name it; returns it, and how long that took.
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
    timeout(TTL * 5, wait).await.context("nobody leads")?
}

fn terminate(process: &Child) -> Result<()> {
    let pid = process.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    Ok(kill_process(pid.context("it has ended")?, Signal::TERM)?)
}
