//! Searches for all the sentinels behind a shared address, such as a Kubernetes Service.
//!
//! Only the sentinel that leads a failover announces its start, so one subscription is not enough.
//! We keep connecting to the address until we have a [`Peer`] for every sentinel that is up. The
//! subscription in [`listen`](super::listen) stays as well, because it needs fewer permissions and
//! works without RESP3.
//!
//! We never connect to the addresses that the sentinels report for each other. Those may be behind
//! NAT or missing from the certificate, or may now belong to a host that must not get the password.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::backend::redis::errors::class::Resp3Refusal;
use crate::backend::redis::sentinel::Sentinels;
use crate::backend::redis::sentinel::choice::Event;
use crate::backend::redis::sentinel::client::{QueryError, is_refusal};
use crate::backend::redis::sentinel::peer::{Candidate, Peer, Status};
use crate::telemetry::events::event;
use crate::util::backoff::{Backoff, jittered};

/// The limits for the pause between two connections.
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_QUICK_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// How long to search quickly after a change. The sentinels count a new pod as soon as it starts,
/// but its Service leaves it out until it is ready.
const QUICK_PERIOD: Duration = Duration::from_secs(120);

/// Keeps a subscription to each sentinel behind the address. Returns if several addresses are listed,
/// or if the sentinels lack a permission or RESP3.
pub(super) async fn run(sentinels: &Arc<Sentinels>) {
    let [address] = &sentinels.all[..] else {
        return;
    };
    address.has_peers.wait().await;
    let peer_changed = Arc::new(Notify::new());
    let mut peers: Vec<Peer> = Vec::new();
    let mut heard_before = HashSet::new();
    let mut pace = Pace::new();
    loop {
        peers.retain(|peer| peer.status() != Status::Ended);
        let (heard, prompt): (HashSet<_>, Vec<_>) = peers
            .iter()
            .filter_map(|peer| Some((peer.run_id.clone(), peer.prompt_reply()?)))
            .unzip();
        let up = prompt.iter().map(|reply| reply.sentinels_up).max();
        let epochs = prompt.iter().map(|reply| reply.epoch).collect();
        sentinels.handle(Event::PeersChanged { epochs });
        // Counting the peers would not show a loss if another one was added at the same time.
        if !heard_before.is_subset(&heard) {
            address.request_epoch_check();
            pace.restart();
        }
        heard_before = heard;
        pace.observe(peers.len(), prompt.len(), up);
        let is_complete = up.is_some_and(|up| prompt.len() >= up);
        if is_complete {
            // The late ones have been replaced, or the others consider them down.
            peers.retain(Peer::is_prompt);
        }
        tokio::select! {
            biased;
            () = peer_changed.notified() => continue,
            () = sentinels.address_reached.notified(), if !is_complete => pace.restart(),
            () = sleep_until(pace.next_attempt), if !is_complete => {}
        }
        let outcome = add_peer(sentinels, &mut peers, &peer_changed).await;
        // Once a sentinel has accepted us, one that is configured differently must not end the search.
        if let Err(cause) = outcome
            && pace.up.is_none()
            && is_unsupported(&cause)
        {
            return report_refusal(Arc::clone(&address.name), cause);
        }
        pace.on_attempt();
    }
}

/// Connects once, and subscribes if that reaches one of our sentinels that we do not hear yet.
async fn add_peer(
    sentinels: &Arc<Sentinels>,
    peers: &mut Vec<Peer>,
    peer_changed: &Arc<Notify>,
) -> Result<(), QueryError> {
    let candidate = Candidate::connect(sentinels).await?;
    let mut prompt = peers.iter().filter(|peer| peer.is_prompt());
    if prompt.any(|peer| peer.run_id == candidate.run_id) {
        return Ok(());
    }
    match candidate.subscribe(Arc::clone(peer_changed)).await? {
        Some(new) => {
            peers.retain(|peer| peer.run_id != new.run_id);
            peers.push(new);
        }
        None if peers.is_empty() => _ = sentinels.handle(Event::NoSentinelAgrees),
        None => {}
    }
    Ok(())
}

fn is_unsupported(error: &QueryError) -> bool {
    matches!(error, QueryError::Redis(error)
        if is_refusal(error) || Resp3Refusal::of(error) == Some(Resp3Refusal::Known))
}

