//! Templates of shell scripts, in which each value is quoted for its context.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use titan_proto::command::CommandArg;

use super::file_list::PathLookup;
use super::pieces::Piece;
use super::shell::{self, QuoteContext};
use super::{PathPart, Placeholder, Template, TemplateSegment, ValueSelector};

/// A shell script template, together with the quoting context of each placeholder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShellTemplate {
    #[serde(rename = "line")]
    template: Template,
    #[serde(rename = "places")]
    quote_contexts: Vec<QuoteContext>,
}

/// A placeholder in a position where its value cannot be quoted safely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnquotablePlaceholder {
    /// Zero-based index among the template's placeholders.
    pub index: usize,
    pub reason: &'static str,
}

impl ShellTemplate {
    /// Determines the quoting context of each placeholder. Fails if a value could not be quoted safely.
    pub fn new(template: Template) -> Result<Self, UnquotablePlaceholder> {
        let mut script: Vec<u8> = Vec::new();
        let mut ranges: Vec<Range<usize>> = Vec::new();
        for segment in &template.segments {
            match segment {
                TemplateSegment::Text(text) => script.extend_from_slice(text),
                TemplateSegment::Placeholder(_) => {
                    // The shell scanner skips these ranges, so any stand-in text will do.
                    ranges.push(script.len()..script.len() + 2);
                    script.extend_from_slice(b"{}");
                }
            }
        }
        let quote_contexts = shell::quote_contexts(&script, &ranges).map_err(|error| UnquotablePlaceholder {
            index: ranges.iter().position(|range| range.start == error.offset).unwrap_or(0),
            reason: error.reason,
        })?;
        Ok(Self { template, quote_contexts })
    }

    /// Returns the script that consists of a task's values.
    pub fn of_values() -> Self {
        let mut template = Template::default();
        template.push_placeholder(Placeholder::Values {
            selector: ValueSelector::Joined,
            part: PathPart::Full,
            width: 0,
        });
        Self { template, quote_contexts: vec![QuoteContext::Script] }
    }

    /// Returns `true` for the result of [`Self::of_values`].
    pub fn is_of_values(&self) -> bool {
        self.quote_contexts == [QuoteContext::Script]
    }

    pub fn template(&self) -> &Template {
        &self.template
    }

    /// See [`Template::bind_files`].
    #[must_use]
    pub fn bind_files(&self, paths_of: PathLookup<'_>) -> Self {
        Self { template: self.template.bind_files(paths_of), quote_contexts: self.quote_contexts.clone() }
    }

    /// Returns `true` if every value placeholder is a standalone, unquoted shell word.
    pub fn has_only_standalone_placeholders(&self) -> bool {
        self.template
            .placeholders()
            .zip(&self.quote_contexts)
            .all(|(placeholder, context)| placeholder.selector().is_none() || *context == QuoteContext::Word)
    }

    /// Expands the script, quoting each value for its context.
    pub fn expand(&self, values: &[Vec<u8>], task_number: u64) -> CommandArg {
        self.template.expand_with(values, task_number, |index, values| shell::quote(values, self.quote_contexts[index]))
    }

    /// Like [`Self::expand`], with the texts of `pieces`, which must come from the script's [template](Self::template).
    pub fn join(&self, pieces: Vec<Piece<'_>>) -> CommandArg {
        self.template.join_with(pieces, |index, texts| shell::quote(texts, self.quote_contexts[index]))
    }
}
