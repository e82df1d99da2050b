//! Sends signals to a job, which is the command and every process that it starts.
//!
//! The command normally gets its own process group. In a terminal, it stays in with_lock's group
//! instead, because that is the group that the shell puts in the foreground. Only the foreground
//! group can read from the terminal and receive Ctrl-C and Ctrl-Z.
//!
//! Signalling a group is not enough in either case. The shared group may include the script that
//! started with_lock, and programs such as timeout(1) move to a new group. We therefore also walk
//! the process tree. On systems where we cannot do that, a job that starts in the background gets
//! its own group even in a terminal.

use std::collections::HashSet;
use std::fs::File;
use std::io::{stderr, stdin, stdout};
use std::thread;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, getpgrp, getpid, kill_process, kill_process_group, test_kill_process,
    test_kill_process_group,
};
use rustix::termios::tcgetpgrp;

use crate::system::tree::{self, Process, State};

/// The watcher's process name. It does not contain "with_lock", so that `pkill with_lock` leaves
/// the watcher alive to clean up.
pub(crate) const WATCHER: &str = "redlease-watcher";
/// The longest that suspending a job waits for parents to stop before their children.
const MAX_WAIT_FOR_PARENTS: Duration = Duration::from_millis(250);

/// The process group that the command starts in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Group {
    /// A new process group for the command.
    Own,
    /// with_lock's group, which is in the foreground of a terminal.
    Foreground,
    /// with_lock's group, which is in the background while stdin, stdout or stderr is a terminal.
    Background,
}

impl Group {
    pub(crate) fn choose() -> Self {
        let streams = [tcgetpgrp(stdin()), tcgetpgrp(stdout()), tcgetpgrp(stderr())];
        if is_in_foreground() {
            Self::Foreground
        } else if streams.iter().any(Result::is_ok) && tree::is_supported() {
            Self::Background
        } else {
            // Either there is no terminal, or we cannot list processes and need a separate group to
            // signal the whole job.
            Self::Own
        }
    }

    /// Returns whether the terminal delivers Ctrl-C and similar signals directly to the command.
    fn gets_terminal_signals(self) -> bool {
        match self {
            Self::Own => false,
            // Do not check the foreground group again. If Ctrl-C kills a script that started
            // with_lock, the shell takes back the terminal before we handle the signal.
            Self::Foreground => true,
            Self::Background => is_in_foreground(),
        }
    }
}

fn is_in_foreground() -> bool {
    File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))
}

/// The processes of a job. Errors from sending a signal are ignored, because they usually mean that
/// the process has already exited.
///
/// A scan reads a file for every process on the host, which can take longer than the watcher waits
/// for a heartbeat. Methods that take `keep_alive` call it before each of those files.
pub(crate) struct Processes {
    command: Pid,
    /// Whether we have been told that the command has exited.
    is_end_noted: bool,
    /// Returns whether the command has exited although we have not been told yet.
    end_probe: Box<dyn Fn() -> bool + Send + Sync>,
    group: Group,
    /// The job consists of the descendants of this process.
    root: Pid,
    /// Descendants of `root` that are not part of the job.
    excluded: Vec<Pid>,
    /// Processes that scans [can skip](Self::skip_strangers).
    strangers: HashSet<Pid>,
}

impl Processes {
    pub(crate) fn new(watcher: Pid, command: Pid, group: Group) -> Self {
        Self {
            command,
            is_end_noted: false,
            end_probe: Box::new(|| false),
            group,
            root: watcher,
            excluded: Vec::new(),
            strangers: HashSet::new(),
        }
    }

    pub(crate) fn command(&self) -> Pid {
        self.command
    }

    pub(crate) fn is_command(&self, pid: Pid) -> bool {
        pid == self.command && !self.has_command_ended()
    }

    pub(crate) fn group(&self) -> Group {
        self.group
    }

    /// Once the command has exited, we must not signal its PID, because the PID may have been
    /// reused.
    fn has_command_ended(&self) -> bool {
        self.is_end_noted || (self.end_probe)()
    }

    /// Sets a way to learn of the command's exit before [`Self::note_end_of_command`] is called. If
    /// another process reaps the command, that call is late by as long as this process was stopped.
    pub(crate) fn set_end_probe(&mut self, probe: impl Fn() -> bool + Send + Sync + 'static) {
        self.end_probe = Box::new(probe);
    }

