//! Locks that others want, too: queues, hand-over, shared locks, several keys.

#[path = "../common/mod.rs"]
mod common;

mod after_a_pause;
mod all_many;
mod cancelled_grants;
mod hand_over;
mod kinds;
mod long_shares;
mod multi_key;
mod multi_key_orders;
mod order_in_process;
mod permits;
mod permits_local_queue;
mod processes;
mod pushes;
mod queue;
mod readers_writers;
mod renewal_retries;
mod shared_crashes;
mod try_after_drop;
mod unpolled_waiters;
