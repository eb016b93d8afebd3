//! Builds a batch from a batch file.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use titan_config::Error;
use titan_config::toml_file::ErrorCollector;
use titan_engine::tasks::kernel_array::{KernelArray, KernelJobError};
use titan_project::reuse::record::Record;
use titan_proto::files::{BlobId, LocalPath, LocalPattern};
use titan_proto::id::JobId;
use titan_spec::batch::env_vars::EnvArgument;
use titan_spec::batch::file_query::FileQueryKind;
use titan_spec::batch::{Batch, BatchFileInfo, BatchKind, Job, RunSpec};
use titan_spec::batch_file::last_run::LastRun;
use titan_spec::batch_file::select::{self, JobHistory, SelectError};
use titan_spec::batch_file::{self, BatchFile, BatchFileContext, JobEntry};
use titan_store::BatchStore;

use crate::error::LifecycleError;
use crate::frontend::Frontend;
use crate::records;

/// The batch file to load, and the options for reading it.
pub struct BatchFileRequest<'a> {
    pub path: &'a Path,
    /// The path as the user wrote it.
    pub display_path: &'a Path,
    pub selection: Selection<'a>,
    pub context: BatchFileContext,
}

/// The jobs and tasks to run.
#[derive(Clone, Copy)]
pub struct Selection<'a> {
    /// The only ones, each as `JOB` or `JOB:N`.
    pub only: &'a [String],
    /// The jobs that run with all that they depend on.
    pub until: &'a [String],
    /// The jobs whose results are not reused.
    pub forced: &'a [String],
    /// The ones whose existing outputs become their results, each as `JOB` or `JOB:N`. No other job runs.
    pub accepted: &'a [String],
    /// Whether to ignore `reuse = true` at the top of the file.
    pub is_fresh: bool,
    /// Where the earlier runs of the other jobs are stored. See [`StartOptions::batch_dir`](crate::StartOptions).
    pub batch_dir: Option<&'a Path>,
    pub frontend: &'a dyn Frontend,
}

/// Reads a batch file, and returns `batch` with the file's name, root directory and jobs.
pub fn load(batch: Batch, request: &BatchFileRequest<'_>) -> Result<Batch, LifecycleError> {
    let (mut loaded, mut warnings) = load_with(batch.clone(), request, &request.context)?;
    let hidden_paths = request.selection.find_old_axis_values(&mut loaded);
    if !hidden_paths.is_empty() {
        (loaded, warnings) = load_with(batch, request, &BatchFileContext { hidden_paths, ..request.context.clone() })?;
    }
    for warning in &warnings {
        request.selection.frontend.warn_about(&loaded, warning);
    }
    Ok(loaded)
}

/// Also returns the warnings about the file.
fn load_with(
    batch: Batch,
    request: &BatchFileRequest<'_>,
    context: &BatchFileContext,
) -> Result<(Batch, Vec<String>), LifecycleError> {
    let mut file = batch_file::read(request.path, context)?;
    let variables = request.context.variables.iter().map(|(name, value)| format!("--set={name}={value}"));
    let env = context.env.iter().map(env_argument);
    let file_info = BatchFileInfo {
        arguments: variables.chain(env).collect(),
        env_hash: hash_env(&context.env),
        ..file.info(request.path, request.display_path)
    };
    let root = fs::canonicalize(&file.base_dir)
        .map_err(|source| LifecycleError::BaseDirMissing { path: file.base_dir.clone(), source })?;
    let mut batch = Batch { name: file.name.clone(), kind: BatchKind::File(file_info), root, ..batch };
    file = request.selection.apply(file, &mut batch)?;
    let mut jobs = Vec::new();
    let mut errors = ErrorCollector::default();
    for JobEntry { job, spans, .. } in std::mem::take(&mut file.entries) {
        // Build the kernel array only to validate the job while its location in the file is still known.
        if let RunSpec::KernelPerTask { .. } = &job.run
            && let Err(KernelJobError { key, error }) = KernelArray::new(&job)
        {
            errors.add(spans.value_span(key), error.problem, error.remedy.unwrap_or_default());
        }
        jobs.push(job);
    }
    batch.jobs = jobs;
    batch.place_local_jobs();
    Ok((batch, file.into_result(errors)?.warnings))
}