    pub(crate) fn note_end_of_command(&mut self) {
        self.is_end_noted = true;
    }

    /// Notes that we have reaped a process, which may be the command.
    pub(crate) fn note_exit(&mut self, pid: Pid) {
        self.is_end_noted |= pid == self.command;
    }

    /// Takes over after the watcher has died. The job now consists of this process's descendants,
    /// except for `excluded`.
    pub(crate) fn adopt(&mut self, excluded: Vec<Pid>) {
        self.root = getpid();
        self.excluded = excluded;
    }

    /// Returns the processes that are outside the job now, or `None` if scans already skip them or
    /// we cannot list them.
    pub(crate) fn find_strangers(&self, keep_alive: impl Fn()) -> Option<HashSet<Pid>> {
        if !self.strangers.is_empty() {
            return None;
        }
        // List the processes first, so that one that the job starts in between is not a stranger.
        let everyone: HashSet<Pid> = tree::all_pids()?.collect();
        let job = self.find_with(keep_alive)?;
        Some(&everyone - &job.iter().map(|process| process.pid).collect())
    }

    /// Makes scans skip `strangers`.
    ///
    /// On a host with many processes, a full scan takes longer than the key outlives the lease.
    /// PIDs are reused, so call [`Self::forget_strangers`] soon.
    pub(crate) fn skip_strangers(&mut self, strangers: HashSet<Pid>) {
        self.strangers = strangers;
    }

    pub(crate) fn forget_strangers(&mut self) {
        self.strangers.clear();
    }

    pub(crate) fn any_exists(&self) -> bool {
        match (self.find(), self.group) {
            (Some(found), _) => !found.is_empty(),
            (None, Group::Own) => test_kill_process_group(self.command).is_ok(),
            (None, Group::Foreground | Group::Background) => {
                !self.has_command_ended() && test_kill_process(self.command).is_ok()
            }
        }
    }

    /// Returns whether any process is known to be running, rather than suspended or exited.
    pub(crate) fn any_running(&self) -> bool {
        let found = self.find().unwrap_or_default();
        found.iter().any(Process::is_running)
    }

    /// Returns the PID of one of the job's processes, or `None` if there are none or we cannot list
    /// them.
    pub(crate) fn first(&self, keep_alive: impl Fn()) -> Option<Pid> {
        Some(self.find_with(keep_alive)?.first()?.pid)
    }

    /// Sends `SIGKILL` to the job.
    pub(crate) fn kill(&self) {
        // Suspend all processes first, so that none can fork or react to the death of another while
        // we kill them one by one.
        let (stopped, _) = self.stop_each(Duration::ZERO);
        // Children go first. If a parent's death orphaned a stopped process group, the kernel would
        // resume that group.
        for pid in stopped.into_iter().rev() {
            if self.is_command(pid) {
                // Once the command is dead, no scan leads us to the hidden members of its group.
                self.send_without_search(Signal::KILL);
            }
            let _ = kill_process(pid, Signal::KILL);
        }
        self.send_to(self.find().as_deref(), Signal::KILL);
    }

    /// Sends `SIGCONT` to the job. `found` is the result of a scan that has just finished.
    ///
    /// Children go first, so that their parents do not find them stopped. A parent might also exit,
    /// and the kernel would then send `SIGHUP` to a child's group if that were still stopped.
    pub(crate) fn resume(&self, found: Option<&[Process]>) {
        let Some(found) = found else {
            return self.send_to(None, Signal::CONT);
        };
        let group = self.own_group(found);
        for process in outside(group, found).rev() {
            let _ = kill_process(process.pid, Signal::CONT);
        }
        if let Some(group) = group {
            let _ = kill_process_group(group, Signal::CONT);
        }
    }

