//! Reads a `[[job]]` table of a batch file.

use std::cell::OnceCell;
use std::ops::Range;

use titan_config::Diagnostic;
use titan_config::templates::Template;
use titan_config::templates::file_list::FileKind;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::{ErrorCollector, SectionReader, SectionSchema};
use titan_manager::JobDependency;
use toml::Spanned;
use toml::de::DeValue;

use super::array::JobArray;
use super::keys::JOB_SCHEMA;
use super::names::JobNameIndex;
use super::settings::InheritableSettings;
use super::template::{self, DeclarationCounts, TemplateScope};
use super::variables::Variables;
use super::{EnvArgument, InlinedFile, JobEntry, JobSpans, run, split};
use crate::batch::builder::{JobError, JobErrorKind, JobOption};
use crate::batch::deferred::DeferredArray;
use crate::batch::env_vars::EnvVar;
use crate::batch::file_query::FileQueryKind;
use crate::batch::{JobBuilder, JobOrigin, JobValues, LimitTemplates, ScriptRules, StdinSpec, TaskArray, Workdir};
use crate::option_parsers::parse_rerun;
use crate::paths::{path_from_bytes, printable_path};
use crate::project_dir::ProjectDir;

/// Reads the keys of one `[[job]]` or `[[service]]` table.
pub(super) struct JobReader<'t, 'p, 'n> {
    /// The table being read, which also collects the errors.
    pub(super) section: SectionReader<'t, 'p>,
    pub(super) job_names: &'n JobNameIndex,
    /// The base and home directories against which local paths are resolved.
    pub(super) anchor: Anchor<'n>,
    project_dir: &'n ProjectDir,
    env_arguments: &'n [EnvArgument],
    pub(super) scope: TemplateScope<'n>,
    /// The dependencies that were read so far, each with the span that it comes from.
    pub(super) dependencies: Vec<(JobDependency, Range<usize>)>,
}

/// What all jobs and services of a file are read with.
#[derive(Clone, Copy)]
pub(super) struct FileScope<'n> {
    pub(super) job_names: &'n JobNameIndex,
    pub(super) defaults: &'n InheritableSettings,
    pub(super) variables: &'n Variables,
    pub(super) anchor: Anchor<'n>,
    pub(super) project_dir: &'n ProjectDir,
    pub(super) env_arguments: &'n [EnvArgument],
}

