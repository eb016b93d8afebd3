//! Benchmark metrics: a measured value, its baseline, and the limit on their ratio.
//!
//! A limit must hold for a healthy build on any machine. Its baseline therefore depends on the same resources as the
//! measurement, and is never another tool, whose speed can change with its version. Ratios still differ between CPUs,
//! so a limit is about 1.5 times as lax as the worst ratio of a healthy build.

use std::io;

use serde_json::{Value, json};

const COLUMN_NAMES: [&str; 6] = ["Benchmark", "Titan", "Baseline", "Ratio", "Range", "Limit"];

/// The requirement on the ratio of a measured value to its baseline.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Threshold {
    /// `AtLeast(limit, target)`: the ratio must be at least `limit`, and reaches `target` on a favorable machine.
    AtLeast(f64, f64),
    /// `AtMost(limit, target)`: the ratio must be at most `limit`, and reaches `target` on a favorable machine.
    AtMost(f64, f64),
    /// The ratio is reported but not checked.
    Informational,
}

impl Threshold {
    /// Returns whether `ratio` is within the limit, or `None` if there is no limit.
    fn accepts(self, ratio: f64) -> Option<bool> {
        match self {
            Self::AtLeast(min, _) => Some(ratio >= min),
            Self::AtMost(max, _) => Some(ratio <= max),
            Self::Informational => None,
        }
    }
}

/// Describes what a metric measures, and which baseline it is compared with.
#[derive(Debug, Clone)]
pub struct MetricSpec {
    name: String,
    unit: &'static str,
    baseline_name: String,
    threshold: Threshold,
}

impl MetricSpec {
    /// Describes a metric. `baseline_name` names the value to compare against, which has the same `unit`.
    pub fn new(
        name: impl Into<String>,
        unit: &'static str,
        baseline_name: impl Into<String>,
        threshold: Threshold,
    ) -> Self {
        Self { name: name.into(), unit, baseline_name: baseline_name.into(), threshold }
    }
}

/// The results of measuring a metric over several runs.
#[derive(Debug, Clone)]
pub struct Metric {
    spec: MetricSpec,
    /// The median of the measured values.
    value: f64,
    /// The median of the baseline values.
    baseline_value: f64,
    /// The ratio of value to baseline in each run, in ascending order. The median is the reported result, and the range
    /// shows the noise.
    ratios: Vec<f64>,
}

impl Metric {
    /// Calls `take_sample` once to warm up, and then `run_count` times. `take_sample` returns the measured value and
    /// the baseline value.
    pub(crate) fn measure(
        spec: MetricSpec,
        run_count: u32,
        mut take_sample: impl FnMut() -> io::Result<(f64, f64)>,
    ) -> io::Result<Self> {
        take_sample()?;
        let samples: Vec<(f64, f64)> = (0..run_count.max(1)).map(|_| take_sample()).collect::<io::Result<_>>()?;
        Ok(Self::from_samples(spec, &samples))
    }

    /// Summarizes one or more runs, each of which has a measured value and a baseline value.
    pub fn from_samples(spec: MetricSpec, samples: &[(f64, f64)]) -> Self {
        let sorted_values = |select: fn(&(f64, f64)) -> f64| {
            let mut values: Vec<f64> = samples.iter().map(select).collect();
            values.sort_by(f64::total_cmp);
            values
        };
        let value = median(&sorted_values(|sample| sample.0));
        let baseline_value = median(&sorted_values(|sample| sample.1));
        Self { spec, value, baseline_value, ratios: sorted_values(|sample| sample.0 / sample.1) }
    }

    /// Returns a copy whose name starts with `section`.
    pub(crate) fn in_section(&self, section: &str) -> Self {
        let mut metric = self.clone();
        metric.spec.name = format!("{section}: {}", self.spec.name);
        metric
    }

    fn ratio(&self) -> f64 {
        median(&self.ratios)
    }

