//! The watcher: a helper process that keeps the job from outliving the lease if with_lock is killed
//! or suspended.
//!
//! The watcher is with_lock's child and the command's parent. It adopts the job's orphans, so the
//! job consists of exactly its descendants. It runs in its own process group, so that it survives a
//! signal sent to with_lock's group or the command's.
//!
//! * If with_lock dies, the watcher terminates the job before the lease expires.
//! * If with_lock stops sending heartbeats, for example after `SIGSTOP`, the watcher suspends the
//!   job until with_lock resumes it. This is a last resort, because the job can notice:
//!   su(1) stops itself when its child stops, and a shell with job control moves on. While
//!   with_lock is running, the watcher therefore leaves the end of the lease to it.
//! * with_lock kills the watcher when it no longer needs it. If another process does, with_lock
//!   terminates the job, and on Linux the command can receive `SIGTERM` twice.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::pin::pin;
use std::process::Command;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use humantime::format_duration;
use rustix::process::{Pid, Signal, getpid, getppid, kill_process, setsid};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::command_line::duration;
use crate::exit::print_diagnostic;
use crate::supervision::channel::{Channel, Report};
use crate::supervision::heartbeat::{Heartbeat, min_silence};
use crate::supervision::launcher::Launch;
use crate::system::children::Children;
use crate::system::processes::{Group, Processes, WATCHER};
use crate::system::signals::{self, STOPPING, Signals};
use crate::system::tree::{self, State};

/// How often to poll the job's processes when we cannot be notified of a change.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often to check whether with_lock is stopped at the end of a lease. The key outlives the
/// lease by as little as 2 ms.
const STATE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The watcher's command-line arguments.
#[derive(Parser)]
pub(crate) struct Watcher {
    #[arg(value_parser = duration::parse)]
    pub(crate) ttl: Duration,
    #[arg(value_parser = duration::parse)]
    pub(crate) grace: Duration,
    /// How much of the lease is kept for cleaning up.
    #[arg(value_parser = duration::parse)]
    pub(crate) reserve: Duration,
    pub(crate) group: Group,
    pub(crate) own_program: PathBuf,
    #[command(flatten)]
    pub(crate) launch: Launch,
}

