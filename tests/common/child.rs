//! Child processes for tests. A child runs the same test binary, but only one function in it.

use std::process::Command;

/// Returns a command that runs this test binary with only the `child` test of `module`, which comes
/// from [`module_path!`]. That function is marked `#[ignore]` so that it is not counted as a
/// passing test.
///
/// # Panics
///
/// Panics if there is no such ignored test, because the process would run nothing and still exit
/// successfully.
pub fn child_process(module: &str) -> Command {
    let test = match module.split_once("::") {
        Some((_program, module)) => format!("{module}::child"),
        None => "child".to_owned(),
    };
    let this = || Command::new(std::env::current_exe().unwrap());
    let listed = this()
        .args(["--list", "--ignored", "--exact", &test])
        .output();
    let listed = listed
        .expect("failed to start the test binary as a child process")
        .stdout;
    let listed = String::from_utf8_lossy(&listed);
    assert!(
        listed.contains(&format!("{test}: test\n")),
        "the test binary should have an ignored test named {test}, but lists: {listed}"
    );
    let mut child = this();
    child.args(["--ignored", "--exact", &test]);
    child.args(["--nocapture", "--test-threads=1"]);
    child
}
