//! Templates for command arguments, paths and shell scripts, and their expansion for a task.
//!
//! Each task has a list of input values, such as a file name or the cells of a table row. Expansion replaces the
//! placeholders in a template with these values. A few placeholders, such as the slot number, are left for the agent
//! that runs the task to expand.
//!
//! # Layout
//! - this file: parsed templates and their expansion.
//! - [`parser`]: the grammar of placeholders. [`value_scope`]: what those of `titan map` refer to.
//! - [`number_format`]: formats such as `{t:.2f}`.
//! - [`file_list`]: `{inputs}` and `{outputs}`.
//! - [`edit`]: the additional placeholders that `--plus` enables.
//! - [`pieces`]: an expansion that is edited before it is quoted.
//! - [`packing`]: passes as many values to a task as fit on its command line.
//! - `script`: the template of a shell script.
//! - [`shell`]: quotes values for their context in a shell script.

pub mod edit;
pub mod file_list;
#[cfg(test)]
mod fuzz;
pub mod number_format;
pub mod packing;
pub mod parser;
mod path_parts;
pub mod pieces;
mod script;
pub mod shell;
pub mod value_scope;

use serde::{Deserialize, Serialize};
use titan_proto::command::{AgentPlaceholder, CommandArg};
use titan_proto::files::{escape_glob, has_glob};

use crate::as_text;
use edit::ValueEdit;
use file_list::FileList;
use number_format::{NotANumber, parse_number, zero_pad};
use path_parts::path_part;
pub use script::{ShellTemplate, UnquotablePlaceholder};

/// The part of a path that a placeholder expands to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PathPart {
    /// The unmodified value.
    #[serde(rename = "whole")]
    Full,
    /// The path without its extension.
    WithoutExtension,
    /// The last component of the path.
    BaseName,
    /// The parent directory.
    #[serde(rename = "folder")]
    Directory,
    /// The last component without its extension.
    BaseNameWithoutExtension,
}

/// Selects the values that a placeholder expands to, and how multiple values are split into arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ValueSelector {
    /// All values: one argument each if the placeholder is the entire argument, and otherwise joined by spaces.
    All,
    /// The value at this zero-based index.
    At(usize),
    /// The value at this position from the end, where 1 is the last value.
    FromEnd(usize),
    /// All values, joined by spaces into one argument.
    Joined,
    /// All values, one argument each. Text before the placeholder is prepended to the first value, and text after it is
    /// appended to the last.
    Separate,
    /// All values, with the entire argument repeated for each value.
    Repeated,
}

