//! Makes replies slower than `command_timeout`, either alone or for the duration of another fault.
//!
//! New connections hang in the meantime. A connection that has measured its round trip extends its
//! timeouts to as much as 500 ms, so after a reconnect, no reply would be late any more.

use std::convert::Infallible;
use std::ops::Range;
use std::time::Duration;

use testkit::{Mode, Proxy};
use tokio::time::sleep;

use crate::faults::Fault;
use crate::history::now;
use crate::primitive::LONGEST_TTL;
use crate::target::{HEAD_START, Outcome, Scope, Target};
use crate::worker::client_name;

/// The workers' `command_timeout` in runs with this fault. With the default, their short leases
/// would expire before any late reply arrived.
pub const COMMAND_TIMEOUT: Duration = Duration::from_millis(50);
/// How late the replies are, in milliseconds. This is long enough for a retry to time out too, and
/// short enough for the leases with the longer TTLs to survive.
const DELAYS: Range<u64> = 110..200;
/// More connections than a worker opens to one server during a fault.
const NEW_CONNECTIONS: usize = 200;

impl Target {
    /// Runs `fault` while some workers hold their locks and get slow replies. The other workers
    /// stay fast, so that they can acquire any lock that Redis frees too early.
    pub async fn with_slow_replies(
        &self,
        mut random: fastrand::Rng,
        fault: impl Future<Output = Outcome>,
    ) -> Outcome {
        let scope = self.scope(Fault::SlowReplies, &mut random);
        let slow = async {
            // Acquiring times out once the replies are slow.
            sleep(HEAD_START).await;
            let from = now();
            self.delay_replies(&scope, &mut random).await;
            // By then, every holder has had a renewal time out.
            sleep(LONGEST_TTL / 2).await;
            fault.await?;
            self.change(&scope.links, speed_up);
            self.network.end_delay();
            self.record(Fault::SlowReplies, &scope, from);
            Ok(())
        };
        tokio::select! {
            outcome = slow => outcome,
            never = self.keep_lingering(&scope.lanes) => match never {},
        }
    }

    async fn delay_replies(&self, scope: &Scope, random: &mut fastrand::Rng) {
        let mut delay = || Duration::from_millis(random.u64(DELAYS));
        let Some(deployment) = &self.deployment else {
            for &link in &scope.links {
                let delay = delay();
                self.change(&[link], |proxy| slow_down(proxy, delay));
            }
            return;
        };
        let names: Vec<_> = scope.lanes.iter().copied().map(client_name).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        // Only the current masters are slow, so a promoted replica's replies overtake theirs.
        let deployment = deployment.lock().await;
        self.network
            .delay_replies(&deployment.masters(), &names, delay());
    }

    /// Repeats the order to keep the locks, because the length of a failover is unknown and other
    /// faults give their own orders.
    async fn keep_lingering(&self, lanes: &[usize]) -> Infallible {
        loop {
            for &lane in lanes {
                self.workers.order(lane, "linger 500");
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Takes the place of another fault, for long enough that every lease needs several renewals.
pub async fn outlast_leases() -> Outcome {
    sleep(LONGEST_TTL).await;
    Ok(())
}

fn slow_down(proxy: &Proxy, delay: Duration) {
    proxy.set(Mode::Pass, Mode::Delay(delay));
    for number in (proxy.accepted()..).take(NEW_CONNECTIONS) {
        proxy.hold_connection(number);
    }
}

fn speed_up(proxy: &Proxy) {
    proxy.pass();
    for number in 0..proxy.accepted() + NEW_CONNECTIONS {
        proxy.resume_connection(number);
    }
}
