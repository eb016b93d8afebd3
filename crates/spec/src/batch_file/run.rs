//! Reads what a job runs: a command, a line of `sh` or a kernel.

use std::ops::Range;

use kernels::Kernel;
use titan_config::pattern::{Hole, Part, Pattern, ShellLine, Which};
use titan_config::suggest::nearest;
use titan_config::text::shorten;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::{quoted, written};
use titan_config::units::human_size;
use toml::Spanned;
use toml::de::{DeString, DeValue};

use super::job::Reader;
use super::template;
use crate::batch::{Array, Job, Run, Set, Values};
use crate::named_file::{self, NamedFileError};

/// Most bytes of files that the params of a job name, over all of its runs.
const MOST_NAMED_BYTES: usize = 64 << 20;

impl Reader<'_, '_, '_> {
    /// Reads the key that says what runs.
    pub(super) fn run(&mut self) -> Option<Run> {
        let kinds = ["command", "shell", "kernel"];
        let given: Vec<&str> = kinds.into_iter().filter(|key| self.section.has(key)).collect();
        if self.section.has("params") && !given.contains(&"kernel") {
            self.section.refuse("params", "'params' requires a kernel", "remove params, or add kernel = \"…\"");
        }
        match given[..] {
            ["command"] => self.command(),
            ["shell"] => self.shell(),
            ["kernel"] => self.kernel(),
            [] => {
                let place = self.section.span();
                self.note(place, "job has nothing to run", "add a 'command', 'shell' or 'kernel' key");
                None
            }
            _ => {
                let place = self.section.key_span(given[1]);
                self.note(place, format!("{} cannot be used together", given.join(" and ")), "keep only one");
                None
            }
        }
    }

    fn command(&mut self) -> Option<Run> {
        if let Some(DeValue::String(line)) = self.section.value("command").map(Spanned::get_ref) {
            let label = format!(
                "use [\"PROGRAM\", \"ARGUMENT\", …], or run the string as a shell command: shell = {}",
                quoted(line)
            );
            self.section.refuse("command", "command must be an array of strings, not a string", label);
            return None;
        }
        let words = self.section.words("command")?;
        if words.first().is_none_or(|word| word.get_ref().is_empty()) {
            self.section.refuse("command", "command must start with a program", "use [\"PROGRAM\", \"ARGUMENT\", …]");
            return None;
        }
        let templates: Vec<Option<Pattern>> =
            words.iter().map(|word| self.parse(word.get_ref(), word.span())).collect();
        templates.into_iter().collect::<Option<_>>().map(Run::Command)
    }

    fn shell(&mut self) -> Option<Run> {
        let text = self.section.string("shell")?;
        if text.trim().is_empty() {
            self.section.refuse("shell", "shell command is empty", "add a command for sh to run");
            return None;
        }
        self.shell_line(&text, self.section.value_span("shell")).map(Run::Shell)
    }

    /// Parses a line of sh. Problems are reported at `place`.
    pub(super) fn shell_line(&mut self, text: &str, place: Range<usize>) -> Option<ShellLine> {
        let parsed = template::parse_shell(text, &self.axis_names());
        parsed.map_err(|error| self.note(place, error.problem.to_string(), error.hint)).ok()
    }

    fn kernel(&mut self) -> Option<Run> {
        let name = self.section.string("kernel")?;
        let names = || kernels::KERNELS.iter().map(|kernel| kernel.name());
        let Some(kernel) = kernels::find(&name) else {
            let remedy = match nearest(&name, names()) {
                Some(near) => format!("did you mean '{near}'?"),
                None => format!("expected one of {}", names().collect::<Vec<_>>().join(", ")),
            };
            self.section.refuse("kernel", format!("unknown kernel '{}'", shorten(&name)), remedy);
            return None;
        };
        let table = self.section.value("params").map(|table| table.get_ref().as_table());
        let options = match table {
            Some(Some(table)) => table.iter().filter_map(|(option, value)| self.param(kernel, option, value)).collect(),
            Some(None) => {
                self.section.refuse("params", "params must be a table", "for example { size = \"1920x1080\" }");
                Vec::new()
            }
            None => Vec::new(),
        };
        Some(Run::Kernels { kernel: name, options })
    }

    fn param(
        &mut self,
        kernel: &dyn Kernel,
        name: &Spanned<DeString<'_>>,
        value: &Spanned<DeValue<'_>>,
    ) -> Option<(String, Pattern)> {
        let known = || kernel.options().iter().map(|option| option.name);
        let option = name.get_ref().as_ref();
        let place = name.span();
        if !known().any(|known| known == option) {
            let remedy = nearest(option, known()).map(|near| format!("did you mean '{near}'?")).unwrap_or_default();
            self.note(place, format!("{} has no option '{}'", kernel.name(), shorten(option)), remedy);
        }
        let text = match value.get_ref() {
            DeValue::Boolean(value) => Some(value.to_string()),
            other => written(other),
        };
        let Some(text) = text else {
            self.note(value.span(), "a kernel parameter must be a string, a number or a boolean", "");
            return None;
        };
        Some((option.to_owned(), self.parse(&text, value.span())?))
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ParamError {
    #[error("{name}: {source}")]
    File { name: &'static str, source: NamedFileError },
    #[error(
        "{name}: across all runs of the job, this option reads more than {} from files",
        human_size(MOST_NAMED_BYTES as u64)
    )]
    TooLarge { name: &'static str },
}

/// Puts the texts of files in the place of their names in a kernel's params. If the names differ from run to run, the texts become an axis.
pub(super) fn read_named_files(job: &mut Job, anchor: Anchor<'_>) -> Result<(), ParamError> {
    let (Run::Kernels { kernel, options }, Values::Array(array)) = (&mut job.run, &mut job.values) else {
        return Ok(());
    };
    let specs = kernels::find(kernel).map_or(&[][..], |kernel| kernel.options());
    for (name, pattern) in options {
        let Some(spec) = specs.iter().find(|spec| spec.name == name && named_file::is_taken_by(spec)) else { continue };
        let text = |values: &[Vec<u8>], number| {
            let word = String::from_utf8_lossy(&pattern.text(values, number)).into_owned();
            named_file::text_or_name(spec, &word, anchor).map_err(|source| ParamError::File { name: spec.name, source })
        };
        if !pattern.has_holes() {
            *pattern = Pattern::from(text(&[], 1)?.as_bytes());
            continue;
        }
        let mut columns = vec![Vec::new(); array.axes.len()];
        let mut texts = Vec::new();
        let mut bytes = 0;
        for index in 0..array.count() as u32 {
            let values = array.values(index);
            texts.push(text(&values, u64::from(index) + 1)?.into_bytes());
            bytes += texts.last().map_or(0, Vec::len);
            if bytes > MOST_NAMED_BYTES {
                return Err(ParamError::TooLarge { name: spec.name });
            }
            columns.iter_mut().zip(values).for_each(|(column, value)| column.push(value));
        }
        *pattern = Pattern::default();
        pattern.push_hole(Hole::Values { which: Which::At(columns.len()), part: Part::Whole, width: 0 });
        columns.push(texts);
        *array = Array { axes: columns.into_iter().map(Set::List).collect(), is_linked: true, only: None };
    }
    Ok(())
}
