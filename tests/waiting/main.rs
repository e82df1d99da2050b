//! Contended locks: queues, handover, shared locks, multi-key locks, campaigns and watches.

#[path = "../common/mod.rs"]
mod common;

mod busy_lock_remedies;
mod busy_service;
mod campaigns;
mod cancelled_grants;
mod delayed_release;
mod elections;
mod fixed_ttl;
mod handover;
mod inherited_place;
mod kinds;
mod long_shared_leases;
mod long_turns;
mod many_keys;
mod multi_key;
mod multi_key_loads;
mod multi_key_orders;
mod order_in_process;
mod permits;
mod permits_local_queue;
mod processes;
mod pushes;
mod queue;
mod readers_writers;
mod refused_campaigns;
mod renewal_retries;
mod shared_crashes;
mod token_lead;
mod try_after_drop;
mod unpolled_waiters;
mod watching;
mod yielding;
