//! Parsing and validation of the TOML batch files that `titan batch` runs.
//!
//! A file is checked as thoroughly as possible without running it. All errors are reported together, each with its
//! source location.
//!
//! # Layout
//! - [`job`]: reads a `[[job]]` table.
//! - [`service`]: reads a `[[service]]` table.
//! - [`settings`]: the keys that can appear both in a job and in `[defaults]`.
//! - [`run`]: the `command`, `shell` and `kernel` keys.
//! - [`mod@array`], [`axis`]: a job's `array`, and its axes (named lists of values).
//! - [`dependencies`]: the `after` and `inputs` keys. [`joins`]: checks their `each` and `by`.
//! - [`variables`]: the `[vars]` table.
//! - [`split`]: the `split` key, which adds an axis over the chunks of a file.
//! - [`template`]: placeholders such as `{axis}`.
//! - [`names`]: the index of job and service names.
//! - [`validate`]: checks that span multiple jobs.
//! - [`output_index`]: checks the files of each job against the outputs of the others.
//! - [`dependency_graph`]: transitive dependency queries.
//! - [`requests`]: detects resource requests that no host can satisfy.
//! - [`outside_paths`]: gives each job the paths outside the project that other jobs declare.
//! - [`temporary`]: finds the jobs that read temporary outputs.
//! - [`symlinks`]: finds outputs that are read through symlinks. [`path_shape`]: compares paths with placeholders.
//! - [`select`]: selects some jobs or tasks. [`last_run`]: the outputs that they get from the other jobs.

mod array;
mod axis;
mod dependencies;
mod dependency_graph;
mod job;
mod joins;
mod keys;
pub mod last_run;
mod names;
mod output_index;
mod outside_paths;
mod path_shape;
mod requests;
mod run;
pub mod select;
mod service;
mod settings;
mod split;
pub mod symlinks;
mod template;
mod temporary;
mod validate;
mod variables;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use titan_config::cluster::Cluster;
use titan_config::text::printable;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::{
    ConfigError, ErrorCollector, SectionReader, SectionSchema, parse_document_with_limit, read_text_with_limit,
};
use titan_proto::files::{BlobId, LocalPath};
use toml::Spanned;
use toml::de::DeValue;

use crate::batch::env_vars::EnvArgument;
use crate::batch::{BatchFileInfo, Job, JobValues, TaskArray};
use crate::hosts::StaticHostInfo;
use crate::project_dir::ProjectDir;
use array::Columns;
use axis::AxisLoader;
use job::FileScope;
use variables::Variables;

/// Maximum number of tasks in a job, unless the user passes `--yes`.
pub(crate) const MAX_TASKS_WITHOUT_CONFIRMATION: u64 = 10_000_000;

/// How a batch file declares an optional input or output, for hints.
pub const OPTIONAL_PATH_SYNTAX: &str = "{ path = \"…\", optional = true }";

/// Maximum size of a batch file. This is enough for about half a million jobs.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// A parsed and validated batch file.
#[derive(Debug)]
pub struct BatchFile {
    pub name: String,
    /// The directory that all local paths are relative to.
    pub base_dir: PathBuf,
    /// The jobs in topological order, which is the order in which they can be submitted.
    pub entries: Vec<JobEntry>,
    pub warnings: Vec<String>,
    /// Whether the file has `reuse = true` at its top.
    pub reuses_by_default: bool,
    variables: Variables,
    /// The file's name and contents, retained for reporting errors that are found after parsing.
    file_name: String,
    text: String,
}

impl BatchFile {
    /// Returns the file's path and content hash, which identify the file later and reveal whether it was edited.
    ///
    /// `display_path` is `path` as the user typed it.
    pub fn info(&self, path: &Path, display_path: &Path) -> BatchFileInfo {
        let content_hash = BlobId::of(&self.text);
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        BatchFileInfo {
            path,
            display_path: display_path.to_owned(),
            content_hash,
            variables: self.variables.values(),
            private_variables: self.variables.private_names(),
            ..BatchFileInfo::default()
        }
    }

    /// Returns `self` if `errors` is empty. Otherwise, returns a report of all errors, with excerpts from the file.
    pub fn into_result(self, errors: ErrorCollector) -> Result<Self, ConfigError> {
        let file_name = self.file_name.clone();
        let text = self.text.clone();
        errors.into_result(&file_name, &text, self)
    }
}

/// A job or service from a batch file, with its source locations.
#[derive(Debug)]
pub struct JobEntry {
    pub job: Job,
    pub spans: JobSpans,
    /// Whether this entry's table was read without errors. Errors that involve other jobs do not affect this flag.
    is_valid: bool,
    inlined_files: Vec<InlinedFile>,
    columns: Columns,
    /// The preview of a deferred array.
    preview: OnceCell<TaskArray>,
}

/// A file whose contents became part of a job when the batch file was read.
#[derive(Debug)]
struct InlinedFile {
    path: PathBuf,
    /// The key of the job that names the file.
    key: &'static str,
}

