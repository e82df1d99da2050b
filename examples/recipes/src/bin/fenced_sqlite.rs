//! Fencing tokens let a database reject a write from a process that was paused and lost its lock.
//!
//! ```sh
//! cargo add anyhow redlease rusqlite rustix --features rusqlite/bundled,rustix/process
//! cargo run
//! ```
//!
//! A child process acquires the lock and is paused just before it writes. Once its lease expires,
//! the parent acquires the lock and writes. The child then resumes and tries to write with its
//! stale fencing token. Uses the Redis server in `REDIS_URL`. Unix only.

use std::env;
use std::io::{BufRead, BufReader, stdin};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use redlease::blocking::{Lock, Locker};
use rusqlite::{Connection, params};
use rustix::process::{Pid, Signal, kill_process};

/// The longest time that a paused process keeps the lock.
const TTL: Duration = Duration::from_secs(2);

/// Fencing tokens are less than 2^53. In PostgreSQL, use a `BIGINT` column.
const CREATE: &str = "CREATE TABLE invoice (id INTEGER PRIMARY KEY, state TEXT, fence INTEGER)";
const INSERT: &str = "INSERT INTO invoice VALUES (42, 'open', 0)";

/// Updates no rows if a later holder of the lock has already written. In PostgreSQL, write:
/// `UPDATE invoice SET state = $1, fence = $2 WHERE id = $3 AND fence <= $2`.
const UPDATE: &str = "UPDATE invoice SET state = ?1, fence = ?2 WHERE id = ?3 AND fence <= ?2";

/// Returns whether the database accepted the write.
fn set_state(database: &Connection, id: i64, state: &str, fencing_token: u64) -> Result<bool> {
    let fence = i64::try_from(fencing_token)?;
    Ok(database.execute(UPDATE, params![state, fence, id])? == 1)
}

fn main() -> Result<()> {
    let url = env::var("REDIS_URL").context("set REDIS_URL to the Redis that all hosts share")?;
    let locker = Locker::connect(url)?;
    let lock = locker.mutex("lock:recipes:invoice:42").ttl(TTL);
    match env::args_os().nth(1) {
        Some(file) => be_frozen(&lock, Path::new(&file)),
        None => demonstrate(&lock),
    }
}

/// The child process. The parent pauses it while it is reading from stdin.
fn be_frozen(lock: &Lock, file: &Path) -> Result<()> {
    let database = Connection::open(file)?;
    let guard = lock.lock()?;
    guard.ensure_held()?;
    println!("{}", guard.fencing_token());
    stdin().read_line(&mut String::new())?;
    // The check above passed, so this process believes that it still holds the lock.
    let is_written = set_state(&database, 42, "cancelled", guard.fencing_token())?;
    ensure!(!is_written, "the database accepted a stale fencing token");
    Ok(())
}

fn demonstrate(lock: &Lock) -> Result<()> {
    let file = env::temp_dir().join(format!("fenced_sqlite-{}", std::process::id()));
    let database = Connection::open(&file)?;
    database.execute(CREATE, [])?;
    database.execute(INSERT, [])?;

    let mut other = Command::new(env::current_exe()?)
        .arg(&file)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut old = String::new();
    BufReader::new(other.stdout.take().context("no output")?).read_line(&mut old)?;
    println!(
        "  the child holds the lock with fencing token {}",
        old.trim()
    );
    kill_process(Pid::from_child(&other), Signal::STOP)?;
    println!("  the child is paused, so it cannot renew its lease");

    let settled = settle(lock, &database);
    kill_process(Pid::from_child(&other), Signal::CONT)?;
    println!("  the child resumes and tries to write");
    // Closing the child's stdin ends its read.
    drop(other.stdin.take());
    ensure!(other.wait()?.success(), "the child failed");
    settled?;

    let state: String = database.query_row("SELECT state FROM invoice", [], |row| row.get(0))?;
    std::fs::remove_file(&file)?;
    ensure!(state == "settled", "the invoice is {state}");
    println!("Done: the stale write was rejected, and the invoice is still {state}.");
    Ok(())
}

fn settle(lock: &Lock, database: &Connection) -> Result<()> {
    let guard = lock.lock()?;
    let token = guard.fencing_token();
    println!("  the parent acquired the lock and writes with fencing token {token}");
    let is_written = set_state(database, 42, "settled", token)?;
    ensure!(is_written, "the database rejected the write");
    Ok(())
}