    /// Forwards a signal to the job, skipping processes that already receive it from the terminal
    /// or from a nested with_lock.
    pub(crate) fn forward_signal(&self, signal: Signal, keep_alive: impl Fn()) {
        // Only the command gets these two. Their meaning is application-specific, and they would
        // kill any child that has no handler for them.
        if matches!(signal, Signal::USR1 | Signal::USR2) {
            return self.send_to_command(signal);
        }
        // Do not send `SIGWINCH` to daemons that the job started, because it makes Apache and nginx
        // shut down their workers.
        if signal == Signal::WINCH {
            return self.send_without_search(signal);
        }
        let found = self.find_recipients(keep_alive);
        let is_typed = matches!(signal, Signal::INT | Signal::QUIT | Signal::TSTP);
        if is_typed && self.group.gets_terminal_signals() {
            // The terminal has already sent the signal to every process in our group.
            self.send_outside(Some(getpgrp()), &found.unwrap_or_default(), signal);
        } else {
            self.send_to(found.as_deref(), signal);
        }
    }

    /// Sends `SIGTERM` to the job. Returns whether the job was known to be running, and so can act
    /// on it right away.
    ///
    /// Only the command can tell us that, because the watcher suspends it before it starts to scan
    /// for the other processes.
    pub(crate) fn terminate(&self, keep_alive: impl Fn()) -> bool {
        let found = self.find_recipients(keep_alive);
        let is_running = matches!(tree::state(self.command), Some(State::Busy | State::Asleep))
            && !self.has_command_ended();
        self.send_to(found.as_deref(), Signal::TERM);
        is_running
    }

    /// Finds the processes to forward a signal to. That excludes the job of a nested with_lock,
    /// which forwards the signal itself.
    fn find_recipients(&self, keep_alive: impl Fn()) -> Option<Vec<Process>> {
        self.find_except(|pid| tree::is_named(pid, WATCHER), keep_alive)
    }

    /// Suspends the job with `SIGSTOP`. Returns `false` if a process keeps running because it
    /// belongs to another user. `time_to_spare` limits the [wait for
    /// parents](Self::wait_for_parent).
    pub(crate) fn freeze(&self, time_to_spare: Duration) -> bool {
        let (_, is_frozen) = self.stop_each(time_to_spare);
        is_frozen
    }

    /// Sends `SIGSTOP` to every process in the job. Returns their PIDs, with parents before their
    /// children, and whether all of them could be suspended.
    fn stop_each(&self, time_to_spare: Duration) -> (Vec<Pid>, bool) {
        let deadline = Instant::now() + time_to_spare.min(MAX_WAIT_FOR_PARENTS);
        // Scanning `/proc` is slow on a busy machine, so first suspend the processes that we can
        // reach without a scan.
        self.send_without_search(Signal::STOP);
        // A process may fork just before it is suspended, so repeat the scan until it finds no new
        // processes.
        let mut seen = HashSet::new();
        let mut stopped = Vec::new();
        loop {
            let Some(mut found) = self.find() else {
                self.send_to(None, Signal::STOP);
                return (stopped, true);
            };
            found.retain(|process| seen.insert(process.pid));
            if found.is_empty() {
                return (stopped, true);
            }
            let mut is_refused = false;
            for process in found {
                self.wait_for_parent(&process, deadline);
                let sent = kill_process(process.pid, Signal::STOP);
                stopped.push(process.pid);
                is_refused |= sent == Err(Errno::PERM) && process.is_running();
            }
            if is_refused {
                return (stopped, false);
            }
        }
    }

