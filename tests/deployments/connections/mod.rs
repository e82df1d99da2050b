//! Servers, proxies and networks that misbehave on a single connection.

mod closed_connections;
mod handshakes;
mod idle_connections;
mod other_protocols;
mod out_of_sync_replies;
mod resp2;
mod standbys;
