//! Formats what with_lock prints about a lock.

pub(crate) mod name;
pub(crate) mod report;
pub(crate) mod warnings;
