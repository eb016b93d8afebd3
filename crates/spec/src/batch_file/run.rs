//! Reads the `command`, `shell` or `kernel` key of a job.
//!
//! A kernel is a computation that is built into Titan. Each parameter in the job's `params` table sets one of the
//! kernel's options.

use std::ops::Range;

use kernels::Kernel;
use titan_config::suggest::closest_match;
use titan_config::templates::{PathPart, Placeholder, ShellTemplate, Template, ValueSelector};
use titan_config::text::shorten;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::{scalar_text, toml_quote};
use titan_config::units::human_size;
use toml::Spanned;
use toml::de::{DeString, DeValue};

use super::job::JobReader;
use super::{InlinedFile, JobEntry, template};
use crate::batch::{AxisValues, JobValues, RunSpec, TaskArray};
use crate::file_option::{self, FileOptionError};

/// Maximum total size of the files that one kernel parameter refers to, across all tasks of a job.
const MAX_PARAM_FILE_BYTES: usize = 64 << 20;

impl JobReader<'_, '_, '_> {
    /// Reads the `command`, `shell` or `kernel` key, exactly one of which must be present.
    pub(super) fn read_run_spec(&mut self) -> Option<RunSpec> {
        let run_keys = ["command", "shell", "kernel"];
        let present_keys: Vec<&str> = run_keys.into_iter().filter(|key| self.section.has_key(key)).collect();
        if self.section.has_key("params") && !present_keys.contains(&"kernel") {
            self.section.reject_value("params", "'params' requires a kernel", "remove params, or add kernel = \"…\"");
        }
        match present_keys[..] {
            ["command"] => self.read_command(),
            ["shell"] => self.read_shell(),
            ["kernel"] => self.read_kernel(),
            [] => {
                let span = self.section.span();
                self.report(span, "job has nothing to run", "add a 'command', 'shell' or 'kernel' key");
                None
            }
            _ => {
                let span = self.section.key_span(present_keys[1]);
                self.report(span, format!("{} cannot be used together", present_keys.join(" and ")), "keep only one");
                None
            }
        }
    }

    fn read_command(&mut self) -> Option<RunSpec> {
        if let Some(DeValue::String(script)) = self.section.value("command").map(Spanned::get_ref) {
            let hint = format!(
                "use [\"PROGRAM\", \"ARGUMENT\", …], or run the string as a shell command: shell = {}",
                toml_quote(script)
            );
            self.section.reject_value("command", "command must be an array of strings, not a string", hint);
            return None;
        }
        let args = self.section.command_args("command")?;
        if args.first().is_none_or(|arg| arg.get_ref().is_empty()) {
            self.section.reject_value(
                "command",
                "command must start with a program",
                "use [\"PROGRAM\", \"ARGUMENT\", …]",
            );
            return None;
        }
        let templates: Vec<Option<Template>> =
            args.iter().map(|arg| self.parse_template(arg.get_ref(), arg.span())).collect();
        templates.into_iter().collect::<Option<_>>().map(RunSpec::Command)
    }

    fn read_shell(&mut self) -> Option<RunSpec> {
        let text = self.section.string("shell")?;
        if text.trim().is_empty() {
            self.section.reject_value("shell", "shell command is empty", "add a script to run");
            return None;
        }
        self.parse_script(&text, self.section.value_span("shell")).map(RunSpec::Shell)
    }

    /// Parses a shell script with placeholders. Errors are reported at `span`.
    pub(super) fn parse_script(&mut self, text: &str, span: Range<usize>) -> Option<ShellTemplate> {
        let result = template::parse_shell(text, &mut self.scope);
        result.map_err(|error| self.report(span, error.problem.to_string(), error.hint)).ok()
    }

    fn read_kernel(&mut self) -> Option<RunSpec> {
        let name = self.section.string("kernel")?;
        let kernel_names = || kernels::KERNELS.iter().map(|kernel| kernel.name());
        let Some(kernel) = kernels::find(&name) else {
            let hint = match closest_match(&name, kernel_names()) {
                Some(suggestion) => format!("did you mean '{suggestion}'?"),
                None => format!("expected one of {}", kernel_names().collect::<Vec<_>>().join(", ")),
            };
            self.section.reject_value("kernel", format!("unknown kernel '{}'", shorten(&name)), hint);
            return None;
        };
        let params = self.section.value("params").map(|value| value.get_ref().as_table());
        let options = match params {
            Some(Some(table)) => {
                table.iter().filter_map(|(param_name, value)| self.read_param(kernel, param_name, value)).collect()
            }
            Some(None) => {
                self.section.reject_value("params", "params must be a table", "for example { size = \"1920x1080\" }");
                Vec::new()
            }
            None => Vec::new(),
        };
        Some(RunSpec::KernelPerTask { kernel: name, options })
    }

    fn read_param(
        &mut self,
        kernel: &dyn Kernel,
        name: &Spanned<DeString<'_>>,
        value: &Spanned<DeValue<'_>>,
    ) -> Option<(String, Template)> {
        let option_names = || kernel.options().iter().map(|option| option.name);
        let option_name = name.get_ref().as_ref();
        let span = name.span();
        if !option_names().any(|candidate| candidate == option_name) {
            let hint = closest_match(option_name, option_names())
                .map(|suggestion| format!("did you mean '{suggestion}'?"))
                .unwrap_or_default();
            self.report(span, format!("{} has no option '{}'", kernel.name(), shorten(option_name)), hint);
        }
        let text = match value.get_ref() {
            DeValue::Boolean(value) => Some(value.to_string()),
            other => scalar_text(other),
        };
        let Some(text) = text else {
            self.report(value.span(), "a kernel parameter must be a string, a number or a boolean", "");
            return None;
        };
        Some((option_name.to_owned(), self.parse_template(&text, value.span())?))
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ParamError {
    #[error("{name}: {source}")]
    File { name: &'static str, source: FileOptionError },
    #[error(
        "{name}: across all runs of the job, this option reads more than {} from files",
        human_size(MAX_PARAM_FILE_BYTES as u64)
    )]
    TooLarge { name: &'static str },
}

/// Replaces file names in a kernel job's parameters with the contents of those files. File names are resolved against
/// the directories in `anchor`.
///
/// If a file name contains placeholders, each task may read a different file. Each axis of the job's array is then
/// expanded to a list with one value per task, and the axes are *linked*: task `i` takes value `i` of every axis. An
/// extra axis holds each task's file contents.
pub(super) fn inline_param_files(
    JobEntry { job, inlined_files, .. }: &mut JobEntry,
    anchor: Anchor<'_>,
) -> Result<(), ParamError> {
    let (RunSpec::KernelPerTask { kernel, options }, JobValues::Array(array)) = (&mut job.run, &mut job.values) else {
        return Ok(());
    };
    let option_specs = kernels::find(kernel).map_or(&[][..], |kernel| kernel.options());
    for (name, template) in options {
        let Some(option_spec) =
            option_specs.iter().find(|option_spec| option_spec.name == name && file_option::accepts_file(option_spec))
        else {
            continue;
        };
        let mut resolve = |values: &[Vec<u8>], task_number| {
            let value = String::from_utf8_lossy(&template.expand_text(values, task_number)).into_owned();
            if file_option::is_path(option_spec, &value) {
                inlined_files.push(InlinedFile { path: value.as_str().into(), key: "params" });
            }
            file_option::resolve_value(option_spec, &value, anchor)
                .map_err(|source| ParamError::File { name: option_spec.name, source })
        };
        if !template.has_placeholders() {
            *template = Template::from(resolve(&[], 1)?.as_bytes());
            continue;
        }
        let mut values_by_axis = vec![Vec::new(); if array.count() > 0 { array.values(0).len() } else { 0 }];
        let mut contents_by_task = Vec::new();
        let mut total_bytes = 0;
        for index in 0..array.count() as u32 {
            let values = array.values(index);
            contents_by_task.push(resolve(&values, u64::from(index) + 1)?.into_bytes());
            total_bytes += contents_by_task.last().map_or(0, Vec::len);
            if total_bytes > MAX_PARAM_FILE_BYTES {
                return Err(ParamError::TooLarge { name: option_spec.name });
            }
            for (axis_values, value) in values_by_axis.iter_mut().zip(values) {
                axis_values.push(value);
            }
        }
        // Replace the parameter with a placeholder for the extra axis, which is appended below.
        *template = Template::default();
        template.push_placeholder(Placeholder::Values {
            selector: ValueSelector::At(values_by_axis.len()),
            part: PathPart::Full,
            width: 0,
        });
        values_by_axis.push(contents_by_task);
        *array = TaskArray {
            axes: values_by_axis.into_iter().map(AxisValues::List).collect(),
            is_linked: true,
            selected_positions: Vec::new(),
        };
    }
    Ok(())
}
