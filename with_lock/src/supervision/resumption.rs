//! Resumes a suspended job, including the wrappers that stop themselves again.
//!
//! Programs such as su(1), sudo(8) and script(1) stop themselves when their child stops, and rely
//! on their own parent to resume them. If we suspend such a wrapper before it has reacted to its
//! child, it only reacts after our `SIGCONT`, and the job would hang. Resuming the child first does
//! not prevent that, because script(1) acts on a `SIGCHLD` that is already pending.
//!
//! We therefore watch each parent until it has had its chance to react, and resume it again if it
//! stops. Watching for any longer would also resume a process that the user stops on purpose.
//!
//! A wrapper that `hidepid` hides from us may not be resumed, and sudo(8) may need a second `fg`.
//! Resuming a job resumes all of its processes, even one that the user had stopped before.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

use crate::system::processes::Processes;
use crate::system::signals;
use crate::system::tree::{self, Process, State};

const MIN_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// How long to watch a parent that gets no CPU time, or that leaves `SIGCHLD` pending.
const MAX_WATCH: Duration = Duration::from_secs(2);
/// The CPU time, in clock ticks, within which a wrapper reacts to its child.
const TICKS_TO_REACT: u64 = 2;

/// The parents that may still stop themselves, with their CPU time when they were last resumed.
type Parents = HashMap<Pid, u64>;

/// The progress of resuming a job.
pub(crate) enum Resumption {
    /// The job has not been sent `SIGCONT` yet.
    Requested,
    /// The processes in `resumed` have been sent `SIGCONT`, but `parents` may still stop
    /// themselves.
    Watching {
        resumed: Vec<Pid>,
        parents: Parents,
        since: Instant,
    },
}

impl Resumption {
    /// Finds the processes for the next step, or returns `None` if we cannot list them.
    pub(crate) fn find(
        &self,
        processes: &Processes,
        keep_alive: impl Fn(),
    ) -> Option<Vec<Process>> {
        match self {
            Self::Requested => processes.find_with(keep_alive),
            // Avoid a full scan, because script(1) misses the exit of its child while it is
            // stopped.
            Self::Watching { resumed, .. } => Some(processes.find_among(resumed, keep_alive)),
        }
    }

    /// Takes the next step with the result of [`Self::find`], and returns `None` if that was the
    /// last one. Only call this while the job is allowed to run. A step that reads more files calls
    /// `may_run` again for each parent.
    pub(crate) fn advance(
        self,
        processes: &Processes,
        found: Option<&[Process]>,
        may_run: impl Fn() -> bool,
    ) -> Option<Self> {
        let job = found.unwrap_or_default();
        let (parents, since) = match self {
            Self::Requested => {
                processes.resume(found);
                (parents_among(job), Instant::now())
            }
            Self::Watching { parents, since, .. } => {
                (resume_wrappers(&parents, job, &may_run), since)
            }
        };
        // The step skips parents once the job has no time to run, so it cannot be the last one then.
        let is_done = parents.is_empty() || (since.elapsed() >= MAX_WATCH && may_run());
        (!is_done).then(|| Self::Watching {
            resumed: job.iter().map(|process| process.pid).collect(),
            parents,
            since,
        })
    }

    /// Returns how long to wait before the next step. Most wrappers react immediately, so the
    /// pauses grow.
    pub(crate) fn pause(&self) -> Duration {
        match self {
            Self::Requested => Duration::MAX,
            Self::Watching { since, .. } => (since.elapsed() / 2).clamp(MIN_PAUSE, MAX_PAUSE),
        }
    }
}

fn parents_among(job: &[Process]) -> Parents {
    let pids: HashSet<Pid> = job.iter().map(|process| process.parent).collect();
    let parents = job.iter().filter(|process| pids.contains(&process.pid));
    parents
        .map(|parent| (parent.pid, parent.cpu_ticks))
        .collect()
}

/// Resumes each of `parents` that is stopped although its children are not. Returns the ones that
/// still have to be watched.
fn resume_wrappers(parents: &Parents, job: &[Process], may_run: impl Fn() -> bool) -> Parents {
    let mut unsettled = Parents::new();
    // Visit children first, because a wrapper's parent may be another wrapper.
    for process in job.iter().rev() {
        let Some(&resumed_at) = parents.get(&process.pid) else {
            continue;
        };
        let children = job.iter().filter(|child| child.parent == process.pid);
        let mut children = children.map(|child| child.pid);
        if !may_run() {
            unsettled.insert(process.pid, resumed_at);
        } else if is_stopped(process.pid) && !children.clone().any(is_stopped) {
            let _ = kill_process(process.pid, Signal::CONT);
            unsettled.insert(process.pid, process.cpu_ticks);
        } else if children.any(|child| unsettled.contains_key(&child))
            || !has_settled(process, resumed_at)
        {
            unsettled.insert(process.pid, resumed_at);
        }
    }
    unsettled
}

fn is_stopped(pid: Pid) -> bool {
    tree::state(pid) == Some(State::Stopped)
}

/// Returns whether a parent has received the news of its children, and has since gone back to sleep
/// or to other work.
fn has_settled(parent: &Process, resumed_at: u64) -> bool {
    !signals::is_pending(parent.pid, Signal::CHILD)
        && match tree::state(parent.pid) {
            Some(State::Busy) => parent.cpu_ticks >= resumed_at + TICKS_TO_REACT,
            state => state == Some(State::Asleep),
        }
}
