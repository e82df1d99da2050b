//! Avoids the two seconds for which a new cluster master refuses to serve.
//!
//! Redis only applies that delay to a master whose cluster state has not been `ok` yet. Each future
//! master therefore starts as the replica of a fictitious node that owns all slots, and becomes a
//! master in one transaction, so that its state stays `ok` throughout. Valkey considers the
//! fictitious node failed, so there a master waits for the node timeout instead, up to 5 seconds.

use std::ops::RangeInclusive;

use crate::launch::Launch;
use crate::server::Server;

const FULL_COVERAGE: &str = "cluster-require-full-coverage";

/// Returns the launch of a node that [`promote`] will turn into a master.
pub(super) fn future_master(launch: Launch) -> Launch {
    let (node, fictitious) = ("a".repeat(40), "b".repeat(40));
    let nodes = format!(
        "{node} :0@0 myself,slave {fictitious} 0 0 0 connected\n\
         {fictitious} :0@0 master,noaddr - 0 0 0 disconnected 0-16383\n"
    );
    launch.file("nodes.conf", nodes)
}

/// Gives a node a new ID and makes it the master of `slots`. It serves them although the other
/// slots have no master yet, until [`require_full_coverage`] is called.
pub(super) fn promote(node: &Server, slots: RangeInclusive<u16>) {
    let mut steps = redis::pipe();
    steps.cmd("CONFIG").arg(&["SET", FULL_COVERAGE, "no"]);
    steps.cmd("CLUSTER").arg(&["RESET", "HARD"]);
    let slots = Vec::from_iter(slots);
    steps.cmd("CLUSTER").arg("ADDSLOTS").arg(slots);
    let promoted = steps.atomic().exec(&mut node.client());
    promoted.expect("promoting the node to a master should succeed");
}

/// Restores the setting that [`promote`] turned off.
pub(super) fn require_full_coverage(node: &Server) {
    node.command(&["CONFIG", "SET", FULL_COVERAGE, "yes"])
}
