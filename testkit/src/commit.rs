//! Exports the repository as it was at an earlier commit.

use std::io;
use std::path::Path;
use std::process::Command;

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
    let repository = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let archive = folder.join("archive.tar");
    let mut git = Command::new("git");
    git.args(["archive", "--format=tar", "--output"]);
    run(git.arg(&archive).arg(commit).current_dir(repository))?;
    run(Command::new("tar")
        .arg("-xf")
        .arg(&archive)
        .current_dir(folder))?;
    for member in current_members {
        let member_then = folder.join(member);
        std::fs::remove_dir_all(&member_then)?;
        let member_now = Path::new(repository).join(member).canonicalize()?;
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
