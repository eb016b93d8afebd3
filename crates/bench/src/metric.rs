//! Benchmark metrics: a measured value, its baseline, and the threshold that their ratio should meet.

use std::io;

use serde_json::{Value, json};

/// The requirement on the ratio of a measured value to its baseline.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Threshold {
    /// `AtLeast(limit, target)`: the ratio must be at least `limit`, and should ideally reach `target`.
    AtLeast(f64, f64),
    /// `AtMost(limit, target)`: the ratio must be at most `limit`, and should ideally reach `target`.
    AtMost(f64, f64),
    /// The ratio is reported but not checked.
    Informational,
}

/// Describes what a metric measures, and which baseline it is compared with.
#[derive(Debug, Clone)]
pub(crate) struct MetricSpec {
    name: String,
    unit: &'static str,
    baseline_name: String,
    threshold: Threshold,
}

impl MetricSpec {
    /// Describes a metric. `baseline_name` names the value to compare against, which has the same `unit`.
    pub(crate) fn new(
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
pub(crate) struct Metric {
    /// Name of the benchmark section that the metric belongs to, such as `kernel`.
    section: String,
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
        section: String,
        spec: MetricSpec,
        run_count: u32,
        mut take_sample: impl FnMut() -> io::Result<(f64, f64)>,
    ) -> io::Result<Self> {
        take_sample()?;
        let samples: Vec<(f64, f64)> = (0..run_count.max(1)).map(|_| take_sample()).collect::<io::Result<_>>()?;
        let sorted_values = |select: fn(&(f64, f64)) -> f64| {
            let mut values: Vec<f64> = samples.iter().map(select).collect();
            values.sort_by(f64::total_cmp);
            values
        };
        let value = median(&sorted_values(|sample| sample.0));
        let baseline_value = median(&sorted_values(|sample| sample.1));
        Ok(Self { section, spec, value, baseline_value, ratios: sorted_values(|sample| sample.0 / sample.1) })
    }

    fn ratio(&self) -> f64 {
        median(&self.ratios)
    }

    fn ratio_range(&self) -> (f64, f64) {
        (self.ratios[0], self.ratios[self.ratios.len() - 1])
    }

    /// Returns whether the median ratio is within the limit, or `None` if the metric has no limit.
    pub(crate) fn meets_limit(&self) -> Option<bool> {
        let ratio = self.ratio();
        match self.spec.threshold {
            Threshold::AtLeast(min, _) => Some(ratio >= min),
            Threshold::AtMost(max, _) => Some(ratio <= max),
            Threshold::Informational => None,
        }
    }

    /// Returns `true` if the ratio misses the limit by more than a factor of two, which is too much to be noise.
    pub(crate) fn is_severe_miss(&self) -> bool {
        let ratio = self.ratio();
        match self.spec.threshold {
            Threshold::AtLeast(min, _) => ratio < min / 2.0,
            Threshold::AtMost(max, _) => ratio > max * 2.0,
            Threshold::Informational => false,
        }
    }

    /// Returns the marker for the table's first column: `!` for a missed limit, and `!!` for a severe miss.
    fn marker(&self) -> &'static str {
        match (self.is_severe_miss(), self.meets_limit()) {
            (true, _) => "!!",
            (false, Some(false)) => "!",
            _ => "",
        }
    }

    fn format_threshold(&self) -> String {
        match self.spec.threshold {
            Threshold::AtLeast(min, target) => format!("≥ {min} ({target})"),
            Threshold::AtMost(max, target) => format!("≤ {max} ({target})"),
            Threshold::Informational => String::new(),
        }
    }

    /// Formats the metric as a one-line progress message.
    pub(crate) fn progress_message(&self) -> String {
        format!(
            "{}: {}: {} {}, {:.2} × {}",
            self.section,
            self.spec.name,
            format_number(self.value),
            self.spec.unit,
            self.ratio(),
            self.spec.baseline_name
        )
    }

    /// Returns the JSON object that docs/reference/json.md describes.
    pub(crate) fn to_json(&self) -> Value {
        let (min, max, target) = match self.spec.threshold {
            Threshold::AtLeast(min, target) => (Some(min), None, Some(target)),
            Threshold::AtMost(max, target) => (None, Some(max), Some(target)),
            Threshold::Informational => (None, None, None),
        };
        let (min_ratio, max_ratio) = self.ratio_range();
        json!({
            // The `image` section was released as `picture`, so the JSON output keeps that name for compatibility.
            "section": if self.section == "image" { "picture" } else { &self.section },
            "name": self.spec.name,
            "measured": self.value,
            "unit": self.spec.unit,
            "baseline": self.spec.baseline_name,
            "baseline_value": self.baseline_value,
            // `bound`, `bound_value` and `aim` are the older names of `baseline`, `baseline_value` and `target`.
            "bound": self.spec.baseline_name,
            "bound_value": self.baseline_value,
            "ratio": self.ratio(),
            "lowest": min_ratio,
            "highest": max_ratio,
            "runs": self.ratios.len(),
            "at_least": min,
            "at_most": max,
            "target": target,
            "aim": target,
            "met": self.meets_limit(),
        })
    }
}

