//! Computes figures for a slice, and summarizes them across slices.

use std::time::Duration;

use crate::measure::Sample;

impl Sample {
    pub fn cycles_per_second(&self) -> f64 {
        self.counts.iter().sum::<u64>() as f64 / self.slice.as_secs_f64()
    }

    /// Jain's fairness index over all tasks in all processes. It is 1 if they get equal shares, and
    /// 1/tasks if one task gets everything.
    pub fn fairness(&self) -> f64 {
        let sum: f64 = self.counts.iter().map(|&count| count as f64).sum();
        let squares: f64 = self
            .counts
            .iter()
            .map(|&count| (count as f64).powi(2))
            .sum();
        sum * sum / (self.counts.len() as f64 * squares)
    }

    pub fn requests_per_acquisition(&self) -> f64 {
        self.requests as f64 / self.acquired as f64
    }

    pub fn server_micros_per_cycle(&self) -> f64 {
        self.server_cpu.as_secs_f64() * 1e6 / self.acquired as f64
    }

    pub fn client_micros_per_cycle(&self) -> f64 {
        self.cpu.as_secs_f64() * 1e6 / self.acquired as f64
    }

    /// The CPU usage of the client processes, as a percentage of one core.
    pub fn client_load(&self) -> f64 {
        100.0 * self.cpu.as_secs_f64() / self.slice.as_secs_f64()
    }

    pub fn resident_kib(&self) -> f64 {
        self.resident / 1024.0
    }

    pub fn lost(&self) -> f64 {
        self.lost as f64
    }

    /// The mean time from the end of one critical section to the start of the next, in ms.
    pub fn hand_off_millis(&self) -> f64 {
        let gaps = self
            .held
            .windows(2)
            .map(|pair| pair[1].from - pair[0].until);
        let pairs = self.held.len().saturating_sub(1);
        gaps.sum::<u64>() as f64 / pairs as f64 / 1e6
    }

    pub fn median_wait_millis(&self) -> f64 {
        self.wait_at(0.5)
    }

    pub fn p99_to_median(&self) -> f64 {
        self.wait_at(0.99) / self.wait_at(0.5)
    }

    pub fn longest_to_median(&self) -> f64 {
        self.wait_at(1.0) / self.wait_at(0.5)
    }

    pub fn median_call_millis(&self) -> f64 {
        quantile_millis(self.calls.clone(), 0.5)
    }

    pub fn slowest_call_millis(&self) -> f64 {
        quantile_millis(self.calls.clone(), 1.0)
    }

    pub fn mean_call_millis(&self) -> f64 {
        mean_millis(&self.calls)
    }

    pub fn mean_call_alone_millis(&self) -> f64 {
        mean_millis(&self.calls_alone)
    }

    pub fn millis_added_by_poller(&self) -> f64 {
        self.mean_call_millis() - self.mean_call_alone_millis()
    }

    /// Returns the given quantile of the wait times, in ms.
    fn wait_at(&self, part: f64) -> f64 {
        let waits = self.held.iter().map(|held| held.from - held.asked);
        quantile_millis(waits.collect(), part)
    }
}

fn mean_millis(nanos: &[u64]) -> f64 {
    nanos.iter().sum::<u64>() as f64 / nanos.len() as f64 / 1e6
}

fn quantile_millis(mut nanos: Vec<u64>, part: f64) -> f64 {
    nanos.sort_unstable();
    let Some(last) = nanos.len().checked_sub(1) else {
        return f64::NAN;
    };
    let index = (last as f64 * part).round() as usize;
    Duration::from_nanos(nanos[index]).as_secs_f64() * 1e3
}

/// The median and the range.
#[derive(Clone, Copy, Debug)]
pub struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Spread {
    pub fn of(mut figures: Vec<f64>) -> Self {
        figures.sort_by(f64::total_cmp);
        let (middle, odd) = (figures.len() / 2, figures.len() % 2 == 1);
        let median = match odd {
            true => figures[middle],
            false => f64::midpoint(figures[middle - 1], figures[middle]),
        };
        Self {
            median,
            min: figures[0],
            max: figures[figures.len() - 1],
        }
    }
}

/// Formats a figure with thousands separators and two significant digits, which is all the
/// precision that a noisy machine allows.
pub fn text(figure: f64) -> String {
    if !figure.is_finite() {
        return "–".to_owned();
    }
    let rounded: f64 = format!("{figure:.1e}")
        .parse()
        .expect("a formatted float should parse");
    let digits = match rounded.abs() {
        0.0 => 0,
        size => (1.0 - size.log10().floor()).max(0.0) as usize,
    };
    let plain = format!("{rounded:.digits$}");
    let (whole, fraction) = plain.split_at(plain.find('.').unwrap_or(plain.len()));
    let mut grouped = String::new();
    for (index, digit) in whole.chars().enumerate() {
        if index > 0 && (whole.len() - index) % 3 == 0 {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped + fraction
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Held;

    fn sample(counts: &[u64]) -> Sample {
        Sample {
            slice: Duration::from_secs(2),
            counts: counts.to_vec(),
            acquired: counts.iter().sum(),
            held: Vec::new(),
            calls: Vec::new(),
            calls_alone: Vec::new(),
            cpu: Duration::from_millis(1),
            resident: 2048.0,
            lost: 0,
            requests: 30,
            server_cpu: Duration::from_micros(50),
        }
    }

    #[test]
    fn jains_index_is_one_for_equal_shares_and_one_over_n_for_a_monopoly() {
        assert_eq!(sample(&[5, 5, 5, 5]).fairness(), 1.0);
        assert_eq!(sample(&[8, 0, 0, 0]).fairness(), 0.25);
    }

    #[test]
    fn rates_and_costs_are_computed_from_the_sample_counts() {
        let sample = sample(&[4, 6]);
        assert_eq!(sample.cycles_per_second(), 5.0);
        assert_eq!(sample.requests_per_acquisition(), 3.0);
        assert_eq!(sample.server_micros_per_cycle(), 5.0);
        assert_eq!(sample.client_micros_per_cycle(), 100.0);
        assert_eq!(sample.resident_kib(), 2.0);
    }

    #[test]
    fn waits_and_hand_offs_are_in_milliseconds() {
        let mut sample = sample(&[3]);
        let millis = |asked: u64, from: u64, until: u64| Held {
            asked: asked * 1_000_000,
            from: from * 1_000_000,
            until: until * 1_000_000,
        };
        sample.held = vec![millis(0, 1, 2), millis(0, 4, 5), millis(1, 9, 10)];
        assert_eq!(sample.hand_off_millis(), 3.0);
        assert_eq!(sample.median_wait_millis(), 4.0);
        assert_eq!(sample.longest_to_median(), 2.0);
    }

    #[test]
    fn a_spread_has_the_median_minimum_and_maximum() {
        let odd = Spread::of(vec![3.0, 1.0, 2.0]);
        assert_eq!((odd.min, odd.median, odd.max), (1.0, 2.0, 3.0));
        assert_eq!(Spread::of(vec![4.0, 1.0, 2.0, 3.0]).median, 2.5);
    }

    #[test]
    fn figures_have_two_significant_digits_and_thousands_separators() {
        for (figure, expected) in [
            (0.0, "0"),
            (0.0824, "0.082"),
            (0.000_399, "0.00040"),
            (9.94, "9.9"),
            (0.996, "1.0"),
            (99.96, "100"),
            (1234.4, "1,200"),
            (1_234_567.0, "1,200,000"),
            (f64::NAN, "–"),
        ] {
            assert_eq!(text(figure), expected);
        }
    }
}
