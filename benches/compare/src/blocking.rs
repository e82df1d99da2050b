//! The load of a synchronous program: each thread runs `let _guard = lock.lock()?` in a loop.

use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};

use crate::contender::{Contender, Store, TTL};
use crate::floor::{RELEASE, set_if_free, value_for};
use crate::load::{Report, cpu_time, now};
use crate::scoped::Scoped;

/// Acquires and releases the lock for a key. Each thread has its own `Cycle`.
pub type Cycle = Box<dyn FnMut(&str) -> Result<()> + Send>;

/// Creates one cycle per thread. With redlease, the threads share a locker. With redis-rs, each has
/// its own connection.
pub fn connect(contender: Contender, store: &Store, threads: usize) -> Result<Vec<Cycle>> {
    let [url] = &store.urls[..] else {
        bail!("the blocking load has one server");
    };
    match contender {
        Contender::Redlease => {
            let locker = redlease::blocking::Locker::builder()
                .ttl(TTL)
                .connect(url)?;
            Ok((0..threads).map(|_| scoped_guard(locker.clone())).collect())
        }
        Contender::Floor => (0..threads).map(|_| bare(url)).collect(),
        other => bail!("{} has no blocking load", other.name()),
    }
}

fn scoped_guard(locker: redlease::blocking::Locker) -> Cycle {
    Box::new(move |key| {
        let _guard = locker.mutex(key).lock()?;
        Ok(())
    })
}

fn bare(url: &str) -> Result<Cycle> {
    let mut connection = redis::Client::open(url)?.get_connection()?;
    Ok(Box::new(move |key| {
        let value = value_for(key);
        let set: Option<()> = set_if_free(key, &value, TTL).query(&mut connection)?;
        ensure!(set.is_some(), "the floor does not wait");
        let deleted: u8 = RELEASE.key(key).arg(&value).invoke(&mut connection)?;
        ensure!(deleted == 1, "the key of {key} is gone");
        Ok(())
    }))
}

pub fn run(cycles: Vec<Cycle>, scoped: Scoped, (start, end): (u64, u64)) -> Result<Report> {
    thread::sleep(Duration::from_nanos(start.saturating_sub(now())));
    let cpu = cpu_time();
    let spawn = |(number, mut cycle): (usize, Cycle)| {
        let prefix = format!("blocking:{start}:{number}");
        thread::spawn(move || -> Result<_> {
            let mut count = 0;
            loop {
                cycle(&scoped.names.key(&prefix, count))?;
                if now() >= end {
                    return Ok(count);
                }
                count += 1;
            }
        })
    };
    let threads: Vec<_> = cycles.into_iter().enumerate().map(spawn).collect();
    let mut report = Report::default();
    for thread in threads {
        let count = thread.join().map_err(|_| anyhow!("a thread panicked"))??;
        report.counts.push(count);
        report.acquired += count + 1;
    }
    report.cpu = cpu_time() - cpu;
    Ok(report)
}
