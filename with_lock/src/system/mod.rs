//! Finds, signals and reaps processes, and catches signals. Nothing here knows about locks.

pub(crate) mod children;
pub(crate) mod processes;
pub(crate) mod signals;
pub(crate) mod tree;
