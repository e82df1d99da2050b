//! Copies of the workspace, from which other versions of this program are built: with a fault in the
//! crate, or with the crate as it was at an earlier commit.

use std::error::Error;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use rustix::fs::{FlockOperation, flock};
use testkit::export_commit;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// This program with the crate of another version: the program that is named, or that of the commit.
pub fn program_of(version: &str) -> Result<PathBuf> {
    let program = Path::new(version);
    match program.is_file() {
        true => Ok(program.to_owned()),
        false => Copy::of_commit(version)?.build(version),
    }
}

/// It stays where it is from run to run, and all have one target folder, so that dependencies are
/// built once.
pub struct Copy {
    pub folder: PathBuf,
    pub target: PathBuf,
    /// Keeps other runs away. They would unpack files over the links to this program's own source.
    _lock: File,
}

impl Copy {
    /// The workspace as it is now.
    pub fn of_working_tree() -> Result<Self> {
        let copy = Self::empty("today")?;
        copy_folder(&workspace()?, &copy.folder)?;
        Ok(copy)
    }

    /// The workspace as it was at a commit, with this program as it is now.
    fn of_commit(commit: &str) -> Result<Self> {
        let (copy, workspace) = (Self::empty(commit)?, workspace()?);
        export_commit(commit, &copy.folder)?;
        // The files have the time of the commit, so cargo could take another copy's build for theirs.
        File::open(copy.folder.join("src/lib.rs"))?.set_modified(SystemTime::now())?;
        for member in ["testkit", "torture"] {
            let member_then = copy.folder.join(member);
            std::fs::remove_dir_all(&member_then)?;
            std::os::unix::fs::symlink(workspace.join(member), member_then)?;
        }
        Ok(copy)
    }

    fn empty(name: &str) -> io::Result<Self> {
        let target = workspace()?.join("target/versions");
        std::fs::create_dir_all(&target)?;
        let lock = File::create(target.join("lock"))?;
        flock(&lock, FlockOperation::LockExclusive)?;
        let folder = target.join(format!("source-{name}"));
        let _ = std::fs::remove_dir_all(&folder);
        std::fs::create_dir_all(&folder)?;
        Ok(Self {
            folder,
            target,
            _lock: lock,
        })
    }

    /// Builds this program, and keeps it under a name. Not optimised: that build is incremental, and
    /// takes seconds in place of minutes.
    pub fn build(&self, name: &str) -> Result<PathBuf> {
        let mut arguments = vec!["build", "-p", "torture"];
        if !std::fs::read_to_string(self.folder.join("src/lib.rs"))?.contains("Campaign") {
            arguments.push("--no-default-features");
        }
        self.cargo(&arguments)?;
        let program = self.target.join(name);
        std::fs::copy(self.target.join("debug/torture"), &program)?;
        Ok(program)
    }

    pub fn cargo(&self, arguments: &[&str]) -> Result<()> {
        let status = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()))
            .args(arguments)
            .args(["--quiet", "--target-dir"])
            .arg(&self.target)
            // A fault may leave something unused.
            .env("RUSTFLAGS", "--cap-lints allow")
            .env("CARGO_PROFILE_DEV_DEBUG", "false")
            .current_dir(&self.folder)
            .status()?;
        match status.success() {
            true => Ok(()),
            false => Err("it does not compile".into()),
        }
    }
}

fn workspace() -> io::Result<PathBuf> {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .canonicalize()
}

/// Copies all but what is hidden and what was built.
fn copy_folder(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name();
        if name == "target" || name.to_string_lossy().starts_with('.') {
            continue;
        }
        match entry.file_type()?.is_dir() {
            true => copy_folder(&entry.path(), &to.join(name))?,
            false => {
                std::fs::copy(entry.path(), to.join(name))?;
            }
        }
    }
    Ok(())
}
