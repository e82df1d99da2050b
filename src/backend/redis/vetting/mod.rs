//! Decides whether a server may grant locks. Nothing here sends a request.
//!
//! | file | question |
//! |---|---|
//! | [`facts`], [`info`], [`layout`] | What has a connection learned about its server? |
//! | [`identity`] | Are two servers the same? |
//! | [`address`] | Has the server at an address restarted or been replaced, and how long must we wait? |
//! | [`verdict`] | May this request be sent? Which protections are off? |
//! | [`warnings`] | What is the operator told? |
//!
//! `connection/looks/` gathers the facts, and `server/checks/granting.rs` obeys the verdict. What confirms a
//! write is decided after it, in `connection/replicas/state.rs`.

pub(crate) mod address;
pub(crate) mod facts;
pub(crate) mod identity;
pub(crate) mod info;
pub(crate) mod layout;
#[cfg(test)]
mod tests;
pub(crate) mod verdict;
pub(crate) mod warnings;
