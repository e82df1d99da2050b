//! Starts the job, and keeps it from running without the lock.

pub(crate) mod job;
pub(crate) mod launcher;
pub(crate) mod lease;
pub(crate) mod shebang;
pub(crate) mod supervisor;
pub(crate) mod watcher;

mod channel;
mod heartbeat;
mod resumption;
