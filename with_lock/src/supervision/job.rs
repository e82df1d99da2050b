//! with_lock's handle to the job, which is the command and every process that it starts. The job
//! runs under a [watcher](crate::supervision::watcher).

use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use redlease::LockGuard;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, waitpid};
use tokio::time::{Instant, sleep, timeout};

use crate::supervision::channel::{Channel, Report};
use crate::supervision::heartbeat::Heartbeat;
use crate::supervision::watcher::{POLL_INTERVAL, Watcher};
use crate::system::children::Children;
use crate::system::processes::Processes;
use crate::system::{signals, tree};
use crate::tasks::nested;

/// How long processes get to restore the terminal and suspend themselves after Ctrl-Z, before we
/// send `SIGSTOP`.
const SUSPEND_GRACE: Duration = Duration::from_millis(300);

/// What [`Job::changed`] has seen.
#[derive(PartialEq, Eq)]
pub(crate) enum Change {
    /// The job can be resumed after the watcher has suspended it.
    Resumable,
    Other,
}

pub(crate) struct Job {
    pub(crate) processes: Processes,
    children: Children,
    channel: Channel,
    /// The watcher's PID, or `None` if the watcher has died.
    watcher: Option<Pid>,
    /// Descendants of with_lock that are not part of the job. If a script starts with_lock with
    /// `exec`, we inherit the script's background processes.
    inherited: Vec<Pid>,
    status: Option<ExitStatus>,
    has_ended: bool,
    is_suspended: bool,
}

impl Job {
    pub(crate) async fn start(
        watcher: &Watcher,
        guard: &LockGuard,
        children: Children,
    ) -> io::Result<Self> {
        // Adopt the job's processes if the watcher dies, so that we can still find them.
        tree::become_subreaper();
        let everyone = tree::read_all(tree::all_pids().into_iter().flatten());
        let inherited = tree::descendants(getpid(), everyone, |_| false);
        let (mut channel, socket) = Channel::open()?;

        let mut command = watcher.command();
        command.stdin(socket);
        command.env("REDLEASE_KEY", guard.key());
        command.env("REDLEASE_FENCING_TOKEN", guard.fencing_token().to_string());
        command.env(nested::VARIABLE, nested::held_with(guard));
        let pid = Pid::from_child(&signals::while_blocked(|| command.spawn())?);
        // `command` still holds the watcher's side of the socket. Close it, or we would not notice
        // when the watcher dies.
        drop(command);

        // The watcher only starts the command on a heartbeat that is still valid when it is read,
        // and exits if the lock is lost before that.
        let report = loop {
            let heartbeat = Heartbeat::new(guard, watcher.ttl, Duration::ZERO);
            channel.send_heartbeat(heartbeat);
            let pause = heartbeat.time_to_next(watcher.ttl);
            if let Ok(report) = timeout(pause, channel.next_report()).await {
                break report;
            }
        };
        let Some(Report::Started(command)) = report else {
            return Err(io::Error::other("the watcher process exited unexpectedly"));
        };
        let mut processes = Processes::new(pid, command, watcher.group);
        processes.set_end_probe(channel.end_probe());
        if channel.has_buffered_end() {
            processes.note_end_of_command();
        }
        Ok(Self {
            processes,
            children,
            channel,
            watcher: Some(pid),
            inherited: inherited.iter().map(|process| process.pid).collect(),
            status: None,
            has_ended: false,
            is_suspended: false,
        })
    }

    /// Returns the command's exit status, if it has exited. Processes that it started may still be
    /// running.
    pub(crate) fn status(&self) -> Option<ExitStatus> {
        self.status
    }

    /// Returns whether every process in the job has exited.
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns whether the watcher has suspended the job, and has not let us resume it yet.
    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    pub(crate) fn has_watcher(&self) -> bool {
        self.watcher.is_some()
    }

    pub(crate) fn send_heartbeat(&self, heartbeat: Heartbeat) {
        self.channel.send_heartbeat(heartbeat);
    }

    /// Waits until the command, the whole job or the watcher exits, or until the watcher reports on
    /// a suspension. Cancel safe.
    pub(crate) async fn changed(&mut self) -> Change {
        if !self.has_watcher() {
            while self.processes.any_exists() {
                let reaping = self.children.reap(|pid| self.processes.note_exit(pid));
                let _ = timeout(POLL_INTERVAL, reaping).await;
            }
            self.has_ended = true;
            return Change::Other;
        }
        let report = tokio::select! {
            biased;
            report = self.channel.next_report() => report,
            // We can inherit the command before we learn that the watcher has died.
            never = self.children.reap(|pid| self.processes.note_exit(pid)) => match never {},
        };
        if self.channel.has_buffered_end() {
            self.processes.note_end_of_command();
        }
        match report {
            Some(Report::CommandEnded(status)) => {
                self.processes.note_end_of_command();
                self.status = Some(status);
            }
            Some(Report::AllEnded) => self.has_ended = true,
            Some(Report::Suspended) => self.is_suspended = true,
            Some(Report::Resumable) => {
                self.is_suspended = false;
                return Change::Resumable;
            }
            Some(Report::Started(_)) => {}
            None => {
                self.watcher = None;
                self.processes.adopt(std::mem::take(&mut self.inherited));
            }
        }
        Change::Other
    }

    /// Suspends the job with `SIGTSTP`, followed by `SIGSTOP`. Returns `false` if a process could
    /// not be suspended.
    pub(crate) async fn suspend(&self) -> bool {
        self.processes.forward_signal(Signal::TSTP, || {});
        let deadline = Instant::now() + SUSPEND_GRACE;
        loop {
            sleep(POLL_INTERVAL).await;
            if !self.processes.any_running() || Instant::now() >= deadline {
                return self.processes.freeze(SUSPEND_GRACE);
            }
        }
    }

    /// Kills the watcher. Any remaining processes of the job keep running.
    pub(crate) fn kill_watcher(self) {
        let Some(watcher) = self.watcher else {
            return;
        };
        let _ = kill_process(watcher, Signal::KILL);
        // This returns promptly after `SIGKILL`. It fails harmlessly if the watcher was already
        // reaped.
        let _ = waitpid(Some(watcher), WaitOptions::empty());
    }
}
