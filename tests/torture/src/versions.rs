//! Checks that workers running two versions of the crate each get a fair share of the locks.

use std::collections::BTreeMap;

use crate::history::{Record, is_earlier};
use crate::primitive::Part;

/// Each version runs half of the workers, so this is half of its expected share.
const LEAST_SHARE: f64 = 0.25;
/// With fewer guards than this, the shares are not meaningful.
const MIN_GUARDS: usize = 200;

/// For each kind of lock, the number of guards acquired by the current version and by the earlier
/// one.
pub type Shares = BTreeMap<Part, [usize; 2]>;

pub fn shares(record: &Record) -> Shares {
    let mut shares = Shares::new();
    for claim in record.claims.iter().filter(|claim| claim.guard.is_some()) {
        let versions = shares.entry(claim.part).or_default();
        versions[usize::from(is_earlier(claim.lane))] += 1;
    }
    shares
}

/// P11: neither version starves the other.
pub fn starved(shares: &Shares) -> Vec<String> {
    let mut violations = Vec::new();
    for (kind, &[this, earlier]) in shares {
        let all = this + earlier;
        if all >= MIN_GUARDS && (this.min(earlier) as f64) < all as f64 * LEAST_SHARE {
            violations.push(format!(
                "P11: one version was starved: the current version acquired {kind} {this} times, \
                 and the earlier version {earlier} times"
            ));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p11_a_version_that_gets_less_than_half_of_its_share_is_reported() {
        let starved = |this, earlier| {
            let shares = Shares::from([(Part::Mutex, [this, earlier])]);
            starved(&shares).len()
        };
        assert_eq!(starved(300, 100), 0);
        assert_eq!((starved(301, 99), starved(99, 301)), (1, 1));
        assert_eq!(starved(199, 0), 0);
    }
}
