//! Finds the descendants of a process, and their states, by reading `/proc`. This only works on
//! Linux.

use std::fs;
use std::path::PathBuf;

use nix::unistd;
use rustix::process::{Pid, getpid};

/// A snapshot of a process's state.
#[derive(Clone, Copy)]
pub(crate) struct Process {
    pub(crate) pid: Pid,
    pub(crate) parent: Pid,
    /// The process group, or `None` if the group belongs to another PID namespace.
    pub(crate) group: Option<Pid>,
    state: State,
    /// The CPU time that the process has used, in clock ticks of usually 10 ms.
    pub(crate) cpu_ticks: u64,
}

/// What a process is doing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    /// Running, or waiting for a CPU or a disk.
    Busy,
    /// Waiting for an event.
    Asleep,
    /// Suspended by a signal.
    Stopped,
    /// Held by a debugger, or a zombie.
    Inactive,
    /// Hidden from us in `/proc`.
    Unknown,
}

/// Makes this process adopt its orphaned descendants, so that [`descendants`] still finds them.
pub(crate) fn become_subreaper() {
    // If this fails, we can still signal orphans through their process group.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// Returns the PIDs of all processes, or `None` if processes cannot be listed on this system.
pub(crate) fn all_pids() -> Option<impl Iterator<Item = Pid>> {
    if !is_supported() {
        return None;
    }
    let entries = fs::read_dir("/proc").ok()?;
    Some(entries.filter_map(|entry| parse_pid(entry.ok()?.file_name().to_str()?)))
}

/// Returns those of `pids` that `/proc` shows. This reads a file for each of them.
pub(crate) fn read_all(pids: impl Iterator<Item = Pid>) -> Vec<Process> {
    pids.filter_map(Process::read).collect()
}

/// Returns the descendants of `root` among `candidates`, with parents before their children, and
/// skips the subtree of any `excluded` process.
pub(crate) fn descendants(
    root: Pid,
    mut candidates: Vec<Process>,
    excluded: impl Fn(Pid) -> bool,
) -> Vec<Process> {
    let mut found = Vec::new();
    let mut parents = vec![root];
    while let Some(parent) = parents.pop() {
        for child in candidates.extract_if(.., |process| process.parent == parent) {
            if !excluded(child.pid) {
                parents.push(child.pid);
                found.push(child);
            }
        }
    }
    found
}

/// Returns whether processes can be listed on this system.
pub(crate) fn is_supported() -> bool {
    // If `/proc` was mounted for another PID namespace, its PIDs do not match ours and we cannot
    // use it.
    let is_us = |link: PathBuf| link.as_os_str() == &*getpid().to_string();
    cfg!(target_os = "linux") && fs::read_link("/proc/self").is_ok_and(is_us)
}

/// Returns the current state of a process, or `None` if it does not exist or we cannot tell.
pub(crate) fn state(pid: Pid) -> Option<State> {
    if !is_supported() {
        return None;
    }
    Some(Process::read(pid)?.state)
}

/// Returns whether the process's `argv[0]` is `name`.
pub(crate) fn is_named(pid: Pid, name: &str) -> bool {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.split(|&byte| byte == 0).next() == Some(name.as_bytes())
}

impl Process {
    /// Describes a child of `parent` without reading `/proc`. Returns `None` if the process does
    /// not exist.
    pub(crate) fn hidden(pid: Pid, parent: Pid) -> Option<Self> {
        // rustix cannot represent the group 0, which stands for one in another PID namespace.
        let group = unistd::getpgid(Some(unistd::Pid::from_raw(pid.as_raw_pid()))).ok()?;
        Some(Self {
            pid,
            parent,
            group: Pid::from_raw(group.as_raw()),
            state: State::Unknown,
            cpu_ticks: 0,
        })
    }

    /// Returns `false` if the process is suspended, hidden or a zombie.
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.state, State::Busy | State::Asleep)
    }

    /// Parses `/proc/PID/stat`, which has the format `PID (NAME) STATE PARENT GROUP …`. `NAME` can
    /// contain spaces and parentheses. The 14th and 15th fields are the user and the system time.
    fn read(pid: Pid) -> Option<Self> {
        let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        let state = match fields.next()? {
            "R" | "D" => State::Busy,
            "T" => State::Stopped,
            "t" | "Z" | "X" => State::Inactive,
            _ => State::Asleep,
        };
        Some(Self {
            pid,
            parent: parse_pid(fields.next()?)?,
            group: parse_pid(fields.next()?),
            state,
            cpu_ticks: fields.skip(8).take(2).flat_map(str::parse::<u64>).sum(),
        })
    }
}

/// Parses a PID. Returns `None` unless `text` is a positive number.
pub(crate) fn parse_pid(text: &str) -> Option<Pid> {
    let number = text.parse().ok().filter(|&number| number > 0)?;
    Pid::from_raw(number)
}
