//! Tests for each kind of deployment: a single address, a quorum, Sentinel and Cluster. They also
//! cover TLS, proxies and ACLs.

#[path = "../common/mod.rs"]
mod common;

/// Chooses the stores on which this program runs the conformance cases.
macro_rules! choose_stores {
    (basic: $basic:tt other: { $($tests:item)? }) => { $($tests)? };
}

#[path = "../conformance/cases/mod.rs"]
mod conformance;

mod acl;
mod announced_addresses;
mod closed_connections;
mod cluster;
mod deployment_urls;
mod handshakes;
mod idle_connections;
mod one_address;
mod out_of_sync_replies;
mod quorum;
mod replicas;
mod restart_grace;
mod sentinel;
mod tls;