impl<'n> FileScope<'n> {
    /// Returns the reader of a table, which has already read the `after` key.
    pub(super) fn reader<'t, 'p>(
        self,
        mut section: SectionReader<'t, 'p>,
        scope: TemplateScope<'n>,
    ) -> JobReader<'t, 'p, 'n> {
        let Self { job_names, variables, anchor, project_dir, env_arguments, .. } = self;
        let scope = TemplateScope {
            variables: Some(variables),
            is_stored: section.errors().is_lenient(),
            ports_by_service: Some(&job_names.service_ports),
            ..scope
        };
        let mut reader =
            JobReader { section, job_names, anchor, project_dir, env_arguments, scope, dependencies: Vec::new() };
        reader.read_after_key();
        reader
    }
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
    JobArray { definition, columns, files, split: stdin_split, has_errors, .. }: JobArray,
    file: FileScope<'_>,
    errors: &mut ErrorCollector,
) -> Option<JobEntry> {
    let initial_error_count = errors.count();
    let mut section = SectionReader::open_value(&JOB_SCHEMA, value, errors)?;
    let name = read_name(&mut section, "job has no name");
    // The array has the value already, so this only checks its type.
    section.boolean("link");
    let settings = file.defaults.clone().with_overrides(&mut section);
    let array = definition.is_known().then(|| definition.to_array());
    // The chunk is the last value, unless the columns of an unread table follow it.
    let position = if columns.is_open { columns.find(split::CHUNK_AXIS) } else { None };
    let task_count = array.as_ref().map(TaskArray::count);
    let scope = TemplateScope { columns, allows_plus: settings.allows_plus, task_count, ..TemplateScope::default() };
    let mut reader = file.reader(section, scope);
    let mut spans = reader.collect_spans(&JOB_SCHEMA);
    let mut builder = settings.builder.clone();
    let job = &mut builder.job;
    job.name = name;
    builder.rerun = reader.section.parse_with("rerun", parse_rerun);
    let declarations = DeclarationCounts { inputs: spans.inputs.len(), outputs: spans.outputs.len() };
    let declarations = if reader.section.has_key("kernel") { None } else { Some(declarations) };
    reader.scope.declarations = declarations;
    job.run = reader.read_run_spec().unwrap_or_default();
    job.env = reader.read_env(&settings);
    reader.scope.declarations = None;
    job.script_rules =
        reader.script_rules(if job.script_text().is_some() { ScriptRules::StrictBash } else { ScriptRules::Sh });
    job.is_persistent = reader.section.boolean("persistent") == Some(true);
    (job.inputs, job.read_only) = reader.read_inputs();
    (job.outputs, job.always_outputs) = reader.read_outputs();
    job.is_local = reader.section.boolean("local") == Some(true);
    // The consumers are known only once all jobs are read.
    job.derived.temporary_for = (reader.section.boolean("temporary") == Some(true)).then(Vec::new);
    let stdin = reader.section.string("stdin");
    job.stdin = match (stdin.and_then(|text| reader.parse_path(&text, spans.value_span("stdin"))), stdin_split) {
        (Some(file), Some((count, rules))) => StdinSpec::FilePart { file, count, rules, position },
        (stdin, _) => stdin.map_or(StdinSpec::Null, StdinSpec::File),
    };
    if job.is_command() {
        job.limits.templates = reader.read_limits(&settings, &mut spans);
    } else {
        reader.require_fixed_limits(&settings, "a kernel job");
    }
    let declared_count = reader.dependencies.len();
    for producer in definition.producers() {
        reader.require_entire_job(producer, spans.value_span("array"));
    }
    let implied_dependencies = declared_count..reader.dependencies.len();
    (job.dependencies, spans.dependencies) = reader.take_dependencies(&job.run, &job.env);
    builder.idempotent = reader.section.boolean("idempotent");
    builder.workdir = reader.read_workdir(&settings);
    reader.check_setup(&settings);
    if let Some(text) = &settings.checkpoint {
        builder.checkpoint = reader.parse_template(text, spans.value_span("checkpoint"));
        // If the path is invalid, drop the interval too, to avoid a misleading error about an interval without a
        // checkpoint.
        if builder.checkpoint.is_none() {
            builder.checkpoint_interval = None;
        }
    }
    let inlined_files = files.iter().filter(|query| query.kind != FileQueryKind::Glob);
    let inlined_files =
        inlined_files.map(|query| InlinedFile { path: path_from_bytes(&query.path).into(), key: "array" }).collect();
    builder.job.derived.axis_files = files;
    let mut variables = file.variables.names();
    // A column could not take the place of these placeholders any more when the rows are read.
    let file_lists = [FileKind::Inputs, FileKind::Outputs].into_iter().filter(|kind| builder.job.lists(*kind));
    variables.extend(file_lists.map(|kind| kind.name().to_owned()));
    builder.job.values = match array {
        Some(array) => JobValues::Array(array),
        // The columns are complete only once all jobs that join this one are read.
        None => JobValues::Deferred(DeferredArray {
            definition,
            columns: Vec::new(),
            variables,
            implied_dependencies,
            ..DeferredArray::default()
        }),
    };
    let mut entry = reader.build(builder, spans, initial_error_count);
    entry.inlined_files = inlined_files;
    entry.is_valid &= !has_errors;
    if entry.is_valid
        && let Err(error) = run::inline_param_files(&mut entry, file.anchor)
    {
        errors.add(entry.spans.value_span("params"), error.to_string(), "");
        entry.is_valid = false;
    }
    Some(entry)
}

