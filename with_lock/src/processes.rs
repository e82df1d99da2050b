//! Sends signals to the processes of a job: the command, and all that it starts.
//!
//! The command has a process group of its own, with one exception: at a terminal, the command stays in
//! the group of with_lock. That is the group which the shell puts into the foreground, at once or by
//! `fg`. Only then may it read from the terminal, and gets what is typed there (Ctrl-C, Ctrl-Z). A group
//! is never enough: the shared one can hold a script that runs with_lock, and programs such as
//! timeout(1) leave theirs. So the processes are also looked for one by one.
//! Where the system cannot list them, a job that begins in the background has its own group after all.

use std::collections::HashSet;
use std::fs::File;
use std::io::{stderr, stdin, stdout};

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, getpgrp, getpid, kill_process, kill_process_group, test_kill_process,
    test_kill_process_group,
};
use rustix::termios::tcgetpgrp;

use crate::tree::{self, Process};

/// The name of the process that is the parent of a job. `pkill with_lock` must not match it.
pub(crate) const WATCHER: &str = "redlease-watcher";

/// The process group that the command begins in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Group {
    /// A new one.
    Own,
    /// The group of with_lock, which is in the foreground of a terminal.
    Foreground,
    /// The group of with_lock, which is in the background of the terminal on one of its standard streams.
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
            // Where the processes cannot be listed, only a group of its own lets us stop the whole job.
            Self::Own
        }
    }

    /// Whether the command gets the signals that are typed at a terminal.
    fn gets_terminal_signals(self) -> bool {
        match self {
            Self::Own => false,
            // Not asked again: if Ctrl-C ends a script around with_lock, the shell takes the terminal
            // back before with_lock has handled the signal.
            Self::Foreground => true,
            Self::Background => is_in_foreground(),
        }
    }
}

fn is_in_foreground() -> bool {
    File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))
}

/// The processes of a job. Errors in sending a signal are ignored: mostly, the process has ended.
pub(crate) struct Processes {
    command: Pid,
    /// The id of a process that has ended may be given to another.
    has_command_ended: bool,
    group: Group,
    /// The job consists of the descendants of this process.
    root: Pid,
    /// Descendants of the root that are no part of the job.
    excluded: Vec<Pid>,
}

impl Processes {
    pub(crate) fn new(watcher: Pid, command: Pid, group: Group) -> Self {
        Self {
            command,
            has_command_ended: false,
            group,
            root: watcher,
            excluded: Vec::new(),
        }
    }

    pub(crate) fn command(&self) -> Pid {
        self.command
    }

    pub(crate) fn is_command(&self, pid: Pid) -> bool {
        pid == self.command && !self.has_command_ended
    }

    pub(crate) fn group(&self) -> Group {
        self.group
    }

    pub(crate) fn note_end_of_command(&mut self) {
        self.has_command_ended = true;
    }

    /// From now on the job is what descends from this process, except for `excluded`.
    pub(crate) fn adopt(&mut self, excluded: Vec<Pid>) {
        self.root = getpid();
        self.excluded = excluded;
    }

    pub(crate) fn any_exists(&self) -> bool {
        match (self.find(), self.group) {
            (Some(found), _) => !found.is_empty(),
            (None, Group::Own) => test_kill_process_group(self.command).is_ok(),
            (None, Group::Foreground | Group::Background) => {
                !self.has_command_ended && test_kill_process(self.command).is_ok()
            }
        }
    }

    /// Whether a process is known to be neither stopped nor ended.
    pub(crate) fn any_running(&self) -> bool {
        let found = self.find().unwrap_or_default();
        found.iter().any(|process| process.is_running)
    }

    /// The first process that is found, if the system tells.
    pub(crate) fn first(&self) -> Option<Pid> {
        Some(self.find()?.first()?.pid)
    }

    /// Asks all processes to end.
    pub(crate) fn terminate(&self) {
        self.forward_signal(Signal::TERM);
        // A stopped process would not act on the signal.
        self.send(Signal::CONT);
    }

