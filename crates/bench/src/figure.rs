//! One figure: a measured value, the bound that it is compared with, and what is promised of their ratio.

use std::io;

use serde_json::{Value, json};

/// Promise about the ratio of a measured value to its bound.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Target {
    /// The ratio is at least the first number. The second number is the aim.
    AtLeast(f64, f64),
    /// The ratio is at most the first number. The second number is the aim.
    AtMost(f64, f64),
    /// Nothing is promised.
    Told,
}

#[derive(Debug, Clone)]
pub(crate) struct Subject {
    name: String,
    unit: &'static str,
    bound: String,
    target: Target,
}

impl Subject {
    /// Names the measured value and its bound, which have the same unit.
    pub(crate) fn new(name: impl Into<String>, unit: &'static str, bound: impl Into<String>, target: Target) -> Self {
        Self { name: name.into(), unit, bound: bound.into(), target }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Figure {
    section: String,
    subject: Subject,
    /// Medians of the measured values and of their bounds.
    measured: f64,
    bound_value: f64,
    /// Measured value divided by its bound, for each run, in ascending order. The median is the result; the lowest and the highest value show
    /// how far to trust it.
    ratios: Vec<f64>,
}

impl Figure {
    /// Measures once to warm up, and then `runs` times. `measure` returns the measured value and its bound.
    pub(crate) fn take(
        section: String,
        subject: Subject,
        runs: u32,
        mut measure: impl FnMut() -> io::Result<(f64, f64)>,
    ) -> io::Result<Self> {
        measure()?;
        let runs: Vec<(f64, f64)> = (0..runs.max(1)).map(|_| measure()).collect::<io::Result<_>>()?;
        let sorted = |number: fn(&(f64, f64)) -> f64| {
            let mut numbers: Vec<f64> = runs.iter().map(number).collect();
            titan_collections::sort_by(&mut numbers, f64::total_cmp);
            numbers
        };
        let measured = median(&sorted(|run| run.0));
        let bound_value = median(&sorted(|run| run.1));
        Ok(Self { section, subject, measured, bound_value, ratios: sorted(|run| run.0 / run.1) })
    }

    fn ratio(&self) -> f64 {
        median(&self.ratios)
    }

    fn span(&self) -> (f64, f64) {
        (self.ratios[0], self.ratios[self.ratios.len() - 1])
    }

    /// Returns true if the promise is kept, and `None` if nothing is promised.
    pub(crate) fn is_met(&self) -> Option<bool> {
        let ratio = self.ratio();
        match self.subject.target {
            Target::AtLeast(least, _) => Some(ratio >= least),
            Target::AtMost(most, _) => Some(ratio <= most),
            Target::Told => None,
        }
    }

    /// Checks whether the ratio misses the promise by more than a factor of two, which no noise explains.
    pub(crate) fn is_far_off(&self) -> bool {
        let ratio = self.ratio();
        match self.subject.target {
            Target::AtLeast(least, _) => ratio < least / 2.0,
            Target::AtMost(most, _) => ratio > most * 2.0,
            Target::Told => false,
        }
    }

    fn mark(&self) -> &'static str {
        match (self.is_far_off(), self.is_met()) {
            (true, _) => "!!",
            (false, Some(false)) => "!",
            _ => "",
        }
    }

    fn promise(&self) -> String {
        match self.subject.target {
            Target::AtLeast(least, aim) => format!("≥ {least} ({aim})"),
            Target::AtMost(most, aim) => format!("≤ {most} ({aim})"),
            Target::Told => String::new(),
        }
    }

    /// Describes the figure in a sentence, to show the progress of the benchmark.
    pub(crate) fn sentence(&self) -> String {
        format!(
            "{}: {}: {} {}, {:.2} × {}",
            self.section,
            self.subject.name,
            number(self.measured),
            self.subject.unit,
            self.ratio(),
            self.subject.bound
        )
    }

    /// Returns the JSON object that docs/reference/json.md describes.
    pub(crate) fn json(&self) -> Value {
        let (least, most, aim) = match self.subject.target {
            Target::AtLeast(least, aim) => (Some(least), None, Some(aim)),
            Target::AtMost(most, aim) => (None, Some(most), Some(aim)),
            Target::Told => (None, None, None),
        };
        let (lowest, highest) = self.span();
        json!({
            // The JSON schema has the section's original name.
            "section": if self.section == "image" { "picture" } else { &self.section },
            "name": self.subject.name,
            "measured": self.measured,
            "unit": self.subject.unit,
            "baseline": self.subject.bound,
            "baseline_value": self.bound_value,
            "bound": self.subject.bound,
            "bound_value": self.bound_value,
            "ratio": self.ratio(),
            "lowest": lowest,
            "highest": highest,
            "runs": self.ratios.len(),
            "at_least": least,
            "at_most": most,
            "target": aim,
            "aim": aim,
            "met": self.is_met(),
        })
    }
}

/// Formats all figures for people: a line each, in Markdown.
pub(crate) fn table(figures: &[Figure]) -> String {
    let head = ["", "benchmark", "measured", "baseline", "ratio", "range", "limit (target)"].map(str::to_owned);
    let mut rows = vec![head];
    rows.extend(figures.iter().map(|figure| {
        let (lowest, highest) = figure.span();
        [
            figure.mark().to_owned(),
            format!("{}: {}", figure.section, figure.subject.name),
            format!("{} {}", number(figure.measured), figure.subject.unit),
            format!("{}: {} {}", figure.subject.bound, number(figure.bound_value), figure.subject.unit),
            format!("{:.2}", figure.ratio()),
            format!("{lowest:.2} to {highest:.2}"),
            figure.promise(),
        ]
    }));
    let widths: Vec<usize> =
        (0..7).map(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0)).collect();
    let rule = widths.iter().map(|width| format!("|{}", "-".repeat(width + 2))).collect::<String>() + "|\n";
    let mut text = String::new();
    for (at, row) in rows.iter().enumerate() {
        for (cell, &width) in row.iter().zip(&widths) {
            text += &format!("| {cell:width$} ");
        }
        text += "|\n";
        if at == 0 {
            text += &rule;
        }
    }
    text
}

