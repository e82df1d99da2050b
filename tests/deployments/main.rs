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
mod active_replicas;
mod addresses;
mod cluster;
mod connections;
mod crowds;
mod kubernetes;
mod one_address;
mod quorum;
mod replicas;
mod restart_grace;
mod sentinel;
mod settings;
mod slow_replies;
mod tls;
mod unsuitable;
mod without_info;
