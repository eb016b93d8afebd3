//! Reads a `[[job]]` table of a batch file.

use std::ops::Range;

use titan_config::ValueError;
use titan_config::suggest::closest_match;
use titan_config::templates::Template;
use titan_config::text::shorten;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::{ErrorCollector, SectionReader, SectionSchema, array_hint};
use titan_manager::{JobDependency, RerunPolicy};
use titan_proto::id::JobId;
use toml::Spanned;
use toml::de::DeValue;

use super::axis::{self, Axis, AxisLoader};
use super::names::JobNameIndex;
use super::settings::InheritableSettings;
use super::template::{self, TemplateScope};
use super::{JobEntry, JobSpans, run, split};
use crate::batch::builder::{JobError, JobErrorKind, JobOption};
use crate::batch::job::EnvVar;
use crate::batch::{FrontEnd, InputSpec, JobBuilder, JobValues, RunSpec, StdinSpec, TaskArray, Workdir};

const JOB_SCHEMA: SectionSchema = SectionSchema {
    name: "[[job]]",
    keys: &[
        "name",
        "command",
        "shell",
        "interpreter",
        "kernel",
        "params",
        "array",
        "link",
        "inputs",
        "outputs",
        "stdin",
        "split",
        "env",
        "workdir",
        "setup",
        "sync",
        "exclude",
        "shared_inputs",
        "venv",
        "gpus",
        "checkpoint",
        "checkpoint_interval",
        "cpus",
        "memory",
        "resources",
        "where",
        "timeout",
        "retries",
        "retry_wait",
        "priority",
        "rerun",
        "idempotent",
        "after",
    ],
    aliases: &[],
    suggestions: &[
        ("script", "shell"),
        ("run", "shell"),
        ("cmd", "command"),
        ("depends", "after"),
        ("depends_on", "after"),
        ("needs", "after"),
        ("matrix", "array"),
        ("axes", "array"),
        ("input", "inputs"),
        ("output", "outputs"),
        ("cores", "cpus"),
        ("gpu", "gpus"),
        ("base", "shared_inputs"),
        ("resource", "resources"),
        ("dir", "workdir"),
        ("options", "params"),
    ],
};

const INPUT_SCHEMA: SectionSchema =
    SectionSchema { name: "an input", keys: &["from", "to", "job"], aliases: &[], suggestions: &[("path", "from")] };
const DEPENDENCY_SCHEMA: SectionSchema = SectionSchema {
    name: "an 'after' entry",
    keys: &["job", "each", "when"],
    aliases: &[],
    suggestions: &[("name", "job"), ("on", "when")],
};

/// The accepted values of a dependency's `when` key, each paired with whether the upstream job is allowed to fail.
/// `ended` is a deprecated alias of `finished`.
const WHEN_KEYWORDS: [(&str, bool); 3] = [("completed", false), ("finished", true), ("ended", true)];

/// Reads the keys of one `[[job]]` or `[[service]]` table.
pub(super) struct JobReader<'t, 'p, 'n> {
    /// The table being read, which also collects the errors.
    pub(super) section: SectionReader<'t, 'p>,
    pub(super) job_names: &'n JobNameIndex,
    /// The base and home directories against which local paths are resolved.
    pub(super) anchor: Anchor<'n>,
    /// The axes of the job's `array`: named lists of values that placeholders can refer to.
    pub(super) axes: Vec<Axis>,
    /// The names of the service's ports. `None` when reading a job.
    pub(super) port_names: Option<Vec<String>>,
}

/// Reads the `name` key of a job or service. Reports `missing_message` if the key is absent.
pub(super) fn read_name(section: &mut SectionReader<'_, '_>, missing_message: &str) -> String {
    if !section.has_key("name") {
        let span = section.span();
        section.errors().add(span, missing_message, "add name = \"…\"");
    }
    section.string("name").unwrap_or_default()
}

