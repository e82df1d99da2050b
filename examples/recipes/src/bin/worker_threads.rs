//! Threads of several processes that change the same files: one lock per file, without async.
//!
//! ```sh
//! cargo add anyhow rayon redlease
//! cargo run
//! ```
//!
//! Starts two processes whose threads count bookings in four files, and checks that none is
//! missing. Uses the Redis server in `REDIS_URL`, or `redis://127.0.0.1/`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Result, ensure};
use rayon::prelude::*;
use redlease::blocking::Locker;

const ACCOUNTS: u64 = 4;
const PROCESSES: u64 = 2;
/// Of each process.
const BOOKINGS: u64 = 400;

fn main() -> Result<()> {
    let url = env::var("REDIS_URL").unwrap_or_else(|_| "redis://127.0.0.1/".into());
    match env::args_os().nth(1) {
        Some(folder) => book_all(&url, Path::new(&folder)),
        None => demonstrate(&url),
    }
}

fn book_all(url: &str, folder: &Path) -> Result<()> {
    let locker = Locker::builder().connect_lazily(url)?;
    (0..BOOKINGS).into_par_iter().try_for_each(|booking| {
        let account = booking % ACCOUNTS;
        // Released at the end of the scope. Start no parallel work of rayon in between: this thread
        // could take up another booking of the same account, and would wait for itself.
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
    Locker::connect(url)?; // fails at once if there is no Redis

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
    ensure!(sum == PROCESSES * BOOKINGS, "{sum} bookings are left");
    println!("Done: none of {sum} bookings is missing.");
    Ok(())
}
