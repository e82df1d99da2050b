//! A process is frozen for longer than its lock lasts, and writes: the database refuses that.
//!
//! ```sh
//! cargo add anyhow redlease rusqlite rustix --features rusqlite/bundled,rustix/process
//! cargo run
//! ```
//!
//! A second process takes the lock, and is frozen just before it writes. When the lock has expired,
//! this process takes it and writes. Then the other one goes on, and writes with an older fencing
//! token. Uses the Redis server in `REDIS_URL`, or `redis://127.0.0.1/`. Unix only.

use std::env;
use std::io::{BufRead, BufReader, stdin};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use redlease::blocking::{Lock, Locker};
use rusqlite::{Connection, params};
use rustix::process::{Pid, Signal, kill_process};

/// How long the lock of a frozen process lasts, at most.
const TTL: Duration = Duration::from_secs(2);

/// A fencing token is below 2^53. In PostgreSQL the column is a `BIGINT`.
const CREATE: &str = "CREATE TABLE invoice (id INTEGER PRIMARY KEY, state TEXT, fence INTEGER)";
const INSERT: &str = "INSERT INTO invoice VALUES (42, 'open', 0)";

/// Changes nothing if a later holder of the lock has written. The same in PostgreSQL:
/// `UPDATE invoice SET state = $1, fence = $2 WHERE id = $3 AND fence <= $2`.
const UPDATE: &str = "UPDATE invoice SET state = ?1, fence = ?2 WHERE id = ?3 AND fence <= ?2";

/// Returns whether the database took the write.
fn set_state(database: &Connection, id: i64, state: &str, fencing_token: u64) -> Result<bool> {
    let fence = i64::try_from(fencing_token)?;
    Ok(database.execute(UPDATE, params![state, fence, id])? == 1)
}

fn main() -> Result<()> {
    let url = env::var("REDIS_URL").unwrap_or_else(|_| "redis://127.0.0.1/".into());
    let locker = Locker::connect(url)?;
    let lock = locker.mutex("lock:recipes:invoice:42").ttl(TTL);
    match env::args_os().nth(1) {
        Some(file) => be_frozen(&lock, Path::new(&file)),
        None => demonstrate(&lock),
    }
}

/// The second process. It is frozen while it reads from its standard input.
fn be_frozen(lock: &Lock, file: &Path) -> Result<()> {
    let database = Connection::open(file)?;
    let guard = lock.lock()?;
    guard.ensure_held()?;
    println!("{}", guard.fencing_token());
    stdin().read_line(&mut String::new())?;
    // It has just made sure that it has the lock, so it writes.
    let is_written = set_state(&database, 42, "cancelled", guard.fencing_token())?;
    ensure!(!is_written, "the database took an old fencing token");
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
        "  another process has the lock, fencing token {}",
        old.trim()
    );
    kill_process(Pid::from_child(&other), Signal::STOP)?;
    println!("  it is frozen, and cannot renew the lock");

    let settled = settle(lock, &database);
    kill_process(Pid::from_child(&other), Signal::CONT)?;
    println!("  the other process goes on, and writes");
    // Ends the input that it waits for.
    drop(other.stdin.take());
    ensure!(other.wait()?.success(), "the other process failed");
    settled?;

    let state: String = database.query_row("SELECT state FROM invoice", [], |row| row.get(0))?;
    std::fs::remove_file(&file)?;
    ensure!(state == "settled", "the invoice is {state}");
    println!("Done: the late write was refused, and the invoice is still {state}.");
    Ok(())
}

fn settle(lock: &Lock, database: &Connection) -> Result<()> {
    let guard = lock.lock()?;
    let token = guard.fencing_token();
    println!("  this process has the lock now, fencing token {token}, and writes");
    let is_written = set_state(database, 42, "settled", token)?;
    ensure!(is_written, "the database refused the write");
    Ok(())
}
