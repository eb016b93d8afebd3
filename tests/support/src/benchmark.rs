//! Inputs, timing and statistics that several benchmarks share.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

/// The path of GNU time, which reports the peak memory of a process.
pub const GNU_TIME: &str = "/usr/bin/time";

/// The cost, relative to a baseline, above which a workload has regressed. It lies between 1 and 1.25, so that noise
/// neither hides a regression of a quarter nor invents one.
pub const MAX_COST_RATIO: f64 = 1.15;
/// A comparison is decided once this many more ratios lie on one side of [`MAX_COST_RATIO`] than on the other.
const DECISIVE_LEAD: usize = 6;
/// Number of ratios after which their median decides.
const MAX_ROUNDS: usize = 41;

/// The resources that a shell script has used.
#[derive(Debug, Clone, Copy)]
pub struct ScriptCost {
    /// The wall time.
    pub seconds: f64,
    /// The peak memory of the largest process.
    pub peak_megabytes: f64,
}

/// Runs a shell script with `args` as `$0`, `$1` and so on. `gnu_time` must be a command that runs [`GNU_TIME`].
pub fn run_timed(mut gnu_time: Command, script: &str, args: &[&Path]) -> io::Result<ScriptCost> {
    gnu_time.args(["-f", "%M", "sh", "-ec", script]).args(args).stdin(Stdio::null()).stdout(Stdio::null());
    let started = Instant::now();
    let output = gnu_time.output()?;
    let seconds = started.elapsed().as_secs_f64();
    let stderr = String::from_utf8_lossy(&output.stderr);
    match stderr.lines().last().and_then(|line| line.parse::<f64>().ok()).filter(|_| output.status.success()) {
        Some(kibibytes) => Ok(ScriptCost { seconds, peak_megabytes: kibibytes * 1024.0 / 1e6 }),
        None => Err(io::Error::other(format!("{script}: {stderr}"))),
    }
}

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

/// Returns the median of `values`, which must not be empty.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// A sequential sign test on the ratios of a cost to its baseline. The noisier the machine, the more ratios it needs.
#[derive(Debug, Default)]
pub struct CostComparison {
    ratios: Vec<f64>,
}

impl CostComparison {
    /// Records the ratio of one pair of measurements, unless the comparison is already decided.
    pub fn add(&mut self, ratio: f64) {
        if !self.is_decided() {
            self.ratios.push(ratio);
        }
    }

    /// Returns true if no more ratios are needed.
    pub fn is_decided(&self) -> bool {
        let high_count = self.ratios.iter().filter(|ratio| **ratio > MAX_COST_RATIO).count();
        high_count.abs_diff(self.ratios.len() - high_count) >= DECISIVE_LEAD || self.ratios.len() >= MAX_ROUNDS
    }

    /// Returns the median of the ratios so far.
    pub fn median_ratio(&self) -> f64 {
        median(self.ratios.clone())
    }

    /// Returns true if most ratios exceed [`MAX_COST_RATIO`].
    pub fn has_regressed(&self) -> bool {
        self.median_ratio() > MAX_COST_RATIO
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
                comparison.add(true_ratio * noise() / noise());
            }
            comparison.has_regressed()
        };
        (0..1000).filter(|_| reports_regression()).count()
    }

    #[test]
    fn regression_of_a_quarter_is_distinguished_from_noise() {
        assert_eq!(count_regressions(1.0), 0);
        assert!(count_regressions(1.25) >= 990);
    }
}