/// The byte ranges of a job's parts in the batch file, for reporting errors that are found after parsing.
#[derive(Debug)]
pub struct JobSpans {
    /// The span of the `[[job]]` or `[[service]]` table.
    table: Range<usize>,
    /// The span of each key's value.
    value_spans: BTreeMap<&'static str, Range<usize>>,
    /// The spans of the elements of `Job::inputs`, `Job::outputs` and `Job::dependencies`, at matching indices.
    inputs: Vec<Range<usize>>,
    outputs: Vec<Range<usize>>,
    dependencies: Vec<Range<usize>>,
}

impl JobSpans {
    /// Returns the span of the value of `key`, or the span of the job's table if the key is absent.
    pub fn value_span(&self, key: &str) -> Range<usize> {
        self.value_spans.get(key).unwrap_or(&self.table).clone()
    }
}

impl JobEntry {
    /// Returns the job's task array, which defines the values of each task. For a deferred array, this is a preview.
    pub fn array(&self) -> &TaskArray {
        match &self.job.values {
            JobValues::Array(array) => array,
            JobValues::Deferred(deferred) => self.preview.get_or_init(|| deferred.preview()),
            _ => unreachable!("every job in a batch file has an array"),
        }
    }

    /// Returns the values and the 1-based number of the task at `index`.
    pub fn task_values_and_number(&self, index: u32) -> (Vec<Vec<u8>>, u64) {
        (self.array().values(index), u64::from(self.array().position(index)) + 1)
    }
}

/// Hint for a job key that appears at the top level of the file.
const MOVE_TO_DEFAULTS_HINT: &str = "move this key under [defaults] to apply it to all jobs";

const ROOT_SCHEMA: SectionSchema = SectionSchema {
    name: "a batch file",
    keys: &["name", "base", "reuse", "vars", "defaults", "job", "service"],
    suggestions: &[
        ("jobs", "job"),
        ("variables", "vars"),
        ("params", "vars"),
        ("default", "defaults"),
        ("task", "job"),
        ("tasks", "job"),
        ("services", "service"),
        ("env", MOVE_TO_DEFAULTS_HINT),
        ("cpus", MOVE_TO_DEFAULTS_HINT),
        ("memory", MOVE_TO_DEFAULTS_HINT),
        ("resources", MOVE_TO_DEFAULTS_HINT),
        ("where", MOVE_TO_DEFAULTS_HINT),
        ("timeout", MOVE_TO_DEFAULTS_HINT),
        ("retries", MOVE_TO_DEFAULTS_HINT),
        ("priority", MOVE_TO_DEFAULTS_HINT),
        ("workdir", MOVE_TO_DEFAULTS_HINT),
        ("interpreter", MOVE_TO_DEFAULTS_HINT),
        ("setup", MOVE_TO_DEFAULTS_HINT),
        ("host", "define hosts in a cluster file: titan batch --cluster cluster.toml"),
    ],
};

/// External information that is needed to read and validate a batch file.
#[derive(Debug, Clone, Default)]
pub struct BatchFileContext {
    /// Whether the user passed `--yes` to allow jobs with more than [`MAX_TASKS_WITHOUT_CONFIRMATION`] tasks.
    pub allows_large_jobs: bool,
    /// The hosts to check resource requests against. If empty, requests are not checked.
    pub hosts: Vec<StaticHostInfo>,
    /// The saved copy of the batch file. Set only when resuming a *legacy* batch: one that was started by Titan 0.1.0.
    pub legacy_file: Option<LegacyBatchFile>,
    /// The user's home directory, for expanding `~/`.
    pub home: Option<PathBuf>,
    /// The names and values of the variables that the user has set.
    pub variables: Vec<(String, String)>,
    /// Environment variables for all jobs and services, which override those in the file.
    pub env: Vec<EnvArgument>,
    /// Whether hosts will manage the batch.
    pub is_detached: bool,
    /// The outputs of earlier runs that the globs of axes do not match.
    pub hidden_paths: BTreeSet<LocalPath>,
}

impl BatchFileContext {
    pub fn for_cluster(cluster: &Cluster) -> Self {
        Self { hosts: StaticHostInfo::for_cluster(cluster), home: dirs::home_dir(), ..Self::default() }
    }
}

/// A batch file in the form that Titan 0.1.0 saved with each batch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegacyBatchFile {
    pub path: Vec<u8>,
    pub text: String,
    /// The values of each axis that is read from the file system (`lines` or `glob`), in the order in which the axes
    /// are read.
    #[serde(rename = "sets")]
    pub(crate) external_axes: VecDeque<Vec<Vec<u8>>>,
}

