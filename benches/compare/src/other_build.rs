//! Another build of the crate to compare this one with. It is the `compare` program from another
//! commit, whose workers must understand the same commands as ours.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use testkit::{export_commit, run};

/// Returns the executable for `build`, which is either a path or a commit. A commit is built if it
/// is not cached yet.
pub fn program(build: &str) -> Result<PathBuf> {
    let named = Path::new(build);
    if named.is_file() {
        return Ok(named.canonicalize()?);
    }
    let repository = env!("CARGO_MANIFEST_DIR");
    let revision = format!("{build}^{{commit}}");
    let mut resolve = Command::new("git");
    resolve.args(["-C", repository, "rev-parse", "--verify", "--quiet"]);
    let commit = resolve.arg(revision).output()?;
    ensure!(
        commit.status.success(),
        "{build} is neither a program nor a commit"
    );
    let commit = String::from_utf8(commit.stdout)?;
    let here = std::env::current_exe()?;
    let folder = here.parent().context("no folder")?.join("other-builds");
    let program = folder.join(commit.trim());
    if !program.is_file() {
        build_commit(commit.trim(), &folder, &program)?;
    }
    Ok(program)
}

fn build_commit(commit: &str, folder: &Path, program: &Path) -> Result<()> {
    let source = folder.join(format!("source-{commit}"));
    let target = folder.join("target");
    export_commit(commit, &source)?;
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--locked", "-p", "compare", "--manifest-path"]);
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
    std::fs::copy(target.join(profile).join("compare"), program)?;
    std::fs::remove_dir_all(source)?;
    Ok(())
}
