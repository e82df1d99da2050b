//! Fork detection.
//!
//! `fork` copies a process's memory but only the calling thread, so the child has no watchdog to
//! renew its leases. Any lockers and guards that the child inherits still belong to the parent, and
//! the child must not use or release them. It must not lock their internal mutexes either: if
//! another thread held one at the time of the fork, it stays locked forever.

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
