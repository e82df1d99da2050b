//! Decides whether a server may grant locks.
//!
//! [`connect`] runs the checks that are needed once: [`acl`], [`slots`] and [`shards`]. [`granting`] runs
//! before each request that can grant a lock, and applies [`suitability`] and the wait after a restart.

pub(crate) mod acl;
mod connect;
mod granting;
mod shards;
mod slots;
mod suitability;
