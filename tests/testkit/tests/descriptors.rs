//! Starting a server raises a low limit of open files.

use std::fs::File;
use std::iter::from_fn;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use testkit::Server;

/// The default soft limit on macOS.
const LOW: usize = 256;

fn lower_soft_limit() {
    let limit = Rlimit {
        current: Some(LOW as u64),
        ..getrlimit(Resource::Nofile)
    };
    setrlimit(Resource::Nofile, limit).unwrap();
}

fn free_descriptors() -> usize {
    let files: Vec<_> = from_fn(|| File::open("/dev/null").ok()).collect();
    files.len()
}

// This is the only test in this binary, because it changes a limit of the whole process.
#[test]
fn only_the_first_server_raises_the_soft_limit() {
    lower_soft_limit();
    let _first = Server::start();
    let free = free_descriptors();
    assert!(free > 1_000, "only {free} more files could be opened");

    lower_soft_limit();
    let _second = Server::start();
    assert!(
        free_descriptors() < LOW,
        "a limit that a test has lowered must stay in force"
    );
}