/// Formats the metrics as a Markdown table.
pub(crate) fn format_table(metrics: &[Metric]) -> String {
    let header = ["", "benchmark", "measured", "baseline", "ratio", "range", "limit (target)"].map(str::to_owned);
    let mut rows = vec![header];
    rows.extend(metrics.iter().map(|metric| {
        let (min_ratio, max_ratio) = metric.ratio_range();
        [
            metric.marker().to_owned(),
            format!("{}: {}", metric.section, metric.spec.name),
            format!("{} {}", format_number(metric.value), metric.spec.unit),
            format!("{}: {} {}", metric.spec.baseline_name, format_number(metric.baseline_value), metric.spec.unit),
            format!("{:.2}", metric.ratio()),
            format!("{min_ratio:.2} to {max_ratio:.2}"),
            metric.format_threshold(),
        ]
    }));
    let column_widths: Vec<usize> =
        (0..7).map(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0)).collect();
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

/// Formats a number with about three significant digits.
fn format_number(value: f64) -> String {
    match value.abs() {
        magnitude if magnitude >= 100.0 => format!("{value:.0}"),
        magnitude if magnitude >= 10.0 => format!("{value:.1}"),
        magnitude if magnitude >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_metric(ratio: f64, threshold: Threshold) -> Metric {
        let spec = MetricSpec::new("view A", "Giter/s", "single-core peak", threshold);
        let ratios = vec![ratio - 0.1, ratio, ratio + 0.1];
        Metric { section: "kernel".to_owned(), spec, value: 4.4321, baseline_value: 7.5, ratios }
    }

    #[test]
    fn miss_is_severe_only_beyond_factor_of_two() {
        assert_eq!(test_metric(0.7, Threshold::AtLeast(0.65, 0.8)).meets_limit(), Some(true));
        let missed_metric = test_metric(0.4, Threshold::AtLeast(0.65, 0.8));
        assert_eq!(
            (missed_metric.meets_limit(), missed_metric.is_severe_miss(), missed_metric.marker()),
            (Some(false), false, "!")
        );
        assert!(test_metric(0.3, Threshold::AtLeast(0.65, 0.8)).is_severe_miss());
        assert!(
            !test_metric(3.9, Threshold::AtMost(2.0, 1.5)).is_severe_miss()
                && test_metric(4.1, Threshold::AtMost(2.0, 1.5)).is_severe_miss()
        );
        assert_eq!(
            (
                test_metric(9.0, Threshold::Informational).meets_limit(),
                test_metric(9.0, Threshold::Informational).is_severe_miss()
            ),
            (None, false)
        );
    }

    #[test]
    fn warm_up_run_is_excluded() {
        let spec = test_metric(1.0, Threshold::Informational).spec;
        let mut samples = [(100.0, 1.0), (3.0, 2.0), (1.0, 1.0), (2.0, 1.0)].into_iter();
        let metric = Metric::measure("kernel".to_owned(), spec.clone(), 3, || Ok(samples.next().unwrap())).unwrap();
        let Metric { value, baseline_value, ratios, .. } = metric;
        assert_eq!((value, baseline_value, ratios), (2.0, 1.0, vec![1.0, 1.5, 2.0]));
        assert!(Metric::measure("kernel".to_owned(), spec, 3, || Err(io::Error::other("no"))).is_err());
    }

    #[test]
    fn json_uses_released_name_of_image_section() {
        let metric = Metric { section: "image".to_owned(), ..test_metric(1.0, Threshold::Informational) };
        assert_eq!(metric.to_json()["section"], "picture");
    }

    #[test]
    fn median_of_odd_and_even_counts() {
        assert_eq!((median(&[1.0, 2.0, 3.0]), median(&[1.0, 2.0, 3.0, 8.0])), (2.0, 2.5));
    }

    #[test]
    fn formats_markdown_table() {
        let metrics = [test_metric(0.59, Threshold::AtLeast(0.65, 0.8)), test_metric(9.0, Threshold::Informational)];
        insta::assert_snapshot!(format_table(&metrics));
    }
}
