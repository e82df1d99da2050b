//! The operator, who performs one step at a time and lets the workload recover in between.

use std::time::{Duration, Instant};

use testkit::{DEADLINE, Server};
use tokio::time::sleep;

use crate::day::commits::read_back;
use crate::day::setup::TTL;
use crate::day::stats::{self, Cost, Step, StepStats};
use crate::day::work::Work;
use crate::history::now;

/// Long enough for every lease to be renewed.
const RECOVERY_TIME: Duration = Duration::from_millis(3500);
/// Each poll opens a dozen connections, so polling too often would slow the servers down.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub struct Operator {
    work: Work,
    /// How long a server is down during a restart.
    absence: Duration,
    steps: Vec<Step>,
}

impl Operator {
    pub fn new(work: Work, absence: Duration) -> Self {
        Self {
            work,
            absence,
            steps: Vec::new(),
        }
    }

    /// Starts a step once the workload has recovered from the previous one. Everything that happens
    /// before the next step starts is attributed to this one.
    pub async fn begin(&mut self, name: &'static str, cost: Cost) {
        self.let_work_recover(RECOVERY_TIME).await;
        self.steps.push(Step {
            name,
            cost,
            from: now(),
            stuck: Vec::new(),
            missing_effects: Vec::new(),
        });
    }

    /// Records a problem for the current step if a command did not have the expected effect.
    pub fn check(&mut self, effect: &'static str, is_there: bool) {
        let step = self
            .steps
            .last_mut()
            .expect("`begin` should be called before `check`");
        step.missing_effects.extend((!is_there).then_some(effect));
    }

    pub async fn restart(&mut self, server: &mut Server) {
        let run_id = |server: &Server| server.info(&["INFO", "server"], "run_id");
        let before = run_id(server);
        server.shut_down();
        sleep(self.absence).await;
        server.restart();
        let after = run_id(server);
        self.check(
            "the server runs as a new process after the restart",
            after.is_some() && after != before,
        );
    }

    /// Changes the name and cost of the current step, when it turns out differently than planned.
    pub fn amend(&mut self, name: &'static str, cost: Cost) {
        if let Some(step) = self.steps.last_mut() {
            (step.name, step.cost) = (name, cost);
        }
    }

    /// Ends the day one TTL after the last step, so that any lease that is no longer being renewed
    /// has expired. `master_of` returns the server that has a given key at that point.
    pub async fn finish<'a>(mut self, master_of: impl Fn(&str) -> &'a Server) -> Vec<StepStats> {
        self.let_work_recover(TTL).await;
        let (mut record, end) = (self.work.end(), now());
        read_back(&mut record.commits, master_of);
        stats::of(self.steps, &record, end)
    }

    async fn let_work_recover(&mut self, time: Duration) {
        sleep(time).await;
        let since = now();
        poll_until(|| self.work.stuck_since(since).is_empty()).await;
        let stuck = self.work.stuck_since(since);
        match self.steps.last_mut() {
            Some(step) => step.stuck = stuck,
            None => assert!(
                stuck.is_empty(),
                "the workload is stuck before the first step: {stuck:?}"
            ),
        }
    }
}

/// Waits until the servers reach a state, and panics if they never do.
pub async fn until(what: &str, is_done: impl FnMut() -> bool) {
    assert!(poll_until(is_done).await, "timed out waiting until {what}");
}

async fn poll_until(mut is_done: impl FnMut() -> bool) -> bool {
    // A sentinel that was not given enough time can be inactive for up to one `DEADLINE`.
    let end = Instant::now() + 2 * DEADLINE;
    while !is_done() {
        if Instant::now() > end {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}
