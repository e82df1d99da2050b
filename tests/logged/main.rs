//! Tests that inspect `tracing` output. They share one subscriber, because it is global to the
//! process.

#[path = "../common/mod.rs"]
mod common;

mod control_characters;
mod denied_acquires;
mod different_masters;
mod event_limits;
mod failing_servers;
mod fencing_counter;
mod incidents;
mod log_crate;
mod long_names;
mod no_pushes;
mod observing;
mod protections_off;
mod proxies;
mod replicas;
mod restart_grace;
mod self_deadlock;
mod sentinel_placeholder;
mod sentinel_search;
mod servers;
mod slow_replies;
mod suitability;
mod switchover;
mod taking_over;
mod url_typos;
mod urls;
