//! Captures the `tracing` output of every thread in this test binary.

use std::io;
use std::sync::LazyLock;

use parking_lot::Mutex;
use testkit::eventually;
use tracing_subscriber::fmt::format::FmtSpan;

/// The lines so far. Each ends with a space, so that a search can match the whole of the last field.
static CAPTURED: LazyLock<Mutex<Vec<&'static str>>> = LazyLock::new(|| {
    tracing_subscriber::fmt()
        .with_max_level(tracing::Level::DEBUG)
        .with_ansi(false)
        // Log a line whenever a span closes.
        .with_span_events(FmtSpan::CLOSE)
        .with_writer(|| Log)
        .init();
    Mutex::default()
});

struct Log;

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // The subscriber writes one whole event at a time.
        for line in String::from_utf8_lossy(bytes).lines() {
            let line = format!("{line} ").leak();
            CAPTURED.lock().push(line);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts capturing log output.
pub fn capture() {
    LazyLock::force(&CAPTURED);
}

/// Returns the log lines about `server` that contain `words`.
pub fn server_lines(server: &str, words: &str) -> Vec<String> {
    lines(&[words, &format!("server={server} ")])
}

/// Returns the log lines that contain all of `words`.
pub fn lines(words: &[&str]) -> Vec<String> {
    // Search a copy, because every test's lockers need the mutex to log.
    let lines = CAPTURED.lock().clone();
    lines
        .into_iter()
        .filter(|line| words.iter().all(|words| line.contains(words)))
        .map(str::to_owned)
        .collect()
}

/// Waits until a log line contains all of `words`, and returns every such line.
pub async fn until_lines(words: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    eventually(&format!("a log line contains {words:?}"), || {
        found = lines(words);
        !found.is_empty()
    })
    .await;
    found
}

/// Counts the log lines about `server` that contain `words`.
pub fn count(server: &str, words: &str) -> usize {
    server_lines(server, words).len()
}
