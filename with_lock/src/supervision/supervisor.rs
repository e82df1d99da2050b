//! Supervises the running job. The supervisor forwards signals, sends heartbeats to the watcher,
//! and terminates the job when necessary, for example if the lock is lost.

use std::cell::Cell;
use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use nix::unistd::{getpgrp, getsid};
use redlease::{LockGuard, LostReason};
use rustix::process::{Signal, getpid, kill_process};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::exit::print_diagnostic;
use crate::output::name::quoted;
use crate::supervision::heartbeat::{Heartbeat, min_silence};
use crate::supervision::job::{Change, Job};
use crate::supervision::lease::Lease;
use crate::supervision::resumption::Resumption;
use crate::supervision::watcher::POLL_INTERVAL;
use crate::system::processes::Group;
use crate::system::signals::{STOPPING, Signals, is_termination_request};

/// How long to wait for tokio to deliver signals that the process has already received.
const SIGNAL_DELIVERY: Duration = Duration::from_millis(1);
/// How long the job's other processes may keep the lock after the command exits before we print a
/// notice.
const LEFTOVER_NOTICE_DELAY: Duration = Duration::from_secs(2);

/// The reason for terminating a job early.
pub(crate) enum Interruption {
    Lost,
    /// The rest of the lease is just enough for the job to clean up.
    NotRenewed,
    MaxHold(Duration),
    WatcherDied,
}

pub(crate) struct Supervisor<'a> {
    job: &'a mut Job,
    guard: &'a LockGuard,
    signals: &'a mut Signals,
    lease: Lease,
    next_heartbeat: Instant,
    /// The last heartbeat that was sent under the lock.
    last_held: Heartbeat,
    /// How long the job has to clean up, or zero if we are not terminating it.
    grace: Duration,
    /// Whether that time ends with the lease, because it began under the lock.
    ends_with_lease: bool,
    /// When the job could first act on `SIGTERM`. The scans before that do not count against its
    /// time to clean up.
    grace_start: Option<Instant>,
    /// What those scans send if the lock is lost. It gives the job no time beyond that of the last
    /// heartbeat before the scan, so that the job does not keep running if we are stopped.
    sign_of_life: Heartbeat,
    /// Advances with each heartbeat that lets the job run.
    resumption: Option<Resumption>,
    /// Whether we have forwarded a terminating signal to the job.
    is_signalled: bool,
    /// When we first noticed that the command had exited while other processes of the job were
    /// still running.
    leftovers_since: Option<Instant>,
    has_reported_leftover: bool,
}

impl<'a> Supervisor<'a> {
    pub(crate) fn new(
        job: &'a mut Job,
        guard: &'a LockGuard,
        signals: &'a mut Signals,
        lease: Lease,
    ) -> Self {
        Self {
            job,
            guard,
            signals,
            lease,
            next_heartbeat: Instant::now(),
            last_held: Heartbeat::new(guard, lease.ttl, Duration::ZERO),
            grace: Duration::ZERO,
            ends_with_lease: false,
            grace_start: None,
            sign_of_life: Heartbeat::Lost {
                clean_up_until: Duration::ZERO,
            },
            resumption: None,
            is_signalled: false,
            leftovers_since: None,
            has_reported_leftover: false,
        }
    }

