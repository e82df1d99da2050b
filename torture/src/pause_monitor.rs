//! A control for all that is measured: how late the machine lets a process be.
//!
//! A thread is woken late on a busy machine, and not at all while its process is stopped. Nothing
//! of that is the crate's doing. So a control chooses moments and notes when it notices them, by
//! the same means as what is to be measured. Each beat begins where the one before it ended, so that
//! no pause falls between two.

use std::sync::Arc;
use std::time::Duration;

use redlease::CancellationToken;
use tokio::runtime::{self, Handle};
use tokio::time::sleep;

use crate::history::{History, now};
use crate::worker::emit;

const TICK: Duration = Duration::from_millis(3);
/// A beat takes this long when nothing is in the way: timers are rounded up to a millisecond.
const MAX_NORMAL_TICK: Duration = Duration::from_millis(5);

/// Notes the pauses of a worker. The way from the timer of a background thread over a token to a
/// task of the `witness` is that of the tokens of the locks.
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

/// Notes when the runtime on which it is spawned, that of the proxies, did not run.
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