    /// Kills all processes.
    pub(crate) fn kill(&self) {
        // Otherwise a process could start another one, or react to the death of its neighbour.
        let (stopped, _) = self.stop_each();
        for pid in stopped {
            let _ = kill_process(pid, Signal::KILL);
        }
        self.send(Signal::KILL);
    }

    /// Sends a signal to all processes.
    pub(crate) fn send(&self, signal: Signal) {
        self.send_to(self.find().as_deref(), signal);
    }

    /// Sends a signal to all processes that do not get it from somebody else.
    pub(crate) fn forward_signal(&self, signal: Signal) {
        // Their meaning is the program's own. They end the processes that give them none.
        if matches!(signal, Signal::USR1 | Signal::USR2) {
            return self.send_to_command(signal);
        }
        // Not to the daemons of the job: Apache and nginx take it as an order to end their workers.
        if signal == Signal::WINCH {
            return self.send_without_search(signal);
        }
        // A nested with_lock passes the signal on to its own job.
        let found = tree::descendants(self.root, |pid| {
            self.excluded.contains(&pid) || tree::is_named(pid, WATCHER)
        });
        let is_typed = matches!(signal, Signal::INT | Signal::QUIT | Signal::TSTP);
        if is_typed && self.group.gets_terminal_signals() {
            // The terminal has sent it to the members of the group.
            send_outside(getpgrp(), &found.unwrap_or_default(), signal);
        } else {
            self.send_to(found.as_deref(), signal);
        }
    }

    /// Stops all processes with `SIGSTOP`. Returns `false` if one goes on running, because it belongs
    /// to another user.
    pub(crate) fn freeze(&self) -> bool {
        let (_, is_frozen) = self.stop_each();
        is_frozen
    }

    /// Returns the processes that got `SIGSTOP`, and whether none goes on running.
    fn stop_each(&self) -> (HashSet<Pid>, bool) {
        // A search takes long on a busy machine, so what can be reached without one comes first.
        self.send_without_search(Signal::STOP);
        // A process can start another one until it has got the signal, but not afterwards.
        let mut seen = HashSet::new();
        loop {
            let Some(mut found) = self.find() else {
                self.send_to(None, Signal::STOP);
                return (seen, true);
            };
            found.retain(|process| seen.insert(process.pid));
            if found.is_empty() {
                return (seen, true);
            }
            let mut is_refused = false;
            for process in found {
                let sent = kill_process(process.pid, Signal::STOP);
                is_refused |= sent == Err(Errno::PERM) && process.is_running;
            }
            if is_refused {
                return (seen, false);
            }
        }
    }

    fn find(&self) -> Option<Vec<Process>> {
        tree::descendants(self.root, |pid| self.excluded.contains(&pid))
    }

    /// `found` is `None` if there is no list of the processes.
    fn send_to(&self, found: Option<&[Process]>, signal: Signal) {
        match (self.group, found) {
            (Group::Own, None) => {
                let _ = kill_process_group(self.command, signal);
            }
            (Group::Own, Some(found)) => {
                // The id of an empty group may be another group's by now.
                let is_member = |process: &Process| process.group == Some(self.command);
                if found.iter().any(is_member) {
                    let _ = kill_process_group(self.command, signal);
                }
                send_outside(self.command, found, signal);
            }
            (Group::Foreground | Group::Background, None) => self.send_to_command(signal),
            (Group::Foreground | Group::Background, Some(found)) => {
                for process in found {
                    let _ = kill_process(process.pid, signal);
                }
            }
        }
    }

    /// Sends a signal to the command, and to its process group if it has its own.
    fn send_without_search(&self, signal: Signal) {
        if !self.has_command_ended {
            self.send_to(None, signal);
        }
    }

    fn send_to_command(&self, signal: Signal) {
        if !self.has_command_ended {
            let _ = kill_process(self.command, signal);
        }
    }
}

/// Sends a signal to those processes that are not in `group`.
fn send_outside(group: Pid, processes: &[Process], signal: Signal) {
    for process in processes {
        if process.group != Some(group) {
            let _ = kill_process(process.pid, signal);
        }
    }
}
