//! Limits 32 workers in four processes to eight concurrent calls to a service.
//!
//! ```sh
//! cargo run --example rate_limit
//! ```
//!
//! Each worker holds a permit for the duration of a call. The service runs in the main process and
//! counts concurrent calls. The example fails if that count ever exceeds eight, or never reaches
//! eight. It uses `REDIS_URL` if that is set, and starts a private `redis-server` otherwise.

use std::env;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use redlease::{Lock, Locker};
use support::Redis;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::time::sleep;

const AT_A_TIME: u64 = 8;
const PROCESSES: u64 = 4;
const WORKERS: u64 = 8;
const CALLS: u64 = 8;
/// How long the service takes to handle a call.
const CALL: Duration = Duration::from_millis(40);
/// A generous timeout, because four processes start at the same time, possibly on a slow machine.
const CONNECT_WITHIN: Duration = Duration::from_secs(20);

type Failure = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    if let [url, key, service] = &arguments[..] {
        return work(url, key, service).await;
    }
    let redis = Redis::find();
    let Some(url) = redis.url() else {
        println!("This example needs a Redis server: set REDIS_URL, or install redis-server.");
        return Ok(());
    };
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let service = Arc::new(Service::default());
    tokio::spawn(Arc::clone(&service).serve(listener));

    println!("\n{PROCESSES} processes with {WORKERS} workers each make {CALLS} calls per worker");
    let key = format!("{}lock:mail-service", redis.prefix());
    let processes = (0..PROCESSES)
        .map(|_| {
            let mut process = Command::new(env::current_exe()?);
            process.args([&url, &key, &address]).stdin(Stdio::null());
            process.kill_on_drop(true).spawn()
        })
        .collect::<Result<Vec<_>, _>>()?;
    for mut process in processes {
        if !process.wait().await?.success() {
            return Err("a process failed".into());
        }
    }
    let calls = service.calls.load(Ordering::Relaxed);
    let most = service.most.load(Ordering::Relaxed);
    println!("the service took {calls} calls, at most {most} of them at a time");
    if calls != PROCESSES * WORKERS * CALLS || most != AT_A_TIME {
        return Err(format!("expected a peak of {AT_A_TIME} concurrent calls").into());
    }
    println!("Done.");
    Ok(())
}

/// Runs the workers of one child process.
async fn work(url: &str, key: &str, service: &str) -> Result<(), Failure> {
    let builder = Locker::builder().command_timeout(CONNECT_WITHIN);
    let permit = builder.connect(url).await?.permit(key, AT_A_TIME);
    let workers: Vec<_> = (0..WORKERS)
        .map(|_| tokio::spawn(call_often(permit.clone(), service.to_owned())))
        .collect();
    for worker in workers {
        worker.await??;
    }
    Ok(())
}

async fn call_often(permit: Lock, service: String) -> Result<(), Failure> {
    for _ in 0..CALLS {
        // `run` acquires a permit and releases it after the call, whether or not the call succeeds.
        // If the permit is lost, it cancels the call, because another worker may now hold it.
        permit.run(async |_| call(&service).await).await??;
    }
    Ok(())
}

async fn call(service: &str) -> std::io::Result<()> {
    let mut connection = TcpStream::connect(service).await?;
    connection.read_exact(&mut [0]).await?;
    Ok(())
}

/// Stands in for a third-party service that only allows a limited number of concurrent calls.
#[derive(Default)]
struct Service {
    calls: AtomicU64,
    present: AtomicU64,
    most: AtomicU64,
}

impl Service {
    async fn serve(self: Arc<Self>, listener: TcpListener) -> std::io::Result<()> {
        loop {
            let (connection, _) = listener.accept().await?;
            tokio::spawn(Arc::clone(&self).take(connection));
        }
    }

    async fn take(self: Arc<Self>, mut connection: TcpStream) -> std::io::Result<()> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        let present = self.present.fetch_add(1, Ordering::Relaxed) + 1;
        self.most.fetch_max(present, Ordering::Relaxed);
        sleep(CALL).await;
        // Decrement before replying, because the caller releases its permit right after the reply.
        self.present.fetch_sub(1, Ordering::Relaxed);
        connection.write_all(&[0]).await
    }
}