impl Watcher {
    /// Returns a `Command` that starts a watcher with these arguments.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(&self.own_program);
        command.arg0(WATCHER);
        command.arg(format_duration(self.ttl).to_string());
        command.arg(format_duration(self.grace).to_string());
        command.arg(format_duration(self.reserve).to_string());
        let group = self.group.to_possible_value();
        command.args(group.as_ref().map(|group| group.get_name()));
        command.arg(&self.own_program);
        self.launch.append_to(&mut command);
        if self.group == Group::Own {
            command.process_group(0);
        }
        command
    }

    /// Starts the command and monitors it. Returns once both with_lock and the job have exited, or
    /// if the lock is lost before the command has started.
    pub(crate) async fn run(&self) -> io::Result<()> {
        // Set the process name. Otherwise ps(1) and top(1) show "exe", because we were started as
        // `/proc/self/exe`.
        #[cfg(target_os = "linux")]
        let _ = std::fs::write("/proc/self/comm", WATCHER);
        let with_lock = getppid();
        let mut signals = Signals::catch_terminating()?;
        signals.catch(&STOPPING)?;
        let children = Children::new()?;
        // with_lock started us with all signals blocked, so that none could kill or suspend us
        // before our handlers were installed.
        signals::unblock_all()?;
        let (mut channel, stdin) = Channel::accept()?;
        let Some(mut heartbeat) = self.permission_to_start(&mut channel).await else {
            return Ok(());
        };
        let processes = self.start(stdin)?;
        channel.send_report(&Report::Started(processes.command()));
        let mut job = WatchedJob {
            children,
            processes,
            has_ended: false,
        };

        let mut silence = pin!(self.until_unresponsive(with_lock, heartbeat));
        let mut is_frozen = false;
        // Every heartbeat sets the timer again, even if we have already suspended the job, because
        // with_lock may have resumed the job after sending it.
        let mut is_timer_set = true;
        loop {
            tokio::select! {
                biased;
                next = channel.next_heartbeat() => {
                    let Some(next) = next else { break };
                    heartbeat = next;
                    silence.set(self.until_unresponsive(with_lock, heartbeat));
                    is_timer_set = true;
                    if is_frozen && !heartbeat.time_to_run(self.ttl).is_zero() {
                        channel.send_report(&Report::Resumable);
                        is_frozen = false;
                    }
                }
                () = &mut silence, if is_timer_set => {
                    job.processes.freeze(heartbeat.time_to_run(self.ttl) / 2);
                    channel.send_report(&Report::Suspended);
                    is_timer_set = false;
                    is_frozen = true;
                }
                report = job.next_report(), if !job.has_ended => channel.send_report(&report),
                signal = signals.next() => forward(signal, with_lock),
            }
        }
        if !job.has_ended {
            // Use at most half of the remaining lease as the grace period, to leave time for
            // `SIGKILL` to take effect.
            let grace = self.grace.min(heartbeat.lease_left() / 2);
            let how = job.end(grace.min(heartbeat.time_to_run(self.ttl))).await;
            print_diagnostic(format_args!(
                "the main process died while the command was running. The command was {how}"
            ));
        }
        Ok(())
    }

    /// Waits for a heartbeat that lets the job run. Returns `None` if the lock is lost or with_lock
    /// exits first.
    async fn permission_to_start(&self, channel: &mut Channel) -> Option<Heartbeat> {
        while let heartbeat @ Heartbeat::Held { .. } = channel.next_heartbeat().await? {
            if !heartbeat.time_to_run(self.ttl).is_zero() {
                return Some(heartbeat);
            }
        }
        None
    }

    /// Completes when the job has to be suspended, unless another heartbeat follows this one.
    ///
    /// At the end of a lease, there is no time to find out from missing heartbeats whether
    /// with_lock is still running, so we ask the kernel.
    async fn until_unresponsive(&self, with_lock: Option<Pid>, heartbeat: Heartbeat) {
        let mut patience = min_silence(self.ttl);
        if self.reserve.is_zero() {
            // The job is about to be killed, and must take no step once the key has expired. Give
            // with_lock half of the safety margin to do so, or to report a renewal.
            patience = patience.min(heartbeat.lease_left() + self.ttl / 200);
        }
        let silent_at = Instant::now() + patience;
        sleep(heartbeat.time_to_freeze(self.ttl)).await;
        while Instant::now() < silent_at && with_lock.and_then(tree::state) != Some(State::Stopped)
        {
            sleep(STATE_POLL_INTERVAL).await;
        }
    }

    fn start(&self, stdin: OwnedFd) -> io::Result<Processes> {
        tree::become_subreaper();
        let mut command = self.launch.launcher(&self.own_program);
        if self.group == Group::Own {
            command.process_group(0);
        }
        let child = command.stdin(stdin).spawn()?;
        if self.group != Group::Own {
            // Now that the command has inherited with_lock's process group, leave that group. We
            // need a whole new session: if the command's parent were in another group of the same
            // session, the kernel would assume that it is a shell that can resume the job after
            // Ctrl-Z. `setsid` only fails for a group leader, which we are not.
            let _ = setsid();
        }
        Ok(Processes::new(
            getpid(),
            Pid::from_child(&child),
            self.group,
        ))
    }
}

/// Forwards a signal to with_lock. A command that signals its parent intends to reach with_lock,
/// not the watcher.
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
    /// Waits for the next event to report: first that the command has exited, and then that the
    /// whole job has. Cancel safe.
    async fn next_report(&mut self) -> Report {
        while let Some((pid, status)) = self.children.next().await {
            if self.processes.is_command(pid) {
                self.processes.note_end_of_command();
                return Report::CommandEnded(status);
            }
        }
        // On systems without subreapers, orphans are not our children, so poll their process group
        // instead.
        while self.processes.any_exists() {
            sleep(POLL_INTERVAL).await;
        }
        self.has_ended = true;
        Report::AllEnded
    }

    /// Terminates the job with `SIGTERM`, followed by `SIGKILL` after `grace`. Returns "terminated"
    /// or "killed", for use in a message.
    async fn end(&mut self, grace: Duration) -> &'static str {
        if !grace.is_zero() {
            // Compute the deadline first, because the time spent scanning for processes also uses
            // up the lease.
            let deadline = Instant::now() + grace;
            self.processes.forward_signal(Signal::TERM, || {});
            // A suspended process cannot handle the signal until it is resumed.
            self.processes.resume(self.processes.find().as_deref());
            if timeout_at(deadline, self.wait_for_all()).await.is_ok() {
                return "terminated";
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
