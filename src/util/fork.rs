//! Fork detection.
//!
//! `fork` copies a process's memory but only the calling thread, so the child has no watchdog to
//! renew its leases. Any lockers and guards that the child inherits still belong to the parent, and
//! the child must not use or release them. It must not lock their internal mutexes either: if
//! another thread held one at the time of the fork, it stays locked forever.
//!
//! The child's own lockers still use our statics, so a static must not be able to block. Put it in
//! a [`PerProcess`] if it has a lock, and use a `OnceBox` instead of a `LazyLock` or `OnceLock`,
//! which would wait for a thread that only exists in the parent.

use once_cell::race::OnceBox;

/// Identifies the process in which a value was created.
#[derive(Clone, Debug)]
pub(crate) struct Process(forkguard::Guard);

impl Process {
    pub(crate) fn current() -> Self {
        Self(forkguard::new())
    }

    /// Returns `true` if the caller is running in a fork of that process. This does not make a
    /// system call.
    pub(crate) fn is_forked(&self) -> bool {
        self.0.clone().detected_fork()
    }
}

/// A lazily created static that a forked child does not inherit. The child creates its own value,
/// and never touches the parent's.
pub(crate) struct PerProcess<T> {
    create: fn() -> T,
    first: OnceBox<Generation<T>>,
}

/// The value of one process in a chain of forks.
struct Generation<T> {
    process: Process,
    value: T,
    forked_child: OnceBox<Self>,
}

impl<T> PerProcess<T> {
    /// If threads race for the first use, `create` may run more than once, but they all get the
    /// same value.
    pub(crate) const fn new(create: fn() -> T) -> Self {
        Self {
            create,
            first: OnceBox::new(),
        }
    }

    pub(crate) fn get(&self) -> &T {
        let create = || {
            Box::new(Generation {
                process: Process::current(),
                value: (self.create)(),
                forked_child: OnceBox::new(),
            })
        };
        let mut generation = self.first.get_or_init(create);
        while generation.process.is_forked() {
            generation = generation.forked_child.get_or_init(create);
        }
        &generation.value
    }
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread;
    use std::time::{Duration, Instant};

    use fork::{Fork, fork, waitpid_nohang};
    use parking_lot::Mutex;
    use rustix::process::{Pid, Signal, kill_process};

    use super::*;

    #[test]
    fn a_forked_child_does_not_lock_its_parents_mutex() {
        static LIST: PerProcess<Mutex<Vec<u8>>> = PerProcess::new(Mutex::default);
        let mut locked = LIST.get().lock();
        locked.push(1);
        assert!(is_true_in_fork(|| LIST.get().lock().is_empty()));
    }

    /// A daemon forks twice.
    #[test]
    fn a_grandchild_does_not_share_its_parents_value() {
        static IS_USED: PerProcess<AtomicBool> = PerProcess::new(AtomicBool::default);
        let is_first_use = || !IS_USED.get().swap(true, Ordering::Relaxed);
        assert!(is_first_use());
        assert!(
            is_true_in_fork(|| is_first_use() && is_true_in_fork(is_first_use)),
            "each process in a chain of forks should create its own value"
        );
    }

    /// Evaluates `condition` in a forked child.
    fn is_true_in_fork(condition: impl FnOnce() -> bool) -> bool {
        let Fork::Parent(child) = fork().unwrap() else {
            // Unwinding would end the child's only thread, which counts as a successful exit.
            let is_true = catch_unwind(AssertUnwindSafe(condition)).unwrap_or(false);
            std::process::exit(i32::from(!is_true));
        };
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            if let Some(status) = waitpid_nohang(child).unwrap() {
                return status == 0;
            }
            if Instant::now() > deadline {
                kill_process(Pid::from_raw(child).unwrap(), Signal::KILL).unwrap();
                panic!("the forked child did not exit");
            }
            thread::sleep(Duration::from_millis(1));
        }
    }
}
