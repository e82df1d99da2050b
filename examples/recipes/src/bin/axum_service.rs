//! A web service that charges once for each idempotency key, across all of its instances.
//!
//! ```sh
//! cargo add anyhow axum redlease serde tokio tokio-util --features serde/derive,tokio/full,tokio-util/rt
//! cargo run                    # run a demo
//! cargo run -- 127.0.0.1:3000  # serve requests
//! curl -X POST -H 'Idempotency-Key: order-1' 127.0.0.1:3000/charge/7
//! ```
//!
//! The lock makes a duplicate request wait for the first one, and return its stored result. It cannot
//! prevent a second attempt after a crash or a lost lock. That is left to the payment provider's own
//! idempotency key, and to a unique constraint in the database.
//!
//! Uses the Redis server in `REDIS_URL`. Unix only.

use std::collections::HashMap;
use std::env;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use axum::Router;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use redlease::{CancellationToken, Error, LockGuard, Locker};
use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::ctrl_c;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Mutex;
use tokio::time::sleep;
use tokio_util::task::TaskTracker;

type Rejection = (StatusCode, &'static str);

const INTERNAL_ERROR: Rejection = (StatusCode::INTERNAL_SERVER_ERROR, "the request failed\n");
/// Some providers only accept 64 characters, of which the customer's prefix takes up to 21. A UUID
/// fits. To accept longer keys, give the provider a hash such as SHA-256, and never truncate them.
const MAX_KEY_LENGTH: usize = 43;

#[derive(Deserialize)]
struct Options {
    /// How many seconds a duplicate waits for the first request. The default is 10.
    wait: Option<u8>,
}

#[derive(Clone)]
struct App {
    locker: Locker,
    database: Database,
    provider: Provider,
    /// The charges in progress, including those whose clients have disconnected.
    charges: TaskTracker,
}

impl App {
    fn new(locker: Locker) -> Self {
        Self {
            locker,
            database: Database::default(),
            provider: Provider::default(),
            charges: TaskTracker::new(),
        }
    }
}

async fn charge(
    State(app): State<App>,
    Path(customer): Path<u64>,
    Query(options): Query<Options>,
    headers: HeaderMap,
) -> Result<String, Rejection> {
    // Clients choose their own keys, so one customer must not get another's result.
    let key = format!("{customer}:{}", idempotency_key(&headers)?);
    // A finished request needs no lock, so it can be repeated even while Redis is down.
    if let Some(receipt) = app.database.receipt(&key).await {
        return Ok(receipt);
    }
    let limit = Duration::from_secs(options.wait.unwrap_or(10).into());
    let lock = app.locker.mutex(format!("lock:recipes:charge:{key}"));
    let guard = lock.wait_limit(limit).lock().await.map_err(reject)?;
    // axum drops this handler when the client disconnects, which would release the lock in the middle
    // of the charge. A spawned task keeps running, so it owns the guard and the work.
    let charges = app.charges.clone();
    let task = charges.spawn(async move { charge_once(&app, &key, &guard).await });
    task.await.unwrap_or(Err(INTERNAL_ERROR))
}

fn idempotency_key(headers: &HeaderMap) -> Result<&str, Rejection> {
    let key = headers.get("Idempotency-Key");
    key.and_then(|key| key.to_str().ok())
        .filter(|key| (1..=MAX_KEY_LENGTH).contains(&key.len()))
        .ok_or((
            StatusCode::BAD_REQUEST,
            "send a UUID as the Idempotency-Key\n",
        ))
}

async fn charge_once(app: &App, key: &str, guard: &LockGuard) -> Result<String, Rejection> {
    // The previous holder may have been the same request.
    if let Some(receipt) = app.database.receipt(key).await {
        return Ok(receipt);
    }
    guard.ensure_held().map_err(reject)?;
    // From here on, finish even if the lock is lost. `run_until_lost` could drop the reply to a charge
    // that has gone through, and the client would be told that it had failed.
    let receipt = app.provider.charge(key).await;
    Ok(app.database.insert_receipt(key, receipt).await)
}

/// A stand-in for your payment provider.
#[derive(Clone, Default)]
struct Provider {
    receipts: Arc<Mutex<HashMap<String, String>>>,
}

impl Provider {
    /// Returns the earlier receipt if it has seen the key before. Give a real call a timeout, because
    /// the lock is held until it returns. After an error, store nothing, so that the client can retry.
    ///
    /// A real provider may replay a failure, so a charge that has definitely failed needs a new key.
    /// It also forgets keys, often after 24 hours, so look the charge up before a later retry.
    async fn charge(&self, key: &str) -> String {
        println!("  provider: asked to charge {key}");
        sleep(Duration::from_millis(300)).await;
        let mut receipts = self.receipts.lock().await;
        let number = receipts.len() + 1;
        let receipt = receipts.entry(key.to_owned()).or_insert_with(|| {
            println!("  provider: charged {key}");
            format!("receipt {number}\n")
        });
        receipt.clone()
    }
}

/// A stand-in for a table with a unique constraint on the key. If your requests have a body, store its
/// hash too, and reject a key that is reused with a different one.
#[derive(Clone, Default)]
struct Database {
    receipts: Arc<Mutex<HashMap<String, String>>>,
}

impl Database {
    async fn receipt(&self, key: &str) -> Option<String> {
        self.receipts.lock().await.get(key).cloned()
    }

    /// Like `INSERT … ON CONFLICT DO NOTHING`, followed by a `SELECT`.
    async fn insert_receipt(&self, key: &str, receipt: String) -> String {
        let mut receipts = self.receipts.lock().await;
        receipts.entry(key.to_owned()).or_insert(receipt).clone()
    }
}

fn reject(error: impl Into<Error>) -> Rejection {
    let error = error.into();
    let rejection = match error {
        Error::Taken { .. } => return (StatusCode::CONFLICT, "the request is in progress\n"),
        Error::Unavailable { .. } | Error::Lost(_) => {
            (StatusCode::SERVICE_UNAVAILABLE, "try again later\n")
        }
        _ => INTERNAL_ERROR,
    };
    eprintln!("{:#}", anyhow::Error::from(error)); // `:#` includes the sources
    rejection
}

/// Serves requests until `stop` completes, then waits for the requests in progress to finish.
async fn serve(
    listener: TcpListener,
    locker: Locker,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<()> {
    let app = App::new(locker);
    let routes = Router::new().route("/charge/{customer}", post(charge));
    let service = axum::serve(listener, routes.with_state(app.clone()));
    service.with_graceful_shutdown(stop).await?;
    // axum doesn't wait for charges whose clients have disconnected.
    app.charges.close();
    app.charges.wait().await;
    // Close the locker last, because that releases every lock, even those still in use.
    Ok(app.locker.close(Duration::from_secs(5)).await?)
}

#[tokio::main]
async fn main() -> Result<()> {
    let url = env::var("REDIS_URL").context("set REDIS_URL to the Redis that all hosts share")?;
    // The service starts even if Redis is down. Requests then fail after three seconds.
    let builder = Locker::builder().outage_limit(Duration::from_secs(3));
    let locker = builder.connect_lazily(&url)?;
    let Some(address) = env::args().nth(1) else {
        return demonstrate(locker, &url).await;
    };
    let listener = TcpListener::bind(address).await?;
    println!("listening on {}", listener.local_addr()?);
    // systemd, Docker and Kubernetes stop a service with SIGTERM.
    let mut terminated = signal(SignalKind::terminate())?;
    let stop = async move {
        tokio::select!(_ = terminated.recv() => (), _ = ctrl_c() => ());
    };
    serve(listener, locker, stop).await
}

/// Acts as the service's clients, and as a second instance that is in the middle of a request.
async fn demonstrate(locker: Locker, url: &str) -> Result<()> {
    let other_instance = Locker::connect(url).await?;
    let lock = other_instance.mutex("lock:recipes:charge:7:order-2");

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let stop = CancellationToken::new();
    let service = tokio::spawn(serve(listener, locker, stop.clone().cancelled_owned()));

    let request = || expect("200", address, "/charge/7", "order-1");
    let (first, duplicate) = tokio::try_join!(request(), request())?;
    ensure!(first == duplicate, "the duplicate got another receipt");

    let guard = lock.lock().await?;
    expect("409", address, "/charge/7?wait=0", "order-2").await?;

    let waiting = tokio::spawn(expect("200", address, "/charge/7?wait=60", "order-2"));
    while lock.holders().await?.waiting == 0 && !waiting.is_finished() {
        sleep(Duration::from_millis(5)).await;
    }
    println!("  shutting down while a request is waiting");
    stop.cancel();
    guard.unlock().await?;
    waiting.await??;
    service.await??;
    ensure!(lock.holder().await?.is_none(), "a lock was left behind");

    println!("Done: a duplicate got the first receipt, and shutdown let a waiting request finish.");
    Ok(())
}

/// Sends a request, and returns the body of the response. Fails unless it has the given status.
async fn expect(status: &str, address: SocketAddr, path: &str, key: &str) -> Result<String> {
    let mut connection = TcpStream::connect(address).await?;
    let headers = format!("Host: {address}\r\nIdempotency-Key: {key}\r\nConnection: close");
    let request = format!("POST {path} HTTP/1.1\r\n{headers}\r\n\r\n");
    connection.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    connection.read_to_string(&mut response).await?;
    let first = response.lines().next().unwrap_or_default();
    let body = response.lines().last().unwrap_or_default();
    println!("  POST {path} with {key}: {first}, {body}");
    ensure!(first.contains(status), "expected status {status}");
    Ok(body.to_owned())
}