/// Reads a job. Returns `None` if `value` is not a table.
///
/// After any other error, the readable parts of the job are still returned, in an entry that is marked invalid.
pub(super) fn read<'t>(
    value: &'t Spanned<DeValue<'t>>,
    job_names: &JobNameIndex,
    defaults: &InheritableSettings,
    anchor: Anchor<'_>,
    axis_loader: &mut AxisLoader,
    errors: &mut ErrorCollector,
) -> Option<JobEntry> {
    let initial_error_count = errors.count();
    let mut section = SectionReader::open_value(&JOB_SCHEMA, value, errors)?;
    let name = read_name(&mut section, "job has no name");
    let error_count_before_axes = section.errors().count();
    let mut axes = read_array_axes(&mut section, anchor, axis_loader);
    let stdin_split = split::read(&mut section, &mut axes);
    let axes_are_valid = section.errors().count() == error_count_before_axes;
    let is_linked = section.boolean("link").unwrap_or(false);
    let settings = defaults.clone().with_overrides(&mut section);
    let mut reader = JobReader { section, job_names, anchor, axes, port_names: None };
    if is_linked && axes_are_valid {
        reader.check_linked_lengths();
    }
    let mut spans = reader.collect_spans(&JOB_SCHEMA);
    let mut builder = settings.builder.clone();
    let job = &mut builder.job;
    job.name = name;
    job.rerun = reader.section.parse_with("rerun", parse_rerun);
    job.run = reader.read_run_spec().unwrap_or_default();
    job.inputs = reader.read_inputs();
    job.outputs = reader.read_outputs();
    let stdin = reader.section.string("stdin");
    job.stdin = match (stdin.and_then(|text| reader.parse_path(&text, spans.value_span("stdin"))), stdin_split) {
        (Some(file), Some((count, rules))) => StdinSpec::FilePart { file, count, rules },
        (stdin, _) => stdin.map_or(StdinSpec::Null, StdinSpec::File),
    };
    job.env = reader.read_env(&settings);
    (job.dependencies, spans.dependencies) = reader.read_dependencies(&job.run, &job.env);
    builder.idempotent = reader.section.boolean("idempotent");
    builder.workdir = reader.read_workdir(&settings);
    reader.check_setup(&settings);
    if let Some(text) = &settings.checkpoint {
        builder.checkpoint = reader.parse_template(text, spans.value_span("checkpoint"));
        // If the path is invalid, drop the interval too, to avoid a misleading error about an interval without a
        // checkpoint.
        builder.checkpoint_interval.take_if(|_| builder.checkpoint.is_none());
    }
    let axes = reader.axes.drain(..).map(|axis| axis.values).collect();
    builder.job.values = JobValues::Array(TaskArray { axes, is_linked, selected_position: None });
    let mut entry = reader.build(builder, spans, initial_error_count);
    entry.inlined_files = std::mem::take(&mut axis_loader.inlined_files);
    if entry.is_valid
        && let Err(error) = run::inline_param_files(&mut entry, anchor)
    {
        errors.add(entry.spans.value_span("params"), error.to_string(), "");
        entry.is_valid = false;
    }
    Some(entry)
}

fn parse_rerun(text: &str) -> Result<RerunPolicy, ValueError> {
    match text {
        "anytime" => Ok(RerunPolicy::Anytime),
        "lost" => Ok(RerunPolicy::Lost),
        _ => Err(ValueError::new("unknown mode", "expected \"anytime\" or \"lost\"")),
    }
}

fn read_array_axes(section: &mut SectionReader<'_, '_>, anchor: Anchor<'_>, axis_loader: &mut AxisLoader) -> Vec<Axis> {
    let Some(value) = section.value("array") else { return Vec::new() };
    match value.get_ref().as_table() {
        Some(table) => axis::read_axes(table, anchor, axis_loader, section.errors()),
        None => {
            section.reject_value("array", "array must be a table", "for example array = { n = { range = [1, 9] } }");
            Vec::new()
        }
    }
}

