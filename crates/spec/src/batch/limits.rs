//! The cores, memory and timeout of a job's tasks, which may depend on a task's row.

use std::fmt::Display;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_config::templates::Template;
use titan_config::text::{printable, shorten};
use titan_config::units::{parse_memory, parse_timeout};
use titan_config::{Diagnostic, ValueError};
use titan_manager::{ResourceRequest, RowLimits};

use super::builder::{JobOption, MAX_CPUS};

/// The resources that each task of a job gets, and the time that it may take.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// Cores, memory, resources and labels that a task needs.
    pub request: ResourceRequest,
    /// Maximum run time of a task.
    pub timeout: Option<Duration>,
    #[serde(rename = "limits")]
    pub templates: LimitTemplates,
}

/// The limits of a job that have no single value. Each one that is set overrides the job's fixed value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LimitTemplates {
    pub cpus: Option<Template>,
    /// A task that is killed for its memory runs again with the next larger one of these sizes.
    pub memory: Vec<Template>,
    pub timeout: Option<Template>,
}

/// An invalid number of cores, size or timeout.
#[derive(Debug, thiserror::Error)]
#[error("invalid {} '{text}'{location}: {problem}", option.key())]
pub struct LimitError {
    pub option: JobOption,
    text: String,
    /// Names the row, unless the value is the same for all rows.
    location: String,
    problem: String,
    hint: String,
}

impl Diagnostic for LimitError {
    fn hint(&self) -> Option<String> {
        (!self.hint.is_empty()).then(|| self.hint.clone())
    }
}

impl LimitTemplates {
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Returns `true` if the limits can differ between rows.
    pub fn has_placeholders(&self) -> bool {
        self.iter().any(|(_, template)| template.has_placeholders())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (JobOption, &Template)> {
        let cpus = self.cpus.iter().map(|template| (JobOption::Cpus, template));
        let memory = self.memory.iter().map(|template| (JobOption::Memory, template));
        cpus.chain(memory).chain(self.timeout.iter().map(|template| (JobOption::Timeout, template)))
    }
}

/// The values and the number of a task.
#[derive(Clone, Copy)]
struct Row<'v>(&'v [Vec<u8>], u64);

impl Row<'_> {
    /// Stands for any row where a template has no placeholders.
    const ANY: Self = Self(&[], 1);

    fn parse<T, P: Display>(
        self,
        option: JobOption,
        template: &Template,
        parse: impl Fn(&str) -> Result<T, ValueError<P>>,
    ) -> Result<T, LimitError> {
        let Self(values, number) = self;
        let text = template.expand_text(values, number);
        parse(&String::from_utf8_lossy(&text)).map_err(|error| {
            let display = |bytes: &[u8]| printable(&shorten(&String::from_utf8_lossy(bytes)));
            let location = if template.has_placeholders() {
                format!(" in row {number} ({})", display(values.join(&b' ').trim_ascii()))
            } else {
                String::new()
            };
            let (problem, hint) = (error.problem.to_string(), error.hint.into_owned());
            LimitError { option, text: display(&text), location, problem, hint }
        })
    }
}

fn parse_cpus(text: &str) -> Result<u32, ValueError> {
    let cpus = text.trim().parse().ok().filter(|cpus| (1..=MAX_CPUS).contains(cpus));
    cpus.ok_or_else(|| {
        ValueError::new("not a valid number of cores", format!("expected an integer from 1 to {MAX_CPUS}"))
    })
}

/// Parses a size that must exceed `previous_bytes`. Zero is therefore invalid: it would lift the limit.
fn parse_larger_size(text: &str, previous_bytes: u64) -> Result<u64, ValueError<String>> {
    match parse_memory(text).map_err(|error| ValueError::new(error.problem.to_string(), error.hint))? {
        0 => Err(ValueError::new("the size is zero".to_owned(), "expected a size such as \"512MiB\" or \"1.5G\"")),
        bytes if bytes <= previous_bytes => {
            Err(ValueError::new("the sizes must increase".to_owned(), "list the smallest size first"))
        }
        bytes => Ok(bytes),
    }
}

impl Limits {
    /// Returns the limits of the task with these values, including those that are fixed.
    pub fn for_row(&self, values: &[Vec<u8>], task_number: u64) -> Result<RowLimits, LimitError> {
        let row = Row(values, task_number);
        let LimitTemplates { cpus, memory, timeout } = &self.templates;
        let cpus = cpus.as_ref().map(|cpus| row.parse(JobOption::Cpus, cpus, parse_cpus)).transpose()?;
        let timeout =
            timeout.as_ref().map(|timeout| row.parse(JobOption::Timeout, timeout, parse_timeout)).transpose()?;
        let mut memory_sizes_bytes = Vec::new();
        for size in memory {
            let bytes = row.parse(JobOption::Memory, size, |text| parse_larger_size(text, 0))?;
            // In `["{mem}", "16GiB"]`, some rows may start above the second size.
            if memory_sizes_bytes.last().is_none_or(|previous| bytes > *previous) {
                memory_sizes_bytes.push(bytes);
            }
        }
        if memory.is_empty() {
            memory_sizes_bytes.push(self.request.memory_bytes);
        }
        let to_millis = |timeout: Duration| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).max(1);
        let timeout_ms = timeout.or(self.timeout).map_or(0, to_millis);
        Ok(RowLimits { cpus: cpus.unwrap_or(self.request.cpus), memory_sizes_bytes, timeout_ms })
    }

    /// Returns the most memory that a task can get, unless that is unlimited or depends on its row.
    pub fn max_memory_bytes(&self) -> Option<u64> {
        match &self.templates.memory[..] {
            [] => Some(self.request.memory_bytes).filter(|bytes| *bytes > 0),
            sizes if sizes.iter().any(Template::has_placeholders) => None,
            [.., largest] => Row::ANY.parse(JobOption::Memory, largest, parse_memory).ok(),
        }
    }

    /// Validates the limits without placeholders, and moves what all tasks share to the job's fixed values.
    pub(super) fn resolve_constants(&mut self) -> Result<(), LimitError> {
        if let Some(cpus) = self.templates.cpus.take_if(|cpus| !cpus.has_placeholders()) {
            self.request.cpus = Row::ANY.parse(JobOption::Cpus, &cpus, parse_cpus)?;
        }
        if let Some(timeout) = self.templates.timeout.take_if(|timeout| !timeout.has_placeholders()) {
            self.timeout = Some(Row::ANY.parse(JobOption::Timeout, &timeout, parse_timeout)?);
        }
        let sizes = &mut self.templates.memory;
        if let Some(first) = sizes.first().filter(|first| !first.has_placeholders()) {
            self.request.memory_bytes = Row::ANY.parse(JobOption::Memory, first, parse_memory)?;
            if sizes.len() == 1 {
                sizes.clear();
            }
        }
        let mut previous_bytes = 0;
        for size in sizes.iter().filter(|size| !size.has_placeholders()) {
            previous_bytes = Row::ANY.parse(JobOption::Memory, size, |text| parse_larger_size(text, previous_bytes))?;
        }
        Ok(())
    }
}
