//! Sends a patient renewal (`engine/watchdog/patient.rs`) to all servers, and counts their replies.
//!
//! Unlike an ordinary renewal, it has no other effect. It releases nothing, because its result may
//! be discarded (M3). It does not count towards a server's health, because a server that is this
//! slow still fails every other request.

use std::future::ready;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};

use crate::backend::quorum::Quorum;
use crate::backend::quorum::renew::Tally;
use crate::backend::{LeaseStatus, PatientClaim, Replies};
use crate::error::Fault;

/// What the servers have returned for one claim so far.
#[derive(Default)]
struct Outcomes {
    tally: Tally,
    faults: Vec<Fault>,
}

impl Quorum {
    /// Yields each claim's result as soon as it is decided, without waiting for slower servers.
    pub(super) fn renew_patiently<'a>(
        &'a self,
        claims: &'a [PatientClaim],
        timeout: Duration,
    ) -> Replies<'a, LeaseStatus> {
        let replies = stream::select_all(self.servers.iter().map(|server| {
            let replies = server.backend.renew_patiently(claims, timeout);
            replies.map(move |(index, reply)| (server, index, reply))
        }));
        let mut undecided: Vec<_> = claims.iter().map(|_| Some(Outcomes::default())).collect();
        let results = replies.map(move |(server, index, reply)| {
            let outcomes = undecided[index].as_mut()?;
            match server.ensure_counts_for(&claims[index].claim).and(reply) {
                Ok(status) => outcomes.tally.add(server.member, status),
                Err(fault) => outcomes.faults.push(fault),
            }
            let result = self.result_of(outcomes)?;
            undecided[index] = None;
            Some((index, result))
        });
        Replies::from_stream(results.filter_map(ready).take(claims.len()))
    }

    /// Returns `None` if the result depends on the outstanding replies.
    fn result_of(&self, outcomes: &Outcomes) -> Option<Result<LeaseStatus, Fault>> {
        let Outcomes { tally, faults } = outcomes;
        let without_key = tally.count_without_key();
        let with_key = tally.replies() - without_key;
        let outstanding = self.servers.len() - tally.replies() - faults.len();
        if with_key >= self.majority {
            let deadline = tally.deadline(self.majority);
            Some(Ok(LeaseStatus::Ours { deadline }))
        } else if without_key > self.minority() {
            Some(Ok(LeaseStatus::Lost(tally.lost_reason())))
        } else if self.can_be_decided(with_key, without_key, outstanding) {
            None
        } else {
            Some(Err(self.no_majority(faults)))
        }
    }
}
