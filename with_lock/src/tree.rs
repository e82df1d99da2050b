//! Finds the descendants of a process. Only Linux tells them, in `/proc`.

use std::fs;

use rustix::process::{Pid, getpid};

/// A process, as it was a moment ago.
#[derive(Clone, Copy)]
pub(crate) struct Process {
    pub(crate) pid: Pid,
    parent: Pid,
    /// Its process group; `None` for one of another namespace.
    pub(crate) group: Option<Pid>,
    /// It is neither stopped nor a zombie.
    pub(crate) is_running: bool,
}

/// Makes this process the parent of the orphans among its descendants, so that [`descendants`] finds them.
pub(crate) fn become_subreaper() {
    // If that fails, orphans are still reached through their process group.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// The descendants of `root`, parents first, without those that are `excluded` and their descendants.
/// `None` if the system does not tell.
pub(crate) fn descendants(root: Pid, excluded: impl Fn(Pid) -> bool) -> Option<Vec<Process>> {
    let mut others = all()?;
    let mut found = Vec::new();
    let mut parents = vec![root];
    while let Some(parent) = parents.pop() {
        for child in others.extract_if(.., |process| process.parent == parent) {
            if !excluded(child.pid) {
                parents.push(child.pid);
                found.push(child);
            }
        }
    }
    Some(found)
}

/// Whether the system tells the descendants of a process.
pub(crate) fn is_supported() -> bool {
    all().is_some()
}

/// Whether the first word of a process's command line is `name`.
pub(crate) fn is_named(pid: Pid, name: &str) -> bool {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.split(|&byte| byte == 0).next() == Some(name.as_bytes())
}

fn all() -> Option<Vec<Process>> {
    // The `/proc` of another namespace has other numbers for the processes.
    let ourselves = fs::read_link("/proc/self").ok()?;
    if !cfg!(target_os = "linux") || ourselves.to_str()? != getpid().to_string() {
        return None;
    }
    let entries = fs::read_dir("/proc").ok()?;
    let processes = entries.filter_map(|entry| Process::read(entry.ok()?.file_name().to_str()?));
    Some(processes.collect())
}

impl Process {
    /// From `/proc/PID/stat`: `PID (NAME) STATE PARENT GROUP …`. The name may hold anything.
    fn read(name: &str) -> Option<Self> {
        let pid = parse_pid(name)?;
        let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        let state = fields.next()?;
        Some(Self {
            pid,
            parent: parse_pid(fields.next()?)?,
            group: parse_pid(fields.next()?),
            is_running: !matches!(state, "T" | "t" | "Z" | "X"),
        })
    }
}

/// Reads a process id; `None` unless it is a positive number.
pub(crate) fn parse_pid(text: &str) -> Option<Pid> {
    let number = text.parse().ok().filter(|&number| number > 0)?;
    Pid::from_raw(number)
}
