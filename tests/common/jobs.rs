//! A job that counts its own steps, and the ways to run it under a lock.

use std::future::poll_fn;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use redlease::{CancellationToken, Error, Lock, Term};
use testkit::DEADLINE;
use tokio::sync::oneshot;

use crate::common::waiters::within;

/// The methods that run a job under a lock.
#[derive(Clone, Copy, Debug)]
pub enum Runner {
    Run,
    RunUntilLost,
    RunUntilEnded,
}

impl Runner {
    pub const ALL: [Self; 3] = [Self::Run, Self::RunUntilLost, Self::RunUntilEnded];

    /// Acquires the lock and runs `job`, which is given the `ended` token. Returns `None` if the
    /// method reports that the lock was lost.
    pub async fn run<F: Future>(
        self,
        lock: Lock,
        job: impl FnOnce(CancellationToken) -> F,
    ) -> Option<F::Output> {
        match self {
            Self::Run => match lock.run(async |guard| job(guard.ended()).await).await {
                Err(Error::Lost(_)) => None,
                outcome => Some(outcome.unwrap()),
            },
            Self::RunUntilLost => {
                let guard = lock.lock().await.unwrap();
                guard.run_until_lost(job(guard.ended())).await.ok()
            }
            Self::RunUntilEnded => {
                let campaign = lock.campaign();
                let term = campaign.elected().await.unwrap();
                term.run_until_ended(job(term.ended())).await
            }
        }
    }
}

/// A job that has started and never finishes. Nothing polls it in the background, so a test decides
/// when it gets the chance to take another step.
pub struct Job {
    /// Cancelled once the watchdog or a request has ended the lease.
    pub ended: CancellationToken,
    steps: Arc<AtomicU32>,
    /// Whether `ended` was cancelled when the job was dropped.
    was_cancelled: oneshot::Receiver<bool>,
    running: BoxFuture<'static, Option<()>>,
    /// The waker that the latest step was given.
    waker: Arc<WakeFlag>,
}

impl Job {
    pub async fn start(runner: Runner, lock: Lock) -> Self {
        Self::start_with(|job| runner.run(lock, job).boxed()).await
    }

    pub async fn start_in(term: Term) -> Self {
        Self::start_with(|job| async move { term.run_until_ended(job(term.ended())).await }.boxed())
            .await
    }

    async fn start_with(run: impl FnOnce(Start) -> BoxFuture<'static, Option<()>>) -> Self {
        let steps = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&steps);
        let (started, has_started) = oneshot::channel();
        let (dropped, was_cancelled) = oneshot::channel();
        let mut running = run(Box::new(move |ended| {
            started.send(ended.clone()).unwrap();
            let on_drop = DropGuard::new(ended, |ended| {
                let _ = dropped.send(ended.is_cancelled());
            });
            let step = move |_: &mut Context<'_>| {
                let _owned_by_the_job = &on_drop;
                counter.fetch_add(1, Ordering::Relaxed);
                Poll::Pending
            };
            poll_fn(step).boxed()
        }));
        let ended = tokio::select! {
            ended = within(DEADLINE, "the job starts", has_started) => ended.unwrap(),
            _ = &mut running => panic!("the job should keep running while it holds the lock"),
        };
        Self {
            ended,
            steps,
            was_cancelled,
            running,
            waker: Arc::default(),
        }
    }

    /// Polls the job once.
    pub fn assert_takes_a_step(&mut self, case: &str) {
        let before = self.steps();
        self.waker = Arc::default();
        let waker = Waker::from(Arc::clone(&self.waker));
        let outcome = self.running.poll_unpin(&mut Context::from_waker(&waker));
        assert_eq!(outcome, Poll::Pending, "{case}");
        assert_eq!(self.steps(), before + 1, "the job should run: {case}");
    }

    /// Asserts that the job's task has been woken since its latest step. The job never wakes itself.
    pub fn assert_was_woken(&self, case: &str) {
        assert!(
            self.waker.0.load(Ordering::SeqCst),
            "the loss must wake an idle job, or it is never dropped: {case}"
        );
    }

    /// Polls the job once, without giving the watchdog a chance to run first. Returns whether `ended`
    /// had been cancelled by the time the job was dropped.
    pub fn assert_takes_no_step(mut self, case: &str) -> bool {
        let before = self.steps();
        let outcome = (&mut self.running).now_or_never();
        assert_eq!(
            self.steps(),
            before,
            "P16: the job must not take a step after its lease has ended: {case}"
        );
        assert_eq!(outcome, Some(None), "the loss should be reported: {case}");
        let was_cancelled = self.was_cancelled.try_recv();
        was_cancelled.expect("the job should have been dropped")
    }

    fn steps(&self) -> u32 {
        self.steps.load(Ordering::Relaxed)
    }
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

type Start = Box<dyn FnOnce(CancellationToken) -> BoxFuture<'static, ()> + Send>;
