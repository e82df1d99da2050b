//! Whether the faults that lose keys met locks at work: without that, a run with no overlap proves
//! nothing.

use crate::checker::Checker;
use crate::history::Claim;

impl Checker<'_> {
    pub(super) fn progress(&mut self) {
        let holds = self.record.claims.iter().filter_map(Claim::certain);
        let holds: Vec<_> = holds.collect();
        let faults = &self.disruptions.unsafe_ones;
        let is_held_at = |at| holds.iter().any(|&(from, until)| from <= at && at < until);
        let met = faults.iter().filter(|&&(_, (began, _))| is_held_at(began));
        self.findings.unsafe_faults_met = met.count();
        let last = faults
            .iter()
            .map(|&(_, (_, ended))| ended)
            .max()
            .unwrap_or(0);
        let later = holds.iter().filter(|&&(from, _)| from > last);
        self.findings.holds_after = later.count();
    }
}

#[cfg(test)]
mod tests {
    use crate::checker::story::{Story, hold};

    #[test]
    fn only_a_fault_that_loses_keys_and_begins_during_a_hold_counts() {
        let met = |name, began| {
            let story = Story::new().claim(hold(0, 1, (100, 200)));
            let findings = story.fault(name, None, (began, 300)).findings();
            findings.unsafe_faults_met
        };
        assert_eq!(met("partition", 150), 1);
        assert_eq!(met("partition", 200), 0);
        assert_eq!(met("freeze", 150), 0);
    }

    #[test]
    fn holds_count_from_the_end_of_the_last_fault_that_loses_keys() {
        let story = Story::new().fault("restart-empty", None, (150, 300));
        let story = story.claim(hold(0, 1, (250, 260)));
        let story = story.claim(hold(0, 2, (350, 360)));
        assert_eq!(story.findings().holds_after, 1);
    }
}