/// A parsed placeholder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Placeholder {
    /// One or more values of the task. If the values are paths, `part` can select a part of each.
    Values {
        #[serde(rename = "which")]
        selector: ValueSelector,
        part: PathPart,
        /// Minimum width. Shorter values are padded with leading zeros.
        width: usize,
    },
    /// One or more values of the task, each transformed by `edit`.
    Edited {
        #[serde(rename = "which")]
        selector: ValueSelector,
        edit: ValueEdit,
    },
    /// The one-based task number.
    #[serde(rename = "number")]
    TaskNumber,
    /// The number of tasks when `titan map` started.
    #[serde(rename = "total")]
    TaskCount(u64),
    /// The number of the slot that the task runs in. Only the agent that runs the task knows this number.
    Slot,
    /// In a service's own template, the address of the current replica (running copy) of that service.
    Address,
    /// In a service's own template, the port number that the current replica has for this port name.
    Port(String),
    /// The endpoint of another service.
    Service {
        name: String,
        /// The port name, or `None` for the service's first port.
        port: Option<String>,
    },
    /// A value that is the same for all tasks, such as a variable. Unlike literal text, it is quoted.
    Constant(#[serde(with = "as_text")] Vec<u8>),
    /// Declared paths of the task. [`Template::bind_files`] must replace it before the template is expanded. Since batch
    /// format 7.
    Files(FileList),
    /// The paths that [`Self::Files`] stands for in one task.
    Paths(#[serde(with = "as_text")] Vec<Vec<u8>>),
}

impl Placeholder {
    /// Returns the constant that the placeholder expands to if `value` is a task's only value.
    #[must_use]
    pub fn bind(&self, value: &[u8]) -> Self {
        Self::Constant(self.expand_values(&[value.to_vec()]).concat())
    }

    /// Returns which of a task's values the placeholder expands to.
    pub fn selector(&self) -> Option<ValueSelector> {
        match self {
            Self::Values { selector, .. } | Self::Edited { selector, .. } => Some(*selector),
            _ => None,
        }
    }

    /// Returns `true` if the placeholder selects only empty values, and has no default to put in their place.
    pub fn is_empty_cell(&self, values: &[Vec<u8>]) -> bool {
        // The directory of an empty path is a dot.
        self.selector().is_some_and(|selector| selector.select(values).iter().all(Vec::is_empty))
            && self.expand_values(values).iter().all(|text| matches!(&text[..], b"" | b"."))
    }

    /// Returns the replacement text for each selected value. The result is empty if the placeholder selects no task
    /// values.
    fn expand_values(&self, values: &[Vec<u8>]) -> Vec<Vec<u8>> {
        match self {
            Self::Values { selector, part, width } => {
                selector.select(values).iter().map(|value| zero_pad(path_part(value, *part), *width)).collect()
            }
            Self::Edited { selector, edit } => selector.select(values).iter().map(|value| edit.apply(value)).collect(),
            Self::Paths(paths) => paths.clone(),
            _ => Vec::new(),
        }
    }

    /// Fails if the placeholder rounds a value that is not a number.
    pub fn check_numbers(&self, values: &[Vec<u8>]) -> Result<(), NotANumber> {
        if let Self::Edited { selector, edit: ValueEdit::Round { .. } } = self {
            for value in selector.select(values) {
                parse_number(value)?;
            }
        }
        Ok(())
    }

    /// Converts to a placeholder that the agent expands on the host. Returns `None` if the replacement is known before
    /// the task is sent to an agent.
    fn agent_placeholder(&self) -> Option<AgentPlaceholder> {
        match self {
            Self::Values { .. }
            | Self::Edited { .. }
            | Self::TaskNumber
            | Self::TaskCount(_)
            | Self::Constant(_)
            | Self::Files(_)
            | Self::Paths(_) => None,
            Self::Slot => Some(AgentPlaceholder::Slot),
            Self::Address => Some(AgentPlaceholder::Address),
            Self::Port(name) => Some(AgentPlaceholder::Port(name.clone())),
            Self::Service { name, port } => Some(AgentPlaceholder::Service { name: name.clone(), port: port.clone() }),
        }
    }

    fn from_agent_placeholder(agent_placeholder: &AgentPlaceholder) -> Self {
        match agent_placeholder {
            // No template has this one. Without it, the path is relative to the task directory.
            AgentPlaceholder::TaskDirPrefix => Self::Constant(Vec::new()),
            AgentPlaceholder::Slot => Self::Slot,
            AgentPlaceholder::Address => Self::Address,
            AgentPlaceholder::Port(name) => Self::Port(name.clone()),
            AgentPlaceholder::Service { name, port } => Self::Service { name: name.clone(), port: port.clone() },
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum TemplateSegment {
    Text(#[serde(with = "as_text")] Vec<u8>),
    #[serde(rename = "hole")]
    Placeholder(Placeholder),
}

/// A command argument, path or script that consists of literal text and placeholders.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Template {
    segments: Vec<TemplateSegment>,
}

impl From<&[u8]> for Template {
    /// Creates a template without placeholders.
    fn from(text: &[u8]) -> Self {
        let mut template = Self::default();
        template.push_text(text);
        template
    }
}

impl From<&CommandArg> for Template {
    /// Creates a template from an argument whose only remaining placeholders are those that the agent expands.
    fn from(arg: &CommandArg) -> Self {
        let mut template = Self::default();
        let mut start = 0;
        for (offset, agent_placeholder) in &arg.placeholders {
            let offset = *offset as usize;
            template.push_text(&arg.text[start..offset]);
            template.push_placeholder(Placeholder::from_agent_placeholder(agent_placeholder));
            start = offset;
        }
        template.push_text(&arg.text[start..]);
        template
    }
}

impl Template {
    /// Appends literal text.
    pub fn push_text(&mut self, text: &[u8]) {
        match self.segments.last_mut() {
            _ if text.is_empty() => {}
            Some(TemplateSegment::Text(last)) => last.extend_from_slice(text),
            _ => self.segments.push(TemplateSegment::Text(text.to_vec())),
        }
    }

    pub fn push_placeholder(&mut self, placeholder: Placeholder) {
        self.segments.push(TemplateSegment::Placeholder(placeholder));
    }

    /// Returns the placeholders, in order.
    pub fn placeholders(&self) -> impl Iterator<Item = &Placeholder> {
        self.segments.iter().filter_map(|segment| match segment {
            TemplateSegment::Placeholder(placeholder) => Some(placeholder),
            TemplateSegment::Text(_) => None,
        })
    }

    /// Returns `true` if the expansion can differ between tasks.
    pub fn has_placeholders(&self) -> bool {
        self.placeholders().any(|placeholder| !matches!(placeholder, Placeholder::Constant(_)))
    }

    /// Returns `true` if a placeholder rounds its values.
    pub fn rounds_numbers(&self) -> bool {
        self.placeholders()
            .any(|placeholder| matches!(placeholder, Placeholder::Edited { edit: ValueEdit::Round { .. }, .. }))
    }

    /// Fails if a placeholder rounds a value that is not a number.
    pub fn check_numbers(&self, values: &[Vec<u8>]) -> Result<(), NotANumber> {
        self.placeholders().try_for_each(|placeholder| placeholder.check_numbers(values))
    }

    fn selectors(&self) -> impl Iterator<Item = ValueSelector> {
        self.placeholders().filter_map(Placeholder::selector)
    }

    /// Returns the number of placeholders that expand to task values.
    pub fn value_placeholder_count(&self) -> usize {
        self.selectors().count()
    }

    /// Returns `true` if a placeholder selects a single value by position. This includes column names, which the parser
    /// resolves to positions.
    pub fn has_positional_placeholder(&self) -> bool {
        self.selectors().any(|selector| matches!(selector, ValueSelector::At(_) | ValueSelector::FromEnd(_)))
    }

    /// Returns the highest `N` among the placeholders `{N}`.
    pub fn highest_position(&self) -> Option<usize> {
        self.selectors()
            .filter_map(|selector| if let ValueSelector::At(index) = selector { Some(index + 1) } else { None })
            .max()
    }

    /// Replaces every [`ValueSelector::All`] with `new_selector`.
    pub fn set_multi_value_selector(&mut self, new_selector: ValueSelector) {
        for segment in &mut self.segments {
            if let TemplateSegment::Placeholder(
                Placeholder::Values { selector, .. } | Placeholder::Edited { selector, .. },
            ) = segment
                && *selector == ValueSelector::All
            {
                *selector = new_selector;
            }
        }
    }

    /// Returns `true` if the template contains the slot placeholder, which only the agent can expand.
    pub fn uses_slot(&self) -> bool {
        self.segments.contains(&TemplateSegment::Placeholder(Placeholder::Slot))
    }

    /// Returns the names of the services that the template refers to.
    pub fn service_names(&self) -> impl Iterator<Item = &str> {
        self.segments.iter().filter_map(|segment| match segment {
            TemplateSegment::Placeholder(Placeholder::Service { name, .. }) => Some(name.as_str()),
            _ => None,
        })
    }

    /// Returns `true` if the literal text contains glob metacharacters.
    pub fn has_glob(&self) -> bool {
        self.segments.iter().any(|segment| matches!(segment, TemplateSegment::Text(text) if has_glob(text)))
    }

    /// Expands the template into one or more arguments, depending on the [`ValueSelector`] of its first value
    /// placeholder.
    pub fn expand_args(&self, values: &[Vec<u8>], task_number: u64) -> Vec<CommandArg> {
        self.expand_args_by(values, |template, values| template.expand(values, task_number))
    }

    /// Like [`Self::expand_args`], with `expand` to produce each argument from its template and its values.
    pub fn expand_args_by(
        &self,
        values: &[Vec<u8>],
        expand: impl Fn(&Self, &[Vec<u8>]) -> CommandArg,
    ) -> Vec<CommandArg> {
        match (&self.segments[..], self.selectors().next()) {
            ([TemplateSegment::Placeholder(Placeholder::Paths(paths))], _) => {
                paths.iter().map(|path| expand(&Self::from(&path[..]), &[])).collect()
            }
            ([_], Some(ValueSelector::All)) | (_, Some(ValueSelector::Repeated)) => {
                values.chunks(1).map(|value| expand(self, value)).collect()
            }
            (_, Some(ValueSelector::Separate)) => {
                self.split_between_values(values).iter().map(|arg| expand(arg, &[])).collect()
            }
            _ => vec![expand(self, values)],
        }
    }

    /// Substitutes the values, starting a new template between consecutive ones.
    fn split_between_values(&self, values: &[Vec<u8>]) -> Vec<Self> {
        let mut args = Vec::new();
        let mut current_arg = Self::default();
        for segment in &self.segments {
            match segment {
                TemplateSegment::Placeholder(placeholder) if placeholder.selector().is_some() => {
                    for (index, text) in placeholder.expand_values(values).into_iter().enumerate() {
                        if index > 0 {
                            args.push(std::mem::take(&mut current_arg));
                        }
                        current_arg.push_placeholder(Placeholder::Constant(text));
                    }
                }
                segment => current_arg.segments.push(segment.clone()),
            }
        }
        args.push(current_arg);
        args
    }

    /// Expands the template into a single argument, joining multiple values with spaces.
    pub fn expand(&self, values: &[Vec<u8>], task_number: u64) -> CommandArg {
        self.expand_with(values, task_number, |_, values| values.join(&b' '))
    }

    /// Expands the template into a single argument.
    ///
    /// `quote` is called for each placeholder, with its index among the template's placeholders and its replacement
    /// values. It returns the text to insert.
    pub fn expand_with(
        &self,
        values: &[Vec<u8>],
        task_number: u64,
        quote: impl Fn(usize, &[Vec<u8>]) -> Vec<u8>,
    ) -> CommandArg {
        let mut arg = CommandArg::default();
        let mut index = 0;
        for segment in &self.segments {
            let placeholder = match segment {
                TemplateSegment::Text(text) => {
                    arg.text.extend_from_slice(text);
                    continue;
                }
                TemplateSegment::Placeholder(placeholder) => placeholder,
            };
            match placeholder {
                Placeholder::TaskNumber => arg.text.extend(quote(index, &[task_number.to_string().into_bytes()])),
                Placeholder::Constant(value) => arg.text.extend(quote(index, std::slice::from_ref(value))),
                Placeholder::TaskCount(task_count) => {
                    arg.text.extend(quote(index, &[task_count.to_string().into_bytes()]));
                }
                Placeholder::Values { .. }
                | Placeholder::Edited { .. }
                | Placeholder::Files(_)
                | Placeholder::Paths(_) => {
                    arg.text.extend(quote(index, &placeholder.expand_values(values)));
                }
                _ => {
                    // The agent inserts the replacement later, so emit only the quotes and record the offset between
                    // them. Quoting an empty value yields opening and closing quotes of equal length, so that offset is
                    // their midpoint.
                    let quotes = quote(index, &[Vec::new()]);
                    arg.placeholders.extend(
                        placeholder
                            .agent_placeholder()
                            .map(|agent_placeholder| ((arg.text.len() + quotes.len() / 2) as u32, agent_placeholder)),
                    );
                    arg.text.extend(quotes);
                }
            }
            index += 1;
        }
        arg
    }

    /// Expands the template into plain text, omitting any placeholders that only the agent can expand.
    pub fn expand_text(&self, values: &[Vec<u8>], task_number: u64) -> Vec<u8> {
        self.expand(values, task_number).text
    }

    /// Expands the template into a path. If the template is a glob, the values are escaped so that they match
    /// literally.
    pub fn expand_path(&self, values: &[Vec<u8>], task_number: u64) -> Vec<u8> {
        if self.has_glob() {
            self.expand_with(values, task_number, |_, values| escape_glob(&values.join(&b' '))).text
        } else {
            self.expand_text(values, task_number)
        }
    }

    /// Groups the values by the path that they form: all in one, or one per path for [`ValueSelector::Repeated`].
    pub fn values_per_path<'v>(&self, values: &'v [Vec<u8>]) -> Vec<&'v [Vec<u8>]> {
        if self.selectors().next() == Some(ValueSelector::Repeated) { values.chunks(1).collect() } else { vec![values] }
    }

    /// Replaces the placeholders for a task's values and number with constants.
    #[must_use]
    pub fn bind(&self, values: &[Vec<u8>], task_number: u64) -> Self {
        let bind = |segment: &TemplateSegment| match segment {
            TemplateSegment::Text(_) => segment.clone(),
            TemplateSegment::Placeholder(_) => {
                let text = Self { segments: vec![segment.clone()] }.expand_text(values, task_number);
                TemplateSegment::Placeholder(Placeholder::Constant(text))
            }
        };
        Self { segments: self.segments.iter().map(bind).collect() }
    }
}

impl ValueSelector {
    fn select(self, values: &[Vec<u8>]) -> &[Vec<u8>] {
        let value_at = |index: usize| values.get(index..=index);
        // The index can be out of range if the task's row has too few columns. The placeholder then expands to nothing.
        let selected = match self {
            Self::All | Self::Joined | Self::Separate | Self::Repeated => Some(values),
            Self::At(index) => value_at(index),
            Self::FromEnd(position) => values.len().checked_sub(position).and_then(value_at),
        };
        selected.unwrap_or_default()
    }
}
