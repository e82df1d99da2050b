//! End-to-end tests of the `with_lock` binary. Each test starts its own Redis servers.

mod common;
mod containers;
mod deployment_urls;
mod deployments;
mod dns_timeout;
mod docs_page;
mod failovers;
mod failures;
mod hidepid;
mod late_release;
mod lease_end;
mod listing;
mod loss;
mod man_page;
mod messages;
mod operators;
mod quorum_release;
mod restarts;
mod running;
mod signals;
mod slow_scans;
mod terminal;
mod user_input;
mod warnings;
mod whole_job;
mod wrappers;