    /// Blocks until the parent of `process` has acted on the stop signal that we have just sent it.
    /// Otherwise a shell with job control could see its child stop, and move on to its next line.
    fn wait_for_parent(&self, process: &Process, deadline: Instant) {
        while process.parent != self.root
            && Instant::now() < deadline
            && tree::state(process.parent) == Some(State::Busy)
        {
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Returns those of `pids` that are still part of the job, with parents before their children.
    pub(crate) fn find_among(&self, pids: &[Pid], keep_alive: impl Fn()) -> Vec<Process> {
        self.scan(pids.iter().copied(), |_| false, keep_alive)
    }

    /// Returns the job's processes, with parents before their children, or `None` if we cannot list
    /// them.
    pub(crate) fn find(&self) -> Option<Vec<Process>> {
        self.find_with(|| {})
    }

    /// Like [`Self::find`], but calls `keep_alive` during the scan.
    pub(crate) fn find_with(&self, keep_alive: impl Fn()) -> Option<Vec<Process>> {
        self.find_except(|_| false, keep_alive)
    }

    /// Like [`Self::find_with`], but leaves out each `skipped` process and its descendants.
    fn find_except(
        &self,
        skipped: impl Fn(Pid) -> bool,
        keep_alive: impl Fn(),
    ) -> Option<Vec<Process>> {
        let candidates = tree::all_pids()?.filter(|pid| !self.strangers.contains(pid));
        let excluded = |pid| self.excluded.contains(&pid) || skipped(pid);
        Some(self.scan(candidates, excluded, keep_alive))
    }

    /// Returns the job's processes among `pids`, and the command until it has ended.
    fn scan(
        &self,
        pids: impl Iterator<Item = Pid>,
        excluded: impl Fn(Pid) -> bool,
        keep_alive: impl Fn(),
    ) -> Vec<Process> {
        let mut candidates = tree::read_all(pids.inspect(|_| keep_alive()));
        // With `hidepid`, `/proc` hides even our own child if it is not dumpable or has file
        // capabilities.
        if !candidates.iter().any(|it| it.pid == self.command) && !self.has_command_ended() {
            candidates.extend(Process::hidden(self.command, self.root));
        }
        // The job itself may have thousands of processes.
        tree::descendants(self.root, candidates, |pid| {
            keep_alive();
            excluded(pid)
        })
    }

    /// Sends a signal to the processes in `found`. If we cannot list processes, `found` is `None`,
    /// and the signal goes to the command or its own group.
    fn send_to(&self, found: Option<&[Process]>, signal: Signal) {
        match (self.group, found) {
            (Group::Own, None) => {
                let _ = kill_process_group(self.command, signal);
            }
            (Group::Foreground | Group::Background, None) => self.send_to_command(signal),
            (_, Some(found)) => {
                let group = self.own_group(found);
                if let Some(group) = group {
                    let _ = kill_process_group(group, signal);
                }
                self.send_outside(group, found, signal);
            }
        }
    }

    /// Returns the command's own process group, if it has one and the group still has members.
    /// Otherwise its ID may have been reused.
    fn own_group(&self, found: &[Process]) -> Option<Pid> {
        let is_member = |process: &Process| process.group == Some(self.command);
        (self.group == Group::Own && found.iter().any(is_member)).then_some(self.command)
    }

    /// Sends a signal to each of `processes` that is not in `group`.
    fn send_outside(&self, group: Option<Pid>, processes: &[Process], signal: Signal) {
        let deadline = Instant::now() + MAX_WAIT_FOR_PARENTS;
        for process in outside(group, processes) {
            if signal == Signal::TSTP {
                self.wait_for_parent(process, deadline);
            }
            let _ = kill_process(process.pid, signal);
        }
    }

    /// Sends a signal to the command, and to its process group if it has its own.
    fn send_without_search(&self, signal: Signal) {
        if !self.has_command_ended() {
            self.send_to(None, signal);
        }
    }

    fn send_to_command(&self, signal: Signal) {
        if !self.has_command_ended() {
            let _ = kill_process(self.command, signal);
        }
    }
}

/// Returns each of `processes` that is not in `group`.
fn outside(group: Option<Pid>, processes: &[Process]) -> impl DoubleEndedIterator<Item = &Process> {
    let is_outside = move |process: &&Process| group.is_none() || process.group != group;
    processes.iter().filter(is_outside)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::process::{Child, Command};

    use super::*;

    fn sleeper() -> Child {
        Command::new("sleep").arg("30").spawn().unwrap()
    }

    fn finds(processes: &Processes, child: &Child) -> bool {
        let found = processes.find().unwrap();
        found.iter().any(|it| it.pid == Pid::from_child(child))
    }

    #[test]
    fn a_scan_skips_strangers_until_they_are_forgotten() {
        let old = sleeper();
        let mut processes = Processes::new(getpid(), Pid::from_child(&old), Group::Foreground);
        processes.skip_strangers(processes.find_strangers(|| {}).unwrap());
        assert!(processes.strangers.contains(&getpid()));
        let new = sleeper();
        assert!(finds(&processes, &old) && finds(&processes, &new));

        // Pretend that the new process has reused a stranger's PID.
        processes.strangers.insert(Pid::from_child(&new));
        assert!(!finds(&processes, &new));
        processes.forget_strangers();
        assert!(finds(&processes, &new));
        for mut child in [old, new] {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }
}
