//! Reads the keys that connect a job to others: `after`, `inputs` and `outputs`.

use std::ops::Range;

use titan_config::ValueError;
use titan_config::toml_file::{SectionReader, SectionSchema, array_hint};
use titan_config::values::named_table::placeholder_name;
use titan_manager::{JobDependency, KeyColumn};
use titan_proto::id::JobId;
use toml::Spanned;
use toml::de::DeValue;

use super::job::JobReader;
use crate::batch::env_vars::EnvVar;
use crate::batch::{InputSpec, PathTemplate, ReadOnlyInputs, RunSpec};

const INPUT_SCHEMA: SectionSchema = SectionSchema {
    name: "an input",
    keys: &["path", "from", "to", "optional", "read_only", "job", "by", "when"],
    suggestions: &[("file", "path"), ("readonly", "read_only"), ("shared", "read_only")],
};
const OUTPUT_SCHEMA: SectionSchema =
    SectionSchema { name: "an output", keys: &["path", "optional", "always"], suggestions: &[("file", "path")] };
const INVALID_INPUT: &str = "an input must be a path, { path = … }, { from = …, to = … } or { job = … }";
const DEPENDENCY_SCHEMA: SectionSchema = SectionSchema {
    name: "an 'after' entry",
    keys: &["job", "each", "by", "when"],
    suggestions: &[("name", "job"), ("on", "when")],
};

