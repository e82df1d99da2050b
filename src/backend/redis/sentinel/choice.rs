//! Decides which server a locker treats as the master.
//!
//! [`MasterChoice`] is a pure state machine with no I/O, locks or clock. It takes an [`Event`] and the
//! time, and returns the [`Action`]s for the caller to perform.
//!
//! # Terms
//!
//! * A sentinel names its master together with an *epoch*, which each failover raises. A lower epoch
//!   than ours comes from a stale sentinel, or from recreated ones, which start again at zero. The
//!   epoch is *unknown* if the user may not query it, and then counts as lower than any known one.
//! * The *accepted epoch* belongs to the last reply that we accepted or fell back to, unless a pending
//!   epoch has replaced it. "Higher" and "lower" compare with this one, unless a rule says otherwise.
//! * The *pending epoch* is a lower one in which the sentinels now name our master, but which we have
//!   not accepted yet. Our *latest epoch* is the pending one if there is one, or else the accepted one.
//! * A *inquiry* queries all listed addresses. Its *reply* is the answer with the highest epoch, or the
//!   most common of those. A late answer with a higher epoch is another reply of the same inquiry. A
//!   reply has a *majority* if more than half of the listed addresses gave it. An inquiry that only finds
//!   a [`placeholder`](super::placeholder) has no reply.
//! * If only one address is listed and there are several sentinels, we assume that it is *shared* by
//!   them. Each inquiry reaches just one of them, so every reply has a majority. A *peer* is a sentinel
//!   behind that address that we stay connected to, and poll every second.
//! * A listed address has *recovered* when it answers after a failure, or after we lost a peer or
//!   a subscription. If its answer suggests that we are out of date, we run an inquiry that is called an
//!   *epoch check* (E10). All other inquiries are *ordinary*.
//!
//! # Invariants
//!
//! After the first reply, a locker changes its master in two cases only, E2 and E4.
//!
//! * **E1** Only a reply names a master. Announcements and peers never do. A reply is ignored if we
//!   have already accepted one from an inquiry that began later, or if E10 says so. An epoch check
//!   that only confirms our master and epoch overtakes no other inquiry. While all sentinels are failing
//!   or too slow for an inquiry, a single answer also counts as a reply, if it raises a known epoch.
//! * **E2** A reply in the accepted epoch or a higher one is accepted. If it names another server, **we
//!   switch immediately**. Two unknown epochs are equal, so without epochs, any reply can make us switch.
//! * **E3** A reply below the accepted epoch never replaces a working master, because an old master may
//!   still grant locks. However, **the accepted epoch can go down**: if a majority names *our* master in
//!   a lower epoch, we accept that epoch, so that E2 applies to the next failover. E2 then also applies
//!   to a stale sentinel whose epoch lies in between.
//! * **E12** To limit that risk, an epoch check only makes the lower epoch pending, unless our master is
//!   blocked (E7, E8). Accepting a reply discards the pending epoch. It becomes the accepted one when
//!   there is evidence of a failover:
//!   * Our master becomes blocked.
//!   * A majority names another server above the pending epoch, and the address is not shared. E2 then
//!     applies to that same reply.
//! * **E4** If a majority names *another* server in a lower epoch, it is our *fallback* until the next
//!   reply. **We switch if connecting to our master fails** in that time.
//!
//! Behind a shared address, a majority may be one stale sentinel, so two rules restrict E3 and E4:
//!
//! * **E5** For [`TIME_TO_CATCH_UP`] after we have followed a failover, a lower epoch is assumed to come
//!   from a lagging sentinel. Such a reply ends any fallback, and has no other effect.
//! * **E6** Our previous master only becomes the fallback after [`INQUIRIES_FOR_MAJORITY`] replies have
//!   named it since we last accepted one, and never while several peers are replying.
//!
//! A locker can also stop using its master before it knows a new one:
//!
//! * **E7** The announcement that our master has been replaced *blocks* it, which closes its
//!   connections. That news may be outdated, so the reply of an inquiry that began afterwards lifts the
//!   block. Behind a shared address with known epochs, [`TIME_TO_CONFIRM`] must also have passed,
//!   unless a reply has a higher epoch.
//! * **E8** A peer that moves from our master to another one above our latest epoch also blocks it.
//!   For [`REPORT_LIFETIME`] after each such report, no reply below that epoch lifts the block.
//! * **E9** The start of a failover holds requests back until we switch, but for at most
//!   [`MAX_FAILOVER`].
//!
//! Finally, a locker does not get stuck:
//!
//! * **E10** An inquiry precedes each new connection to the master, unless one has just ended, and
//!   follows each new subscription to a listed address. We start further inquiries for E6 to E8, and
//!   when we may be out of date:
//!   * We cannot find a peer with our master.
//!   * No peer is in our latest epoch, and a recovered address names our master in another epoch, or
//!     another server above the latest. This inquiry is the epoch check. Behind a shared address, that
//!     answer and the check's reply are ignored if they name another server or have a higher epoch.
//! * **E11** Once all sentinels agree and the other servers are demoted, a locker that keeps trying
//!   to connect uses their master after at most [`TIME_TO_CATCH_UP`] and [`INQUIRIES_FOR_MAJORITY`]
//!   further attempts. "All" includes any old sentinel that it is still subscribed to after a host name
//!   has been switched. The locker also stays with a master that refuses its login. If that counted as
//!   a failure in E4, a changed password would move it to a stale sentinel's master.
//!
//! # Example: recreated sentinels
//!
//! Three sentinels are listed. Two are recreated, while the third is cut off and still names an earlier
//! master, Z, in epoch 4.
//!
//! | step | event                                         | master     | accepted | pending | rule    |
//! |------|-----------------------------------------------|------------|----------|---------|---------|
//! | 1    | Two sentinels name A in epoch 5.              | A          | 5        |         |         |
//! | 2    | They are recreated. A check finds A in 0.     | A          | 5        | 0       | E12     |
//! | 3    | The third is back, so a reply names Z in 4.   | A          | 5        | 0       | E3      |
//! | 4    | It is stopped. The others announce a switch.  | A, blocked | 0        |         | E7, E12 |
//! | 5    | They name B in epoch 1.                       | B          | 1        |         | E2      |
//!
//! Small changes to this history have other outcomes:
//!
//! * If we miss the announcement, step 5 still switches to B, because it has a majority (E12).
//! * Without the check in step 2, epoch 1 is lower than the accepted 5. Step 5 lifts the block (E7), and
//!   B is only the fallback, so we stay on A until connecting to it fails (E4).
//! * If the inquiry in step 2 is ordinary, we accept epoch 0 (E3), and step 3 switches to Z (E2).
//! * If the third sentinel is not stopped, its answer is the reply in step 5, so we switch to Z (E2).

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::backend::redis::dial::endpoint::FoundServer;
use crate::backend::redis::sentinel::epoch::Epoch;

