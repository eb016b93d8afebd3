//! The input files of the benchmarks, and the statistics that compare two builds.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

/// The cost, relative to a baseline, above which a workload has regressed. It lies between 1 and 1.25, so that noise
/// neither hides a regression of a quarter nor invents one.
pub const MAX_COST_RATIO: f64 = 1.15;
/// A comparison is decided once this many more ratios lie on one side of [`MAX_COST_RATIO`] than on the other.
const DECISIVE_LEAD: usize = 6;
/// Number of ratios after which their median decides.
const MAX_ROUNDS: usize = 41;

/// Creates files with random contents, a hundred in each directory.
pub fn create_project(project_dir: &Path, file_count: usize, file_bytes: u64) -> io::Result<()> {
    let mut urandom = File::open("/dev/urandom")?;
    for index in 0..file_count {
        let directory = project_dir.join(format!("{}", index / 100));
        fs::create_dir_all(&directory)?;
        io::copy(&mut urandom.by_ref().take(file_bytes), &mut File::create(directory.join(format!("{index}.dat")))?)?;
    }
    Ok(())
}

/// A sequential sign test on the ratios of a cost to its baseline. The noisier the machine, the more ratios it needs.
#[derive(Debug, Default)]
pub struct CostComparison {
    /// The cost and the baseline's cost in each round.
    samples: Vec<(f64, f64)>,
}

impl CostComparison {
    /// Records one pair of measurements, unless the comparison is already decided.
    pub fn add(&mut self, cost: f64, baseline_cost: f64) {
        if !self.is_decided() {
            self.samples.push((cost, baseline_cost));
        }
    }

    /// Returns true if no more measurements are needed. The median of their ratios then decides.
    pub fn is_decided(&self) -> bool {
        let high_count = self.high_count();
        high_count.abs_diff(self.samples.len() - high_count) >= DECISIVE_LEAD || self.samples.len() >= MAX_ROUNDS
    }

    /// Returns the measurements so far.
    pub fn samples(&self) -> &[(f64, f64)] {
        &self.samples
    }

    fn high_count(&self) -> usize {
        self.samples.iter().filter(|(cost, baseline_cost)| cost / baseline_cost > MAX_COST_RATIO).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 1,000 comparisons report a regression, if noise adds up to 30% to every measurement.
    fn count_regressions(true_ratio: f64) -> usize {
        let mut rng = titan_random::SeededRng::new(1);
        let mut noise = || 1.0 + 0.3 * (rng.next_u64() as f64 / u64::MAX as f64);
        let mut reports_regression = || {
            let mut comparison = CostComparison::default();
            while !comparison.is_decided() {
                comparison.add(true_ratio * noise(), noise());
            }
            2 * comparison.high_count() > comparison.samples.len()
        };
        let mut count = 0;
        for _ in 0..1000 {
            if reports_regression() {
                count += 1;
            }
        }
        count
    }

    #[test]
    fn regression_of_a_quarter_is_distinguished_from_noise() {
        assert_eq!(count_regressions(1.0), 0);
        assert!(count_regressions(1.25) >= 990);
    }
}
