//! The master that a locker uses, and what it has heard about that master's replacement.
//!
//! # Terms
//!
//! * A sentinel names its master together with an *epoch*, which each failover raises. A lower epoch
//!   than ours comes from a stale sentinel, or from recreated ones, which start again at zero. The
//!   epoch is *unknown* if the user may not query it, and then counts as lower than any known one.
//! * A *round* queries all listed addresses. Its *reply* is the answer with the highest epoch, or the
//!   most common of those. A late answer with a higher epoch is another reply of the same round. A
//!   reply has a *majority* if more than half of the listed addresses gave it.
//! * If only one address is listed, it may be *shared* by several sentinels. Each round then reaches
//!   just one of them, so every reply has a majority. A *peer* is a sentinel behind that address
//!   that we stay connected to, and poll every second.
//!
//! # Invariants
//!
//! After the first reply, a locker changes its master in two cases only, E2 and E4.
//!
//! * **E1** Only a reply names a master. Announcements and peers never do. A reply is ignored if we
//!   have already accepted one from a round that began later.
//! * **E2** A reply in our epoch or a higher one is accepted. If it names another server, **we switch
//!   immediately**.
//! * **E3** A lower epoch never replaces a working master, because an old master may still grant
//!   locks. If a majority names *our* master in a lower epoch, we accept that epoch, so that E2
//!   applies to the next failover.
//! * **E4** If a majority names *another* server in a lower epoch, it is our *fallback* until the next
//!   reply. **We switch if connecting to our master fails** in that time.
//!
//! Behind a shared address, a majority may be one stale sentinel, so two rules restrict E3 and E4:
//!
//! * **E5** For [`TIME_TO_CATCH_UP`] after we have followed a failover, a lower epoch is put down to a
//!   lagging sentinel. We neither accept it nor keep a fallback.
//! * **E6** Our previous master only becomes the fallback after [`ROUNDS_FOR_MAJORITY`] replies have
//!   named it since we last accepted one, and never while several peers are replying.
//!
//! A locker can also stop using its master before it knows a new one:
//!
//! * **E7** The announcement that our master has been replaced *blocks* it, which closes its
//!   connections. That news may be outdated, so the reply of a round that began afterwards lifts the
//!   block. Behind a shared address with known epochs, [`TIME_TO_CONFIRM`] must also have passed,
//!   unless a reply has a higher epoch.
//! * **E8** A peer that moves from our master to another one in a higher epoch also blocks it. For
//!   [`REPORT_LIFETIME`] after each such report, no reply below that epoch lifts the block.
//! * **E9** The start of a failover holds requests back until we switch, but for at most
//!   `MAX_FAILOVER`.
//!
//! Finally, a locker does not get stuck:
//!
//! * **E10** Each new connection to the master and each new subscription to a listed address is
//!   accompanied by a round. We start further rounds for E6 to E8, and if we may be out of date: a
//!   sentinel that had failed gives an answer that would change our epoch, or the search only finds
//!   sentinels with another master. A peer's poll starts none, except for E8.
//! * **E11** Once all sentinels agree and the other servers are demoted, a locker that keeps trying
//!   to connect uses their master after at most [`TIME_TO_CATCH_UP`] and [`ROUNDS_FOR_MAJORITY`]
//!   further attempts.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::redis::pool::endpoint::FoundServer;
use crate::telemetry::throttle::Throttle;

/// After an announcement, rounds through a shared address look for a sentinel that knows the new
/// master for this long. A late announcement blocks renewals in the meantime, so this must stay well
/// below a short TTL.
pub(super) const TIME_TO_CONFIRM: Duration = Duration::from_millis(500);
/// After a failover, it is normal for a sentinel to report the old master for this long. Sentinels
/// tell each other about their master every 2 s.
pub(super) const TIME_TO_CATCH_UP: Duration = Duration::from_secs(5);
/// How long a peer's report of a later epoch counts. It repeats that report every second, but it may
/// die before it has told the other sentinels.
pub(super) const REPORT_LIFETIME: Duration = Duration::from_secs(3);
/// The limits for the pause after a round that has not found an announced master.
const MIN_ROUND_PAUSE: Duration = Duration::from_millis(10);
const MAX_ROUND_PAUSE: Duration = Duration::from_secs(1);
/// How many consecutive rounds through a shared address stand for a majority of the sentinels.
pub(super) const ROUNDS_FOR_MAJORITY: u32 = 12;

/// A master and the configuration epoch in which it was reported.
pub(super) struct Master {
    pub(super) server: FoundServer,
    pub(super) epoch: Option<u64>,
}

/// The master we are currently using.
pub(super) struct KnownMaster {
    pub(super) master: Master,
    /// The start of the round that reported this master.
    pub(super) round_began: Instant,
    /// When the last round ended.
    pub(super) round_ended: Instant,
    /// A master with a lower epoch that a majority of the sentinels reported in the last round.
    pub(super) fallback: Option<Master>,
    /// Throttles the warning that sentinels report a different master with a lower epoch.
    pub(super) stale_warning: Throttle,
    /// When a sentinel last started a failover of this master.
    pub(super) failover_began: Option<Instant>,
    /// When a sentinel last announced that this master has been replaced. A conclusive round clears
    /// this, so that we stop looking for a new master.
    announced_at: Option<Instant>,
    /// Whether that announcement still stands, because no round has [settled](Self::settle_promotion)
    /// it.
    pub(super) is_replaced: bool,
    /// The epoch in which a [peer](super::peer) says that this master was replaced, and when it last
    /// said so.
    expected_epoch: Option<(u64, Instant)>,
    /// The name of the master that this one replaced.
    predecessor: Option<Arc<str>>,
    /// When we switched to this master, if that was because of a failover.
    failed_over_at: Option<Instant>,
    /// How many rounds have named the predecessor since one last named this master.
    rounds_for_predecessor: u32,
}