/// After a failover, it is normal for a sentinel to report the old master for this long. Sentinels
/// tell each other about their master every 2 s.
pub(super) const TIME_TO_CATCH_UP: Duration = Duration::from_secs(5);
/// A minority of the sentinels is unlikely to answer this many inquiries in a row, assuming that a
/// shared address picks one at random.
pub(super) const INQUIRIES_FOR_MAJORITY: u32 = 12;
/// After an announcement, inquiries through a shared address look for a sentinel that knows the new
/// master for this long. A late announcement blocks renewals in the meantime, so this must stay well
/// below a short TTL.
pub(super) const TIME_TO_CONFIRM: Duration = Duration::from_millis(500);
/// How long a peer's report of a higher epoch counts. It repeats that report every second, but it may
/// die before it has told the other sentinels.
pub(super) const REPORT_LIFETIME: Duration = Duration::from_secs(3);
/// How long a failover is expected to take at most. A sentinel sees a promotion in its next `INFO`,
/// which is within a second, so a failover that has not announced a new master by this time has
/// probably failed.
pub(super) const MAX_FAILOVER: Duration = Duration::from_secs(2);
/// How long the result of an inquiry is reused, since several runtimes often open their connections at
/// the same time.
pub(super) const INQUIRY_REUSE_WINDOW: Duration = Duration::from_millis(100);
/// The limits for the pause after an inquiry that has not found an announced master.
const MIN_INQUIRY_PAUSE: Duration = Duration::from_millis(10);
const MAX_INQUIRY_PAUSE: Duration = Duration::from_secs(1);

