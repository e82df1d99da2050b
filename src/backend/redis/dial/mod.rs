//! Opens a connection to a server.
//!
//! The [`connector`] asks its [`endpoint`] where to connect, resolves that with [`lookups`], opens a
//! [`stream`], negotiates the [`protocol`], logs in ([`auth`]), and enables pushes ([`subscribe`]) or sets up
//! [`resp2`]. Sentinels need no endpoint and no pushes, but use the same lookups, streams and check of the
//! [`scheme`].

pub(super) mod auth;
pub(super) mod connector;
pub(crate) mod distinct_servers;
pub(crate) mod endpoint;
mod extra_attempts;
mod grace;
pub(super) mod lookups;
mod protocol;
mod resp2;
pub(super) mod scheme;
pub(crate) mod settings;
pub(super) mod stream;
mod subscribe;
#[cfg(test)]
mod tests;
mod witness;
