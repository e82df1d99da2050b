//! Exports the repository as it was at an earlier commit.

use std::io;
use std::path::Path;
use std::process::Command;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Returns the commit of the release with this version. Any other name is assumed to be a Git
/// revision, and is returned unchanged.
///
/// # Errors
///
/// Fails if the list of releases cannot be read.
pub fn revision_of(name: &str) -> io::Result<String> {
    let list = std::fs::read_to_string(Path::new(REPOSITORY).join(".ci/releases"))?;
    let mut releases = list.lines().filter_map(|line| line.split_once(' '));
    let release = releases.find(|(version, _)| *version == name);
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
        if let Some(name) = member.strip_prefix("tests/")
            && folder.join(name).exists()
        {
            move_into_tests(folder, name)?;
        }
        std::fs::remove_dir_all(&member_then)?;
        let member_now = Path::new(REPOSITORY).join(member).canonicalize()?;
        std::os::unix::fs::symlink(member_now, member_then)?;
    }
    std::fs::remove_file(archive)
}

/// Moves a package to where today's manifests expect it. Up to release 0.3.5, the packages for
/// testing were at the top of the workspace. A second link at the old path would not work, because
/// cargo would see two packages with the same name.
fn move_into_tests(workspace: &Path, name: &str) -> io::Result<()> {
    std::fs::rename(workspace.join(name), workspace.join("tests").join(name))?;
    update_manifests(workspace, name)
}

/// Makes the manifests below `folder` refer to `tests/NAME` instead of `NAME`. It does not follow
/// links, which lead to today's source.
fn update_manifests(folder: &Path, name: &str) -> io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            update_manifests(&entry.path(), name)?;
        } else if entry.file_name() == "Cargo.toml" {
            let manifest = std::fs::read_to_string(entry.path())?
                .replace(&format!("\"{name}"), &format!("\"tests/{name}"))
                .replace(&format!("../{name}"), &format!("../tests/{name}"));
            std::fs::write(entry.path(), manifest)?;
        }
    }
    Ok(())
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
