//! Finds the outputs of earlier runs that the user has edited, so that a new run does not destroy the edits.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use titan_config::Diagnostic;
use titan_config::templates::shell::quote_for_message;
use titan_config::text::format_path_list;
use titan_manager::journal::CommittedContent;
use titan_proto::files::{BlobId, LocalPath};
use titan_spec::batch::{Batch, EditedOutput, Job, ReusePolicy};
use titan_spec::paths::{DeclaredOutput, path_from_bytes};

use super::{Record, WrittenFile};
use crate::files::contents::content_at;
use crate::files::listing::{FileStamp, mtime_ns};

#[derive(Debug, thiserror::Error)]
#[error("tasks would replace outputs that were edited after Titan wrote them: {}", format_path_list(paths))]
pub struct EditedOutputsError {
    jobs: Vec<String>,
    /// The tasks that would replace the files, as `--accept` names them. Other tasks of their jobs may be outdated.
    tasks: Vec<String>,
    paths: Vec<Vec<u8>>,
}

impl Diagnostic for EditedOutputsError {
    fn hint(&self) -> Option<String> {
        let options = |option: &str, names: &[String]| {
            let options = names.iter().map(|name| format!("{option} {}", quote_for_message(name.as_bytes())));
            options.collect::<Vec<_>>().join(" ")
        };
        Some(format!(
            "to replace them and keep a backup, add {}; to keep them as the results, first run the file with {}; or \
             move them away",
            options("--force", &self.jobs),
            options("--accept", &self.tasks)
        ))
    }
}

/// What the batch files of a project have written, according to their records.
pub struct ProjectOutputs<'a> {
    records: Vec<&'a Record>,
    /// The entries of each path, in the order of `records`.
    written: BTreeMap<&'a LocalPath, Vec<&'a WrittenFile>>,
}

impl Record {
    /// Returns true if `batch` has a job with outputs that has not run yet, and may have come from another batch file.
    pub fn lacks_jobs_of(&self, batch: &Batch) -> bool {
        batch.jobs.iter().any(|job| job.has_output_files() && !self.jobs.contains_key(&job.name))
    }
}

impl<'a> ProjectOutputs<'a> {
    pub fn new(own_record: &'a Record, other_records: &'a [Record]) -> Self {
        let records: Vec<&Record> = std::iter::once(own_record).chain(other_records).collect();
        let mut written: BTreeMap<&LocalPath, Vec<&WrittenFile>> = BTreeMap::new();
        for (path, file) in records.iter().flat_map(|record| &record.written) {
            written.entry(path).or_default().push(file);
        }
        Self { records, written }
    }

    /// Returns the files that tasks have created, and that now have contents which no task wrote.
    pub fn edited_outputs(&self, root: &Path) -> Vec<EditedOutput> {
        let created_files = self.written.iter().filter(|(_, entries)| entries.iter().any(|file| file.was_created));
        let find_edit = |(path, entries): (&&LocalPath, &Vec<&WrittenFile>)| {
            Some(EditedOutput { blob: edited_blob(entries, &root.join(path))?, path: LocalPath::clone(path) })
        };
        created_files.filter_map(find_edit).collect()
    }

    /// Fails if a job of `batch` declares one of the `edits` as an output, unless `--force` or `--accept` names the
    /// job, or its outputs are temporary.
    ///
    /// Whether a job replaces a file that it does not declare is unknown, so a backup has to do for those.
    pub fn check_edits(&self, batch: &Batch, edits: &[EditedOutput]) -> Result<(), EditedOutputsError> {
        let user_edits = edits.iter().filter(|edit| !self.may_be_edit_of_task(&batch.root, &edit.path));
        let edited_paths: BTreeMap<&[u8], &str> =
            user_edits.map(|edit| (&edit.path[..], self.written[&edit.path][0].job.as_str())).collect();
        if edited_paths.is_empty() {
            return Ok(());
        }
        let mut error = EditedOutputsError { jobs: Vec::new(), tasks: Vec::new(), paths: Vec::new() };
        let may_replace_edits = |job: &Job| {
            matches!(job.reuse, ReusePolicy::Forced | ReusePolicy::Accepted) || job.derived.temporary_for.is_some()
        };
        for job in batch.jobs.iter().filter(|job| !job.outputs.is_empty() && !may_replace_edits(job)) {
            let paths = replaced_paths(job, &edited_paths, &batch.root);
            if !paths.is_empty() {
                error.jobs.push(job.name.clone());
                error.tasks.extend(paths.values().map(|number| task_name(job, *number)).collect::<BTreeSet<_>>());
                error.paths.extend(paths.into_keys().map(<[u8]>::to_vec));
            }
        }
        error.paths.sort_unstable();
        error.paths.dedup();
        if error.jobs.is_empty() { Ok(()) } else { Err(error) }
    }

