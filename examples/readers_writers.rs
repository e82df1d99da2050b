//! A catalogue that is reloaded while it is read: many readers or one writer.
//!
//! ```sh
//! cargo run --example readers_writers
//! ```
//!
//! Eight readers read a file without a pause, two writers replace it in place. The program fails if
//! a reader sees a half-written catalogue, if the readers keep a writer out, or if somebody else
//! writes between a writer's downgrade and its release. It uses the same Redis as
//! `quickstart.rs`.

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
/// A writer whose turn does not come in this time has been kept out.
const PATIENCE: Duration = Duration::from_secs(10);

type Failure = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let redis = Redis::find();
    // Lockers are to each other what processes are.
    let lockers = lockers(&redis).await?;
    let folder = tempfile::tempdir()?;
    let catalogue = Catalogue::create(folder.path().join("catalogue")).await?;
    let is_final = Arc::new(AtomicBool::new(false));

    println!(
        "\n{READERS} readers read without a pause, {WRITERS} writers reload {RELOADS} times each"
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

/// Reads until the catalogue is final; returns how often, and the version that was read last.
async fn read_on(
    lock: Lock,
    catalogue: Catalogue,
    is_final: Arc<AtomicBool>,
) -> Result<(u64, u64), Failure> {
    let (mut count, mut newest) = (0, 0);
    loop {
        let is_last = is_final.load(Ordering::Relaxed);
        // Holds the lock for the read alone. A task that reads must not acquire it a second time
        // before it has released: a writer in between would make it wait for itself.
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

/// Replaces the catalogue; returns the last version that it wrote.
async fn reload(number: usize, lock: Lock, catalogue: Catalogue) -> Result<u64, Failure> {
    let mut version = 0;
    for _ in 0..RELOADS {
        let asked = Instant::now();
        let guard = lock.lock().await?;
        println!(
            "  writer {number} has it after {:3} ms",
            asked.elapsed().as_millis()
        );
        // A fencing token is larger than all before it, so it serves as the version.
        version = guard.fencing_token();
        // Stops at the next `.await` if the lease is lost: then somebody else may be reading.
        guard.run_until_lost(catalogue.write(version)).await??;
        // The readers that wait get in now. The other writer does not before this one has released,
        // so what is read here is what was written.
        guard.downgrade().await?;
        let read = guard.run_until_lost(catalogue.read()).await??;
        if read != version {
            return Err(format!("version {read} took the place of {version}").into());
        }
        guard.unlock().await?;
        sleep(Duration::from_millis(50)).await;
    }
    Ok(version)
}

/// A file that cannot be replaced at once: nothing but the lock keeps a reader from a part of it.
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

    /// Returns the version, if all pages are there and are of the same.
    async fn read(&self) -> Result<u64, Failure> {
        let text = fs::read_to_string(&self.path).await?;
        // A catalogue takes a while to read.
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
