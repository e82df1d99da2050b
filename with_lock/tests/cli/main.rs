//! The program itself, on redis-servers of the tests' own.

mod common;
mod containers;
mod deployments;
mod failures;
mod listing;
mod loss;
mod name_server;
mod operators;
mod page;
mod released;
mod running;
mod signals;
mod terminal;
mod typed;
mod warnings;
mod whole_job;