    /// Returns true if the file changed during a run with a task that declares no outputs, and so may have edited it.
    fn may_be_edit_of_task(&self, root: &Path, path: &LocalPath) -> bool {
        let Ok(metadata) = root.join(path).symlink_metadata() else { return false };
        let jobs = self.records.iter().flat_map(|record| record.jobs.values());
        let mut tasks = jobs.flat_map(|job| &job.tasks).filter(|task| task.may_have_edited_files());
        tasks.any(|task| (task.run.started_at_ms..=task.recorded_at_ms).contains(&changed_at_ms(&metadata)))
    }
}

/// Returns the hash of the file at `path`, unless it is missing or has contents that one of its `entries` lists.
fn edited_blob(entries: &[&WrittenFile], path: &Path) -> Option<BlobId> {
    let has_version = |blob| entries.iter().any(|file| file.has_version(blob));
    let metadata = path.metadata().ok().filter(|metadata| metadata.is_file() && metadata.size() > 0)?;
    // Hashing every output would take as long as many tasks do.
    let is_untouched = entries.iter().flat_map(|file| &file.versions).any(|version| {
        let has_same_mtime = version.attributes.is_some_and(|written| written.mtime_ns == mtime_ns(&metadata));
        has_same_mtime && changed_at_ms(&metadata) <= version.recorded_at_ms
    });
    if is_untouched {
        return None;
    }
    // The output may be a symlink, or may have been written through one.
    let blob = content_at(&path.canonicalize().ok()?).ok()?.blob()?;
    let is_written_symlink = || content_at(path).ok().and_then(CommittedContent::blob).is_some_and(has_version);
    (!has_version(blob) && !(path.is_symlink() && is_written_symlink())).then_some(blob)
}

fn changed_at_ms(metadata: &std::fs::Metadata) -> u64 {
    u64::try_from(FileStamp::from_metadata(metadata).ctime_ns / 1_000_000).unwrap_or(0)
}

fn task_name(job: &Job, number: Option<u64>) -> String {
    match number {
        Some(number) => format!("{}:{number}", job.name),
        None => format!("{}:N", job.name),
    }
}

/// Returns those of the `edited_paths` that a task of `job` would write without reading them first, with the number of
/// that task if it is known. Each of the `edited_paths` has the name of the job that wrote it last.
fn replaced_paths<'p>(
    job: &Job,
    edited_paths: &BTreeMap<&'p [u8], &str>,
    root: &Path,
) -> BTreeMap<&'p [u8], Option<u64>> {
    let mut paths = BTreeMap::new();
    for (number, outputs) in job.previewed_outputs_by_task() {
        for pattern in outputs.iter().map(DeclaredOutput::local_pattern) {
            let prefix = pattern.literal_prefix();
            let candidates = edited_paths
                .range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded))
                .map(|(path, _)| *path)
                .take_while(|path| path.starts_with(prefix));
            paths.extend(candidates.filter(|path| pattern.covers_output(path)).map(|path| (path, Some(number))));
        }
    }
    // The rows of a job that fans out are probably those of its last run.
    if job.values.is_deferred() {
        paths.extend(edited_paths.iter().filter(|(_, writer)| **writer == job.name).map(|(path, _)| (*path, None)));
    }
    if !paths.is_empty() {
        for input in job.previewed_inputs() {
            paths.remove(&LocalPath::in_project(root, path_from_bytes(input.pattern.text()))[..]);
        }
    }
    paths
}