    /// Waits until the job no longer needs the lock, and returns the command's exit status. Returns
    /// an error if the job has to be terminated first.
    pub(crate) async fn wait(
        &mut self,
        max_hold: Option<Duration>,
    ) -> Result<ExitStatus, Interruption> {
        let lost = self.guard.lost();
        // Do not use the library's `max_hold`, which would stop renewing the lease while the job is
        // still cleaning up.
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
            let time_to_work = self.lease.time_to_work(self.guard);
            if time_to_work.is_zero() && !self.guard.is_lost() {
                // If we were stopped, the job may have finished in time without our noticing.
                let change = timeout(Duration::ZERO, self.job.changed()).await;
                self.handle_change(change.or(Err(Interruption::NotRenewed))?);
                continue;
            }
            tokio::select! {
                biased;
                () = lost.cancelled() => return Err(Interruption::Lost),
                interruption = &mut too_long => return Err(interruption),
                () = sleep(time_to_work) => {}
                () = sleep_until(self.next_heartbeat) => {
                    self.send_heartbeat();
                    self.prepare_for_loss(self.lease.reserve());
                    self.report_leftover();
                }
                signal = self.signals.next() => {
                    if STOPPING.contains(&signal) {
                        self.suspend().await;
                    } else {
                        self.forward_signal(signal);
                    }
                }
                change = self.job.changed() => self.handle_change(change),
            }
        }
    }

    pub(crate) fn is_signalled(&self) -> bool {
        self.is_signalled
    }

    /// If the lease has little more than `reserve` left, makes sure that we can signal the job
    /// without a slow scan.
    fn prepare_for_loss(&mut self, reserve: Duration) {
        if !self.heartbeat().is_near_end(self.lease.ttl, reserve) {
            self.job.processes.forget_strangers();
        } else if let Some(strangers) = self.job.processes.find_strangers(self.keep_alive()) {
            self.job.processes.skip_strangers(strangers);
        }
    }

    /// Returns the command's exit status if the job no longer needs the lock.
    ///
    /// After a normal exit, we assume that the command has waited for any children that matter.
    /// After a signal, we wait for the whole job, because a shell exits immediately while its
    /// children are still cleaning up.
    async fn final_status(&mut self) -> Option<ExitStatus> {
        let status = self.job.status()?;
        if self.job.has_ended() {
            return Some(status);
        }
        if self.is_signalled || status.signal().is_some() {
            return None;
        }
        // Ctrl-C is sent to both the command and with_lock, and the command may exit before we have
        // handled it. Check for pending signals before we treat this as a normal exit.
        while let Ok(signal) = timeout(SIGNAL_DELIVERY, self.signals.next()).await {
            self.forward_signal(signal);
        }
        // The watcher may have suspended the command's background processes after it had exited.
        // Do not leave them behind in that state.
        if let Ok(change) = timeout(Duration::ZERO, self.job.changed()).await {
            self.handle_change(change);
        }
        (!self.is_signalled && !self.job.is_suspended()).then_some(status)
    }

    /// Prints a one-time notice if leftover processes keep the lock after the command has exited. A
    /// process that ignores the signal could otherwise hold the lock forever with no explanation.
    fn report_leftover(&mut self) {
        if self.has_reported_leftover || self.job.status().is_none() {
            return;
        }
        let since = self.leftovers_since.get_or_insert_with(Instant::now);
        if since.elapsed() >= LEFTOVER_NOTICE_DELAY
            && let Some(pid) = self.job.processes.first(self.keep_alive())
        {
            self.has_reported_leftover = true;
            print_diagnostic(format_args!(
                "lock {}: the command has exited, but the lock is held until the processes that it \
                 started have exited too. One of them is process {pid}",
                quoted(self.guard.key())
            ));
        }
    }

    /// Terminates the job with `SIGTERM`, followed by `SIGKILL` after `grace`, or at the end of
    /// the lease. Returns "terminated" or "killed", for use in a message.
    pub(crate) async fn stop(&mut self, mut grace: Duration) -> &'static str {
        self.ends_with_lease = !self.guard.is_lost();
        if let Some(left) = self.rest_of_lost_lease() {
            grace = grace.min(left).max(self.lease.grace);
        }
        // The key expires in a moment, so there is no time for a `SIGTERM` that the job could not
        // act on anyway.
        let is_urgent = grace.is_zero() && self.has_expired();
        if !is_urgent && self.terminate(grace).await {
            return "terminated";
        }
        while !self.job.has_ended() {
            self.job.processes.kill();
            self.job.processes.forget_strangers();
            let _ = timeout(POLL_INTERVAL, self.wait_for_all()).await;
        }
        "killed"
    }

    /// Sends `SIGTERM` to the job, and returns whether it has exited within `grace`.
    ///
    /// Finding the job takes a scan of `/proc`. If the lease ends during a slow scan, the watcher
    /// may conclude that we have hung, and suspend the job once. We therefore scan again after
    /// `SIGTERM`, to resume the job. `grace` starts at `SIGTERM` if the command is running, and
    /// after the second scan if it is suspended, is hidden in `/proc` or has exited.
    async fn terminate(&mut self, grace: Duration) -> bool {
        // Without a grace period, the scans would send no heartbeats after a loss.
        self.grace = grace;
        let is_running = self.job.processes.terminate(self.keep_alive());
        if is_running {
            self.grace_start = Some(Instant::now());
        }
        // The watcher may be in a full scan of its own, about to suspend the job. After a shorter
        // scan, we would resume the job too early, and the suspension would use up its grace period.
        self.job.processes.forget_strangers();
        // Keep the watcher from starting another suspension if the next scan is briefly delayed.
        self.grant_time();
        // A suspended process cannot handle the signal until it is resumed.
        self.resume();
        self.grace_start.get_or_insert_with(Instant::now);
        let _ = timeout(grace, self.wait_within_lease()).await;
        self.job.has_ended()
    }

    fn has_expired(&self) -> bool {
        self.guard.lost_reason() == Some(LostReason::Expired)
    }

    /// If the lock is lost, returns how much longer its lease would have lasted. After a restart,
    /// `restart_grace` keeps the next holder waiting for at least that long.
    fn rest_of_lost_lease(&self) -> Option<Duration> {
        self.guard.is_lost().then(|| match self.has_expired() {
            true => Duration::ZERO,
            false => self.last_held.lease_left(),
        })
    }

    /// Returns the time left to clean up, if a loss during the clean-up has limited it.
    fn limit_after_loss(&self) -> Option<Duration> {
        self.rest_of_lost_lease().filter(|_| self.ends_with_lease)
    }

    /// Like [`Self::wait_for_all`], but gives up if the job's time to clean up is cut short.
    async fn wait_within_lease(&mut self) {
        let lost = self.guard.lost();
        while !self.job.has_ended() && self.limit_after_loss().is_none() {
            tokio::select! {
                () = lost.cancelled(), if self.ends_with_lease => {}
                () = self.handle_next_event() => {}
            }
        }
        let limit = self.limit_after_loss().unwrap_or_default();
        let _ = timeout(limit, self.wait_for_all()).await;
    }

    async fn wait_for_all(&mut self) {
        while !self.job.has_ended() {
            self.handle_next_event().await;
        }
    }

    /// Handles one event while the job is being terminated. Cancel safe.
    async fn handle_next_event(&mut self) {
        tokio::select! {
            () = sleep_until(self.next_heartbeat) => {
                self.send_heartbeat();
                if !self.guard.is_lost() {
                    self.prepare_for_loss(Duration::ZERO);
                }
            }
            signal = self.signals.next() => self.forward_signal(signal),
            change = self.job.changed() => self.handle_change(change),
        }
    }

    fn handle_change(&mut self, change: Change) {
        if change == Change::Resumable {
            self.resume();
        }
    }

    fn forward_signal(&mut self, signal: Signal) {
        if signal == Signal::CONT || STOPPING.contains(&signal) {
            return;
        }
        self.job.processes.forward_signal(signal, self.keep_alive());
        // If another signal kills the command anyway, `final_status` sees that in the exit status.
        if is_termination_request(signal) {
            self.is_signalled = true;
            // A suspended process cannot handle the signal until it is resumed.
            self.resume();
        }
    }

    /// Suspends the job and then with_lock itself, and returns once with_lock is resumed. The lock
    /// is not renewed while with_lock is suspended, so with_lock keeps running if any process of
    /// the job cannot be suspended.
    async fn suspend(&mut self) {
        // If our group is the session leader's, there is no shell that could resume us. The kernel
        // ignores Ctrl-Z for such a group, so we do the same.
        if self.job.processes.group() == Group::Foreground && getsid(None) == Ok(getpgrp()) {
            return;
        }
        // We send no heartbeats while the job reacts to `SIGTSTP`, so only give it that chance if
        // the watcher would step in before the lease ends.
        let is_suspended =
            if self.heartbeat().time_to_run(self.lease.ttl) < min_silence(self.lease.ttl) {
                self.job.processes.freeze(Duration::ZERO)
            } else {
                tokio::select! {
                    biased;
                    () = self.signals.wait_for(Signal::CONT) => false,
                    is_suspended = self.job.suspend() => is_suspended,
                }
            };
        // Suspending the job blocks this thread for a moment, in which `SIGCONT` may have arrived.
        let continued = self.signals.wait_for(Signal::CONT);
        if timeout(SIGNAL_DELIVERY, continued).await.is_err() && is_suspended {
            let _ = kill_process(getpid(), Signal::STOP);
        }
        self.resume();
    }

    /// Resumes the job, either now or as soon as it is allowed to run.
    fn resume(&mut self) {
        self.resumption = Some(Resumption::Requested);
        self.send_heartbeat();
    }

    fn heartbeat(&self) -> Heartbeat {
        let used = self.grace_start.map(|start| start.elapsed());
        let grace_left = self.grace.saturating_sub(used.unwrap_or_default());
        let limit = self.limit_after_loss().unwrap_or(Duration::MAX);
        Heartbeat::new(self.guard, self.lease.ttl, grace_left.min(limit))
    }

    /// Returns a function for a scan to call, which keeps sending heartbeats.
    ///
    /// It only sends them while the job may run. We cannot act on the end of the lease in the
    /// middle of a scan, so the watcher has to.
    fn keep_alive(&self) -> impl Fn() {
        let due = Cell::new(Instant::now());
        move || {
            if Instant::now() >= due.get() {
                let heartbeat = self.heartbeat();
                if !heartbeat.time_to_run(self.lease.ttl).is_zero() {
                    self.job.send_heartbeat(match heartbeat {
                        Heartbeat::Lost { .. } if self.grace_start.is_none() => self.sign_of_life,
                        _ => heartbeat,
                    });
                    due.set(Instant::now() + heartbeat.time_to_next_in_scan(self.lease.ttl));
                }
            }
        }
    }

    fn may_run(&self) -> bool {
        !self.heartbeat().time_to_run(self.lease.ttl).is_zero()
    }

    /// Sends a heartbeat with all the time that the job may have now, and returns it.
    fn grant_time(&mut self) -> Heartbeat {
        let heartbeat = self.heartbeat();
        if let Heartbeat::Held { .. } = heartbeat {
            self.last_held = heartbeat;
        }
        self.sign_of_life = heartbeat.without_new_time(self.lease.ttl);
        self.job.send_heartbeat(heartbeat);
        heartbeat
    }

    fn send_heartbeat(&mut self) {
        // Scan first, because the job's time to run can end during the scan.
        let resumption = self.resumption.as_ref().filter(|_| self.may_run());
        let scan = resumption.map(|it| it.find(&self.job.processes, self.keep_alive()));
        // Send the heartbeat before `SIGCONT`. Otherwise, if we were stopped in between, the watcher
        // would believe that a running job is still suspended.
        let heartbeat = self.grant_time();
        let mut pause = heartbeat.time_to_next(self.lease.ttl);
        if !heartbeat.time_to_run(self.lease.ttl).is_zero()
            && let Some(found) = scan
            && let Some(resumption) = self.resumption.take()
        {
            self.resumption = {
                let keep_alive = self.keep_alive();
                resumption.advance(&self.job.processes, found.as_deref(), || {
                    keep_alive();
                    self.may_run()
                })
            };
        }
        if let Some(resumption) = &self.resumption {
            pause = pause.min(resumption.pause());
        }
        self.next_heartbeat = Instant::now() + pause;
    }
}
