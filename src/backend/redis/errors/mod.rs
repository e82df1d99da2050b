//! Interprets the errors of servers, proxies and redis-rs.
//!
//! [`server_error`] parses their text, [`class`] decides what follows from an error, and [`failure`] is
//! what a request returns.

pub(crate) mod class;
pub(crate) mod failure;
pub(crate) mod server_error;
