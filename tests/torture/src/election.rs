//! Every worker process campaigns for the same lock, and watches who the leader is.

use std::error::Error as _;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use redlease::{Error, Lock, Term};
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep};

use crate::history::now;
use crate::primitive::TERM_TTL;
use crate::worker::{Worker, emit};

/// How often a leader checks whether its term has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs the election on its own thread, because faults block the tasks' runtime and nothing may
/// delay the witness's runtime.
pub fn begin(worker: Arc<Worker>) -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    std::thread::spawn(move || runtime.block_on(run(&worker)));
    Ok(())
}

async fn run(worker: &Worker) {
    let arguments = &worker.arguments;
    let seed = arguments.seed ^ (arguments.lane as u64) << 32 ^ (arguments.life as u64) << 40;
    let lock = worker.locker.mutex("torture:leader").ttl(TERM_TTL);
    tokio::select! {
        biased; // the locker is closed after the stop
        () = worker.stop.cancelled() => {}
        () = run_campaigns(&lock, fastrand::Rng::with_seed(seed)) => {}
        () = watch_leader(&lock) => {}
    }
}

/// A campaign only ends when its leader chooses to stop, so it has to recover from every fault and
/// lost lease by itself.
async fn run_campaigns(lock: &Lock, mut random: fastrand::Rng) {
    loop {
        let campaign = lock.campaign();
        loop {
            match campaign.elected().await {
                Ok(term) if lead(&term, TERM_TTL.mul_f64(4.0 * random.f64())).await => break,
                Ok(_) => {}
                Err(error) => report_refusal("a campaign", &error).await,
            }
        }
        if random.bool() {
            let _ = campaign.resign().await;
        }
    }
}

/// Returns `true` if the term lasted for all of `time`.
async fn lead(term: &Term, time: Duration) -> bool {
    let (elected, end) = (now(), Instant::now() + time);
    while Instant::now() < end {
        let asked = now();
        if term.has_ended() {
            return false;
        }
        emit(&format!("leads {elected} {asked}"));
        sleep(POLL_INTERVAL).await;
    }
    true
}

async fn watch_leader(lock: &Lock) {
    let mut watch = lock.watch();
    loop {
        match watch.changed().await {
            Ok(seen) => match seen.holders.first().and_then(|one| one.owner.as_ref()) {
                Some(leader) => emit(&format!("sees {} {leader}", now())),
                None => emit(&format!("sees {}", now())),
            },
            Err(Error::Unavailable { .. }) => emit("error unavailable"),
            Err(error) => report_refusal("a watch", &error).await,
        }
    }
}

async fn report_refusal(to: &str, error: &Error) {
    let cause = error
        .source()
        .map_or(error.to_string(), ToString::to_string);
    emit(&format!("error refused: {to}: {cause}").replace('\n', " "));
    sleep(RETRY_DELAY).await;
}
