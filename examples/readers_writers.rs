//! Uses a read-write lock to protect a catalogue that is reloaded while it is being read.
//!
//! ```sh
//! cargo run --example readers_writers
//! ```
//!
//! Eight readers read a file continuously, while two writers overwrite it in place. The example
//! fails if a reader sees a half-written catalogue, if the readers starve a writer, or if the other
//! writer gets in between a writer's downgrade and its release. It finds a Redis server in the same
//! way as `quickstart.rs`.

use std::fmt::Write;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use redlease::{Lock, Locker};
use support::Redis;
use tokio::fs;
use tokio::time::sleep;

const KEY: &str = "lock:catalogue";
const LOCKERS: usize = 4;
const READERS: usize = 8;
const WRITERS: usize = 2;
const RELOADS: usize = 3;
/// A writer that has to wait longer than this is considered starved.
const PATIENCE: Duration = Duration::from_secs(10);

type Failure = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let redis = Redis::find();
    // Each locker behaves like a separate process.
    let lockers = lockers(&redis).await?;
    let folder = tempfile::tempdir()?;
    let catalogue = Catalogue::create(folder.path().join("catalogue")).await?;
    let is_final = Arc::new(AtomicBool::new(false));

    println!(
        "\n{READERS} readers read continuously, {WRITERS} writers reload {RELOADS} times each"
    );
    let readers: Vec<_> = (0..READERS)
        .map(|number| {
            let lock = lockers[number % LOCKERS].reader(KEY);
            tokio::spawn(read_on(lock, catalogue.clone(), Arc::clone(&is_final)))
        })
        .collect();
    let writers: Vec<_> = (0..WRITERS)
        .map(|number| {
            let lock = lockers[number].writer(KEY).wait_limit(PATIENCE);
            tokio::spawn(reload(number, lock, catalogue.clone()))
        })
        .collect();

    let mut newest = 0;
    for writer in writers {
        newest = newest.max(writer.await??);
    }
    is_final.store(true, Ordering::Relaxed);
    let mut reads = 0;
    for reader in readers {
        let (count, version) = reader.await??;
        if version != newest {
            return Err(format!("a reader saw version {version} after {newest}").into());
        }
        reads += count;
    }
    println!("\nNo reader saw a half-written catalogue in {reads} reads.");
    println!("No writer was kept out, and none was overtaken between downgrade and release.");
    println!("Done.");
    Ok(())
}

async fn lockers(redis: &Redis) -> Result<Vec<Locker>, redlease::Error> {
    let Some(url) = redis.url() else {
        return Ok(vec![Locker::in_memory(); LOCKERS]);
    };
    let mut lockers = Vec::new();
    for _ in 0..LOCKERS {
        let builder = Locker::builder().prefix(redis.prefix());
        lockers.push(builder.connect(&url).await?);
    }
    Ok(lockers)
}

/// Reads until the writers are done. Returns the number of reads and the last version seen.
async fn read_on(
    lock: Lock,
    catalogue: Catalogue,
    is_final: Arc<AtomicBool>,
) -> Result<(u64, u64), Failure> {
    let (mut count, mut newest) = (0, 0);
    loop {
        let is_last = is_final.load(Ordering::Relaxed);
        // Hold the lock only during the read. A task must not acquire a read lock that it already
        // holds: if a writer joined the queue in between, the task would deadlock.
        let version = lock.run(async |_| catalogue.read().await).await??;
        if version < newest {
            return Err(format!("version {version} came after {newest}").into());
        }
        (count, newest) = (count + 1, version);
        if is_last {
            return Ok((count, newest));
        }
    }
}

/// Rewrites the catalogue several times, and returns the last version that it wrote.
async fn reload(number: usize, lock: Lock, catalogue: Catalogue) -> Result<u64, Failure> {
    let mut version = 0;
    for _ in 0..RELOADS {
        let asked = Instant::now();
        let guard = lock.lock().await?;
        println!(
            "  writer {number} gets the lock after {:3} ms",
            asked.elapsed().as_millis()
        );
        // Fencing tokens always increase, so the token can double as the version number.
        version = guard.fencing_token();
        // If the lease is lost, stop at the next `.await`, because a reader may now hold the lock.
        guard.run_until_lost(catalogue.write(version)).await??;
        // Downgrading lets the waiting readers in. The other writer still has to wait for the
        // release, so this task reads back exactly what it wrote.
        guard.downgrade().await?;
        let read = guard.run_until_lost(catalogue.read()).await??;
        if read != version {
            return Err(format!("version {version} was overwritten by {read}").into());
        }
        if let Err(error) = guard.unlock().await {
            eprintln!("version {version} was written, but unlocking failed: {error}");
        }
        sleep(Duration::from_millis(50)).await;
    }
    Ok(version)
}

/// A file that is not written atomically, so only the lock keeps readers from seeing partial data.
#[derive(Clone)]
struct Catalogue {
    path: PathBuf,
}

impl Catalogue {
    const PAGES: usize = 20;

    async fn create(path: PathBuf) -> io::Result<Self> {
        let catalogue = Self { path };
        catalogue.write(0).await?;
        Ok(catalogue)
    }

    async fn write(&self, version: u64) -> io::Result<()> {
        let mut pages = String::new();
        for _ in 0..Self::PAGES {
            writeln!(pages, "{version}").map_err(io::Error::other)?;
            fs::write(&self.path, &pages).await?;
            sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    /// Returns the version, or an error if pages are missing or have different versions.
    async fn read(&self) -> Result<u64, Failure> {
        let text = fs::read_to_string(&self.path).await?;
        // Simulate a slow read.
        sleep(Duration::from_millis(5)).await;
        let pages: Vec<&str> = text.lines().collect();
        match pages[..] {
            [first, ..]
                if pages.len() == Self::PAGES && pages.iter().all(|&page| page == first) =>
            {
                Ok(first.parse()?)
            }
            _ => Err(format!("a half-written catalogue: {} pages", pages.len()).into()),
        }
    }
}
