//! The state of a running section: the options, the selected cases and the metrics so far.

use std::cell::Cell;
use std::io;
use std::path::PathBuf;

use titan_bench::{Metric, MetricSpec, Threshold};

/// The command-line options, which main.rs describes.
pub(crate) struct Options {
    pub(crate) run_count: usize,
    pub(crate) scale: f64,
    pub(crate) mbit_per_second: f64,
    pub(crate) round_trips_ms: Vec<u64>,
    pub(crate) baseline: Option<PathBuf>,
}

/// The resources that one run has used. Those that it does not measure are zero.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cost {
    pub(crate) seconds: f64,
    /// The peak memory of the largest process.
    pub(crate) peak_megabytes: f64,
    /// The traffic on the laptop's link, in both directions.
    pub(crate) link_megabytes: f64,
}

/// A part of a [`Cost`] that gets a row in the table.
pub(crate) struct Quantity {
    pub(crate) name_suffix: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) select: fn(&Cost) -> f64,
}

pub(crate) const TIME: Quantity = Quantity { name_suffix: "", unit: "s", select: |cost| cost.seconds };
pub(crate) const MEMORY: Quantity =
    Quantity { name_suffix: ", memory", unit: "MB", select: |cost| cost.peak_megabytes };
pub(crate) const TRAFFIC: Quantity =
    Quantity { name_suffix: ", traffic", unit: "MB", select: |cost| cost.link_megabytes };

pub(crate) struct Suite<'a> {
    pub(crate) options: &'a Options,
    /// The prefixes of the selected cases, and whether each has matched a case.
    prefixes: Vec<(&'a str, Cell<bool>)>,
    metrics: Vec<Metric>,
    failures: Vec<String>,
}

impl<'a> Suite<'a> {
    pub(crate) fn new(options: &'a Options, prefixes: Vec<&'a str>) -> Self {
        let prefixes = prefixes.into_iter().map(|prefix| (prefix, Cell::new(prefix.is_empty()))).collect();
        Self { options, prefixes, metrics: Vec::new(), failures: Vec::new() }
    }

    pub(crate) fn selects(&self, case_name: &str) -> bool {
        let prefix = self.prefixes.iter().find(|(prefix, _)| case_name.starts_with(prefix));
        prefix.inspect(|(_, has_matched)| has_matched.set(true)).is_some()
    }

    /// Applies `--scale` to a number of tasks or files.
    pub(crate) fn scaled(&self, count: u32) -> u32 {
        (f64::from(count) * self.options.scale).ceil() as u32
    }

    /// Calls `run` once for each of `--runs`.
    pub(crate) fn repeat<T>(&self, mut run: impl FnMut() -> io::Result<T>) -> io::Result<Vec<T>> {
        (0..self.options.run_count).map(|_| run()).collect()
    }

    /// Adds a row for each quantity. Each run has the costs of Titan and of the baseline.
    pub(crate) fn add_costs(
        &mut self,
        name: &str,
        baseline_name: &str,
        quantities: &[Quantity],
        runs: &[(Cost, Cost)],
    ) {
        for Quantity { name_suffix, unit, select } in quantities {
            let samples: Vec<_> = runs.iter().map(|(cost, baseline)| (select(cost), select(baseline))).collect();
            let spec = MetricSpec::new(format!("{name}{name_suffix}"), unit, baseline_name, Threshold::Informational);
            self.add(spec, &samples);
        }
    }

    /// Adds a row that fails the section if the median of `values` exceeds `limit`.
    pub(crate) fn add_limited(&mut self, name: &str, unit: &'static str, values: &[f64], limit: f64) {
        let samples: Vec<_> = values.iter().map(|&value| (value, limit)).collect();
        self.add(MetricSpec::new(name, unit, "budget", Threshold::AtMost(1.0, 1.0)), &samples);
    }

    pub(crate) fn add(&mut self, spec: MetricSpec, samples: &[(f64, f64)]) {
        self.metrics.push(Metric::from_samples(spec, samples));
    }

    /// Fails the section, but lets it continue.
    pub(crate) fn add_failure(&mut self, case_name: &str) {
        self.failures.push(case_name.to_owned());
    }

    pub(crate) fn metrics(&self) -> &[Metric] {
        &self.metrics
    }

    /// Returns the reason why the section has failed, if it has.
    pub(crate) fn result(&self) -> io::Result<()> {
        if !self.failures.is_empty() {
            return Err(io::Error::other(format!("failed cases: {}", self.failures.join("; "))));
        }
        if self.metrics.iter().any(|metric| metric.meets_limit() == Some(false)) {
            return Err(io::Error::other("the rows marked '!' miss their limits"));
        }
        match self.prefixes.iter().find(|(_, has_matched)| !has_matched.get()) {
            Some((prefix, _)) => Err(io::Error::other(format!("no case starts with '{prefix}'"))),
            None => Ok(()),
        }
    }
}
