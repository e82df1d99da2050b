//! Runs an inquiry, which queries all listed sentinels concurrently and picks the best answer.

use std::cmp::Reverse;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::backend::fan_out::FanOut;
use crate::backend::redis::dial::endpoint::FoundServer;
use crate::backend::redis::sentinel::Sentinels;
use crate::backend::redis::sentinel::choice::{Event, InquiryKind};
use crate::backend::redis::sentinel::client::{
    MasterAddress, QueryError, ReportedMaster, Sentinel,
};
use crate::backend::redis::sentinel::epoch::Epoch;
use crate::error::Fault;
use crate::util::task::spawn_boxed;

/// How long we keep accepting late replies after an inquiry has ended.
const LATE_REPLY_WINDOW: Duration = Duration::from_secs(1);
/// How long to wait for the remaining sentinels after the first one has reported a master.
const WAIT_FOR_OTHER_SENTINELS: Duration = Duration::from_millis(50);

/// The requests that were still pending when an inquiry ended.
type OutstandingReplies = FanOut<Result<ReportedMaster, QueryError>>;

impl Sentinels {
    /// Queries the sentinels for the master and returns the server to use.
    pub(super) async fn query_master(
        self: &Arc<Self>,
        kind: InquiryKind,
        deadline: Instant,
    ) -> Result<FoundServer, Fault> {
        let began = Instant::now();
        let _ = self.first_inquiry_started.set(());
        let known_epoch = self.choice.lock().epoch();
        let (reply, late) = self.run_inquiry(kind, known_epoch, deadline).await?;
        let is_placeholder = self.is_placeholder(&reply);
        if !is_placeholder {
            self.handle(Event::Reply(self.to_reply(kind, began, &reply)));
        }
        let server = self.choice.lock().master().cloned();
        let server = server.expect("there is a master after the first reply");
        if late.outstanding() > 0 {
            let epoch = reply.address.epoch;
            spawn_boxed(Arc::clone(self).read_late_replies(kind, began, epoch, late));
        }
        // All sentinels can have a placeholder for longer than a lease lasts, so we keep connecting to
        // our master. If it is blocked, the caller has to back off instead.
        if is_placeholder && !self.choice.lock().is_usable(&server.name) {
            let text = "the master has been replaced, and the sentinels only name the placeholder \
                        0.0.0.0";
            return Err(Fault::new(false, &self.name, io::Error::other(text)));
        }
        Ok(FoundServer {
            dns_delay: reply.dns_delay,
            ..server
        })
    }

    /// Waits for the sentinels that had not replied when the inquiry ended. One of them may be the
    /// only one that knows about a failover.
    async fn read_late_replies(
        self: Arc<Self>,
        kind: InquiryKind,
        began: Instant,
        mut epoch: Epoch,
        mut late: OutstandingReplies,
    ) {
        let deadline = Instant::now() + LATE_REPLY_WINDOW;
        while let Ok(Some((_, reply))) = timeout_at(deadline, late.next()).await {
            if let Ok(reply) = reply
                && !reply.may_be_placeholder
                && reply.address.epoch.is_higher_than(epoch)
            {
                epoch = reply.address.epoch;
                self.handle(Event::Reply(self.to_reply(kind, began, &reply)));
            }
        }
    }

    /// Queries all sentinels for the master. Returns the reply with the highest epoch, along with
    /// the requests that are still pending.
    ///
    /// A reply with an epoch lower than `known_epoch` may come from a sentinel that is partitioned
    /// from the others. If those are the only replies so far, we wait for a better one until half
    /// of the time before `deadline` has passed. The same goes for a possible placeholder.
    async fn run_inquiry(
        self: &Arc<Self>,
        kind: InquiryKind,
        known_epoch: Epoch,
        deadline: Instant,
    ) -> Result<(ReportedMaster, OutstandingReplies), Fault> {
        let halfway = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
        let mut fan_out = FanOut::new();
        for (number, sentinel) in self.all.iter().enumerate() {
            let sentinel = Arc::clone(sentinel);
            let this = Arc::clone(self);
            fan_out.push(number, async move {
                let reply = this.query(&sentinel, deadline).await;
                // An inquiry may have had little time, so only `check_while_suspect` records timeouts.
                // An epoch check records nothing, for the reason given there.
                if kind == InquiryKind::Ordinary && !matches!(reply, Err(QueryError::TimedOut)) {
                    this.record_health(&sentinel, reply.as_ref());
                }
                reply
            });
        }
        // Until a sentinel has named a master, the inquiry lasts as long as its queries.
        let mut inquiry_ends = None;
        let mut may_all_be_stale = true;
        let mut named: Vec<(usize, ReportedMaster)> = Vec::new();
        let mut errors: Vec<_> = self.all.iter().map(|_| QueryError::TimedOut).collect();
        while let Some((number, reply)) = next_reply(&mut fan_out, inquiry_ends).await {
            match &reply {
                Err(error) if error.is_timeout() => self.all[number].mark_unresponsive(),
                _ => self.all[number].on_reply(),
            }
            match reply {
                Ok(reply) => {
                    may_all_be_stale &=
                        reply.may_be_placeholder || reply.address.epoch.is_lower_than(known_epoch);
                    let wait_until = if may_all_be_stale {
                        halfway + reply.dns_delay
                    } else {
                        Instant::now() + WAIT_FOR_OTHER_SENTINELS
                    };
                    inquiry_ends = Some(wait_until.min(inquiry_ends.unwrap_or(wait_until)));
                    named.push((number, reply));
                }
                Err(error) => errors[number] = error,
            }
            let is_unresponsive = |number: usize| self.all[number].is_unresponsive();
            if !may_all_be_stale && fan_out.servers().all(is_unresponsive) {
                break;
            }
        }
        for number in fan_out.servers() {
            self.all[number].mark_unresponsive();
        }
        match best(named) {
            Some(reply) => Ok((reply, fan_out)),
            None => Err(self.no_master(&errors)),
        }
    }

