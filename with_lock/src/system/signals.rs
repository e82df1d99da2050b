//! Signal handling for with_lock and its watcher.

use std::fs;
use std::future::poll_fn;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use nix::sys::signal::{SigSet, SigmaskHow};
use rustix::process::{Pid, Signal};
use tokio::signal::unix::{self, SignalKind};

/// The catchable signals that suspend a process by default.
pub(crate) const STOPPING: [Signal; 3] = [Signal::TSTP, Signal::TTIN, Signal::TTOU];

/// The signals that terminate a process by default on every Unix system.
///
/// `SIGPIPE` is omitted because with_lock's own sockets raise it. `SIGSEGV`, `SIGBUS`, `SIGILL` and
/// `SIGFPE` are omitted because a process cannot continue after such a fault.
const TERMINATING: [Signal; 14] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
    Signal::ABORT,
    Signal::ALARM,
    Signal::PROF,
    Signal::SYS,
    Signal::TRAP,
    Signal::VTALARM,
    Signal::XCPU,
    Signal::XFSZ,
];

static WAS_SIGPIPE_IGNORED: AtomicBool = AtomicBool::new(false);

/// Records whether our parent left `SIGPIPE` ignored. This has to run before `main`, because Rust's
/// runtime sets the signal to ignored without saving its previous state.
///
/// There is no other way to do this on stable Rust without `unsafe`: `-Zon-broken-pipe` is
/// unstable, and `#![no_main]` needs `#[unsafe(no_mangle)]`. Newer versions of `ctor` also require
/// `unsafe`. The function only reads a file, so it does not depend on the runtime being
/// initialised.
#[cfg(target_os = "linux")]
#[ctor::ctor]
fn remember_sigpipe() {
    let is_ignored = Mask::ignored().contains(Signal::PIPE);
    WAS_SIGPIPE_IGNORED.store(is_ignored, Ordering::Relaxed);
}

/// Returns whether this process was started with `SIGPIPE` ignored.
pub(crate) fn was_sigpipe_ignored() -> bool {
    WAS_SIGPIPE_IGNORED.load(Ordering::Relaxed)
}

/// Returns whether one of the signals that we catch asks the job to terminate.
pub(crate) fn is_termination_request(signal: Signal) -> bool {
    !STOPPING.contains(&signal)
        && !matches!(
            signal,
            Signal::CONT | Signal::WINCH | Signal::USR1 | Signal::USR2
        )
}

/// The signals that this process catches, each with its stream of notifications.
pub(crate) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Installs handlers for the signals that would otherwise terminate this process.
    pub(crate) fn catch_terminating() -> io::Result<Self> {
        let mut signals = Self(Vec::new());
        signals.catch(&TERMINATING)?;
        #[cfg(target_os = "linux")]
        signals.catch(&terminating_on_linux())?;
        Ok(signals)
    }

    /// Installs handlers for additional signals. A signal that is already ignored stays ignored,
    /// both here and in the command, so that `nohup` works.
    pub(crate) fn catch(&mut self, signals: &[Signal]) -> io::Result<()> {
        let ignored = Mask::ignored();
        for &signal in signals {
            if !ignored.contains(signal) {
                let caught = unix::signal(SignalKind::from_raw(signal.as_raw()))?;
                self.0.push((signal, caught));
            }
        }
        Ok(())
    }

    /// Waits for the next signal. If several are pending, returns the one whose handler was
    /// installed first. Cancel safe.
    pub(crate) async fn next(&mut self) -> Signal {
        self.next_matching(|_| true).await
    }

    /// Waits for the signal `wanted`, leaving any others pending. Cancel safe.
    pub(crate) async fn wait_for(&mut self, wanted: Signal) {
        self.next_matching(|signal| signal == wanted).await;
    }

    /// Waits for a [request to terminate](is_termination_request). Cancel safe.
    pub(crate) async fn termination_request(&mut self) {
        self.next_matching(is_termination_request).await;
    }

    async fn next_matching(&mut self, is_wanted: impl Fn(Signal) -> bool + Send + Sync) -> Signal {
        poll_fn(|context| {
            for (signal, caught) in &mut self.0 {
                if is_wanted(*signal) && caught.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }
}

#[cfg(target_os = "linux")]
fn terminating_on_linux() -> Vec<Signal> {
    use rustix_libc_wrappers::process::SignalExt;

    let mut signals = vec![Signal::IO, Signal::POWER];
    #[cfg(not(any(target_arch = "mips", target_arch = "mips64", target_arch = "sparc64")))]
    signals.push(Signal::STKFLT);
    signals.extend((0..).map_while(Signal::rt));
    signals
}

/// Unblocks all signals in this thread. Threads and processes that it starts later inherit the
/// empty mask.
pub(crate) fn unblock_all() -> io::Result<()> {
    Ok(SigSet::empty().thread_set_mask()?)
}

/// Runs `step` with all signals blocked in this thread. A process that `step` spawns starts with
/// them blocked too.
pub(crate) fn while_blocked<T>(step: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let before = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let result = step();
    before.thread_set_mask()?;
    result
}

/// Returns whether `signal` is known to have been sent to a process that has not handled it yet.
pub(crate) fn is_pending(pid: Pid, signal: Signal) -> bool {
    Mask::read(&format!("/proc/{pid}/status"), "ShdPnd:").contains(signal)
}

/// A set of signals. It is read from Linux's `/proc` to avoid `unsafe`, and is empty on other
/// systems.
struct Mask(u128);

impl Mask {
    /// Returns the signals that this process ignores.
    fn ignored() -> Self {
        Self::read("/proc/self/status", "SigIgn:")
    }

    fn read(path: &str, field: &str) -> Self {
        let status = fs::read(path).unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        let mask = status.lines().find_map(|line| line.strip_prefix(field));
        let mask = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok());
        Self(mask.unwrap_or(0))
    }

    fn contains(&self, signal: Signal) -> bool {
        self.0 & (1 << (signal.as_raw() - 1)) != 0
    }
}
