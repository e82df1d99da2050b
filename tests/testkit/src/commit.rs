//! Exports the repository as it was at an earlier commit.

use std::io;
use std::path::Path;
use std::process::Command;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Returns the commit of the release if `name` is its version. Any other name is assumed to be a
/// Git revision, and is returned unchanged.
///
/// # Errors
///
/// Fails if `.ci/release` cannot be read.
pub fn revision_of(name: &str) -> io::Result<String> {
    let text = std::fs::read_to_string(Path::new(REPOSITORY).join(".ci/release"))?;
    let mut lines = text.lines().filter_map(|line| line.split_once(' '));
    let release = lines.find(|(version, _)| *version == name);
    Ok(release.map_or(name, |(_, commit)| commit).to_owned())
}

/// Replaces `folder` with the files of a commit, except that the `current_members` of the workspace
/// are links to today's versions. The files keep their timestamps, so cargo only builds them once.
///
/// # Errors
///
/// Returns git's error message, for example if a shallow clone does not have the commit.
pub fn export_commit(commit: &str, folder: &Path, current_members: &[&str]) -> io::Result<()> {
    // Extracting over the links from an earlier export would overwrite today's source.
    if folder.exists() {
        std::fs::remove_dir_all(folder)?;
    }
    std::fs::create_dir_all(folder)?;
    let archive = folder.join("archive.tar");
    let mut git = Command::new("git");
    git.args(["archive", "--format=tar", "--output"]);
    run(git.arg(&archive).arg(commit).current_dir(REPOSITORY))?;
    run(Command::new("tar")
        .arg("-xf")
        .arg(&archive)
        .current_dir(folder))?;
    for member in current_members {
        let member_then = folder.join(member);
        std::fs::remove_dir_all(&member_then)?;
        let member_now = Path::new(REPOSITORY).join(member).canonicalize()?;
        std::os::unix::fs::symlink(member_now, member_then)?;
    }
    std::fs::remove_file(archive)
}

/// Runs a program.
///
/// # Errors
///
/// Returns the program's standard error output if it fails.
pub fn run(command: &mut Command) -> io::Result<()> {
    let output = command.output()?;
    match output.status.success() {
        true => Ok(()),
        false => {
            let text = String::from_utf8_lossy(&output.stderr);
            Err(io::Error::other(text.trim().to_owned()))
        }
    }
}