    fn record_health(&self, sentinel: &Sentinel, reply: Result<&ReportedMaster, &QueryError>) {
        match reply {
            Ok(reply) if self.is_placeholder(reply) => {
                sentinel.record(Err(&QueryError::Placeholder))
            }
            // We can only tell once the inquiry has chosen a master, so ask again later.
            Ok(reply) if reply.may_be_placeholder => {
                sentinel.record(Ok(()));
                sentinel.mark_suspect();
            }
            reply => sentinel.record(reply.map(drop)),
        }
    }

    /// Builds the fault for an inquiry in which no sentinel reported a master, listing each sentinel's
    /// error.
    fn no_master(&self, errors: &[QueryError]) -> Fault {
        let reasons = self.all.iter().zip(errors);
        let reasons = reasons.map(|(sentinel, error)| format!("{}: {error}", sentinel.name));
        let reasons = reasons.collect::<Vec<_>>().join("; ");
        let master = &self.master_name;
        let text = format!("no sentinel names a master {master:?}: {reasons}");
        let permanent = errors.iter().all(QueryError::is_permanent);
        let mut failures = self.all.iter().zip(errors);
        let refusal_reason = failures.find_map(|(sentinel, error)| error.reason(sentinel));
        Fault::new(permanent, &self.name, io::Error::other(text)).because(refusal_reason)
    }
}

/// Waits for the next reply in an inquiry, unless the inquiry ends first.
async fn next_reply<T>(
    replies: &mut FanOut<T>,
    inquiry_ends: Option<Instant>,
) -> Option<(usize, T)> {
    match inquiry_ends {
        Some(end) => timeout_at(end, replies.next()).await.ok()?,
        None => replies.next().await,
    }
}

/// Picks the reply with the highest epoch, because while the sentinels disagree, both servers claim to
/// be the master. If several replies have that epoch, the most common one wins. A possible
/// placeholder only counts if there is no other reply.
fn best(mut named: Vec<(usize, ReportedMaster)>) -> Option<ReportedMaster> {
    let may_be_placeholder = named.iter().all(|(_, reply)| reply.may_be_placeholder);
    if !may_be_placeholder {
        named.retain(|(_, reply)| !reply.may_be_placeholder);
    }
    let replies = || named.iter().map(|(_, reply)| reply);
    let votes =
        |address: &MasterAddress| replies().filter(|other| other.address == *address).count();
    let addresses = named.iter().map(|(number, reply)| (number, &reply.address));
    let is_highest = |epoch| !replies().any(|other| other.address.epoch.is_higher_than(epoch));
    let (_, address) = addresses
        .filter(|(_, address)| is_highest(address.epoch))
        .max_by_key(|&(number, address)| (votes(address), Reverse(number)))?;
    Some(ReportedMaster {
        address: address.clone(),
        votes: votes(address),
        is_failing_over: replies().any(|reply| reply.is_failing_over && reply.address == *address),
        may_be_placeholder,
        dns_delay: replies().map(|reply| reply.dns_delay).max()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(port: u16, epoch: Option<u64>) -> MasterAddress {
        MasterAddress {
            host: "host".to_owned(),
            port,
            epoch: epoch.map_or(Epoch::Unknown, Epoch::Known),
        }
    }

    fn best_of(replies: &[MasterAddress]) -> Option<u16> {
        let replies = replies.iter().map(|address| ReportedMaster {
            address: address.clone(),
            votes: 1,
            is_failing_over: false,
            may_be_placeholder: false,
            dns_delay: Duration::ZERO,
        });
        let replies = replies.enumerate().collect();
        best(replies).map(|named| named.address.port)
    }

    #[test]
    fn the_highest_epoch_wins_even_against_a_majority() {
        let (old, new) = (named(1, Some(9)), named(2, Some(10)));
        assert_eq!(best_of(&[old.clone(), old.clone(), new.clone()]), Some(2));
        assert_eq!(best_of(&[new, old.clone(), old]), Some(2));
    }

    #[test]
    fn without_epochs_the_most_common_reply_wins_and_ties_go_to_the_first() {
        let (one, other) = (named(1, None), named(2, None));
        assert_eq!(
            best_of(&[one.clone(), other.clone(), other.clone()]),
            Some(2)
        );
        assert_eq!(best_of(&[other.clone(), one.clone()]), Some(2));
        assert_eq!(best_of(&[named(1, Some(0)), other.clone(), other]), Some(1));
        assert_eq!(best_of(&[]), None);
    }
}