impl JobReader<'_, '_, '_> {
    pub(super) fn read_inputs(&mut self) -> (Vec<InputSpec>, ReadOnlyInputs) {
        let Some(value) = self.section.value("inputs") else { return Default::default() };
        let Some(items) = value.get_ref().as_array() else {
            let hint = array_hint(value.get_ref(), &[',']).unwrap_or_else(|| "use [\"FILE\", …]".to_owned());
            self.section.reject_value("inputs", "inputs must be an array", hint);
            return Default::default();
        };
        let mut read_only = ReadOnlyInputs::default();
        (items.iter().filter_map(|item| self.read_input(item, &mut read_only)).collect(), read_only)
    }

    fn read_input(&mut self, item: &Spanned<DeValue<'_>>, read_only: &mut ReadOnlyInputs) -> Option<InputSpec> {
        match item.get_ref() {
            DeValue::String(text) => self.parse_path(text, item.span()).map(|path| InputSpec::Path(path.into())),
            DeValue::Table(_) => {
                let mut table = SectionReader::open_value(&INPUT_SCHEMA, item, self.section.errors())?;
                let path = table.string("path");
                let is_optional = table.boolean("optional") == Some(true);
                let is_read_only = table.boolean("read_only") == Some(true);
                let from = table.string("from");
                let to = table.string("to");
                let job_name = table.string("job");
                let by = read_key_columns(&mut table);
                let allows_failure = read_allows_failure(&mut table);
                if job_name.is_none() && table.has_key("when") {
                    table.reject_value("when", "when has no effect without job", "remove this key");
                }
                let input = match (path, from, to, job_name.clone()) {
                    (Some(path), None, None, None) if by.is_empty() => Some(InputSpec::Path(PathTemplate {
                        template: self.parse_path(&path, item.span())?,
                        is_optional,
                    })),
                    (None, None, None, Some(_)) if is_optional => {
                        let hint = "remove the key: the task gets whichever outputs the job has produced";
                        self.report(item.span(), "optional cannot be used with job", hint);
                        None
                    }
                    (None, None, None, Some(job_name)) if self.job_names.service_ports.contains_key(&job_name) => {
                        let hint =
                            "its outputs are downloaded when it stops, and it stops only after this job finishes";
                        self.report(item.span(), format!("service '{job_name}' cannot be an input"), hint);
                        None
                    }
                    (None, None, None, Some(job_name)) => {
                        let job = self.job_names.resolve(&job_name, item.span(), self.section.errors())?;
                        Some(self.job_input(job, by, allows_failure, item.span()))
                    }
                    (None, Some(from), Some(to), None) if by.is_empty() => {
                        let from = self.parse_path(&from, item.span());
                        let to = self.parse_template(&to, item.span());
                        Some(InputSpec::Mapped { from: PathTemplate { template: from?, is_optional }, to: to? })
                    }
                    _ => {
                        self.report(item.span(), INVALID_INPUT, "");
                        None
                    }
                }?;
                if is_read_only && let Some(job_name) = job_name {
                    read_only.jobs.insert(job_name);
                } else if is_read_only {
                    read_only.paths.push(input.clone());
                }
                Some(input)
            }
            _ => {
                self.report(item.span(), INVALID_INPUT, "");
                None
            }
        }
    }

    /// Returns the outputs, and the indexes of those that have `always = true`.
    pub(super) fn read_outputs(&mut self) -> (Vec<PathTemplate>, Vec<usize>) {
        let items = self.section.value("outputs").and_then(|value| value.get_ref().as_array());
        if let Some(items) = items.filter(|items| items.iter().any(|item| item.get_ref().is_table())) {
            let (outputs, flags): (Vec<_>, Vec<bool>) = items.iter().filter_map(|item| self.read_output(item)).unzip();
            return (outputs, (0..flags.len()).filter(|index| flags[*index]).collect());
        }
        let texts = self.section.strings("outputs").unwrap_or_default();
        let outputs = texts.iter().filter_map(|text| Some(self.parse_path(text.get_ref(), text.span())?.into()));
        (outputs.collect(), Vec::new())
    }

    fn read_output(&mut self, item: &Spanned<DeValue<'_>>) -> Option<(PathTemplate, bool)> {
        let (path, is_optional, is_always) = if item.get_ref().is_table() {
            let mut table = SectionReader::open_value(&OUTPUT_SCHEMA, item, self.section.errors())?;
            (table.string("path"), table.boolean("optional") == Some(true), table.boolean("always") == Some(true))
        } else {
            (item.get_ref().as_str().map(str::to_owned), false, false)
        };
        let Some(path) = path else {
            self.report(item.span(), "an output must be a path, or { path = …, optional = true }", "");
            return None;
        };
        let is_temporary = self.section.value("temporary").is_some_and(|value| value.get_ref().as_bool() == Some(true));
        let is_service = self.scope.current_service_ports.is_some();
        if is_always && (is_temporary || is_service || self.section.has_key("kernel")) {
            let message = "'always' cannot be used in a temporary job, a kernel job or a service";
            self.report(item.span(), message, "remove the key");
        }
        Some((PathTemplate { template: self.parse_path(&path, item.span())?, is_optional }, is_always))
    }

    /// Returns the input for the outputs of `job`, and adds the dependency that `by` or `when` implies.
    fn job_input(
        &mut self,
        job: JobId,
        by: Vec<KeyColumn>,
        allows_failure: Option<bool>,
        span: Range<usize>,
    ) -> InputSpec {
        let is_per_task = !by.is_empty();
        if !is_per_task && allows_failure.is_none() {
            return InputSpec::JobOutputs(job);
        }
        let dependencies = || self.dependencies.iter().map(|(dependency, _)| dependency);
        let allows_failure = allows_failure
            .unwrap_or_else(|| dependencies().any(|dependency| dependency.job == job && dependency.allows_failure));
        let dependency = JobDependency { job, is_per_task, allows_failure, by };
        let existing_index = dependencies().position(|other| *other == dependency);
        let dependency_index = existing_index.unwrap_or_else(|| {
            self.dependencies.push((dependency, span));
            self.dependencies.len() - 1
        });
        if is_per_task { InputSpec::PartnerOutputs { dependency_index } } else { InputSpec::JobOutputs(job) }
    }

    /// Adds a dependency on all tasks of `job`, unless there is one.
    pub(super) fn require_entire_job(&mut self, job: JobId, span: Range<usize>) {
        if !self.dependencies.iter().any(|(dependency, _)| dependency.job == job && !dependency.is_per_task) {
            self.dependencies.push((JobDependency::on_entire_job(job), span));
        }
    }

    /// Returns the job's dependencies, and the span that each one comes from.
    pub(super) fn take_dependencies(
        &mut self,
        run: &RunSpec,
        env: &[EnvVar],
    ) -> (Vec<JobDependency>, Vec<Range<usize>>) {
        // A placeholder that refers to a service implies a dependency on that service.
        for name in run.service_names().chain(env.iter().flat_map(|variable| variable.value.service_names())) {
            let Some(job) = self.job_names.indices.get(name).map(|index| JobId(*index as u32)) else { continue };
            self.require_entire_job(job, self.section.span());
        }
        self.dependencies.drain(..).unzip()
    }

    pub(super) fn read_after_key(&mut self) {
        let Some(value) = self.section.value("after") else { return };
        let Some(items) = value.get_ref().as_array() else {
            let hint = array_hint(value.get_ref(), &[',', ' ']).unwrap_or_else(|| "use [\"JOB\"]".to_owned());
            self.section.reject_value("after", "after must be an array", hint);
            return;
        };
        self.dependencies = items.iter().filter_map(|item| Some((self.read_dependency(item)?, item.span()))).collect();
    }

    fn read_dependency(&mut self, item: &Spanned<DeValue<'_>>) -> Option<JobDependency> {
        let span = item.span();
        let (job_name, is_per_task, allows_failure, by) = match item.get_ref() {
            DeValue::String(name) => (name.to_string(), false, false, Vec::new()),
            _ => {
                let mut table = SectionReader::open_value(&DEPENDENCY_SCHEMA, item, self.section.errors())?;
                let allows_failure = read_allows_failure(&mut table);
                let Some(job_name) = table.string("job") else {
                    self.report(span, "a dependency must name a job", "use { job = \"…\" }");
                    return None;
                };
                let (is_by_number, by) = (table.boolean("each").unwrap_or(false), read_key_columns(&mut table));
                if is_by_number && !by.is_empty() {
                    table.reject_value("by", "'each' and 'by' cannot be used together", "keep only one");
                }
                (job_name, is_by_number || !by.is_empty(), allows_failure.unwrap_or(false), by)
            }
        };
        if (is_per_task || allows_failure) && self.job_names.service_ports.contains_key(&job_name) {
            let message = format!("'{job_name}' is a service, so 'by', 'each' and 'when' do not apply");
            self.report(span, message, format!("replace this entry with \"{job_name}\""));
            return None;
        }
        let job = self.job_names.resolve(&job_name, span, self.section.errors())?;
        Some(JobDependency { job, is_per_task, allows_failure, by })
    }
}

/// Reads the `when` key.
fn read_allows_failure(table: &mut SectionReader<'_, '_>) -> Option<bool> {
    // A batch of format 1 stores its batch file, in which "finished" is spelled "ended".
    let is_stored = table.errors().is_lenient();
    table.parse_with("when", |text| match text {
        "completed" => Ok(false),
        "finished" => Ok(true),
        "ended" if is_stored => Ok(true),
        _ => Err(ValueError::new("unknown condition", "expected \"completed\" or \"finished\"")),
    })
}

/// Reads the `by` key. The positions of the columns are found once all jobs are read.
fn read_key_columns(table: &mut SectionReader<'_, '_>) -> Vec<KeyColumn> {
    let Some(names) = table.name_list("by") else { return Vec::new() };
    if names.is_empty() {
        table.reject_value("by", "'by' must name at least one column", "to wait for the entire job, remove the key");
    }
    names.iter().map(|name| KeyColumn { name: placeholder_name(name.get_ref()), ..KeyColumn::default() }).collect()
}
