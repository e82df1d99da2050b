//! What `tracing` is told. These share a subscriber, which is one for a whole program.

#[path = "../common/mod.rs"]
mod common;

mod control_characters;
mod event_limits;
mod fencing_counter;
mod no_pushes;
mod observing;
mod proxies;
mod restart_grace;
mod self_deadlock;
mod suitability;
mod url_typos;
mod urls;
