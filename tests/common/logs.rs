//! What `tracing` was told, by any thread of this program.

use std::io;
use std::sync::LazyLock;

use parking_lot::Mutex;
use tracing_subscriber::fmt::format::FmtSpan;

static CAPTURED: LazyLock<Mutex<Vec<u8>>> = LazyLock::new(|| {
    tracing_subscriber::fmt()
        .with_max_level(tracing::Level::DEBUG)
        .with_ansi(false)
        // A line for each span when it ends.
        .with_span_events(FmtSpan::CLOSE)
        .with_writer(|| Log)
        .init();
    Mutex::default()
});

struct Log;

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        CAPTURED.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Begins to listen.
pub fn capture() {
    LazyLock::force(&CAPTURED);
}

/// The lines about a server that have these words.
pub fn server_lines(server: &str, words: &str) -> Vec<String> {
    lines(&[words, &format!("server={server} ")])
}

/// The lines that have all of these words.
pub fn lines(words: &[&str]) -> Vec<String> {
    let log = String::from_utf8_lossy(&CAPTURED.lock()).into_owned();
    let lines = log.lines().map(|line| format!("{line} "));
    lines
        .filter(|line| words.iter().all(|words| line.contains(words)))
        .collect()
}

/// How many lines about a server have these words.
pub fn count(server: &str, words: &str) -> usize {
    server_lines(server, words).len()
}
