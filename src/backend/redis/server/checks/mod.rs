//! Checks a server before it is used.
//!
//! [`connect`] runs the checks that are needed once: [`acl`], [`slots`] and [`shards`]. [`granting`] runs
//! before each request that can grant a lock, and obeys the verdict of `vetting/`.

pub(crate) mod acl;
mod connect;
mod granting;
mod shards;
mod slots;
