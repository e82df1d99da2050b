//! A web service that works on one request per customer at a time, however many instances it has.
//!
//! ```sh
//! cargo add anyhow axum redlease serde tokio --features serde/derive,tokio/full
//! cargo run                    # a demonstration
//! cargo run -- 127.0.0.1:3000  # the service: curl -X POST '127.0.0.1:3000/charge/7?wait=10'
//! ```
//!
//! Uses the Redis server in `REDIS_URL`, or `redis://127.0.0.1/`. Unix only.

use std::env;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use axum::Router;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::routing::post;
use redlease::{CancellationToken, Error, Locker};
use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::ctrl_c;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

type Refusal = (StatusCode, &'static str);

#[derive(Deserialize)]
struct Options {
    /// For how many seconds to wait while another request has the customer.
    #[serde(default)]
    wait: u8,
}

async fn charge(
    State(locker): State<Locker>,
    Path(customer): Path<u64>,
    Query(options): Query<Options>,
) -> Result<String, Refusal> {
    let lock = locker.mutex(format!("lock:recipes:customer:{customer}"));
    let limit = Duration::from_secs(options.wait.into());
    let guard = lock.wait_limit(limit).lock().await.map_err(refuse)?;
    // Write in one transaction: this is dropped if the lock is lost, or if the client hangs up.
    let receipt = guard.run_until_lost(bill(customer)).await.map_err(refuse)?;
    // The customer is charged, whatever became of the release. The TTL frees the lock in the end.
    let _ = guard.unlock().await;
    Ok(receipt)
}

async fn bill(customer: u64) -> String {
    sleep(Duration::from_millis(50)).await; // … the work …
    format!("customer {customer} is charged\n")
}

fn refuse(error: impl Into<Error>) -> Refusal {
    let error = error.into();
    let status = match error {
        Error::Taken { .. } => return (StatusCode::CONFLICT, "the customer is busy\n"),
        Error::Unavailable { .. } | Error::Lost(_) => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    eprintln!("{:#}", anyhow::Error::from(error)); // with its cause
    (status, "the request failed\n")
}

/// Serves until `stop` ends, and then until the requests have ended that are at work.
async fn serve(
    listener: TcpListener,
    locker: Locker,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<()> {
    let routes = Router::new().route("/charge/{customer}", post(charge));
    let service = axum::serve(listener, routes.with_state(locker.clone()));
    service.with_graceful_shutdown(stop).await?;
    // Only now: it takes the locks from all who hold one.
    Ok(locker.close(Duration::from_secs(5)).await?)
}

#[tokio::main]
async fn main() -> Result<()> {
    let url = env::var("REDIS_URL").unwrap_or_else(|_| "redis://127.0.0.1/".into());
    // Starts also while Redis is away; a client hears of that after three seconds.
    let builder = Locker::builder().outage_limit(Duration::from_secs(3));
    let locker = builder.connect_lazily(&url)?;
    let Some(address) = env::args().nth(1) else {
        return demonstrate(locker, &url).await;
    };
    let listener = TcpListener::bind(address).await?;
    println!("listening on {}", listener.local_addr()?);
    // Sent by systemd, Docker and Kubernetes.
    let mut terminated = signal(SignalKind::terminate())?;
    let stop = async move {
        tokio::select!(_ = terminated.recv() => (), _ = ctrl_c() => ());
    };
    serve(listener, locker, stop).await
}

/// Plays the clients of the service, and another instance that has one of the customers.
async fn demonstrate(locker: Locker, url: &str) -> Result<()> {
    let customer = Locker::connect(url).await?.mutex("lock:recipes:customer:7");

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let stop = CancellationToken::new();
    let service = tokio::spawn(serve(listener, locker, stop.clone().cancelled_owned()));

    let guard = customer.lock().await?;
    expect("409", address, "/charge/7").await?;
    expect("200", address, "/charge/8").await?;

    let waiting = tokio::spawn(expect("200", address, "/charge/7?wait=60"));
    while customer.holders().await?.waiting == 0 && !waiting.is_finished() {
        sleep(Duration::from_millis(5)).await;
    }
    println!("  the service is told to stop while a request waits");
    stop.cancel();
    guard.unlock().await?;
    waiting.await??;
    service.await??;
    ensure!(customer.holder().await?.is_none(), "a lock was left behind");

    // Nothing listens on port 1.
    let builder = Locker::builder().outage_limit(Duration::from_millis(200));
    let locker = builder.connect_lazily("redis://127.0.0.1:1/")?;
    let refusal = charge(State(locker), Path(7), Query(Options { wait: 0 })).await;
    println!("  without a Redis: {refusal:?}");
    ensure!(matches!(refusal, Err((StatusCode::SERVICE_UNAVAILABLE, _))));

    println!("Done: busy customers were refused or waited for; the stop cut no request short.");
    Ok(())
}

/// Sends a request, and fails if it is not answered with this status.
async fn expect(status: &str, address: SocketAddr, path: &str) -> Result<()> {
    let mut connection = TcpStream::connect(address).await?;
    let request = format!("POST {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    connection.read_to_string(&mut answer).await?;
    let answer = answer.lines().next().unwrap_or_default();
    println!("  POST {path}: {answer}");
    ensure!(answer.contains(status), "it should be {status}");
    Ok(())
}
