//! Turns the options and the environment into a locker.

pub(crate) mod redis_options;

mod credentials;
mod deployment_url;