impl KnownMaster {
    pub(super) fn new(master: Master, round_began: Instant) -> Self {
        Self {
            master,
            round_began,
            round_ended: Instant::now(),
            fallback: None,
            stale_warning: Throttle::once(),
            failover_began: None,
            announced_at: None,
            is_replaced: false,
            expected_epoch: None,
            predecessor: None,
            failed_over_at: None,
            rounds_for_predecessor: 0,
        }
    }

    /// Returns the state after a round has named `master`. What we have heard about a failover only
    /// carries over if that is the same server.
    pub(super) fn followed_by(&self, master: Master, round_began: Instant) -> Self {
        let mut next = Self::new(master, round_began);
        if self.is(&next.master) {
            next.failover_began = self.failover_began;
            next.announced_at = self.announced_at;
            next.is_replaced = self.is_replaced;
            next.expected_epoch = self.expected_epoch;
            next.predecessor = self.predecessor.clone();
            next.failed_over_at = self.failed_over_at;
        } else {
            next.predecessor = Some(Arc::clone(&self.master.server.name));
            let is_failover = self.is_replaced || next.master.epoch > self.master.epoch;
            next.failed_over_at = is_failover.then(Instant::now);
        }
        next
    }

    /// Returns whether `master` is the same server, in any epoch.
    pub(super) fn is(&self, master: &Master) -> bool {
        self.master.server.name == master.server.name
    }

    /// Records the announcement that this master has been replaced, and returns whether that is news.
    pub(super) fn on_promotion(&mut self) -> bool {
        self.announced_at = Some(Instant::now());
        !mem::replace(&mut self.is_replaced, true)
    }

    pub(super) fn expect_epoch(&mut self, epoch: Option<u64>) {
        self.expected_epoch = epoch.map(|epoch| (epoch, Instant::now()));
    }

    /// Dismisses an announced promotion if the round that reported `named` would have found the new
    /// master. A round through a shared address may have reached a sentinel that has not heard the
    /// news.
    pub(super) fn settle_promotion(
        &mut self,
        named: &Master,
        round_began: Instant,
        is_shared: bool,
    ) {
        if let Some((epoch, reported_at)) = self.expected_epoch
            && named.epoch < Some(epoch)
            && round_began < reported_at + REPORT_LIFETIME
        {
            return;
        }
        let Some(announced_at) = self.announced_at else {
            return;
        };
        let is_later = announced_at <= round_began;
        // Without epochs, further rounds could not tell which sentinel is lagging.
        if is_shared && named.epoch.is_some() && self.master.epoch.is_some() {
            // A later epoch shows that the master has been restored since it was replaced.
            let is_settled = named.epoch > self.master.epoch
                || (is_later && announced_at.elapsed() >= TIME_TO_CONFIRM);
            self.is_replaced &= !is_settled;
        } else if is_later {
            self.is_replaced = false;
            self.announced_at = None;
        }
    }

    /// Returns the pause before the next round through a shared address, or `None` if we are not
    /// looking for an announced master. We keep looking for a while after the announcement has been
    /// settled, in case every round reached a lagging sentinel.
    pub(super) fn pause_before_next_round(&self) -> Option<Duration> {
        let age = self.announced_at?.elapsed();
        let is_looking = self.is_replaced || age < TIME_TO_CATCH_UP;
        is_looking.then(|| (age / 8).clamp(MIN_ROUND_PAUSE, MAX_ROUND_PAUSE))
    }

    /// Counts a round through a shared address that named the old master. Returns `true` until
    /// there have been too many in a row for a minority of the sentinels to explain them, assuming
    /// that the address picks one at random.
    pub(super) fn needs_second_opinion(&mut self) -> bool {
        self.rounds_for_predecessor = self.rounds_for_predecessor.saturating_add(1);
        self.rounds_for_predecessor < ROUNDS_FOR_MAJORITY
    }

    /// Returns whether a single sentinel that names `master` is merely slow to learn of the failover
    /// that we have just followed.
    pub(super) fn is_lagging(&self, master: &Master, round_began: Instant) -> bool {
        let is_recent = |at| round_began < at + TIME_TO_CATCH_UP;
        master.epoch < self.master.epoch && self.failed_over_at.is_some_and(is_recent)
    }

    pub(super) fn is_predecessor(&self, server: &str) -> bool {
        self.predecessor.as_deref() == Some(server)
    }

    /// Keeps the current master even though a round reported one with a lower epoch.
    ///
    /// A demoted master may still grant locks, so a lower epoch never replaces a working master. We
    /// only switch to `fallback` if a later connection attempt fails. Earlier failures do not
    /// count, because that outage may already be over.
    pub(super) fn keep(&mut self, fallback: Option<Master>) -> FoundServer {
        self.round_ended = Instant::now();
        self.fallback = fallback;
        self.master.server.clone()
    }
}
