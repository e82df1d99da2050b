//! The repository as it was at an earlier commit.

use std::io;
use std::path::Path;
use std::process::Command;

/// Puts the files of a commit into a folder, which is made. They keep their times, so cargo builds them
/// only once.
///
/// # Errors
///
/// What git says, for instance of a commit that a shallow clone lacks.
pub fn export_commit(commit: &str, folder: &Path) -> io::Result<()> {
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
    std::fs::remove_file(archive)
}

/// Runs a program.
///
/// # Errors
///
/// What the program said if it failed.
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