/// Returns the value in the middle of sorted ones, or the mean of two in the middle.
fn median(sorted: &[f64]) -> f64 {
    f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2])
}

/// Formats a number with about three significant digits.
fn number(value: f64) -> String {
    match value.abs() {
        large if large >= 100.0 => format!("{value:.0}"),
        middle if middle >= 10.0 => format!("{value:.1}"),
        middle if middle >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figure(ratio: f64, target: Target) -> Figure {
        let subject = Subject::new("view A", "Giter/s", "single-core peak", target);
        let ratios = vec![ratio - 0.1, ratio, ratio + 0.1];
        Figure { section: "kernel".to_owned(), subject, measured: 4.4321, bound_value: 7.5, ratios }
    }

    #[test]
    fn only_what_is_worse_than_half_of_the_promise_is_far_off() {
        assert_eq!(figure(0.7, Target::AtLeast(0.65, 0.8)).is_met(), Some(true));
        let missed = figure(0.4, Target::AtLeast(0.65, 0.8));
        assert_eq!((missed.is_met(), missed.is_far_off(), missed.mark()), (Some(false), false, "!"));
        assert!(figure(0.3, Target::AtLeast(0.65, 0.8)).is_far_off());
        assert!(
            !figure(3.9, Target::AtMost(2.0, 1.5)).is_far_off() && figure(4.1, Target::AtMost(2.0, 1.5)).is_far_off()
        );
        assert_eq!((figure(9.0, Target::Told).is_met(), figure(9.0, Target::Told).is_far_off()), (None, false));
    }

    #[test]
    fn the_run_that_warms_up_does_not_count() {
        let subject = figure(1.0, Target::Told).subject;
        let mut runs = [(100.0, 1.0), (3.0, 2.0), (1.0, 1.0), (2.0, 1.0)].into_iter();
        let figure = Figure::take("kernel".to_owned(), subject.clone(), 3, || Ok(runs.next().unwrap())).unwrap();
        let Figure { measured, bound_value, ratios, .. } = figure;
        assert_eq!((measured, bound_value, ratios), (2.0, 1.0, vec![1.0, 1.5, 2.0]));
        assert!(Figure::take("kernel".to_owned(), subject, 3, || Err(io::Error::other("no"))).is_err());
    }

    #[test]
    fn json_keeps_the_released_name_of_the_image_section() {
        let figure = Figure { section: "image".to_owned(), ..figure(1.0, Target::Told) };
        assert_eq!(figure.json()["section"], "picture");
    }

    #[test]
    fn the_median_is_in_the_middle() {
        assert_eq!((median(&[1.0, 2.0, 3.0]), median(&[1.0, 2.0, 3.0, 8.0])), (2.0, 2.5));
    }

    #[test]
    fn the_table_is_markdown() {
        let figures = [figure(0.59, Target::AtLeast(0.65, 0.8)), figure(9.0, Target::Told)];
        insta::assert_snapshot!(table(&figures));
    }
}