/// Something that the locker has learned. Servers are identified by their names.
pub(super) enum Event<'a> {
    /// An inquiry has named a master.
    Reply(Reply),
    /// One sentinel has named a master, while all of them are failing or too slow for an inquiry.
    PatientReply(Reply),
    /// The server is unreachable, or is not a master.
    ConnectionFailed { server: &'a str },
    /// A sentinel has announced that it is trying to replace `old`.
    FailoverBegun { old: &'a str },
    /// A sentinel has announced that `old` has been replaced.
    Promotion { old: &'a str },
    /// A listed address has recovered.
    SentinelRecovered { named: Master },
    /// Only one address is listed, and there are other sentinels.
    AddressIsShared,
    /// The peers that currently reply in time are in these epochs.
    PeersChanged { epochs: Vec<Epoch> },
    /// A peer names another master than ours. `agreed` is the last one that we had in common.
    PeerDisagrees { agreed: &'a str, named: Master },
    /// We have no peer, and the search for one has found a sentinel with another master.
    NoSentinelAgrees,
}

/// Something that the caller has to do.
#[derive(PartialEq, Eq)]
pub(super) enum Action {
    StartInquiry,
    /// Run an inquiry of the kind [`InquiryKind::EpochCheck`].
    CheckEpoch,
    /// Close the connections to every server that is not [usable](MasterChoice::is_usable).
    CloseConnections,
    /// Stop listening to the peer that disagrees.
    DropPeer,
    LogSwitch {
        from: Arc<str>,
        to: Arc<str>,
    },
    LogStaleMaster {
        kept: Arc<str>,
        named: Arc<str>,
    },
}

/// A master and the epoch in which a sentinel named it.
pub(super) struct Master {
    pub(super) server: FoundServer,
    pub(super) epoch: Epoch,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InquiryKind {
    Ordinary,
    /// Finds out whether the sentinels have been recreated, or have failed over (E10, E12).
    EpochCheck,
}

pub(super) struct Reply {
    pub(super) named: Master,
    pub(super) inquiry_kind: InquiryKind,
    pub(super) inquiry_began: Instant,
    pub(super) has_majority: bool,
    /// Whether a sentinel has started a failover of the named master.
    pub(super) is_failing_over: bool,
}

/// Everything that a locker knows about which server is the master.
#[derive(Default)]
pub(super) struct MasterChoice {
    address: Address,
    /// `None` until the first reply.
    current: Option<Current>,
}

/// What we know about the sentinels behind the only listed address.
#[derive(Default)]
struct Address {
    is_shared: bool,
    peer_epochs: Vec<Epoch>,
}

/// Our master, and what we have heard since we switched to it.
struct Current {
    master: Master,
    /// The lower epoch in which an epoch check has named our master (E12).
    pending_epoch: Option<Epoch>,
    previous: Option<Previous>,
    /// Replies of inquiries that began before this have been overtaken (E1).
    accepted_inquiry_began: Instant,
    /// When we last handled a reply or switched.
    updated_at: Instant,
    dissent: Dissent,
    failover: Failover,
}

/// The master that we used before the current one.
struct Previous {
    name: Arc<str>,
    /// When we left it, if that was because of a failover (E5).
    failed_over_at: Option<Instant>,
}

/// What replies with a lower epoch have said since we last accepted a reply.
#[derive(Default)]
struct Dissent {
    fallback: Option<Master>,
    replies_for_previous: u32,
    is_logged: bool,
}

/// The news of a failover that would replace our master.
#[derive(Default)]
struct Failover {
    began_at: Option<Instant>,
    promotion: Option<Promotion>,
    peer_report: Option<PeerReport>,
}

/// The latest announcement that our master has been replaced (E7).
struct Promotion {
    announced_at: Instant,
    is_blocking: bool,
}

/// The latest report by a peer that our master was replaced in `epoch` (E8).
struct PeerReport {
    epoch: Epoch,
    received_at: Instant,
}

/// How many of the sentinels a reply with a lower epoch speaks for.
#[derive(PartialEq, Eq)]
enum Support {
    Majority,
    Minority,
    NeedsMoreInquiries,
}

impl MasterChoice {
    #[must_use]
    pub(super) fn handle(&mut self, event: Event<'_>, now: Instant) -> Vec<Action> {
        match (event, &mut self.current) {
            (Event::AddressIsShared, _) => self.address.is_shared = true,
            (Event::PeersChanged { epochs }, _) => self.address.peer_epochs = epochs,
            (event, Some(current)) => return current.handle(event, &self.address, now),
            (Event::Reply(reply), None) => self.current = Some(Current::first(reply, now)),
            (Event::Promotion { .. }, None) => return vec![Action::StartInquiry],
            (Event::PeerDisagrees { .. }, None) => return vec![Action::DropPeer],
            (_, None) => {}
        }
        Vec::new()
    }

    /// Returns our master, even if it is blocked.
    pub(super) fn master(&self) -> Option<&FoundServer> {
        Some(&self.current.as_ref()?.master.server)
    }

    pub(super) fn epoch(&self) -> Epoch {
        let current = self.current.as_ref();
        current.map_or(Epoch::Unknown, |current| current.master.epoch)
    }

    #[cfg(test)]
    pub(super) fn pending_epoch(&self) -> Option<Epoch> {
        self.current.as_ref()?.pending_epoch
    }

    /// Returns whether `server` is our master, even if it is blocked.
    pub(super) fn is_master(&self, server: &str) -> bool {
        self.master().is_some_and(|master| *master.name == *server)
    }

    /// Returns whether `server` is our master, and is not blocked.
    pub(super) fn is_usable(&self, server: &str) -> bool {
        let current = self.current.as_ref();
        current.is_some_and(|current| current.is(server) && !current.is_blocked())
    }

    /// Returns whether a sentinel that named this master may merely be slow to learn of our last failover.
    pub(super) fn is_lagging(&self, named: &Master, asked_at: Instant) -> bool {
        let current = self.current.as_ref();
        current.is_some_and(|current| current.is_lagging(named, asked_at))
    }

    /// Returns our master if a new connection can use it without running an inquiry.
    pub(super) fn recently_named(&self, now: Instant) -> Option<&FoundServer> {
        let current = self.current.as_ref()?;
        let is_recent = now < current.updated_at + INQUIRY_REUSE_WINDOW;
        (is_recent && !current.is_blocked()).then_some(&current.master.server)
    }

    /// Returns the time until which requests are held back (E9).
    pub(super) fn failover_ends_by(&self, now: Instant) -> Option<Instant> {
        let end = self.current.as_ref()?.failover.began_at? + MAX_FAILOVER;
        (now < end).then_some(end)
    }

    /// Returns the pause between inquiries while we look for an announced master behind a shared address.
    /// We keep looking after the block is lifted, in case every inquiry reached a lagging sentinel.
    pub(super) fn inquiry_pause(&self, now: Instant) -> Option<Duration> {
        let promotion = self.current.as_ref()?.failover.promotion.as_ref()?;
        let age = now - promotion.announced_at;
        let is_looking = promotion.is_blocking || age < TIME_TO_CATCH_UP;
        let pause = (age / 8).clamp(MIN_INQUIRY_PAUSE, MAX_INQUIRY_PAUSE);
        (self.address.is_shared && is_looking).then_some(pause)
    }

    /// Returns the pause before an inquiry that no connection is waiting for, if one is needed. Without
    /// an epoch, such an inquiry could undo a switch to the new master.
    pub(super) fn background_inquiry_pause(&self, now: Instant) -> Option<Duration> {
        self.inquiry_pause(now).filter(|_| self.epoch().is_known())
    }
}

impl Current {
    fn new(master: Master, inquiry_began: Instant, now: Instant) -> Self {
        Self {
            master,
            pending_epoch: None,
            previous: None,
            accepted_inquiry_began: inquiry_began,
            updated_at: now,
            dissent: Dissent::default(),
            failover: Failover::default(),
        }
    }

    fn first(reply: Reply, now: Instant) -> Self {
        let mut first = Self::new(reply.named, reply.inquiry_began, now);
        // Only trust the first inquiry to report a failover in progress. A stuck sentinel would report
        // one in every inquiry, which would hold back requests forever.
        first.failover.began_at = reply.is_failing_over.then_some(now);
        first
    }

    fn handle(&mut self, event: Event<'_>, address: &Address, now: Instant) -> Vec<Action> {
        match event {
            Event::Reply(reply) => self.on_reply(reply, address, now),
            Event::PatientReply(reply) => self.on_patient_reply(reply, address, now),
            Event::ConnectionFailed { server } => self.on_connection_failed(server, now),
            Event::FailoverBegun { old } => self.on_failover_begun(old, now),
            Event::Promotion { old } => self.on_promotion(old, now),
            Event::PeerDisagrees { agreed, named } => self.on_peer_disagrees(agreed, &named, now),
            Event::SentinelRecovered { named } => self.on_sentinel_recovered(&named, address),
            // Without an epoch, an inquiry could take us back to the master of a lagging sentinel.
            Event::NoSentinelAgrees => start_inquiry_if(self.master.epoch.is_known()),
            Event::AddressIsShared | Event::PeersChanged { .. } => Vec::new(),
        }
    }

    fn on_reply(&mut self, reply: Reply, address: &Address, now: Instant) -> Vec<Action> {
        // E1: a later inquiry has overtaken this one.
        if reply.inquiry_began < self.accepted_inquiry_began {
            return Vec::new();
        }
        if reply.inquiry_kind == InquiryKind::EpochCheck
            && self.check_ignores(&reply.named, address)
        {
            return Vec::new();
        }
        self.updated_at = now;
        self.dissent.fallback = None;
        // E5: this sentinel has yet to hear of the failover that we have just followed.
        if address.is_shared && self.is_lagging(&reply.named, reply.inquiry_began) {
            return Vec::new();
        }
        let names_successor = !self.is(&reply.named.server.name)
            && reply.named.epoch.is_higher_than(self.latest_epoch());
        if names_successor && reply.has_majority && !address.is_shared {
            self.adopt_pending_epoch();
        }
        self.try_lift_block(&reply, address, now);
        if reply.named.epoch.is_lower_than(self.master.epoch) {
            return self.on_lower_epoch(reply, address);
        }
        // E2: the reply is at least as recent as what we know.
        if self.is(&reply.named.server.name) {
            self.accept_epoch(&reply);
            return Vec::new();
        }
        self.switch_to(reply.named, reply.inquiry_began, now)
    }

    /// E3, E4: keeps our master, whichever server the reply names.
    fn on_lower_epoch(&mut self, reply: Reply, address: &Address) -> Vec<Action> {
        if self.is(&reply.named.server.name) {
            if !reply.has_majority {
                return Vec::new();
            }
            if reply.inquiry_kind == InquiryKind::EpochCheck && !self.is_blocked() {
                self.pending_epoch = Some(reply.named.epoch);
            } else {
                self.accept_epoch(&reply);
            }
            return Vec::new();
        }
        let support = self.count_support(&reply, address);
        let mut actions = start_inquiry_if(support == Support::NeedsMoreInquiries);
        if !mem::replace(&mut self.dissent.is_logged, true) {
            actions.push(Action::LogStaleMaster {
                kept: Arc::clone(&self.master.server.name),
                named: Arc::clone(&reply.named.server.name),
            });
        }
        if support == Support::Majority {
            self.dissent.fallback = Some(reply.named);
        }
        actions
    }

    /// E6 only covers our previous master. Any other server may come from new sentinels that the
    /// address has moved to, which our peers must not outvote.
    fn count_support(&mut self, reply: &Reply, address: &Address) -> Support {
        if !reply.has_majority {
            return Support::Minority;
        }
        if address.is_shared && self.is_previous(&reply.named.server.name) {
            if address.peer_epochs.len() > 1 {
                return Support::Minority;
            }
            let replies = &mut self.dissent.replies_for_previous;
            *replies = replies.saturating_add(1);
            if *replies < INQUIRIES_FOR_MAJORITY {
                return Support::NeedsMoreInquiries;
            }
        }
        Support::Majority
    }

    /// E1: an answer outside an inquiry only counts if it proves that we are out of date.
    fn on_patient_reply(&mut self, reply: Reply, address: &Address, now: Instant) -> Vec<Action> {
        let ours = self.master.epoch;
        if ours.is_known() && reply.named.epoch.is_higher_than(ours) {
            return self.on_reply(reply, address, now);
        }
        Vec::new()
    }

    /// E4: a failure before the reply does not count, because that outage may already be over.
    fn on_connection_failed(&mut self, server: &str, now: Instant) -> Vec<Action> {
        if self.is(server)
            && let Some(fallback) = self.dissent.fallback.take()
        {
            return self.switch_to(fallback, self.accepted_inquiry_began, now);
        }
        Vec::new()
    }

    fn accept_epoch(&mut self, reply: &Reply) {
        // E1: a check may reach an old sentinel while a slower inquiry is reaching a new one.
        if reply.inquiry_kind == InquiryKind::Ordinary || reply.named.epoch != self.master.epoch {
            self.accepted_inquiry_began = reply.inquiry_began;
        }
        self.master.epoch = reply.named.epoch;
        self.pending_epoch = None;
        self.dissent = Dissent::default();
    }

    /// E12: the epoch alone cannot tell a stale sentinel from a failover by recreated ones, so this
    /// needs other evidence of a failover.
    fn adopt_pending_epoch(&mut self) {
        if let Some(epoch) = self.pending_epoch.take() {
            self.master.epoch = epoch;
        }
    }

    /// Changes our master, and forgets what we have heard about the old one. Only E2 and E4 do this.
    fn switch_to(&mut self, master: Master, inquiry_began: Instant, now: Instant) -> Vec<Action> {
        let from = Arc::clone(&self.master.server.name);
        let to = Arc::clone(&master.server.name);
        let is_failover = self.is_blocked() || master.epoch.is_higher_than(self.master.epoch);
        *self = Self::new(master, inquiry_began, now);
        self.previous = Some(Previous {
            name: Arc::clone(&from),
            failed_over_at: is_failover.then_some(now),
        });
        vec![Action::CloseConnections, Action::LogSwitch { from, to }]
    }

    /// E7: blocks our master without waiting for the inquiry, which can be slow or fail.
    fn on_promotion(&mut self, old: &str, now: Instant) -> Vec<Action> {
        let mut actions = vec![Action::StartInquiry];
        if self.is(old) {
            self.adopt_pending_epoch();
            // Every sentinel announces it, and closing again would restart the connection attempts.
            if !self.is_blocked() {
                actions.push(Action::CloseConnections);
            }
            self.failover.promotion = Some(Promotion {
                announced_at: now,
                is_blocking: true,
            });
        }
        actions
    }

    /// E7, E8: lifts the block if this reply would have shown a new master.
    fn try_lift_block(&mut self, reply: &Reply, address: &Address, now: Instant) {
        let (theirs, ours) = (reply.named.epoch, self.master.epoch);
        let Some(promotion) = &mut self.failover.promotion else {
            return;
        };
        if let Some(report) = &self.failover.peer_report
            && theirs.is_lower_than(report.epoch)
            && reply.inquiry_began < report.received_at + REPORT_LIFETIME
        {
            return;
        }
        let began_afterwards = reply.inquiry_began >= promotion.announced_at;
        // Without epochs, further inquiries could not tell which sentinel is lagging.
        if address.is_shared && theirs.is_known() && ours.is_known() {
            let has_waited = now >= promotion.announced_at + TIME_TO_CONFIRM;
            // A higher epoch either names the new master, or shows that ours has been restored.
            if (began_afterwards && has_waited) || theirs.is_higher_than(ours) {
                // Keep the announcement, so that `inquiry_pause` continues to look for the new master.
                promotion.is_blocking = false;
            }
        } else if began_afterwards {
            self.failover.promotion = None;
        }
    }

    /// E8: only keeps the peer if a failover explains its answer, because either it or this locker has
    /// yet to catch up.
    fn on_peer_disagrees(&mut self, agreed: &str, named: &Master, now: Instant) -> Vec<Action> {
        if self.is(agreed) && named.epoch.is_higher_than(self.latest_epoch()) {
            self.failover.peer_report = Some(PeerReport {
                epoch: named.epoch,
                received_at: now,
            });
            if !self.is_blocked() {
                return self.on_promotion(agreed, now);
            }
        } else if !self.is_lagging(named, now) {
            return vec![Action::DropPeer];
        }
        Vec::new()
    }

    /// E9: only the leading sentinel announces this, and it may know our master under another host
    /// name. We therefore only ignore an announcement that is known to be late.
    fn on_failover_begun(&mut self, old: &str, now: Instant) -> Vec<Action> {
        if !self.is_previous(old) {
            self.failover.began_at = Some(now);
        }
        Vec::new()
    }

    /// E10: we may have missed a failover, or the sentinels may have been recreated.
    fn on_sentinel_recovered(&self, named: &Master, address: &Address) -> Vec<Action> {
        let (theirs, ours) = (named.epoch, self.latest_epoch());
        // While a peer is in our epoch, one new sentinel must not lower it and let a stale one win.
        if !theirs.is_known() || !ours.is_known() || address.peer_epochs.contains(&ours) {
            return Vec::new();
        }
        if self.check_ignores(named, address) {
            return Vec::new();
        }
        let is_news =
            theirs.is_higher_than(ours) || (self.is(&named.server.name) && theirs != ours);
        Vec::from_iter(is_news.then_some(Action::CheckEpoch))
    }

    /// E10: a shared address may lead to an old sentinel, even after an inquiry has lowered our epoch. Our
    /// subscriptions and the search normally notice a real failover.
    fn check_ignores(&self, named: &Master, address: &Address) -> bool {
        address.is_shared
            && (!self.is(&named.server.name) || named.epoch.is_higher_than(self.master.epoch))
    }

    /// Returns the epoch in which the sentinels last named our master, even if it is only pending.
    fn latest_epoch(&self) -> Epoch {
        self.pending_epoch.unwrap_or(self.master.epoch)
    }

    fn is(&self, server: &str) -> bool {
        *self.master.server.name == *server
    }

    fn is_previous(&self, server: &str) -> bool {
        matches!(&self.previous, Some(previous) if *previous.name == *server)
    }

    fn is_blocked(&self) -> bool {
        matches!(&self.failover.promotion, Some(promotion) if promotion.is_blocking)
    }

    /// Returns whether a sentinel that gave this answer may merely be slow to learn of our last
    /// failover.
    fn is_lagging(&self, named: &Master, asked_at: Instant) -> bool {
        let previous = self.previous.as_ref();
        let failed_over_at = previous.and_then(|previous| previous.failed_over_at);
        let is_recent = failed_over_at.is_some_and(|at| asked_at < at + TIME_TO_CATCH_UP);
        is_recent && named.epoch.is_lower_than(self.master.epoch)
    }
}

fn start_inquiry_if(is_needed: bool) -> Vec<Action> {
    Vec::from_iter(is_needed.then_some(Action::StartInquiry))
}
