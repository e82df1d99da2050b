//! The program itself, on redis-servers of the tests' own.

mod common;
mod containers;
mod deployments;
mod failovers;
mod failures;
mod listing;
mod loss;
mod manual;
mod name_server;
mod one_url;
mod operators;
mod page;
mod released;
mod running;
mod signals;
mod terminal;
mod typed;
mod warnings;
mod whole_job;
