//! The fixtures work with the server that a system provides, even if it is stricter or has a
//! different name. Each test runs a child process with its own `PATH`.

use std::env;
use std::ffi::OsString;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;
use testkit::{Cluster, Server, cli_program, server_program};

const STAND_INS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stand_ins");

#[test]
fn cluster_nodes_start_on_a_server_that_protects_its_bus_port() {
    let mut path = OsString::from(format!("{STAND_INS}/protected_bus:"));
    path.push(env::var_os("PATH").unwrap());
    let mut child = child_command();
    child.env("REAL_SERVER", find(server_program()));
    assert_succeeds(child.env("PATH", path));
}

#[test]
fn the_fixtures_only_need_valkeys_programs() {
    let folder = only_valkey();
    assert_succeeds(child_command().env("PATH", folder.path()));
}

/// The `PATH` has no package manager, so the script fails if it tries to install anything.
#[test]
fn the_test_script_only_needs_valkeys_programs() {
    let folder = only_valkey();
    symlink(find("dirname"), folder.path().join("dirname")).unwrap();
    let path = format!("{STAND_INS}/cargo:{}", folder.path().display());
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../run.sh"));
    let output = assert_succeeds(script.env("PATH", path));
    assert!(output.starts_with("cargo test "), "{output}");
}

/// Starts cluster nodes in each of the ways that tests do, and uses the command-line client.
#[tokio::test]
#[ignore = "the main function of a child process"]
async fn child() {
    let mut node = Server::with(&["--cluster-enabled", "yes"]);
    node.restart();

    let mut cluster = Cluster::three_masters();
    cluster.reshard(0, 1, 1).await;
    cluster.add("", None);
}

/// Returns a folder that has the installed server and client under Valkey's names.
fn only_valkey() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    symlink(find(server_program()), folder.path().join("valkey-server")).unwrap();
    symlink(find(cli_program()), folder.path().join("valkey-cli")).unwrap();
    folder
}

fn child_command() -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--ignored", "--exact", "child"]);
    command
}

/// Returns the command's standard output.
fn assert_succeeds(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}{stderr}");
    stdout.into_owned()
}

fn find(program: &str) -> PathBuf {
    let path = env::var_os("PATH").unwrap();
    let mut files = env::split_paths(&path).map(|folder| folder.join(program));
    let found = files.find(|file| file.is_file());
    found.unwrap_or_else(|| panic!("{program} should be on the PATH"))
}
