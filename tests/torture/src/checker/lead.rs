//! P8: fencing tokens do not run ahead of the clock. If they did, they would fall once their counter
//! has expired, which takes much longer than a run.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::checker::Findings;
use crate::history::{MS, Record, now};

/// Allows for the tokens of several grants in a row that their waiters did not use, and for small
/// corrections to the wall clock.
const SLACK: u64 = 10 * MS;

/// Returns the wall-clock time at which the history's clock was zero, in nanoseconds. A pause of this
/// thread can only make it later, which makes leads look smaller.
pub fn boot_time() -> u64 {
    let uptime = now();
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    (since_epoch.unwrap_or_default().as_nanos() as u64).saturating_sub(uptime)
}

impl Findings {
    /// Compares each token with the time at which its guard was returned. A holder that fails can
    /// leave the tokens of one handover `window` unused, so that much of a lead is allowed.
    pub fn check_leads(&mut self, record: &Record, boot_time: u64, window: u64) {
        let leads = record.claims.iter().filter_map(|claim| {
            let guard = claim.guard.as_ref()?;
            let token_time = guard.token.saturating_mul(1000);
            Some((token_time.saturating_sub(boot_time + guard.got), claim))
        });
        let Some((lead, claim)) = leads.max_by_key(|&(lead, _)| lead) else {
            return;
        };
        self.largest_lead = Some(lead);
        if lead > window + SLACK {
            self.violations.push(format!(
                "P8: key {}: worker {} got a fencing token that was {} ms ahead of the clock",
                claim.key,
                claim.lane,
                lead / MS
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::scenario::hold;

    #[test]
    fn p8_a_lead_of_more_than_one_window_is_reported() {
        let violations = |token_millis: u64| {
            let mut record = Record::default();
            record.claims.push(hold(0, 1, (100, 200)));
            record.claims.push(hold(1, token_millis * 1000, (300, 400)));
            let mut findings = Findings::default();
            findings.check_leads(&record, 5000 * MS, 400 * MS);
            findings.violations.len()
        };
        assert_eq!([5300, 5710, 5711].map(violations), [0, 0, 1]);
    }
}
