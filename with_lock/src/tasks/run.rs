//! Holds a lock while a command runs.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use redlease::{Builder, Error, Lock, LockGuard, Locker};
use rustix::process::Signal;
use tokio::time::{Instant, sleep, timeout};

use crate::command_line::arguments::Run;
use crate::command_line::redirection;
use crate::connecting::redis_options::Client;
use crate::exit::{
    Failure, INTERNAL, LOST, NOT_ACQUIRED, NOT_FOUND, USAGE, join_sentences, print_diagnostic,
    with_causes,
};
use crate::output::report;
use crate::supervision::job::Job;
use crate::supervision::launcher::{self, Launch};
use crate::supervision::lease::Lease;
use crate::supervision::shebang;
use crate::supervision::supervisor::{Interruption, Supervisor};
use crate::supervision::watcher::Watcher;
use crate::system::children::Children;
use crate::system::processes::Group;
use crate::system::signals::{self, STOPPING, Signals};
use crate::tasks::cover::Cover;
use crate::tasks::release::Release;
use crate::tasks::{nested, queries};

/// The timeout for looking up the holders after we failed to acquire the lock.
const HOLDERS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the lock before looking up its holders, unless `--verbose` is set. The
/// delay saves a request when the lock is free.
const LONG_WAIT: Duration = Duration::from_secs(1);

/// The hint to show if the key holds a different kind of lock, or application data.
const KIND_HINT: &str = "choose another key, or use the same kind of lock in every run (if some runs \
                         use --shared, the others need --exclusive)";

/// How the with_lock process should exit.
pub(crate) enum Exit {
    /// Exit with this status.
    Code(u8),
    /// Exit as if killed by this signal, which either killed the command or interrupted the wait
    /// for the lock.
    Signal(i32),
}

impl From<ExitStatus> for Exit {
    fn from(status: ExitStatus) -> Self {
        let code = status.code().and_then(|code| u8::try_from(code).ok());
        match (code, status.signal()) {
            (Some(code), _) => Self::Code(code),
            (None, Some(signal)) => Self::Signal(signal),
            (None, None) => Self::Code(INTERNAL),
        }
    }
}

/// How the job ended.
enum Ending {
    Exited(ExitStatus),
    /// We ended it, and it was either "terminated" or "killed".
    Stopped(Interruption, &'static str),
}

impl Ending {
    /// Returns whether we ended the job because its lease was lost or was running out.
    fn is_about_lease(&self) -> bool {
        matches!(
            self,
            Self::Stopped(Interruption::Lost | Interruption::NotRenewed, _)
        )
    }
}

impl Run {
    pub(crate) async fn run(&self) -> Result<Exit, Failure> {
        // Do this before installing signal handlers. It reads files, which can block, and Ctrl-C
        // should still work if it does.
        let client = self.redis.client_from(self.builder())?;
        let cannot_catch =
            |error| Failure::new(INTERNAL, format!("cannot install signal handlers: {error}"));
        let mut signals = Signals::catch_terminating().map_err(cannot_catch)?;
        let mut children = Children::new().map_err(cannot_catch)?;
        // Our parent may have blocked signals. We would then miss `SIGCHLD` and the signals that we
        // should forward.
        signals::unblock_all().map_err(cannot_catch)?;
        redirection::check(&self.words())?;
        let guard = tokio::select! {
            guard = self.acquire(&client) => guard?,
            signal = signals.next() => return Ok(Exit::Signal(signal.as_raw())),
            never = children.reap(|_| {}) => match never {},
        };
        let Some(guard) = guard else {
            return Ok(Exit::Code(self.not_acquired()));
        };
        let hold_end = Instant::now() + self.hold_at_least.unwrap_or_default();
        let cover = Cover::new(self, &client);
        // A lock that was granted to a waiter starts with a lease of at most 3 s.
        let lease = self.lease();
        if !lease.grace.is_zero()
            && lease.time_to_work(&guard) < lease.ttl / 2
            && let Err(error) = guard.renew().await
            && !guard.is_lost()
        {
            return Err(client.explain(error));
        }
        match self.start(&guard, &mut signals, children).await {
            Ok(job) => Ok(self
                .supervise(&client, job, guard, cover, hold_end, &mut signals)
                .await),
            Err(error) => {
                if let Err(lost) = guard.ensure_held() {
                    let cause = with_causes(&lost.into());
                    let message = join_sentences(&cause, "the command was not started");
                    return Err(Failure::new(LOST, message));
                }
                let release = Release::attempt(self.lock(&client.locker), guard, hold_end).await;
                let failure = Failure::to_start(&self.words()[0], &error);
                print_diagnostic(failure.message);
                self.finish_release(release, cover, Some(&mut signals))
                    .await;
                Ok(Exit::Code(failure.status))
            }
        }
    }

