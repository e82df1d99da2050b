//! How a locker finds the servers of a deployment.

mod announced;
mod slow_dns;
mod urls;