impl JobReader<'_, '_, '_> {
    /// Builds the job, and reports each error at the key that caused it.
    ///
    /// `initial_error_count` is the number of errors that had been reported before this job was read.
    pub(super) fn build(mut self, builder: JobBuilder, spans: JobSpans, initial_error_count: usize) -> JobEntry {
        let (job, build_errors) = builder.build_partial(FrontEnd::BatchFile);
        let mut is_valid = self.section.errors().count() == initial_error_count;
        for JobError { option, kind } in build_errors {
            let key = option.key();
            let span = self.section.value_span(key);
            match kind {
                // Not an error: the option came from `[defaults]`, and a job ignores the defaults that it cannot use.
                JobErrorKind::Requires(_) | JobErrorKind::NoScript | JobErrorKind::NotForKernels
                    if !self.section.has_key(key) =>
                {
                    continue;
                }
                JobErrorKind::Requires(required_option) => {
                    let required_value = if required_option == JobOption::Sync { " = true" } else { "" };
                    self.report(
                        span,
                        format!("{key} has no effect without {}{required_value}", required_option.key()),
                        "",
                    );
                }
                JobErrorKind::NotForKernels => {
                    self.report(span, format!("a kernel job cannot have '{key}'"), "remove the key");
                }
                JobErrorKind::ConflictsWithRerun => {
                    self.report(self.section.key_span(key), kind.to_string(), "remove one key");
                }
                JobErrorKind::WorkdirConflictsWithFiles => {
                    let message = format!("'{}' cannot have both declared files and a workdir: {kind}", job.name);
                    let hint = "remove workdir; alternatively, if all hosts share a file system, remove both inputs and outputs";
                    self.report(span, message, hint);
                    // Leave the job valid, so that its files are still checked.
                    continue;
                }
                _ => self.report(span, kind.to_string(), ""),
            }
            is_valid = false;
        }
        JobEntry { job, spans, is_valid, inlined_files: Vec::new() }
    }

    pub(super) fn collect_spans(&self, schema: &SectionSchema) -> JobSpans {
        let item_spans = |key: &str| {
            let array = self.section.value(key).and_then(|value| value.get_ref().as_array());
            array.map(|items| items.iter().map(Spanned::span).collect()).unwrap_or_default()
        };
        let present_keys = schema.keys.iter().filter(|key| self.section.has_key(key));
        JobSpans {
            table: self.section.span(),
            value_spans: present_keys.map(|key| (*key, self.section.value_span(key))).collect(),
            inputs: item_spans("inputs"),
            outputs: item_spans("outputs"),
            // Filled in by the caller, from the result of `read_dependencies`.
            dependencies: Vec::new(),
        }
    }

    /// Reports an error unless all axes have the same length, which `link = true` requires in order to zip them.
    fn check_linked_lengths(&mut self) {
        let length_descriptions: Vec<String> =
            self.axes.iter().map(|axis| format!("{} has {}", axis.name, axis.values.count())).collect();
        if self.axes.windows(2).any(|pair| pair[0].values.count() != pair[1].values.count()) {
            let message = format!("linked axes must have the same length: {}", length_descriptions.join(", "));
            self.section.reject_value("array", message, "to run every combination of values, remove the 'link' key");
        }
    }

    /// Parses a string that may contain placeholders. Errors are reported at `span`.
    pub(super) fn parse_template(&mut self, text: &str, span: Range<usize>) -> Option<Template> {
        let result = template::parse(text, &self.template_scope());
        result.map_err(|error| self.report(span, error.problem.to_string(), error.hint)).ok()
    }

    /// Parses a local path template, expanding a leading `~/` to the home directory.
    fn parse_path(&mut self, text: &str, span: Range<usize>) -> Option<Template> {
        match (text.strip_prefix("~/"), self.anchor.home) {
            (Some(relative), Some(home)) => {
                // Escape braces, so that they are not parsed as placeholders.
                let home = home.to_string_lossy().replace('{', "{{").replace('}', "}}");
                self.parse_template(&format!("{home}/{relative}"), span)
            }
            _ => self.parse_template(text, span),
        }
    }

    pub(super) fn template_scope(&mut self) -> TemplateScope<'_> {
        let is_lenient = self.section.errors().is_lenient();
        TemplateScope {
            axes: self.axes.iter().map(|axis| axis.name.as_str()).collect(),
            is_lenient,
            ports_by_service: Some(&self.job_names.service_ports),
            current_service_ports: self.port_names.as_deref(),
        }
    }

    /// Parses the job's environment variables, including those from `[defaults]`.
    pub(super) fn read_env(&mut self, settings: &InheritableSettings) -> Vec<EnvVar> {
        let span = self.section.key_span("env");
        let parse_variable = |(name, text): (&String, &String)| {
            Some(EnvVar { name: name.clone().into_bytes(), value: self.parse_template(text, span.clone())? })
        };
        settings.env.iter().filter_map(parse_variable).collect()
    }

    pub(super) fn read_workdir(&mut self, settings: &InheritableSettings) -> Option<Workdir> {
        match settings.workdir.as_deref()? {
            Workdir::SCRATCH_KEYWORD => Some(Workdir::Scratch),
            text => self.parse_template(text, self.section.key_span("workdir")).map(Workdir::Path),
        }
    }

    /// Rejects service placeholders in the setup script, which runs before any service address or port is known.
    pub(super) fn check_setup(&mut self, settings: &InheritableSettings) {
        // In a file without services, these strings are ordinary text rather than placeholders.
        let setup = settings.builder.job.setup.as_deref().filter(|_| !self.job_names.service_ports.is_empty());
        let setup = String::from_utf8_lossy(setup.unwrap_or_default());
        if let Some(placeholder) =
            ["{service.", "{port.", "{address}"].into_iter().find(|placeholder| setup.contains(placeholder))
        {
            let hint = "use this placeholder in the command or in the 'env' table";
            self.report(self.section.key_span("setup"), format!("'{placeholder}' is not available in setup"), hint);
        }
    }

    pub(super) fn report(&mut self, span: Range<usize>, message: impl Into<String>, hint: impl Into<String>) {
        self.section.errors().add(span, message, hint);
    }

    pub(super) fn read_outputs(&mut self) -> Vec<Template> {
        let Some(texts) = self.section.strings("outputs") else { return Vec::new() };
        texts.iter().filter_map(|text| self.parse_path(text.get_ref(), text.span())).collect()
    }

    /// Returns the index of the job or service called `name`. If there is none, reports an error at `span`.
    fn resolve_job_name(&mut self, name: &str, span: Range<usize>) -> Option<usize> {
        let index = self.job_names.indices.get(name).copied();
        if index.is_none() {
            // Searching for a similar name is slow, so skip it if there are already too many errors to show this one.
            let will_be_shown = !self.section.errors().is_full();
            let suggestion =
                will_be_shown.then(|| closest_match(name, self.job_names.indices.keys().map(String::as_str))).flatten();
            let hint = suggestion.map(|suggestion| format!("did you mean '{suggestion}'?")).unwrap_or_default();
            self.report(span, format!("unknown job '{}'", shorten(name)), hint);
        }
        index
    }

    pub(super) fn read_inputs(&mut self) -> Vec<InputSpec> {
        let Some(value) = self.section.value("inputs") else { return Vec::new() };
        let Some(items) = value.get_ref().as_array() else {
            let hint = array_hint(value.get_ref(), &[',']).unwrap_or_else(|| "use [\"FILE\", …]".to_owned());
            self.section.reject_value("inputs", "inputs must be an array", hint);
            return Vec::new();
        };
        items.iter().filter_map(|item| self.read_input(item)).collect()
    }

    fn read_input(&mut self, item: &Spanned<DeValue<'_>>) -> Option<InputSpec> {
        match item.get_ref() {
            DeValue::String(text) => self.parse_path(text, item.span()).map(InputSpec::Path),
            DeValue::Table(_) => {
                let mut table = SectionReader::open_value(&INPUT_SCHEMA, item, self.section.errors())?;
                let from = table.string("from");
                let to = table.string("to");
                let job_name = table.string("job");
                match (from, to, job_name) {
                    (None, None, Some(job_name)) if self.job_names.service_ports.contains_key(&job_name) => {
                        let hint =
                            "its outputs are downloaded when it stops, and it stops only after this job finishes";
                        self.report(item.span(), format!("service '{job_name}' cannot be an input"), hint);
                        None
                    }
                    (None, None, Some(job_name)) => self
                        .resolve_job_name(&job_name, item.span())
                        .map(|index| InputSpec::JobOutputs(JobId(index as u32))),
                    (Some(from), Some(to), None) => {
                        let from = self.parse_path(&from, item.span());
                        let to = self.parse_template(&to, item.span());
                        Some(InputSpec::Mapped { from: from?, to: to? })
                    }
                    _ => {
                        self.report(item.span(), "an input must be a path, { from = …, to = … } or { job = … }", "");
                        None
                    }
                }
            }
            _ => {
                self.report(item.span(), "an input must be a path, { from = …, to = … } or { job = … }", "");
                None
            }
        }
    }

    /// Returns the job's dependencies, and the span that each one comes from.
    pub(super) fn read_dependencies(
        &mut self,
        run: &RunSpec,
        env: &[EnvVar],
    ) -> (Vec<JobDependency>, Vec<Range<usize>>) {
        let (mut dependencies, mut spans) = self.read_after_key();
        // A placeholder that refers to a service implies a dependency on that service.
        for name in run.service_names().chain(env.iter().flat_map(|variable| variable.value.service_names())) {
            let Some(job) = self.job_names.indices.get(name).map(|index| JobId(*index as u32)) else { continue };
            if !dependencies.iter().any(|dependency| dependency.job == job) {
                dependencies.push(JobDependency { job, is_per_task: false, allows_failure: false });
                spans.push(self.section.span());
            }
        }
        (dependencies, spans)
    }

    /// Returns the dependencies that the `after` key lists, and their spans.
    fn read_after_key(&mut self) -> (Vec<JobDependency>, Vec<Range<usize>>) {
        let Some(value) = self.section.value("after") else { return Default::default() };
        let Some(items) = value.get_ref().as_array() else {
            let hint = array_hint(value.get_ref(), &[',', ' ']).unwrap_or_else(|| "use [\"JOB\"]".to_owned());
            self.section.reject_value("after", "after must be an array", hint);
            return Default::default();
        };
        items.iter().filter_map(|item| Some((self.read_dependency(item)?, item.span()))).unzip()
    }

    fn read_dependency(&mut self, item: &Spanned<DeValue<'_>>) -> Option<JobDependency> {
        let span = item.span();
        let (job_name, is_per_task, allows_failure) = match item.get_ref() {
            DeValue::String(name) => (name.to_string(), false, false),
            _ => {
                let mut table = SectionReader::open_value(&DEPENDENCY_SCHEMA, item, self.section.errors())?;
                let allows_failure = table.parse_with("when", |text| {
                    let keyword_entry = WHEN_KEYWORDS.iter().find(|(keyword, _)| *keyword == text);
                    keyword_entry
                        .map(|(_, allows_failure)| *allows_failure)
                        .ok_or(ValueError::new("unknown condition", "expected \"completed\" or \"finished\""))
                });
                let Some(job_name) = table.string("job") else {
                    self.report(span, "a dependency must name a job", "use { job = \"…\" }");
                    return None;
                };
                (job_name, table.boolean("each").unwrap_or(false), allows_failure.unwrap_or(false))
            }
        };
        if (is_per_task || allows_failure) && self.job_names.service_ports.contains_key(&job_name) {
            let message = format!("'{job_name}' is a service, so 'each' and 'when' do not apply");
            self.report(span, message, format!("replace this entry with \"{job_name}\""));
            return None;
        }
        let job_index = self.resolve_job_name(&job_name, span)?;
        Some(JobDependency { job: JobId(job_index as u32), is_per_task, allows_failure })
    }
}
