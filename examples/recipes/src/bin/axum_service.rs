//! A web service that handles one request per customer at a time, across all of its instances.
//!
//! ```sh
//! cargo add anyhow axum redlease serde tokio tokio-util --features serde/derive,tokio/full,tokio-util/rt
//! cargo run                    # run a demo
//! cargo run -- 127.0.0.1:3000  # serve requests: curl -X POST '127.0.0.1:3000/charge/7?wait=10'
//! ```
//!
//! Uses the Redis server in `REDIS_URL`. Unix only.

use std::collections::HashSet;
use std::env;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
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
use tokio::sync::Mutex;
use tokio::time::sleep;
use tokio_util::task::TaskTracker;

type Rejection = (StatusCode, &'static str);

const INTERNAL_ERROR: Rejection = (StatusCode::INTERNAL_SERVER_ERROR, "the request failed\n");

#[derive(Deserialize)]
struct Options {
    /// How many seconds to wait if another request holds the customer's lock.
    #[serde(default)]
    wait: u8,
}

#[derive(Clone)]
struct App {
    locker: Locker,
    database: Database,
    /// The charges in progress, including those whose clients have disconnected.
    charges: TaskTracker,
}

impl App {
    fn new(locker: Locker) -> Self {
        Self {
            locker,
            database: Database::default(),
            charges: TaskTracker::new(),
        }
    }
}

async fn charge(
    State(app): State<App>,
    Path(customer): Path<u64>,
    Query(options): Query<Options>,
) -> Result<String, Rejection> {
    let key = format!("lock:recipes:customer:{customer}");
    let limit = Duration::from_secs(options.wait.into());
    let lock = app.locker.mutex(key).wait_limit(limit);
    let guard = lock.lock().await.map_err(reject)?;
    // axum drops this handler when the client disconnects. If the handler owned the guard, that
    // would release the lock while the database is still committing, and the next request would
    // charge the customer again. A spawned task keeps running, so it owns the guard and the work.
    let task = app.charges.spawn(async move {
        // If the lock is lost, this stops `bill`, but not a commit that it has already sent. To
        // reject such late writes, use fencing tokens, as the `fenced_sqlite` recipe does.
        let receipt = guard.run_until_lost(bill(&app.database, customer)).await;
        // A failed release doesn't undo the charge, and the lock expires after its TTL anyway.
        let _ = guard.unlock().await;
        receipt.map_err(reject)
    });
    task.await.unwrap_or(Err(INTERNAL_ERROR))
}

/// Reads and then writes, which is only correct while the customer is locked.
async fn bill(database: &Database, customer: u64) -> String {
    if database.has_paid(customer).await {
        return format!("customer {customer} has already paid\n");
    }
    database.commit_charge(customer).await;
    format!("customer {customer} was charged\n")
}

/// A stand-in for your database.
#[derive(Clone, Default)]
struct Database {
    paid: Arc<Mutex<HashSet<u64>>>,
}

impl Database {
    async fn has_paid(&self, customer: u64) -> bool {
        self.paid.lock().await.contains(&customer)
    }

    /// Like a real `COMMIT`, this takes effect even if the caller stops waiting for it.
    async fn commit_charge(&self, customer: u64) {
        let paid = Arc::clone(&self.paid);
        let commit = tokio::spawn(async move {
            println!("  database: charging customer {customer}");
            sleep(Duration::from_millis(300)).await;
            paid.lock().await.insert(customer);
            println!("  database: charged customer {customer}");
        });
        let _ = commit.await;
    }
}

fn reject(error: impl Into<Error>) -> Rejection {
    let error = error.into();
    let rejection = match error {
        Error::Taken { .. } => return (StatusCode::CONFLICT, "the customer is busy\n"),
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

/// Acts as the service's clients, and as a second instance that holds one customer's lock.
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
    println!("  shutting down while a request is waiting");
    stop.cancel();
    guard.unlock().await?;
    waiting.await??;
    service.await??;
    ensure!(customer.holder().await?.is_none(), "a lock was left behind");

    // Nothing listens on port 1.
    let builder = Locker::builder().outage_limit(Duration::from_millis(200));
    let locker = builder.connect_lazily("redis://127.0.0.1:1/")?;
    let rejection = charge(State(App::new(locker)), Path(7), Query(Options { wait: 0 })).await;
    println!("  with Redis down: {rejection:?}");
    ensure!(matches!(
        rejection,
        Err((StatusCode::SERVICE_UNAVAILABLE, _))
    ));

    println!("Done: requests for a busy customer failed or waited, and shutdown let them finish.");
    Ok(())
}

/// Sends a request, and fails unless the response has the given status.
async fn expect(status: &str, address: SocketAddr, path: &str) -> Result<()> {
    let mut connection = TcpStream::connect(address).await?;
    let request = format!("POST {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    connection.read_to_string(&mut response).await?;
    let response = response.lines().next().unwrap_or_default();
    println!("  POST {path}: {response}");
    ensure!(response.contains(status), "expected status {status}");
    Ok(())
}
