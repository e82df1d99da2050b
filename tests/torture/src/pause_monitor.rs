//! Measures how long the machine delays a process, as a control for all other timing measurements.
//!
//! A thread wakes up late on a busy machine, and not at all while its process is stopped. Neither
//! is the crate's fault. The monitor therefore sets timers and records when it notices them, using
//! the same mechanism as the code being measured. Each tick starts where the previous one ended, so
//! no pause can fall between two ticks.

use std::sync::Arc;
use std::time::Duration;

use redlease::CancellationToken;
use tokio::runtime::{self, Handle};
use tokio::time::sleep;

use crate::history::{History, now};
use crate::worker::emit;

const TICK: Duration = Duration::from_millis(3);
/// The longest that an undisturbed tick takes, given that timers are rounded up to a millisecond.
const MAX_NORMAL_TICK: Duration = Duration::from_millis(5);

/// Records a worker's pauses. Each tick takes the same path as a lock's cancellation: from a timer
/// on a background thread, through a cancellation token, to a task on the `witness` runtime.
pub fn monitor_worker(witness: &Handle) {
    let Ok(runtime) = runtime::Builder::new_current_thread().enable_time().build() else {
        return;
    };
    runtime.block_on(async {
        let mut began = now();
        loop {
            let token = CancellationToken::new();
            let token_clone = token.clone();
            let witnessed = witness.spawn(async move {
                token_clone.cancelled().await;
                now()
            });
            sleep(TICK).await;
            token.cancel();
            let Ok(noticed) = witnessed.await else { return };
            if is_late(began, noticed) {
                emit(&format!("pause {began} {noticed}"));
            }
            began = noticed;
        }
    });
}

/// Records the pauses of the runtime that it is spawned on, which is the proxies' runtime.
pub async fn monitor_proxies(history: Arc<History>) {
    let mut began = now();
    loop {
        sleep(TICK).await;
        let noticed = now();
        if is_late(began, noticed) {
            history.with(|record| record.starved.push((began, noticed)));
        }
        began = noticed;
    }
}

fn is_late(began: u64, noticed: u64) -> bool {
    Duration::from_nanos(noticed - began) > MAX_NORMAL_TICK
}
