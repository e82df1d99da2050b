//! Threads in several processes update the same files, using one lock per file and no async code.
//!
//! ```sh
//! cargo add anyhow rayon redlease
//! cargo run
//! ```
//!
//! The demo starts two processes whose threads count bookings in four files, and checks that no
//! update is lost. Uses the Redis server in `REDIS_URL`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use rayon::prelude::*;
use redlease::blocking::Locker;

const ACCOUNTS: u64 = 4;
const PROCESSES: u64 = 2;
/// The number of bookings per process.
const BOOKINGS: u64 = 400;

fn main() -> Result<()> {
    let url = env::var("REDIS_URL").context("set REDIS_URL to the Redis that all hosts share")?;
    match env::args_os().nth(1) {
        Some(folder) => book_all(&url, Path::new(&folder)),
        None => demonstrate(&url),
    }
}

fn book_all(url: &str, folder: &Path) -> Result<()> {
    let locker = Locker::builder().connect_lazily(url)?;
    (0..BOOKINGS).into_par_iter().try_for_each(|booking| {
        let account = booking % ACCOUNTS;
        // The lock is released at the end of the scope. Don't start other rayon work while holding
        // it: this thread could steal another booking for the same account and deadlock.
        let guard = locker
            .mutex(format!("lock:recipes:account:{account}"))
            .lock()?;
        let file = file(folder, account);
        let balance: u64 = fs::read_to_string(&file)?.parse()?;
        guard.ensure_held()?;
        fs::write(&file, (balance + 1).to_string())?;
        Ok(())
    })
}

fn file(folder: &Path, account: u64) -> PathBuf {
    folder.join(format!("account-{account}"))
}

fn demonstrate(url: &str) -> Result<()> {
    Locker::connect(url)?; // fail early if Redis isn't running

    let folder = env::temp_dir().join(format!("worker_threads-{}", std::process::id()));
    fs::create_dir(&folder)?;
    for account in 0..ACCOUNTS {
        fs::write(file(&folder, account), "0")?;
    }
    let start = |_| Command::new(env::current_exe()?).arg(&folder).spawn();
    let processes: Vec<_> = (0..PROCESSES).map(start).collect::<Result<_, _>>()?;
    for mut process in processes {
        ensure!(process.wait()?.success(), "a process failed");
    }
    let mut sum = 0;
    for account in 0..ACCOUNTS {
        let balance = fs::read_to_string(file(&folder, account))?;
        println!("  account {account}: {balance} bookings");
        sum += balance.parse::<u64>()?;
    }
    fs::remove_dir_all(&folder)?;
    ensure!(
        sum == PROCESSES * BOOKINGS,
        "only {sum} bookings were recorded"
    );
    println!("Done: all {sum} bookings were recorded.");
    Ok(())
}
