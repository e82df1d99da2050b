//! Locks on Redis, whether it is a single server, managed by Sentinel, or a cluster.
//!
//! `server` implements `Backend` by calling the scripts in `script` over a `connection`. `router`
//! gets that connection from the `pool` for the server that owns the key, which opens it with `dial`.
//! `cluster` and `sentinel` only determine which server that is.

pub(crate) mod cluster;
pub(crate) mod connection;
pub(crate) mod dial;
pub(crate) mod errors;
pub(crate) mod pool;
pub(crate) mod router;
pub(crate) mod script;
pub(crate) mod sentinel;
pub(crate) mod server;
pub(crate) mod vetting;
