//! The load of a shell script that runs `with_lock KEY -- true` in a loop.

use std::process::{Command, Stdio};

use anyhow::{Result, bail, ensure};

use crate::blocking::Cycle;
use crate::contender::Store;

/// The package that provides `with_lock`.
pub const PACKAGE: &str = "redlease-cli";

/// Uses the `with_lock` next to this executable, so that each build runs its own.
pub fn cycle(store: &Store) -> Result<Cycle> {
    let [url] = &store.urls[..] else {
        bail!("the load of with_lock has one server");
    };
    let url = url.clone();
    let program = std::env::current_exe()?.with_file_name("with_lock");
    Ok(Box::new(move |key| {
        let mut command = Command::new(&program);
        command.args(["--url", &url, key, "--", "true"]);
        // The worker's own stdin and stdout carry its instructions and its report.
        let status = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .status()?;
        ensure!(status.success(), "with_lock ended with {status}");
        Ok(())
    }))
}
