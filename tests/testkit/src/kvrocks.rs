//! Runs Kvrocks instead of redis-server if `REDLEASE_TEST_SERVER` is `kvrocks`.
//!
//! Kvrocks has different options from Redis and has no users, so only tests that need neither can
//! run on it. Sentinels still run redis-server.

use std::env;
use std::ops::RangeInclusive;
use std::process::Command;

use crate::server::Server;

/// Returns whether the tests run on Kvrocks.
pub(crate) fn is_selected() -> bool {
    env::var_os("REDLEASE_TEST_SERVER").is_some_and(|name| name == "kvrocks")
}

/// Returns the command that starts a server with its data in the current directory.
pub(crate) fn command() -> Command {
    let mut command = Command::new("kvrocks");
    command.args(["--dir", ".", "--workers", "2"]);
    command
}

/// Forms a cluster of masters with these slots, and returns their IDs. Kvrocks nodes do not gossip,
/// so each is given the whole topology.
pub(crate) fn form_cluster(
    nodes: &[Server],
    slots: impl Iterator<Item = RangeInclusive<u16>>,
) -> Vec<String> {
    let ids: Vec<_> = nodes.iter().map(|it| format!("{:040}", it.port)).collect();
    let mut topology = String::new();
    for ((node, id), slots) in nodes.iter().zip(&ids).zip(slots) {
        let (port, first, last) = (node.port, slots.start(), slots.end());
        topology += &format!("{id} 127.0.0.1 {port} master - {first}-{last}\n");
    }
    for (node, id) in nodes.iter().zip(&ids) {
        node.command::<()>(&["CLUSTERX", "SETNODEID", id]);
        node.command::<()>(&["CLUSTERX", "SETNODES", &topology, "1"]);
    }
    ids
}
