//! Mistakes in a file, reported as a compiler does: with the place and the remedy.

use std::ops::Range;

use super::excerpt::Excerpt;
use crate::text::counted;
use crate::units::human_size;

/// Most problems of one file that are reported; the others are only counted.
const MOST_TOLD: usize = 100;

/// A file that can't be used. Its text is complete: it begins with `error: ` and ends without a newline.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub(super) String);

impl ConfigError {
    pub(super) fn too_large(file: &str, most_bytes: u64) -> Self {
        Self(format!(
            "error: {file} is larger than {} (hint: check that this is the right file)",
            human_size(most_bytes)
        ))
    }
}

/// One thing that is wrong in a file.
#[derive(Debug, PartialEq, Eq)]
pub struct Problem {
    /// Place in the file, in bytes.
    pub span: Range<usize>,
    /// Description of the mistake.
    pub message: String,
    /// Remedy, shown beside the carets; may be empty.
    pub label: String,
    /// Another place that has to do with it, and a description of that place.
    pub related: Option<(Range<usize>, &'static str)>,
}

/// Problems that were found in one file so far.
#[derive(Debug, Default)]
pub struct Problems {
    found: Vec<Problem>,
    was_accepted: bool,
}

impl Problems {
    /// Starts the list for a file with which a batch has already begun. The titan that accepted it then may have
    /// refused less.
    pub fn of_accepted() -> Self {
        Self { was_accepted: true, ..Self::default() }
    }

    /// True if a batch has already begun with the file.
    pub fn was_accepted(&self) -> bool {
        self.was_accepted
    }

    /// Notes a value that could be used as it was written but is certainly a mistake. A batch that has already begun
    /// with it goes on with it.
    pub fn add_mistake(&mut self, span: Range<usize>, message: impl Into<String>, label: impl Into<String>) {
        if !self.was_accepted {
            self.add(span, message, label);
        }
    }

    /// Notes a problem and the remedy, which may be empty.
    pub fn add(&mut self, span: Range<usize>, message: impl Into<String>, label: impl Into<String>) {
        self.found.push(Problem { span, message: message.into(), label: label.into(), related: None });
    }

    /// Notes a problem that has to do with another place.
    pub fn add_related(&mut self, problem: Problem) {
        self.found.push(problem);
    }

    /// Replaces the remedy of the problem at a place.
    pub fn relabel(&mut self, span: &Range<usize>, label: String) {
        if let Some(problem) = self.found.iter_mut().rev().find(|problem| problem.span == *span) {
            problem.label = label;
        }
    }

    /// Returns the number of problems so far.
    pub fn count(&self) -> usize {
        self.found.len()
    }

    /// True if there are so many problems that another one would most likely not be reported.
    pub fn are_enough(&self) -> bool {
        self.count() >= MOST_TOLD
    }

    /// Returns `value` if there were no problems, and an error with all of them otherwise.
    pub fn unless_any<T>(self, file: &str, text: &str, value: T) -> Result<T, ConfigError> {
        if self.found.is_empty() { Ok(value) } else { Err(ConfigError(report(file, text, self.found))) }
    }
}

/// Describes the problems of a file, each with the line that it is on.
fn report(file: &str, text: &str, mut problems: Vec<Problem>) -> String {
    titan_collections::sort_by_key(&mut problems, |problem| problem.span.start);
    let told = problems.iter().take(MOST_TOLD).map(|Problem { span, message, label, related }| {
        let excerpt = Excerpt::of(text, span);
        let note = related.as_ref().map(|(span, what)| {
            let margin = " ".repeat(excerpt.line.to_string().len());
            format!("\n{margin} = note: {what} on line {}", Excerpt::of(text, span).line)
        });
        format!("error: {message}\n{}{}", excerpt.show(file, label), note.unwrap_or_default())
    });
    let untold = problems.len().saturating_sub(MOST_TOLD);
    let rest = (untold > 0).then(|| format!("error: {} in {file}", counted(untold as u64, "more error")));
    told.chain(rest).collect::<Vec<_>>().join("\n\n")
}
