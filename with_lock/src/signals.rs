//! The signals that with_lock and its watcher get.

use std::fs;
use std::future::poll_fn;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use nix::sys::signal::{SigSet, SigmaskHow};
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

/// The signals that stop a process and can be caught.
pub(crate) const STOPPING: [Signal; 3] = [Signal::TSTP, Signal::TTIN, Signal::TTOU];

/// The signals that end a process on every system.
///
/// `SIGPIPE` is missing because with_lock's own sockets raise it. `SIGSEGV`, `SIGBUS`, `SIGILL` and
/// `SIGFPE` are missing because a process cannot go on after such a fault.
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

/// Runs before `main`, because Rust's runtime ignores `SIGPIPE` and forgets how it was before.
///
/// Stable Rust has no other way without `unsafe`: `-Zon-broken-pipe` is unstable, and `#![no_main]`
/// needs `#[unsafe(no_mangle)]`. Newer versions of `ctor` ask for `unsafe`, too. This function needs
/// nothing that the runtime sets up: it only reads a file.
#[cfg(target_os = "linux")]
#[ctor::ctor]
fn remember_sigpipe() {
    let is_ignored = Ignored::now().contains(Signal::PIPE);
    WAS_SIGPIPE_IGNORED.store(is_ignored, Ordering::Relaxed);
}

/// Whether this process was started with `SIGPIPE` ignored.
pub(crate) fn was_sigpipe_ignored() -> bool {
    WAS_SIGPIPE_IGNORED.load(Ordering::Relaxed)
}

/// Signals that no longer do to this process what they do by default.
pub(crate) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Catches the signals that would end this process.
    pub(crate) fn catch_terminating() -> io::Result<Self> {
        let mut signals = Self(Vec::new());
        signals.catch(&TERMINATING)?;
        #[cfg(target_os = "linux")]
        signals.catch(&terminating_on_linux())?;
        Ok(signals)
    }

    /// Catches more signals. One that is ignored stays ignored, here and in the command, so that
    /// `nohup` works.
    pub(crate) fn catch(&mut self, signals: &[Signal]) -> io::Result<()> {
        let ignored = Ignored::now();
        for &signal in signals {
            if !ignored.contains(signal) {
                let caught = unix::signal(SignalKind::from_raw(signal.as_raw()))?;
                self.0.push((signal, caught));
            }
        }
        Ok(())
    }

    /// Waits for the next signal; of several, the one that was caught first. Cancel safe.
    pub(crate) async fn next(&mut self) -> Signal {
        self.next_matching(|_| true).await
    }

    /// Waits for one signal, and leaves the others for later. Cancel safe.
    pub(crate) async fn wait_for(&mut self, wanted: Signal) {
        self.next_matching(|signal| signal == wanted).await;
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

/// Unblocks all signals in this thread, and so in the threads and processes that it starts.
pub(crate) fn unblock_all() -> io::Result<()> {
    Ok(SigSet::empty().thread_set_mask()?)
}

/// Runs `step` while all signals are blocked in this thread. A process that it starts inherits that.
pub(crate) fn while_blocked<T>(step: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let before = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let result = step();
    before.thread_set_mask()?;
    result
}

/// The signals that this process ignores, a bit each. Only Linux tells without `unsafe`; elsewhere
/// there are none.
struct Ignored(u128);

impl Ignored {
    fn now() -> Self {
        let status = fs::read("/proc/self/status").unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let mask = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok());
        Self(mask.unwrap_or(0))
    }

    fn contains(&self, signal: Signal) -> bool {
        self.0 & (1 << (signal.as_raw() - 1)) != 0
    }
}