impl Selection<'_> {
    /// Reduces `file`, and notes in `batch` which jobs are left out.
    fn apply(&self, mut file: BatchFile, batch: &mut Batch) -> Result<BatchFile, Error> {
        let in_option = |option: &'static str| {
            move |error: SelectError| Error::from(error).map_message(|message| format!("{option}: {message}"))
        };
        let names_in = |file: &BatchFile| -> BTreeSet<String> {
            file.entries.iter().map(|entry| entry.job.name.clone()).collect()
        };
        let all_jobs = names_in(&file);
        select::force(&mut file, self.forced).map_err(in_option("--force"))?;
        select::accept(&mut file, self.accepted).map_err(in_option("--accept"))?;
        let reuses_by_default = file.reuses_by_default && !self.is_fresh && self.only.is_empty();
        batch.settings.reuse_results |= reuses_by_default || !self.forced.is_empty() || !self.accepted.is_empty();
        let only = [self.only, self.accepted].concat();
        if !only.is_empty() {
            let history = RecordedJobs { record: self.open_record(batch), root: &batch.root };
            let option = if self.accepted.is_empty() { "--only" } else { "--accept" };
            file = select::only(file, &only, &history).map_err(in_option(option))?;
        } else if !self.until.is_empty() {
            file = select::until(file, self.until).map_err(in_option("--until"))?;
        }
        let omitted_jobs = &all_jobs - &names_in(&file);
        if let Some(job) = self.forced.iter().find(|job| omitted_jobs.contains(*job)) {
            return Err(in_option("--force")(SelectError::ForcedJobOmitted(job.clone())));
        }
        if let BatchKind::File(info) = &mut batch.kind {
            let only = self.only.iter().map(|selector| format!("--only={selector}"));
            info.selection = only.chain(self.until.iter().map(|job| format!("--until={job}"))).collect();
            info.omitted_jobs = omitted_jobs.into_iter().collect();
        }
        Ok(file)
    }

    fn open_record(&self, batch: &Batch) -> Record {
        let store = BatchStore::locate(self.batch_dir).ok();
        store.and_then(|store| records::open(batch, &store, self.frontend)).unwrap_or_default()
    }

    /// Returns the old outputs that the glob of an axis has matched, unless a job with such an axis may get them.
    fn find_old_axis_values(&self, batch: &mut Batch) -> BTreeSet<LocalPath> {
        let mut globs = Vec::new();
        for (id, job) in (0..).map(JobId).zip(&batch.jobs) {
            let queries = job.derived.axis_files.iter().filter(|query| query.kind == FileQueryKind::Glob);
            globs.extend(queries.map(|query| (id, LocalPattern::new(&query.path, /* is_glob */ true))));
        }
        if globs.is_empty() {
            return BTreeSet::new();
        }
        let record = self.open_record(batch);
        if !globs.iter().any(|(_, glob)| record.has_created_match(glob)) {
            return BTreeSet::new();
        }
        records::set_old_outputs(batch, &record);
        let (mut hidden, mut visible) = (BTreeSet::new(), BTreeSet::new());
        for (id, glob) in globs {
            for old in
                batch.old_outputs().with_prefix(glob.literal_prefix()).iter().filter(|old| glob.expands_to(&old.path))
            {
                let paths = if old.is_hidden_from(id, &batch.jobs[id.0 as usize]) { &mut hidden } else { &mut visible };
                paths.insert(old.path.clone());
            }
        }
        &hidden - &visible
    }
}

struct RecordedJobs<'a> {
    record: Record,
    root: &'a Path,
}

impl JobHistory for RecordedJobs<'_> {
    fn last_run(&self, job: &Job) -> Option<LastRun> {
        self.record.last_run(job, self.root)
    }

    fn written_paths(&self, job: &Job) -> Vec<LocalPath> {
        self.record.written_paths(job, self.root)
    }
}

/// Returns the argument that sets a variable. A value from the environment may be a password, so it is not spelled out.
fn env_argument(EnvArgument { name, value, is_literal }: &EnvArgument) -> String {
    let has_placeholders = !is_literal && value.contains(&b'{');
    let (name, value) = (OsStr::from_bytes(name), OsStr::from_bytes(value));
    if !has_placeholders && std::env::var_os(name).is_some_and(|local_value| local_value == value) {
        format!("--env={}", name.display())
    } else {
        format!("--env={}={}", name.display(), value.display())
    }
}

/// Hashes the values that tasks get, in whichever order the user has set them.
fn hash_env(env: &[EnvArgument]) -> Option<BlobId> {
    let values: BTreeMap<&[u8], &[u8]> = env.iter().map(|variable| (&variable.name[..], &variable.value[..])).collect();
    let parts = values.iter().flat_map(|(name, value)| [*name, b"=", value, b"\0"]);
    (!env.is_empty()).then(|| BlobId::of_parts(parts))
}
