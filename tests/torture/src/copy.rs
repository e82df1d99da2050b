//! Copies of the workspace, used to build other versions of this program: either with a mutation
//! applied to the crate, or with the crate from an earlier commit.

use std::error::Error;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use rustix::fs::{FlockOperation, flock};
use testkit::{export_commit, revision_of};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Returns the path of this program built against another version of the crate. `version` is either
/// the path of an existing executable, or a release or commit to build.
pub fn program_of(version: &str) -> Result<PathBuf> {
    let program = Path::new(version);
    match program.is_file() {
        true => Ok(program.to_owned()),
        false => Copy::of_commit(&revision_of(version)?)?.build(version),
    }
}

/// A copy of the workspace. Its path is the same in every run, and all copies share a target
/// directory, so dependencies are only built once.
pub struct Copy {
    pub folder: PathBuf,
    pub target: PathBuf,
    /// Excludes other runs, which would unpack files over the symlinks to this program's own
    /// source.
    _lock: File,
}

impl Copy {
    /// Copies the current working tree.
    pub fn of_working_tree() -> Result<Self> {
        let copy = Self::empty("today")?;
        copy_folder(&workspace()?, &copy.folder)?;
        Ok(copy)
    }

    /// Copies the workspace at `commit`, but with the current version of this program.
    fn of_commit(commit: &str) -> Result<Self> {
        let copy = Self::empty(commit)?;
        export_commit(commit, &copy.folder, &["tests/testkit", "tests/torture"])?;
        // The files have the commit's timestamp, so cargo might otherwise reuse another copy's
        // build.
        File::open(copy.folder.join("src/lib.rs"))?.set_modified(SystemTime::now())?;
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

    /// Builds this program and saves the executable as `name`. It uses a debug build, which is
    /// incremental and takes seconds rather than minutes.
    pub fn build(&self, name: &str) -> Result<PathBuf> {
        self.cargo(&["build", "-p", "torture"])?;
        let program = self.target.join(name);
        std::fs::copy(self.target.join("debug/torture"), &program)?;
        Ok(program)
    }

    pub fn cargo(&self, arguments: &[&str]) -> Result<()> {
        let status = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()))
            .args(arguments)
            .args(["--quiet", "--target-dir"])
            .arg(&self.target)
            // Inside the copy, cargo would merge an old `.cargo/config.toml` with today's, and fail
            // if they conflict.
            .arg("--manifest-path")
            .arg(self.folder.join("Cargo.toml"))
            // A mutation may leave unused code behind.
            .env("RUSTFLAGS", "--cap-lints allow")
            .env("CARGO_PROFILE_DEV_DEBUG", "false")
            .status()?;
        match status.success() {
            true => Ok(()),
            false => Err("the copy of the workspace failed to compile".into()),
        }
    }
}

fn workspace() -> io::Result<PathBuf> {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .canonicalize()
}

/// Copies everything except hidden files and build output.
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