impl JobReader<'_, '_, '_> {
    /// Builds the job, and reports each error at the key that caused it.
    ///
    /// `initial_error_count` is the number of errors that had been reported before this job was read.
    pub(super) fn build(mut self, builder: JobBuilder, spans: JobSpans, initial_error_count: usize) -> JobEntry {
        // The tasks of a batch file ignore the `workdir` of their host.
        let workdir = builder.workdir.or(Some(Workdir::Auto));
        let (job, build_errors) =
            JobBuilder { project_dir: self.project_dir.clone(), workdir, ..builder }.build_partial();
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
                JobErrorKind::Limit(error) => {
                    self.report(spans.value_span(key), error.to_string(), error.hint().unwrap_or_default());
                }
                JobErrorKind::Persistent(error) => {
                    self.report(span, error.to_string(), error.hint().unwrap_or_default());
                }
                JobErrorKind::Script(error) => {
                    self.report(span, error.to_string(), error.hint_for(JobOrigin::BatchFile));
                }
                JobErrorKind::ListedOutputGlob => {
                    self.report(span, kind.to_string(), "select the other outputs by position, as in {outputs.1}");
                }
                _ => self.report(span, kind.to_string(), ""),
            }
            is_valid = false;
        }
        JobEntry {
            job,
            spans,
            is_valid,
            inlined_files: Vec::new(),
            columns: self.scope.columns,
            preview: OnceCell::new(),
        }
    }

    /// Returns `rules`, unless the file is the saved copy of a batch, which keeps its shell.
    pub(super) fn script_rules(&self, rules: ScriptRules) -> ScriptRules {
        if self.scope.is_stored { ScriptRules::Unchecked } else { rules }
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
            // Filled in by the caller, from the result of `take_dependencies`.
            dependencies: Vec::new(),
        }
    }

    /// Parses a string that may contain placeholders. Errors are reported at `span`.
    pub(super) fn parse_template(&mut self, text: &str, span: Range<usize>) -> Option<Template> {
        let result = template::parse(text, &mut self.scope);
        result.map_err(|error| self.report(span, error.problem.to_string(), error.hint)).ok()
    }

    /// Parses a local path template, expanding a leading `~/` to the home directory.
    pub(super) fn parse_path(&mut self, text: &str, span: Range<usize>) -> Option<Template> {
        match (text.strip_prefix("~/"), self.anchor.home) {
            (Some(relative), Some(home)) => {
                // Escape braces, so that they are not parsed as placeholders.
                let home = home.to_string_lossy().replace('{', "{{").replace('}', "}}");
                self.parse_template(&format!("{home}/{relative}"), span)
            }
            _ => self.parse_template(text, span),
        }
    }

    /// Parses the job's environment variables, including those from `[defaults]` and from `--env`, which override them.
    pub(super) fn read_env(&mut self, settings: &InheritableSettings) -> Vec<EnvVar> {
        let span = self.section.key_span("env");
        let mut env = Vec::new();
        for (name, text) in &settings.env {
            if self.env_arguments.iter().all(|argument| argument.name != name.as_bytes()) {
                let value = self.parse_template(text, span.clone());
                env.extend(value.map(|value| EnvVar { name: name.clone().into_bytes(), value }));
            }
        }
        for argument in self.env_arguments {
            match argument.parse(|text| template::parse_bytes(text, &mut self.scope)) {
                Ok(variable) => env.push(variable),
                Err(error) => {
                    let message = format!("--env {}: {}", printable_path(&argument.name), error.problem);
                    self.report(self.section.value_span("name"), message, error.hint);
                }
            }
        }
        env
    }

    /// Parses the limits that have placeholders or are lists, and adds the spans of those from `[defaults]`.
    fn read_limits(&mut self, settings: &InheritableSettings, spans: &mut JobSpans) -> LimitTemplates {
        let mut parse = |key: &'static str| -> Vec<Template> {
            let Some(texts) = settings.limits.get(key) else { return Vec::new() };
            // A missing column is reported at the job that lacks it.
            let span = spans.value_span(key);
            spans.value_spans.extend([(key, texts.span())]);
            texts.get_ref().iter().filter_map(|text| self.parse_template(text, span.clone())).collect()
        };
        LimitTemplates { cpus: parse("cpus").pop(), memory: parse("memory"), timeout: parse("timeout").pop() }
    }

    /// Rejects limits that have placeholders or are lists. Those from `[defaults]` are ignored.
    pub(super) fn require_fixed_limits(&mut self, settings: &InheritableSettings, subject: &str) {
        for (key, texts) in &settings.limits {
            if self.section.has_key(key) {
                self.report(texts.span(), format!("{subject} needs one fixed value for '{key}'"), "");
            }
        }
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
        let setup = if self.job_names.service_ports.is_empty() { None } else { settings.builder.job.setup.as_deref() };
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
}
