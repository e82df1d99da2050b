//! A server's wall clock, which can be made to drift or jump with Debian's `faketime`.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;

use tempfile::TempDir;

use crate::history::now;

/// Finds the library that intercepts a process's clock calls. Returns `None` if it is not
/// installed.
fn library() -> Option<PathBuf> {
    let folders = std::fs::read_dir("/usr/lib").ok()?.flatten();
    let files = folders.map(|folder| folder.path().join("faketime/libfaketimeMT.so.1"));
    files.into_iter().find(|file| file.exists())
}

/// A clock that shows the real time, plus `offset` seconds, plus the drift accumulated since
/// `since`.
pub struct Clock {
    library: PathBuf,
    folder: TempDir,
    since: u64,
    offset: f64,
    rate: f64,
}

impl Clock {
    /// Creates an accurate clock for a process that is about to start.
    pub fn new() -> io::Result<Self> {
        let clock = Self {
            library: library().ok_or_else(|| {
                io::Error::other(
                    "this fault needs libfaketime; install it with `apt-get install -y faketime`",
                )
            })?,
            folder: tempfile::tempdir()?,
            since: now(),
            offset: 0.0,
            rate: 1.0,
        };
        clock.write()?;
        Ok(clock)
    }

    /// Returns the environment variables that make a process use this clock.
    pub fn environment(&self) -> [(&'static str, OsString); 4] {
        // redis-server's allocator reads the time while the library is still looking up the real
        // clock, which would deadlock. Preloading libc makes its allocator take precedence.
        let preload = format!("{} libc.so.6", self.library.display());
        [
            ("LD_PRELOAD", preload.into()),
            ("FAKETIME_TIMESTAMP_FILE", self.file().into()),
            ("FAKETIME_NO_CACHE", "1".into()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
        ]
    }

    /// Prepares for a restart of the process, so that the restart does not make its clock jump.
    pub fn begin(&mut self) -> io::Result<()> {
        self.offset = self.current_offset();
        self.since = now();
        self.write()
    }

    /// Makes the clock run at `rate` times the real speed from now on, without a jump.
    pub fn run_at(&mut self, rate: f64) -> io::Result<()> {
        let elapsed = self.elapsed();
        self.offset += (self.rate - rate) * elapsed;
        self.rate = rate;
        self.write()
    }

    /// Makes the clock jump by the given number of seconds.
    pub fn step(&mut self, by: f64) -> io::Result<()> {
        self.offset += by;
        self.write()
    }

    fn file(&self) -> PathBuf {
        self.folder.path().join("clock")
    }

    fn elapsed(&self) -> f64 {
        (now() - self.since) as f64 / 1e9
    }

    fn current_offset(&self) -> f64 {
        self.offset + (self.rate - 1.0) * self.elapsed()
    }

    /// The library counts from the start of its process. It rereads the file on every call, so the
    /// file must be replaced atomically.
    fn write(&self) -> io::Result<()> {
        let new = self.folder.path().join("new");
        std::fs::write(&new, format!("{:+.6} x{:.6}\n", self.offset, self.rate))?;
        std::fs::rename(new, self.file())
    }
}
