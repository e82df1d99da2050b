//! Diagnoses a script with a broken `#!` line, for which the system only reports "No such file or
//! directory".

use std::env;
use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::exit::{Failure, NOT_FOUND};

/// The maximum length of a `#!` line on Linux, in bytes.
const MAX_FIRST_LINE: u64 = 256;

/// Fails if `program` is a script that cannot be run because of its `#!` line.
pub(crate) fn check(program: &OsStr) -> Result<(), Failure> {
    // `execvp` skips a broken script and tries the next match in `PATH`, so only fail if every
    // match is broken.
    let files = find(program);
    let problems: Option<Vec<String>> = files.iter().map(|file| problem_of(file)).collect();
    match problems.unwrap_or_default().first() {
        Some(problem) => {
            let message = format!("cannot run {program:?}: {problem}");
            Err(Failure::new(NOT_FOUND, message))
        }
        None => Ok(()),
    }
}

fn problem_of(script: &Path) -> Option<String> {
    let mut start = Vec::new();
    let file = File::open(script).ok()?;
    file.take(MAX_FIRST_LINE).read_to_end(&mut start).ok()?;
    let end = start.iter().position(|&byte| byte == b'\n')?;
    let line = start[..end].strip_prefix(b"#!")?;
    let words = line.split(|&byte| byte == b' ' || byte == b'\t');
    let words: Vec<&[u8]> = words.filter(|word| !word.is_empty()).collect();
    let interpreter = Path::new(OsStr::from_bytes(words.first()?));
    // A carriage return after the interpreter's name always breaks the lookup. After an option it
    // may be harmless, so only check the name.
    let name = match words[..] {
        [_, name] if interpreter.ends_with("env") && !name.starts_with(b"-") => name,
        _ => words[0],
    };
    if name.ends_with(b"\r") {
        let problem =
            "the script has Windows (CRLF) line endings. Convert it, for example with dos2unix";
        return Some(problem.to_owned());
    }
    let is_missing = matches!(interpreter.try_exists(), Ok(false));
    is_missing.then(|| format!("its interpreter {interpreter:?} does not exist"))
}

/// Returns every executable file that `program` could refer to, searching `PATH` if it has no
/// slash.
fn find(program: &OsStr) -> Vec<PathBuf> {
    let mut paths = if program.as_bytes().contains(&b'/') {
        vec![PathBuf::from(program)]
    } else {
        let folders = env::var_os("PATH").unwrap_or_default();
        let folders = env::split_paths(&folders);
        folders.map(|folder| folder.join(program)).collect()
    };
    paths.retain(|path| {
        let metadata = path.metadata();
        metadata.is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    });
    paths
}
