//! Reaps this process's children, including orphans that it has adopted.
//!
//! An orphaned process is adopted by a subreaper or by PID 1, which may be with_lock in a
//! container. Unless the new parent reaps it, it remains a zombie after it exits, and its process
//! group still appears to be running.

use std::convert::Infallible;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use rustix::process::{Pid, WaitOptions, wait};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The children of this process. No other code may call `wait` on them, or their exit statuses
/// would be lost.
pub(crate) struct Children {
    /// The stream of `SIGCHLD` signals.
    signal: Signal,
}

impl Children {
    /// Installs a `SIGCHLD` handler, even if our parent left the signal ignored. While it is
    /// ignored, the kernel discards the exit statuses of children.
    pub(crate) fn new() -> io::Result<Self> {
        let signal = signal(SignalKind::child())?;
        Ok(Self { signal })
    }

    /// Waits for the next child to exit. Returns `None` if there are no children. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<(Pid, ExitStatus)> {
        loop {
            if let Some((pid, status)) = wait(WaitOptions::NOHANG).ok()? {
                return Some((pid, ExitStatus::from_raw(status.as_raw())));
            }
            self.signal.recv().await;
        }
    }

    /// Reaps children as they exit and passes their PIDs to `on_exit`, until the future is dropped.
    pub(crate) async fn reap(&mut self, mut on_exit: impl FnMut(Pid) + Send) -> Infallible {
        loop {
            if let Some((pid, _)) = self.next().await {
                on_exit(pid);
            } else {
                self.signal.recv().await;
            }
        }
    }
}
