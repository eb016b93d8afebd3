//! Collects the errors in a TOML file and formats them like compiler diagnostics, with a source excerpt and a hint.

use std::ops::Range;

use super::excerpt::SourceExcerpt;
use crate::text::pluralize;
use crate::units::human_size;

/// Maximum number of errors that are shown per file. Further errors are only counted.
const MAX_REPORTED_ERRORS: usize = 100;

/// An error for an unreadable or invalid file.
///
/// The message is fully formatted: it starts with `error: ` and has no trailing newline.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub(super) String);

impl ConfigError {
    pub(super) fn too_large(file_name: &str, max_bytes: u64) -> Self {
        Self(format!(
            "error: {file_name} is larger than {} (hint: check that this is the right file)",
            human_size(max_bytes)
        ))
    }
}

/// An error at a specific location in a file.
#[derive(Debug, PartialEq, Eq)]
pub struct SpannedError {
    /// Byte range in the file.
    pub span: Range<usize>,
    pub message: String,
    /// A suggested fix, shown next to the carets that underline the span. May be empty.
    pub hint: String,
    /// A related location and its description, such as the first definition of a duplicate.
    pub related: Option<(Range<usize>, &'static str)>,
}

/// Collects the errors in one file.
#[derive(Debug, Default)]
pub struct ErrorCollector {
    errors: Vec<SpannedError>,
    is_lenient: bool,
}

impl ErrorCollector {
    /// Creates a collector that ignores the errors passed to [`Self::add_unless_lenient`].
    ///
    /// Use it to re-read the file of a batch that has already started. An older version of Titan, which lacked those
    /// checks, may have accepted the file, and the batch must remain resumable.
    pub fn lenient() -> Self {
        Self { is_lenient: true, ..Self::default() }
    }

    /// Returns `true` if this collector was created with [`Self::lenient`].
    pub fn is_lenient(&self) -> bool {
        self.is_lenient
    }

    /// Records an error for a value that is usable but clearly unintended. A lenient collector ignores the error.
    pub fn add_unless_lenient(&mut self, span: Range<usize>, message: impl Into<String>, hint: impl Into<String>) {
        if !self.is_lenient {
            self.add(span, message, hint);
        }
    }

    /// Records an error. The hint may be empty.
    pub fn add(&mut self, span: Range<usize>, message: impl Into<String>, hint: impl Into<String>) {
        self.errors.push(SpannedError { span, message: message.into(), hint: hint.into(), related: None });
    }

    /// Records a prebuilt error, such as one with a related location.
    pub fn push(&mut self, error: SpannedError) {
        self.errors.push(error);
    }

    /// Replaces the hint of the most recent error at `span`.
    pub fn replace_hint(&mut self, span: &Range<usize>, hint: String) {
        if let Some(error) = self.errors.iter_mut().rev().find(|error| error.span == *span) {
            error.hint = hint;
        }
    }

    /// Returns the number of recorded errors.
    pub fn count(&self) -> usize {
        self.errors.len()
    }

    /// Returns `true` if the reporting limit has been reached. A further error is then shown only if it is located
    /// earlier in the file than one of the errors that would be shown.
    pub fn is_full(&self) -> bool {
        self.count() >= MAX_REPORTED_ERRORS
    }

    /// Returns `value` if no errors were recorded. Otherwise, returns a report of all errors.
    pub fn into_result<T>(self, file_name: &str, text: &str, value: T) -> Result<T, ConfigError> {
        if self.errors.is_empty() { Ok(value) } else { Err(ConfigError(format_errors(file_name, text, self.errors))) }
    }
}

/// Formats the errors in source order, each with an excerpt of its line.
fn format_errors(file_name: &str, text: &str, mut errors: Vec<SpannedError>) -> String {
    errors.sort_by_key(|error| error.span.start);
    let messages = errors.iter().take(MAX_REPORTED_ERRORS).map(|SpannedError { span, message, hint, related }| {
        let excerpt = SourceExcerpt::new(text, span);
        let note = related.as_ref().map(|(span, description)| {
            let margin = " ".repeat(excerpt.line_number.to_string().len());
            format!("\n{margin} = note: {description} on line {}", SourceExcerpt::new(text, span).line_number)
        });
        format!("error: {message}\n{}{}", excerpt.render(file_name, hint), note.unwrap_or_default())
    });
    let omitted_count = errors.len().saturating_sub(MAX_REPORTED_ERRORS);
    let summary =
        (omitted_count > 0).then(|| format!("error: {} in {file_name}", pluralize(omitted_count as u64, "more error")));
    messages.chain(summary).collect::<Vec<_>>().join("\n\n")
}