    fn not_acquired(&self) -> u8 {
        self.conflict_exit_code.unwrap_or(NOT_ACQUIRED)
    }

    /// Returns the `restart_grace` that an option or a URL sets.
    pub(super) fn restart_grace(&self) -> Option<Duration> {
        self.restart_grace.or_else(|| self.redis.restart_grace())
    }

    pub(super) fn lease(&self) -> Lease {
        Lease::new(self.ttl, self.grace, self.restart_grace())
    }

    fn builder(&self) -> Builder {
        // The builder checks that its default TTL does not exceed the grace period.
        let mut builder = Locker::builder().ttl(self.ttl);
        if let Some(count) = self.replicas {
            builder = builder.wait_for_replicas(count);
        }
        if let Some(grace) = self.restart_grace {
            builder = builder.restart_grace(grace);
        }
        if self.allow_eviction {
            builder = builder.allow_eviction(true);
        }
        builder
    }

    /// Returns the lock without `--hold-at-least`, because that depends on how the job ends.
    pub(super) fn lock(&self, locker: &Locker) -> Lock {
        let key = &*self.key;
        let lock = match self.permits {
            Some(limit) => locker.permit(key, limit),
            None if self.shared => locker.reader(key),
            None if self.exclusive => locker.writer(key),
            None => locker.mutex(key),
        };
        let lock = lock.ttl(self.lease().length()).renew_every(self.ttl / 3);
        match &self.owner {
            Some(label) => lock.owner(label),
            None => lock,
        }
    }

    async fn acquire(&self, client: &Client) -> Result<Option<LockGuard>, Failure> {
        let start = Instant::now();
        let lock = &self.lock(&client.locker);
        self.log_verbose(|| format!("lock {:?}: acquiring the lock", self.key));
        // If an enclosing with_lock holds this lock, waiting for it would deadlock. Still try once,
        // because a reader can share the lock with an outer reader unless a writer is queued.
        let outer_holders = nested::outer_holders(lock, &self.key, self.wait).await;
        let is_nested = outer_holders > 0 && outer_holders >= self.permits.unwrap_or(1);
        let acquiring = async {
            match self.wait {
                // Treat `--wait 0` like `--no-wait`, so that Redis gets the normal timeout to
                // reply.
                Some(Duration::ZERO) => lock.try_lock().await,
                _ if self.no_wait || is_nested => lock.try_lock().await,
                Some(limit) => lock.try_lock_for(limit).await,
                None => lock.lock().await.map(Some),
            }
        };
        let guard = self.acquire_and_report(lock, acquiring).await;
        let guard = guard.map_err(|error| {
            let hint = queries::is_wrong_type(&error).then_some(KIND_HINT);
            client.explain(error).with_hint(hint)
        })?;
        if guard.is_none() && is_nested {
            return Err(self.nested_failure());
        }
        self.log_verbose(|| match &guard {
            Some(guard) => format!(
                "lock {:?}: acquired after {:.3?}, with fencing token {}",
                self.key,
                start.elapsed(),
                guard.fencing_token()
            ),
            None => format!(
                "lock {:?}: not acquired, because the lock is taken",
                self.key
            ),
        });
        Ok(guard)
    }

    fn nested_failure(&self) -> Failure {
        // With `--no-wait` or `--wait`, the caller already handles a lock that is taken, so use
        // that status instead of a usage error.
        let has_limit = self.no_wait || self.wait.is_some();
        let status = if has_limit {
            self.not_acquired()
        } else {
            USAGE
        };
        let message = format!(
            "lock {:?}: an enclosing with_lock already holds this lock, and locks are not re-entrant",
            self.key
        );
        Failure::new(status, message)
    }

    /// Waits for `acquiring`, and reports the lock's holders if the wait is long or the lock is not
    /// acquired.
    async fn acquire_and_report(
        &self,
        lock: &Lock,
        acquiring: impl Future<Output = Result<Option<LockGuard>, Error>>,
    ) -> Result<Option<LockGuard>, Error> {
        let mut acquiring = pin!(acquiring);
        let reporting = async {
            if !self.verbose {
                sleep(LONG_WAIT).await;
            }
            self.report_holders(lock).await;
        };
        let outcome = tokio::select! {
            biased;
            outcome = &mut acquiring => outcome,
            () = reporting => return acquiring.await,
        };
        if matches!(outcome, Ok(None)) {
            let _ = timeout(HOLDERS_TIMEOUT, self.report_holders(lock)).await;
        }
        outcome
    }

