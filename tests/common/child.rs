//! Processes of a test's own: this program again, running one function of it.

use std::process::Command;

/// This program again, running only the test `child` of the module that [`module_path!`] names. That
/// function is marked `#[ignore]`, so that it does not count as a test that has passed.
///
/// # Panics
///
/// If there is no such ignored test: the process would run nothing, and end well.
pub fn child_process(module: &str) -> Command {
    let test = match module.split_once("::") {
        Some((_program, module)) => format!("{module}::child"),
        None => "child".to_owned(),
    };
    let this = || Command::new(std::env::current_exe().expect("the path of this program"));
    let listed = this()
        .args(["--list", "--ignored", "--exact", &test])
        .output();
    let listed = listed.expect("this program runs").stdout;
    let listed = String::from_utf8_lossy(&listed);
    assert!(
        listed.contains(&format!("{test}: test\n")),
        "no {test}: {listed}"
    );
    let mut child = this();
    child.args(["--ignored", "--exact", &test]);
    child.args(["--nocapture", "--test-threads=1"]);
    child
}