    fn ratio_range(&self) -> (f64, f64) {
        (self.ratios[0], self.ratios[self.ratios.len() - 1])
    }

    /// Returns whether the median ratio is within the limit, or `None` if the metric has no limit.
    pub fn meets_limit(&self) -> Option<bool> {
        self.spec.threshold.accepts(self.ratio())
    }

    /// Returns true if every run missed the limit. Other load on the machine slows some runs, but a regression slows
    /// all of them.
    pub(crate) fn is_regression(&self) -> bool {
        self.ratios.iter().all(|&ratio| self.spec.threshold.accepts(ratio) == Some(false))
    }

    /// Formats the limit, followed by `!` if the median misses it, or by `!!` if every run does.
    fn format_limit(&self) -> String {
        let marker = match self.meets_limit() {
            Some(false) if self.is_regression() => " !!",
            Some(false) => " !",
            _ => "",
        };
        match self.spec.threshold {
            Threshold::AtLeast(min, _) => format!("≥ {min}{marker}"),
            Threshold::AtMost(max, _) => format!("≤ {max}{marker}"),
            Threshold::Informational => String::new(),
        }
    }

    fn format_value(&self, value: f64) -> String {
        format!("{} {}", format_number(value), self.spec.unit)
    }

    /// Formats the metric as a one-line progress message.
    pub(crate) fn progress_message(&self) -> String {
        let MetricSpec { name, baseline_name, .. } = &self.spec;
        format!("{name}: {}, {} × {baseline_name}", self.format_value(self.value), format_number(self.ratio()))
    }

    fn table_row(&self) -> [String; COLUMN_NAMES.len()] {
        let (min_ratio, max_ratio) = self.ratio_range();
        let range = format!("{} to {}", format_number(min_ratio), format_number(max_ratio));
        [
            self.spec.name.clone(),
            self.format_value(self.value),
            format!("{}: {}", self.spec.baseline_name, self.format_value(self.baseline_value)),
            format_number(self.ratio()),
            if self.ratios.len() == 1 { "one run".to_owned() } else { range },
            self.format_limit(),
        ]
    }

    /// Returns the JSON object that docs/reference/json.md describes.
    pub(crate) fn to_json(&self, section: &str) -> Value {
        let (min, max, target) = match self.spec.threshold {
            Threshold::AtLeast(min, target) => (Some(min), None, Some(target)),
            Threshold::AtMost(max, target) => (None, Some(max), Some(target)),
            Threshold::Informational => (None, None, None),
        };
        let (min_ratio, max_ratio) = self.ratio_range();
        json!({
            "section": if section == "image" { "picture" } else { section },
            "name": self.spec.name,
            "measured": self.value,
            "unit": self.spec.unit,
            "baseline": self.spec.baseline_name,
            "baseline_value": self.baseline_value,
            "ratio": self.ratio(),
            "lowest": min_ratio,
            "highest": max_ratio,
            "runs": self.ratios.len(),
            "at_least": min,
            "at_most": max,
            "target": target,
            "met": self.meets_limit(),
        })
    }
}

/// Formats the metrics as a Markdown table. The last column is left out if no metric has a limit.
pub fn format_table(metrics: &[Metric]) -> String {
    let mut rows = vec![COLUMN_NAMES.map(str::to_owned)];
    rows.extend(metrics.iter().map(Metric::table_row));
    let column_count = COLUMN_NAMES.len() - usize::from(metrics.iter().all(|metric| metric.meets_limit().is_none()));
    let column_widths: Vec<usize> =
        (0..column_count).map(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0)).collect();
    let separator = column_widths.iter().map(|width| format!("|{}", "-".repeat(width + 2))).collect::<String>() + "|\n";
    let mut text = String::new();
    for (index, row) in rows.iter().enumerate() {
        for (cell, &width) in row.iter().zip(&column_widths) {
            text += &format!("| {cell:width$} ");
        }
        text += "|\n";
        if index == 0 {
            text += &separator;
        }
    }
    text
}