    /// Prints the lock's holders if `--verbose` is set.
    ///
    /// Even without it, this warns if the key has no TTL or was not written by redlease. Such a key
    /// could otherwise make a cron job silently skip every run.
    async fn report_holders(&self, lock: &Lock) {
        // Ignore errors here. If one persists, the attempt to acquire the lock reports it.
        let holders = lock.holders().await.unwrap_or_default();
        if !holders.holders.is_empty() {
            self.log_verbose(|| format!("lock {:?}: {}", self.key, report::in_one_line(&holders)));
        }
        if let Some(key_warning) = report::key_warning(&holders) {
            print_diagnostic(format_args!("warning: lock {:?}: {key_warning}", self.key));
        }
    }

    async fn start(
        &self,
        guard: &LockGuard,
        signals: &mut Signals,
        children: Children,
    ) -> io::Result<Job> {
        // Catch stop signals from here on, so that with_lock is never suspended while the job keeps
        // running. `SIGCONT` is registered last so that it is polled last. If it arrives right
        // after a stop signal, it is then still pending when we handle the stop, and cancels it.
        signals.catch(&STOPPING)?;
        signals.catch(&[Signal::WINCH, Signal::CONT])?;
        let watcher = Watcher {
            ttl: self.ttl,
            grace: self.grace,
            reserve: self.lease().reserve(),
            group: Group::choose(),
            own_program: launcher::own_program(),
            launch: Launch {
                ignore_sigpipe: signals::was_sigpipe_ignored(),
                words: self.words(),
            },
        };
        Job::start(&watcher, guard, children).await
    }

    /// Waits for the job to finish, terminating it if necessary, and then releases the lock.
    async fn supervise(
        &self,
        client: &Client,
        mut job: Job,
        guard: LockGuard,
        mut cover: Cover<'_>,
        mut hold_end: Instant,
        signals: &mut Signals,
    ) -> Exit {
        let mut supervisor = Supervisor::new(&mut job, &guard, signals, self.lease());
        let ending = async {
            match supervisor.wait(self.max_hold).await {
                Ok(status) => Ending::Exited(status),
                Err(why) => Ending::Stopped(why, supervisor.stop(self.grace).await),
            }
        };
        let ending = tokio::select! {
            biased;
            ending = ending => ending,
            never = self.lease().back_up_renewals(&guard) => match never {},
            never = cover.keep(&guard) => match never {},
        };
        // After a request to terminate, as from `systemctl stop`, do not sit out an outage.
        let signals = (!supervisor.is_signalled()).then_some(signals);
        job.kill_watcher();
        // A job that was stopped for its lease has no hold, so that another run can complete it. We
        // cannot tell whether it has ignored `SIGTERM` and finished, or has only cleaned up.
        if ending.is_about_lease() {
            hold_end = Instant::now();
        }
        // Print nothing before this, because writing to stderr can block if the pipe is full.
        let release = Release::attempt(self.lock(&client.locker), guard, hold_end).await;
        let second_release = cover.release().await;
        let exit = self.report_ending(ending, release.loss());
        let release = second_release.unwrap_or(release);
        self.finish_release(release, cover, signals).await;
        exit
    }

    /// Reports an abnormal end of the job, and chooses the exit status.
    fn report_ending(&self, ending: Ending, loss: Option<&Error>) -> Exit {
        let about_lock = |problem: &str| format!("lock {:?}: {problem}", self.key);
        if loss.is_some() && !ending.is_about_lease() {
            print_diagnostic(about_lock("the lease was lost before the command finished"));
        }
        let (why, how) = match ending {
            Ending::Exited(_) if loss.is_some() => return Exit::Code(LOST),
            Ending::Exited(status) => {
                self.explain_shell_failure(status);
                return status.into();
            }
            Ending::Stopped(why, how) => (why, how),
        };
        let (status, cause) = match why {
            Interruption::Lost | Interruption::NotRenewed => {
                let not_renewed = || about_lock("the lease was not renewed in time");
                (LOST, loss.map_or_else(not_renewed, with_causes))
            }
            Interruption::MaxHold(limit) => {
                let problem = format!("the --max-hold limit of {limit:?} was reached");
                (LOST, about_lock(&problem))
            }
            Interruption::WatcherDied => (INTERNAL, about_lock("the watcher process died")),
        };
        print_diagnostic(join_sentences(&cause, &format!("the command was {how}")));
        Exit::Code(status)
    }

    /// Explains exit status 127 after `-c ./script`. The shell prints "not found" even if the
    /// script exists and only its `#!` line is broken.
    fn explain_shell_failure(&self, status: ExitStatus) {
        let line = self.line.as_ref().and_then(|line| line.to_str());
        if status.code() == Some(NOT_FOUND.into())
            && let Some(program) = line.and_then(|line| line.split_whitespace().next())
            && let Err(failure) = shebang::check(program.as_ref())
        {
            print_diagnostic(failure.message);
        }
    }

    pub(super) fn log_verbose(&self, message: impl FnOnce() -> String) {
        if self.verbose {
            print_diagnostic(message());
        }
    }
}
