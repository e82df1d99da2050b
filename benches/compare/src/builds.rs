//! Builds the programs that the loads run. Another build of the crate is this program, built against
//! the crate from another commit, so that both builds run the same loads.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use testkit::{export_commit, revision_of, run};

/// Returns the executable for `build`, which is either a path or a release or commit to build. In
/// the second case, the `companions` are built too. They are packages whose programs a load runs.
pub fn other(build: &str, companions: &[&str]) -> Result<PathBuf> {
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
    build_commit(String::from_utf8(commit.stdout)?.trim(), companions)
}

/// Builds a package of this checkout, and puts its program next to this one.
pub fn here(package: &str) -> Result<()> {
    let here = std::env::current_exe()?;
    let target = here.ancestors().nth(2).context("no target directory")?;
    build_package(package, Path::new(env!("CARGO_MANIFEST_DIR")), target)
}

/// Each commit has its own target directory, so a later run only rebuilds what has changed.
fn build_commit(commit: &str, companions: &[&str]) -> Result<PathBuf> {
    let here = std::env::current_exe()?;
    let builds = here.parent().context("no folder")?.join("other-builds");
    let source = builds.join(format!("source-{commit}"));
    let target = builds.join(format!("target-{commit}"));
    export_commit(commit, &source, &["tests/testkit", "benches/compare"])?;
    // Building the packages together would unify their features, and change what is measured.
    for package in ["compare"].iter().chain(companions) {
        build_package(package, &source, &target)?;
    }
    let profile = if cfg!(debug_assertions) {
        "debug"
    } else {
        "release"
    };
    Ok(target.join(profile).join("compare"))
}

fn build_package(package: &str, source: &Path, target: &Path) -> Result<()> {
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "-p", package, "--manifest-path"]);
    cargo.arg(source.join("Cargo.toml"));
    cargo.arg("--target-dir").arg(target);
    // Use the same profile that this program was built with.
    if !cfg!(debug_assertions) {
        cargo.arg("--release");
    }
    Ok(run(&mut cargo)?)
}