/// Returns the median of a sorted, non-empty slice.
fn median(sorted: &[f64]) -> f64 {
    f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2])
}

/// Formats a number with two or three significant digits.
fn format_number(value: f64) -> String {
    let decimal_count = [100.0, 10.0, 0.1].iter().filter(|&&magnitude| value.abs() < magnitude).count();
    format!("{value:.decimal_count$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_RATE: Threshold = Threshold::AtLeast(0.5, 0.8);
    const MAX_TIME: Threshold = Threshold::AtMost(2.0, 1.0);

    fn spec(threshold: Threshold) -> MetricSpec {
        MetricSpec::new("view A", "Giter/s", "single-core peak", threshold)
    }

    fn metric(threshold: Threshold, ratios: &[f64]) -> Metric {
        Metric::from_samples(spec(threshold), &ratios.iter().map(|ratio| (ratio * 8.0, 8.0)).collect::<Vec<_>>())
    }

    /// Returns whether the median meets the limit, and whether `--check` fails.
    fn evaluate(threshold: Threshold, ratios: &[f64]) -> (Option<bool>, bool) {
        let metric = metric(threshold, ratios);
        (metric.meets_limit(), metric.is_regression())
    }

    #[test]
    fn missing_the_limit_in_every_run_is_a_regression() {
        assert_eq!(evaluate(MIN_RATE, &[0.49, 0.45, 0.48]), (Some(false), true));
        assert_eq!(evaluate(MAX_TIME, &[2.1, 2.3, 2.2]), (Some(false), true));
        assert_eq!(evaluate(MAX_TIME, &[2.1]), (Some(false), true));
    }

    #[test]
    fn noisy_runs_are_not_a_regression() {
        assert_eq!(evaluate(MIN_RATE, &[0.7, 0.1, 0.6]), (Some(true), false));
        assert_eq!(evaluate(MIN_RATE, &[0.2, 0.1, 0.5]), (Some(false), false));
        assert_eq!(evaluate(MAX_TIME, &[9.0, 2.0, 9.0]), (Some(false), false));
    }

    #[test]
    fn slow_machine_is_not_a_regression() {
        assert!(!Metric::from_samples(spec(MAX_TIME), &[(150.0, 100.0), (1500.0, 1000.0)]).is_regression());
    }

    #[test]
    fn metric_without_limit_is_never_a_regression() {
        assert_eq!(evaluate(Threshold::Informational, &[0.001]), (None, false));
    }

    #[test]
    fn warm_up_run_is_excluded() {
        let mut samples = [(100.0, 1.0), (3.0, 2.0), (1.0, 1.0), (2.0, 1.0)].into_iter();
        let Metric { value, baseline_value, ratios, .. } =
            Metric::measure(spec(MAX_TIME), 3, || Ok(samples.next().unwrap())).unwrap();
        assert_eq!((value, baseline_value, ratios), (2.0, 1.0, vec![1.0, 1.5, 2.0]));
        assert!(Metric::measure(spec(MAX_TIME), 3, || Err(io::Error::other("no"))).is_err());
    }

    #[test]
    fn json_uses_released_name_of_image_section() {
        assert_eq!(metric(MAX_TIME, &[1.0]).to_json("image")["section"], "picture");
    }

    #[test]
    fn median_of_odd_and_even_counts() {
        assert_eq!((median(&[1.0, 2.0, 3.0]), median(&[1.0, 2.0, 3.0, 8.0])), (2.0, 2.5));
    }

    #[test]
    fn formats_markdown_table() {
        let metrics = [
            metric(MIN_RATE, &[0.3, 0.4, 0.6]),
            metric(MAX_TIME, &[12.5, 150.0]),
            metric(Threshold::Informational, &[0.012]),
        ];
        insta::assert_snapshot!(format_table(&metrics) + "\n" + &format_table(&metrics[2..]));
    }
}
