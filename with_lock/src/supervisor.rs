//! What with_lock does while the job runs: passes signals on, and stops the job if it must not go on.

use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use nix::unistd::{getpgrp, getsid};
use redlease::LockGuard;
use rustix::process::{Signal, getpid, kill_process};
use tokio::time::{Interval, MissedTickBehavior, interval, sleep, timeout};

use crate::channel::heartbeat_interval;
use crate::exit::print_diagnostic;
use crate::job::Job;
use crate::processes::Group;
use crate::signals::{STOPPING, Signals};
use crate::watcher::POLL_INTERVAL;

/// Long enough for the runtime to deliver the signals that have arrived.
const SIGNAL_DELIVERY: Duration = Duration::from_millis(1);
/// How long the rest of a job may tidy up after the end of the command, before the user is told.
const LEFTOVER_NOTICE_DELAY: Duration = Duration::from_secs(2);

/// Why a job must not go on.
pub(crate) enum Interruption {
    Lost,
    MaxHold(Duration),
    WatcherDied,
}

pub(crate) struct Supervisor<'a> {
    job: &'a mut Job,
    guard: &'a LockGuard,
    signals: &'a mut Signals,
    heartbeat: Interval,
    /// The job has got a signal that ends processes.
    is_signalled: bool,
    /// Since when the lock is held only for what the command has left.
    leftovers_since: Option<Instant>,
    has_reported_leftover: bool,
}

impl<'a> Supervisor<'a> {
    pub(crate) fn new(
        job: &'a mut Job,
        guard: &'a LockGuard,
        signals: &'a mut Signals,
        ttl: Duration,
    ) -> Self {
        let mut heartbeat = interval(heartbeat_interval(ttl));
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            job,
            guard,
            signals,
            heartbeat,
            is_signalled: false,
            leftovers_since: None,
            has_reported_leftover: false,
        }
    }

    /// Waits until the lock can be released, and returns the status of the command.
    pub(crate) async fn wait(
        &mut self,
        max_hold: Option<Duration>,
    ) -> Result<ExitStatus, Interruption> {
        let lost = self.guard.lost();
        // The library's own limit would end the renewals while the job still tidies up.
        let mut too_long = pin!(async {
            let Some(limit) = max_hold else {
                return std::future::pending().await;
            };
            sleep(limit).await;
            Interruption::MaxHold(limit)
        });
        loop {
            if self.guard.is_lost() {
                return Err(Interruption::Lost);
            }
            if let Some(status) = self.final_status().await {
                return Ok(status);
            }
            if !self.job.has_watcher() {
                return Err(Interruption::WatcherDied);
            }
            tokio::select! {
                biased;
                () = lost.cancelled() => return Err(Interruption::Lost),
                interruption = &mut too_long => return Err(interruption),
                _ = self.heartbeat.tick() => {
                    // A heartbeat makes the watcher resume a job that it has stopped.
                    if !self.guard.is_lost() {
                        self.job.send_heartbeat(self.guard);
                    }
                    self.report_leftover();
                }
                signal = self.signals.next() => {
                    if STOPPING.contains(&signal) {
                        self.suspend().await;
                    } else {
                        self.forward_signal(signal);
                    }
                }
                () = self.job.changed() => {}
            }
        }
    }

    /// The status of the command, if the job no longer needs the lock.
    ///
    /// A command that ends by itself has waited for what it cares about. A shell that gets a signal
    /// ends at once, while the programs that it has started still tidy up.
    async fn final_status(&mut self) -> Option<ExitStatus> {
        let status = self.job.status()?;
        if self.job.has_ended() {
            return Some(status);
        }
        if self.is_signalled || status.signal().is_some() {
            return None;
        }
        // Ctrl-C reaches the command and with_lock together, and the command may have been faster.
        while let Ok(signal) = timeout(SIGNAL_DELIVERY, self.signals.next()).await {
            self.forward_signal(signal);
        }
        (!self.is_signalled).then_some(status)
    }

    /// Says once why with_lock goes on after the end of the command: a process that ignores the
    /// signal can keep the lock for ever.
    fn report_leftover(&mut self) {
        if self.has_reported_leftover || self.job.status().is_none() {
            return;
        }
        let since = self.leftovers_since.get_or_insert_with(Instant::now);
        if since.elapsed() >= LEFTOVER_NOTICE_DELAY
            && let Some(pid) = self.job.processes.first()
        {
            self.has_reported_leftover = true;
            print_diagnostic(format_args!(
                "lock {:?}: the command has exited, but the lock is held until the processes it started have exited too, such as process {pid}",
                self.guard.key()
            ));
        }
    }

    /// Ends the whole job, and returns in which way.
    pub(crate) async fn stop(&mut self, grace: Duration) -> &'static str {
        self.job.processes.terminate();
        if timeout(grace, self.wait_for_all()).await.is_ok() {
            return "stopped";
        }
        while !self.job.has_ended() {
            self.job.processes.kill();
            let _ = timeout(POLL_INTERVAL, self.wait_for_all()).await;
        }
        "killed"
    }

    async fn wait_for_all(&mut self) {
        while !self.job.has_ended() {
            tokio::select! {
                _ = self.heartbeat.tick() => self.job.send_heartbeat(self.guard),
                signal = self.signals.next() => self.forward_signal(signal),
                () = self.job.changed() => {}
            }
        }
    }

    fn forward_signal(&mut self, signal: Signal) {
        if signal == Signal::CONT || STOPPING.contains(&signal) {
            return;
        }
        self.job.processes.forward_signal(signal);
        // These do not ask the job to end. If the command dies of one, its status tells.
        if !matches!(signal, Signal::WINCH | Signal::USR1 | Signal::USR2) {
            self.is_signalled = true;
            // A stopped process would not act on the signal.
            self.job.processes.send(Signal::CONT);
        }
    }

    /// Stops the whole job and then with_lock, and returns when with_lock is continued. A stopped
    /// with_lock does not renew the lock, so it goes on if a part of the job cannot be stopped.
    async fn suspend(&mut self) {
        // The terminal does not stop the group that leads its session: no shell could resume it.
        if self.job.processes.group() == Group::Foreground && getsid(None) == Ok(getpgrp()) {
            return;
        }
        let is_suspended = tokio::select! {
            biased;
            () = self.signals.wait_for(Signal::CONT) => false,
            is_suspended = self.job.suspend() => is_suspended,
        };
        if is_suspended {
            let _ = kill_process(getpid(), Signal::STOP);
        }
        if !self.guard.is_lost() {
            self.job.processes.send(Signal::CONT);
        }
    }
}
