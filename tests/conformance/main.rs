//! The conformance cases over TCP and in memory, and the other tests of the in-memory store. The
//! `deployments` program runs the same cases on every other store.

#[path = "../common/mod.rs"]
mod common;

/// Chooses the stores on which this program runs the conformance cases.
macro_rules! choose_stores {
    (basic: { $($tests:item)? } other: $other:tt) => { $($tests)? };
}

mod cases;
mod in_memory;
