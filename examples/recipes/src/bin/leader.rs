//! Leader election: one of several processes is the leader, and the others redirect requests to it.
//! When the leader exits or is killed, another process takes over.
//!
//! ```sh
//! cargo add anyhow axum redlease rustix tokio --features rustix/process,tokio/full
//! cargo run
//! ```
//!
//! The demo starts three processes, shuts down the first leader, kills the second, and prints how
//! long it takes each time until every process knows the new leader. Uses the Redis server in
//! `REDIS_URL`. Unix only.

use std::collections::HashMap;
use std::env;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use redlease::{Campaign, Error, Locker, Watch};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::select;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::RwLock;
use tokio::time::{sleep, timeout};

/// If the leader crashes, it can take about this long for another process to take over.
const TTL: Duration = Duration::from_secs(3);

struct App {
    campaign: Campaign,
    /// The leader's address, if another process is known to be the leader.
    leader: RwLock<Option<String>>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let url = env::var("REDIS_URL").context("set REDIS_URL to the Redis that all hosts share")?;
    if env::args().nth(1).is_none() {
        return demonstrate().await;
    }
    // Clients are redirected to this address, so in production, use one that they can reach.
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?);
    // Connecting lazily lets the service start even if Redis is down.
    serve(Locker::builder().connect_lazily(url)?, listener).await
}

/// Does the leader's work whenever this process is elected, and serves requests, until SIGTERM.
async fn serve(locker: Locker, listener: TcpListener) -> Result<()> {
    // systemd, Docker and Kubernetes stop a service with SIGTERM.
    let mut terminated = signal(SignalKind::terminate())?;
    let address = listener.local_addr()?.to_string();
    let lock = locker.mutex("lock:recipes:leader").owner(&address);
    // No term survives an outage of a whole TTL, so that is when followers stop redirecting.
    let lock = lock.ttl(TTL).outage_limit(TTL);
    let app = Arc::new(App {
        campaign: lock.campaign(),
        leader: RwLock::default(),
    });
    let routes = Router::new()
        // The readiness probe succeeds on followers too. Kubernetes only stops the old leader once
        // a new pod is ready, so a probe that required leadership would block every rollout.
        .route("/ready", get(StatusCode::OK))
        .route("/leader", get(check_leadership))
        .fallback(handle)
        .with_state(Arc::clone(&app));
    select! {
        outcome = lead_when_elected(&app.campaign) => outcome?,
        outcome = follow(lock.watch(), &address, &app) => outcome?,
        outcome = axum::serve(listener, routes) => outcome?,
        _ = terminated.recv() => {}
    }
    // `select!` has stopped the leader's work, so another process can now take over.
    Ok(locker.close(Duration::from_secs(5)).await?)
}

async fn lead_when_elected(campaign: &Campaign) -> Result<()> {
    loop {
        let term = match campaign.elected().await {
            // For example, the password is wrong. The next call retries after a delay.
            Err(Error::Refused { .. }) => continue,
            term => term?,
        };
        if let Some(outcome) = term.run_until_ended(lead(term.fencing_token())).await {
            return outcome;
        }
    }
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

/// Keeps the leader's address up to date.
async fn follow(mut watch: Watch, own_address: &str, app: &App) -> Result<()> {
    loop {
        let leader = match watch.changed().await {
            Ok(mut now) => now.holders.pop().and_then(|holder| holder.owner),
            // The watch keeps running, and reports the leader again when Redis is back.
            Err(Error::Unavailable { .. } | Error::Refused { .. }) => None,
            Err(error) => return Err(error.into()),
        };
        *app.leader.write().await = leader.filter(|leader| leader != own_address);
    }
}

/// Handles a request on the leader, and redirects it on a follower.
///
/// Unlike `lead`, a handler keeps running when the term ends or the service shuts down. If a
/// request writes data that only the leader may write, pass it to `lead`, which has the fencing
/// token.
async fn handle(State(app): State<Arc<App>>, uri: Uri) -> Response {
    if app.campaign.is_leader() {
        return "handled by the leader\n".into_response();
    }
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    match &*app.leader.read().await {
        Some(leader) => Redirect::temporary(&format!("http://{leader}{path}")).into_response(),
        None => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

/// The health check for a load balancer that should only send traffic to the leader. Do not use it
/// as a readiness or liveness probe.
async fn check_leadership(State(app): State<Arc<App>>) -> StatusCode {
    match app.campaign.is_leader() {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    }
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
            let mut responses = HashMap::new();
            for address in processes.keys() {
                responses.insert(address.clone(), request(address).await?);
            }
            let is_handled = |response: &str| response.starts_with("HTTP/1.1 200");
            let handled = responses.extract_if(|_, text| is_handled(text)).next();
            if let Some((leader, _)) = handled
                && let redirect = format!("location: http://{leader}/")
                && responses.values().all(|text| text.contains(&redirect))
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

/// Requests `/`, and returns the whole response.
async fn request(address: &str) -> Result<String> {
    let mut connection = TcpStream::connect(address).await?;
    let request = format!("GET / HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    connection.read_to_string(&mut response).await?;
    Ok(response)
}

fn terminate(process: &Child) -> Result<()> {
    let pid = process.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    Ok(kill_process(
        pid.context("the process has exited")?,
        Signal::TERM,
    )?)
}
