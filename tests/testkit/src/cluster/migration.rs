//! Migrates slots from one master to another.

use std::fs::File;
use std::process::{Command, Stdio};

use crate::cluster::Cluster;
use crate::cluster::view::view;
use crate::programs::cli_program;
use crate::server::Server;
use crate::wait::{eventually, eventually_blocking};

/// The number of keys that one command moves.
const BATCH: &str = "100";

/// The step-by-step migration of one slot between masters. A test can stop after any step.
#[derive(Debug)]
pub struct Move<'a> {
    cluster: &'a Cluster,
    slot: u16,
    /// The index of the source master.
    pub from: usize,
    /// The index of the target master.
    pub to: usize,
}

impl Cluster {
    /// Prepares to move a slot to another master, without starting the migration.
    ///
    /// This first waits for that master to learn the outcome of earlier moves. Otherwise, it could
    /// claim the slot with too low an epoch. A late message from the old master would then make it
    /// give the slot back and delete its keys, and the two would redirect to each other forever.
    pub fn move_slot(&self, slot: u16, to: usize) -> Move<'_> {
        let from = self.master_of_slot(slot);
        let owner_according_to = |node: usize| {
            let mut lines = view(&self.nodes[node]).into_iter();
            let owner = lines.find(|line| line.has(slot));
            owner.map(|line| (line.id, line.epoch))
        };
        eventually_blocking("both masters agree on the slot's owner and epoch", || {
            owner_according_to(to) == owner_according_to(from)
        });
        Move {
            cluster: self,
            slot,
            from,
            to,
        }
    }

    /// Moves `slots` slots from one master to another with redis-cli, as an operator would.
    pub async fn reshard(&self, from: usize, to: usize, slots: u16) {
        let (from, to) = (&self.ids[from], &self.ids[to]);
        let slots = slots.to_string();
        let words = [
            "--cluster-from",
            from,
            "--cluster-to",
            to,
            "--cluster-slots",
            &slots,
        ];
        self.redis_cli("reshard", &[&words[..], &["--cluster-yes"]].concat())
            .await;
    }

    /// Rebalances the slots across all masters with redis-cli, as an operator would. `arguments`
    /// can set each master's share (`--cluster-weight`).
    pub async fn rebalance(&self, arguments: &[&str]) {
        self.redis_cli("rebalance", arguments).await;
    }

    /// Runs `redis-cli --cluster` to completion, and panics with its output if it fails.
    async fn redis_cli(&self, job: &str, arguments: &[&str]) {
        let node = self.nodes.iter().find(|node| node.is_running());
        let node = node.expect("at least one node should be running");
        let output = node.folder().join("redis-cli.out");
        let file = File::create(&output).expect("creating redis-cli's output file should succeed");
        let mut child = Command::new(cli_program())
            .args([
                "--cluster",
                job,
                &format!("127.0.0.1:{}", node.announced_port()),
            ])
            .args(arguments)
            .args(tls_arguments(node))
            .current_dir(node.folder())
            .stdin(Stdio::null())
            .stderr(
                file.try_clone()
                    .expect("cloning the output file's handle should succeed"),
            )
            .stdout(file)
            .spawn()
            .expect("redis-cli or valkey-cli should be on the PATH");
        let mut status = None;
        eventually("redis-cli exits", || {
            status = child
                .try_wait()
                .expect("waiting for the child process should succeed");
            status.is_some()
        })
        .await;
        let output_text = std::fs::read_to_string(output).unwrap_or_default();
        assert!(
            status.is_some_and(|s| s.success()),
            "redis-cli {job} failed: {output_text}"
        );
    }
}

impl Move<'_> {
    /// Makes the new master accept requests for the slot that are preceded by `ASKING`.
    pub fn import(&self) {
        self.set(self.to, &["IMPORTING", &self.cluster.ids[self.from]]);
    }

    /// Makes the old master redirect requests for keys that it does not have to the new master
    /// (`ASK`).
    pub fn migrate(&self) {
        self.set(self.from, &["MIGRATING", &self.cluster.ids[self.to]]);
    }

    /// Moves the given keys.
    pub fn migrate_keys(&self, keys: &[&str]) {
        let (from, to) = (&self.cluster.nodes[self.from], &self.cluster.nodes[self.to]);
        let port = to.announced_port().to_string();
        let words = ["MIGRATE", "127.0.0.1", &port, "", "0", "5000", "KEYS"];
        from.command(&[&words[..], keys].concat())
    }

    /// Moves all keys in the slot.
    pub fn move_keys(&self) {
        let from = &self.cluster.nodes[self.from];
        let slot = self.slot.to_string();
        loop {
            let keys: Vec<String> = from.command(&["CLUSTER", "GETKEYSINSLOT", &slot, BATCH]);
            if keys.is_empty() {
                return;
            }
            self.migrate_keys(&keys.iter().map(String::as_str).collect::<Vec<_>>());
        }
    }

    /// Assigns the slot to the new master. Both masters know immediately, and the other nodes find
    /// out later.
    pub fn assign(&self) {
        let owner = &self.cluster.ids[self.to];
        self.set(self.to, &["NODE", owner]);
        self.set(self.from, &["NODE", owner]);
    }

    /// Runs all steps.
    pub fn run(&self) {
        self.import();
        self.migrate();
        self.move_keys();
        self.assign();
    }

    /// Aborts a migration in progress, so that the old master keeps the slot. Keys that have
    /// already been moved stay on the new master.
    pub fn abort(&self) {
        self.set(self.from, &["STABLE"]);
        self.set(self.to, &["STABLE"]);
    }

    fn set(&self, node: usize, words: &[&str]) {
        let slot = self.slot.to_string();
        let set = ["CLUSTER", "SETSLOT", &slot];
        self.cluster.nodes[node].command(&[&set[..], words].concat())
    }
}

/// Returns the redis-cli arguments for a cluster whose nodes connect to each other over TLS. They
/// use the node's own certificate.
fn tls_arguments(node: &Server) -> Vec<String> {
    if node.announced_port() == node.port {
        return Vec::new();
    }
    let file = |name: &str| -> String {
        let (_, file): (String, String) = node.command(&["CONFIG", "GET", name]);
        file
    };
    let files = [
        ("--cacert", "tls-ca-cert-file"),
        ("--cert", "tls-cert-file"),
        ("--key", "tls-key-file"),
    ];
    let files = files.map(|(argument, name)| [argument.to_owned(), file(name)]);
    let tls = std::iter::once("--tls".to_owned());
    tls.chain(files.into_iter().flatten()).collect()
}