fn report_refusal(server: Arc<str>, cause: QueryError) {
    event!(
        warn,
        "sentinel_search_refused",
        %server,
        %cause,
        "cannot search the address for other sentinels, so a failover may be noticed late"
    );
}

/// Decides when to connect again. The address may never lead to the missing sentinels, so we back
/// off unless it has led to several, and something has changed recently.
struct Pace {
    next_attempt: Instant,
    backoff: Backoff,
    /// When the numbers below last changed, or `None` until two peers have been prompt at once.
    changed_at: Option<Instant>,
    /// The number of peers, including late ones. A slow reply is no sign of a new sentinel.
    peers: usize,
    /// How many sentinels were last reported to be up, or `None` if we have never had a peer.
    up: Option<usize>,
}

impl Pace {
    fn new() -> Self {
        Self {
            next_attempt: Instant::now(),
            backoff: Backoff::new(MIN_PAUSE, MAX_PAUSE),
            changed_at: None,
            peers: 0,
            up: None,
        }
    }

    fn observe(&mut self, peers: usize, prompt: usize, up: Option<usize>) {
        let up = up.or(self.up);
        let starts_quick_period = match self.changed_at {
            Some(_) => (peers, up) != (self.peers, self.up),
            // The address may belong to one real sentinel, which a quick search would flood. A late
            // peer can be that same sentinel before a restart.
            None => prompt > 1,
        };
        if starts_quick_period {
            self.changed_at = Some(Instant::now());
        }
        if starts_quick_period || peers != self.peers {
            self.restart();
        }
        (self.peers, self.up) = (peers, up);
    }

    fn restart(&mut self) {
        self.backoff.reset();
        self.next_attempt = self.next_attempt.min(Instant::now() + MIN_PAUSE);
    }

    fn on_attempt(&mut self) {
        let pause = match self.changed_at.map(|at| at.elapsed()) {
            // Reaching a particular sentinel is a matter of chance, so doubling would be too steep.
            Some(age) if age < QUICK_PERIOD => {
                jittered((age / 4).clamp(MIN_PAUSE, MAX_QUICK_PAUSE))
            }
            _ => self.backoff.next(),
        };
        self.next_attempt = Instant::now() + pause;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the attempts in the next `seconds`, while the numbers of sentinels stay as given.
    async fn attempts(pace: &mut Pace, peers: usize, up: usize, seconds: u64) -> usize {
        let end = Instant::now() + Duration::from_secs(seconds);
        let mut count = 0;
        loop {
            pace.observe(peers, peers, Some(up));
            sleep_until(pace.next_attempt.min(end)).await;
            if Instant::now() >= end {
                return count;
            }
            pace.on_attempt();
            count += 1;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_that_only_leads_to_one_sentinel_is_soon_tried_rarely() {
        fastrand::seed(1);
        let mut pace = Pace::new();
        assert!((10..16).contains(&attempts(&mut pace, 1, 3, 60).await));
        assert!((15..26).contains(&attempts(&mut pace, 1, 3, 600).await));
    }

    #[tokio::test(start_paused = true)]
    async fn changes_do_not_speed_up_the_search_of_an_address_with_one_sentinel() {
        fastrand::seed(1);
        let mut pace = Pace::new();
        pace.observe(1, 1, Some(3));
        // The sentinel has restarted with a new ID, and our old subscription is late.
        pace.observe(2, 1, Some(3));
        assert!(attempts(&mut pace, 1, 3, 60).await < 16);
        for up in [2, 3] {
            assert!(attempts(&mut pace, 1, up, 60).await <= 4);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_search_is_quick_for_two_minutes_after_each_change() {
        fastrand::seed(1);
        let mut pace = Pace::new();
        pace.observe(1, 1, Some(3));
        for (peers, up) in [(2, 3), (2, 4), (1, 4)] {
            assert!(attempts(&mut pace, peers, up, 1).await >= 10);
            assert!((200..300).contains(&attempts(&mut pace, peers, up, 119).await));
            assert!(attempts(&mut pace, peers, up, 60).await < 16);
            assert!((15..26).contains(&attempts(&mut pace, peers, up, 600).await));
        }
    }
}
