//! The watcher: a second process, which keeps the job from running on when with_lock cannot.
//!
//! It is the child of with_lock and the parent of the command, and it inherits the orphans of the job.
//! So the job is exactly what descends from it. It is in neither's process group, so that a signal for
//! one of these groups spares it.
//!
//! * If with_lock dies, the watcher ends the job before the lease can end.
//! * If with_lock falls silent, as after `SIGSTOP`, the watcher stops the job until it is back.
//! * When with_lock no longer needs the watcher, it kills it.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use rustix::process::{Pid, Signal, getpid, getppid, kill_process, setsid};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::channel::{Channel, LeaseEnd, Report, heartbeat_interval};
use crate::children::Children;
use crate::exit::print_diagnostic;
use crate::launcher::Launch;
use crate::processes::{Group, Processes, WATCHER};
use crate::signals::{self, STOPPING, Signals};
use crate::{duration, tree};

/// How often to check whether anything is left of a job, where nothing tells.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// with_lock counts as silent when at least this many of its heartbeats are missing.
const MISSED_HEARTBEATS: u32 = 3;

/// The arguments of the watcher.
#[derive(Parser)]
pub(crate) struct Watcher {
    #[arg(value_parser = duration::parse)]
    pub(crate) ttl: Duration,
    #[arg(value_parser = duration::parse)]
    pub(crate) grace: Duration,
    pub(crate) group: Group,
    pub(crate) own_program: PathBuf,
    #[command(flatten)]
    pub(crate) launch: Launch,
}

impl Watcher {
    /// A command that starts a watcher with these arguments.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(&self.own_program);
        command.arg0(WATCHER);
        command.arg(self.ttl.as_secs_f64().to_string());
        command.arg(self.grace.as_secs_f64().to_string());
        let group = self.group.to_possible_value();
        command.args(group.as_ref().map(|group| group.get_name()));
        command.arg(&self.own_program);
        self.launch.append_to(&mut command);
        if self.group == Group::Own {
            command.process_group(0);
        }
        command
    }

    /// Starts the command and watches it. Returns when both with_lock and the job have ended.
    pub(crate) async fn run(&self) -> io::Result<()> {
        // Otherwise ps(1) and top(1) call it "exe", after the path that it was started by.
        #[cfg(target_os = "linux")]
        let _ = std::fs::write("/proc/self/comm", WATCHER);
        let with_lock = getppid();
        let mut signals = Signals::catch_terminating()?;
        signals.catch(&STOPPING)?;
        let children = Children::new()?;
        // with_lock has blocked them, so that none could end or stop this process until now.
        signals::unblock_all()?;
        let (mut channel, stdin) = Channel::accept()?;
        let Some(mut lease_end) = channel.next_lease_end().await else {
            return Ok(());
        };
        let processes = self.start(stdin)?;
        channel.send_report(&Report::Started(processes.command()));
        let mut job = WatchedJob {
            children,
            processes,
            has_ended: false,
        };

        let mut freeze_at = self.time_to_freeze(lease_end);
        let mut is_frozen = false;
        loop {
            tokio::select! {
                biased;
                heartbeat = channel.next_lease_end() => {
                    let Some(end) = heartbeat else { break };
                    lease_end = end;
                    freeze_at = self.time_to_freeze(end);
                    if is_frozen {
                        job.processes.send(Signal::CONT);
                        is_frozen = false;
                    }
                }
                () = sleep_until(freeze_at), if !is_frozen => {
                    job.processes.freeze();
                    is_frozen = true;
                }
                report = job.next_report(), if !job.has_ended => channel.send_report(&report),
                signal = signals.next() => forward(signal, with_lock),
            }
        }
        if !job.has_ended {
            // The other half is for `SIGKILL` to take effect.
            let how = job.end(self.grace.min(lease_end.remaining() / 2)).await;
            print_diagnostic(format_args!(
                "died while the command ran; the command was {how}"
            ));
        }
        Ok(())
    }

    fn start(&self, stdin: OwnedFd) -> io::Result<Processes> {
        tree::become_subreaper();
        let mut command = self.launch.launcher(&self.own_program);
        if self.group == Group::Own {
            command.process_group(0);
        }
        let child = command.stdin(stdin).spawn()?;
        if self.group != Group::Own {
            // The command has inherited the group; now this process can leave. With only a new group,
            // the terminal would take it for a shell that can resume the job after Ctrl-Z. This fails
            // only for the leader of a group, which this process is not.
            let _ = setsid();
        }
        Ok(Processes::new(
            getpid(),
            Pid::from_child(&child),
            self.group,
        ))
    }

    /// When to stop the job, unless another heartbeat comes.
    fn time_to_freeze(&self, lease_end: LeaseEnd) -> Instant {
        let silence = heartbeat_interval(self.ttl) * MISSED_HEARTBEATS;
        Instant::now() + silence.max(lease_end.remaining() / 2)
    }
}

/// A command that signals its parent means with_lock.
fn forward(signal: Signal, with_lock: Option<Pid>) {
    if let Some(parent) = with_lock
        && getppid() == with_lock
        && !STOPPING.contains(&signal)
    {
        let _ = kill_process(parent, signal);
    }
}

struct WatchedJob {
    children: Children,
    processes: Processes,
    has_ended: bool,
}

impl WatchedJob {
    /// Waits for the end of the command, and the next time for the end of the rest. Cancel safe.
    async fn next_report(&mut self) -> Report {
        while let Some((pid, status)) = self.children.next().await {
            if self.processes.is_command(pid) {
                self.processes.note_end_of_command();
                return Report::CommandEnded(status);
            }
        }
        // On systems where orphans get another parent, only their group tells of them.
        while self.processes.any_exists() {
            sleep(POLL_INTERVAL).await;
        }
        self.has_ended = true;
        Report::AllEnded
    }

    /// Ends all processes, and returns in which way.
    async fn end(&mut self, grace: Duration) -> &'static str {
        if !grace.is_zero() {
            // Finding the processes takes time, too, and the lease does not wait.
            let deadline = Instant::now() + grace;
            self.processes.terminate();
            if timeout_at(deadline, self.wait_for_all()).await.is_ok() {
                return "stopped";
            }
        }
        while !self.has_ended {
            self.processes.kill();
            let _ = timeout(POLL_INTERVAL, self.wait_for_all()).await;
        }
        "killed"
    }

    async fn wait_for_all(&mut self) {
        while !self.has_ended {
            self.next_report().await;
        }
    }
}
