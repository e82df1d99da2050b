//! The program itself, on redis-servers of the tests' own.

mod common;
mod containers;
mod deployment_urls;
mod deployments;
mod dns_timeout;
mod docs_page;
mod earlier_releases;
mod failovers;
mod failures;
mod listing;
mod loss;
mod man_page;
mod operators;
mod running;
mod signals;
mod terminal;
mod user_input;
mod warnings;
mod whole_job;
