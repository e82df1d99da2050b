//! Acquiring, holding, extending, listing, losing and releasing locks, mostly on a single server.
//! This includes what happens when the process pauses, forks, exits or reaches a limit.

#[path = "../common/mod.rs"]
mod common;

mod admission;
mod adopt;
mod adopt_faults;
mod api;
mod bad_input;
mod batches;
mod blocked_unlocks;
mod blocking;
mod cancellation;
mod closing;
mod commit;
mod commit_faults;
mod connect_timeout;
mod connection_storms;
mod connections;
mod credentials;
mod deadlines;
mod descriptor_limit;
mod dropped_guards;
mod eviction;
mod exclusion;
mod exit;
mod extension;
mod finished_work;
mod forks;
mod hold_at_least;
mod late_commits;
mod late_requests;
mod lazy_connect;
mod lease_loss;
mod listing;
mod lost_login;
mod lost_token;
mod mixed_operations;
mod moved_host;
mod pipelined_releases;
mod process_pauses;
mod redis_py;
mod release_and_drop;
mod restarts;
mod server_faults;
mod setters;
mod slow_links;
mod stalls;
mod stopped_jobs;
mod stored_data;
mod streamed_responses;
mod thread_limit;
mod unlock_after;
mod untrusted_data;
mod wakers;
