//! Another build of the crate to compare this one with. It is this program, built against the crate
//! from another commit, so that both builds run the same loads.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use testkit::{export_commit, revision_of, run};

/// Returns the executable for `build`, which is either a path or a release or commit to build.
pub fn program(build: &str) -> Result<PathBuf> {
    let named = Path::new(build);
    if named.is_file() {
        return Ok(named.canonicalize()?);
    }
    let repository = env!("CARGO_MANIFEST_DIR");
    let revision = format!("{}^{{commit}}", revision_of(build)?);
    let mut resolve = Command::new("git");
    resolve.args(["-C", repository, "rev-parse", "--verify", "--quiet"]);
    let commit = resolve.arg(revision).output()?;
    ensure!(
        commit.status.success(),
        "{build} is not a program, a release or a commit"
    );
    build_commit(String::from_utf8(commit.stdout)?.trim())
}

/// Each commit has its own target directory, so a later run only rebuilds what has changed.
fn build_commit(commit: &str) -> Result<PathBuf> {
    let here = std::env::current_exe()?;
    let builds = here.parent().context("no folder")?.join("other-builds");
    let source = builds.join(format!("source-{commit}"));
    let target = builds.join(format!("target-{commit}"));
    export_commit(commit, &source, &["tests/testkit", "benches/compare"])?;
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "-p", "compare", "--manifest-path"]);
    cargo.arg(source.join("Cargo.toml"));
    cargo.arg("--target-dir").arg(&target);
    // Use the same profile that this program was built with.
    let profile = match cfg!(debug_assertions) {
        true => "debug",
        false => {
            cargo.arg("--release");
            "release"
        }
    };
    run(&mut cargo)?;
    Ok(target.join(profile).join("compare"))
}