/// Reads and validates the batch file at `path`. The error lists everything that is wrong with the file.
pub fn read(path: &Path, context: &BatchFileContext) -> Result<BatchFile, ConfigError> {
    let file_name = path.display().to_string();
    let text = match &context.legacy_file {
        Some(legacy_file) => legacy_file.text.clone(),
        None => read_text_with_limit(
            path,
            &file_name,
            MAX_FILE_BYTES,
            "pass a batch file, for example: titan batch nightly.toml",
        )?,
    };
    parse(path, &file_name, &text, context)
}

/// Parses and validates `text` as the batch file at `path`. Errors refer to the file as `file_name`.
pub fn parse(path: &Path, file_name: &str, text: &str, context: &BatchFileContext) -> Result<BatchFile, ConfigError> {
    let document = parse_document_with_limit(text, file_name, MAX_FILE_BYTES)?;
    // A legacy batch must remain resumable, so skip the checks that were added after it started.
    let mut errors = if context.legacy_file.is_some() { ErrorCollector::lenient() } else { ErrorCollector::default() };
    let variables = Variables::read(document.get_ref(), context, &mut errors);
    let mut document = document;
    variables.substitute(document.get_mut(), &mut errors);
    let mut root_section = SectionReader::open(&ROOT_SCHEMA, &document, &mut errors);
    let file_stem = || path.file_stem().map(|stem| stem.to_string_lossy().into_owned()).unwrap_or_default();
    let name = root_section.string("name").unwrap_or_else(file_stem);
    let file_dir = path.parent().unwrap_or(Path::new(""));
    let home = context.home.as_deref();
    let base_dir = Anchor { base_dir: file_dir, home }.resolve(&root_section.path("base").unwrap_or_default());
    let base_dir = if base_dir.is_empty() { PathBuf::from(".") } else { base_dir };
    if root_section.has_key("base") && !base_dir.is_dir() {
        root_section.reject_value(
            "base",
            format!("base directory {} does not exist", printable(&base_dir.to_string_lossy())),
            "create the directory first",
        );
    }
    let reuses_by_default = root_section.boolean("reuse") == Some(true);
    let defaults = root_section.value("defaults");
    let jobs = read_table_array(&mut root_section, "job");
    let services = read_table_array(&mut root_section, "service");
    if jobs.is_none() && services.is_none() {
        errors.add(0..0, "the batch file defines no jobs", "add a [[job]] table");
    }
    let jobs = jobs.unwrap_or_default();
    let services = services.unwrap_or_default();
    let job_names = names::JobNameIndex::build(&services, &jobs, &mut errors);
    let defaults = defaults
        .and_then(|defaults| settings::InheritableSettings::read_defaults(defaults, &mut errors))
        .unwrap_or_default();
    let anchor = Anchor { base_dir: &base_dir, home };
    let mut axis_loader = AxisLoader::new(anchor, &job_names, context);
    let arrays = array::read_all(&jobs, services.len(), &mut axis_loader, &variables.names(), &mut errors);
    let project_dir = ProjectDir::find(&base_dir, home);
    let scope = FileScope {
        job_names: &job_names,
        defaults: &defaults,
        variables: &variables,
        anchor,
        project_dir: &project_dir,
        env_arguments: &context.env,
    };
    let services: Option<Vec<JobEntry>> =
        services.iter().map(|service| service::read(service, scope, &mut errors)).collect();
    let jobs: Option<Vec<JobEntry>> =
        jobs.iter().zip(arrays).map(|(job, array)| job::read(job, array, scope, &mut errors)).collect();
    let entries = services.zip(jobs).map(|(services, jobs)| services.into_iter().chain(jobs).collect());
    // An entry is missing if its TOML value is not a table. That would shift the indices by which jobs refer to each
    // other, so the cross-job checks are then skipped.
    let entries =
        entries.map_or_else(Vec::new, |entries| validate::validate_and_sort(entries, anchor, context, &mut errors));
    let is_checkable = errors.count() == 0 && context.legacy_file.is_none();
    let mut warnings: Vec<String> = axis_loader.warnings.iter().map(|warning| format!("warning: {warning}")).collect();
    if is_checkable {
        warnings.extend(symlinks::check(&entries, &base_dir, context.is_detached, &mut errors));
    }
    BatchFile {
        name,
        base_dir,
        entries,
        warnings,
        reuses_by_default,
        variables: variables.clone(),
        file_name: file_name.to_owned(),
        text: text.to_owned(),
    }
    .into_result(errors)
}

/// Returns the elements of an array of tables such as `[[job]]`, or `None` if the key is absent.
fn read_table_array<'t>(root_section: &mut SectionReader<'t, '_>, key: &str) -> Option<Vec<&'t Spanned<DeValue<'t>>>> {
    match root_section.value(key)?.get_ref() {
        DeValue::Array(tables) if !tables.is_empty() => Some(tables.iter().collect()),
        _ => {
            root_section.reject_value(key, format!("{key} must be an array of tables"), format!("use [[{key}]]"));
            Some(Vec::new())
        }
    }
}

#[cfg(test)]
mod row_tests;
#[cfg(test)]
mod tests;
