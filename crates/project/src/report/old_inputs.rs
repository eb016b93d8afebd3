//! Selects the files from earlier runs to warn about, once it is known what the batch has written.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::Path;

use titan_manager::journal::OutputCaveat;
use titan_proto::files::{LocalPath, LocalPattern, parent_dirs};
use titan_proto::id::JobId;
use titan_spec::batch::file_query::{FileQuery, FileQueryKind};
use titan_spec::batch::{AxisValues, Batch, Job, JobRead};
use titan_spec::order::DependencyScope;
use titan_spec::paths::path_from_bytes;

use crate::files::output_catalog::OutputCatalog;
use crate::files::version_index::VersionIndex;
use crate::reads::has_undeclared_outputs;
use crate::reuse::record::Record;
use crate::snapshot::SharedInputs;

/// Each key is the job that has read some paths, and the job that produces such paths.
#[derive(Debug, Default)]
pub struct OldFiles {
    /// The files that tasks got, although none of their predecessors had produced them.
    pub inputs: BTreeMap<(JobId, JobId), Vec<Vec<u8>>>,
    /// The paths and patterns that axes were read from before a job wrote them.
    pub axes: BTreeMap<(JobId, JobId), Vec<Vec<u8>>>,
    /// The keys of `inputs` whose files are all known to be unedited outputs, so that deleting them loses nothing.
    pub deletable: BTreeSet<(JobId, JobId)>,
}

impl OldFiles {
    pub(super) fn find(versions: &VersionIndex, batch: &Batch, batch_dir: &Path) -> Self {
        let Batch { jobs, root, .. } = batch;
        let mut old_files = Self::default();
        let record = LazyCell::new(|| Record::of_batch(batch, batch_dir));
        let catalog = LazyCell::new(|| OutputCatalog::new(jobs, root));
        let undeclared_outputs = LazyCell::new(|| undeclared_outputs(versions, jobs));
        for &(caveat, ref path, reader) in &versions.old_inputs {
            let producers: Vec<JobId> = match caveat {
                OutputCaveat::OldInput => catalog
                    .producers(path)
                    .into_iter()
                    .filter(|job| !is_source(&jobs[job.0 as usize], path, root))
                    .collect(),
                OutputCaveat::PossiblyOldInput => {
                    let similar = file_kind(path).and_then(|kind| undeclared_outputs.get(&kind)).into_iter().flatten();
                    let writers = versions.writers(path).map(|writer| writer.job).chain(similar.copied());
                    writers.filter(|writer| could_wait_for(versions, reader, *writer)).collect()
                }
                _ => continue,
            };
            if let Some(producer) = producers.iter().min_by_key(|job| !could_wait_for(versions, reader, **job)) {
                old_files.inputs.entry((reader, *producer)).or_default().push(path.to_vec());
            }
        }
        if jobs.iter().any(has_undeclared_outputs) && jobs.iter().any(|job| !job.dependencies.is_empty()) {
            old_files.add_undeclared_leftovers(versions, batch, batch_dir, &record);
        }
        for (id, job) in (0..).map(JobId).zip(jobs) {
            for query in &job.derived.axis_files {
                if let Some(producer) = find_axis_writer(versions, id, job, query, root) {
                    old_files.axes.entry((id, producer)).or_default().push(query.path.clone());
                }
            }
        }
        for paths_by_jobs in [&mut old_files.inputs, &mut old_files.axes] {
            paths_by_jobs
                .retain(|(reader, producer), _| ![reader, producer].iter().any(|job| jobs[job.0 as usize].accumulates));
        }
        for (key, paths) in &mut old_files.inputs {
            paths.sort();
            paths.dedup();
            if paths.iter().all(|path| record.is_unedited_output(root, &LocalPath::new(path))) {
                old_files.deletable.insert(*key);
            }
        }
        old_files
    }

    /// Adds the files in a copy of the project that a finished dependency without declared outputs has created in an
    /// earlier run, but not in this one.
    fn add_undeclared_leftovers(&mut self, versions: &VersionIndex, batch: &Batch, batch_dir: &Path, record: &Record) {
        let jobs = || (0..).map(JobId).zip(&batch.jobs);
        let ids: BTreeMap<&str, JobId> = jobs().map(|(id, job)| (job.name.as_str(), id)).collect();
        let synced_paths = LazyCell::new(|| SharedInputs::read_all(batch_dir));
        for (path, job_name) in record.undeclared_outputs() {
            let Some(&producer) = ids.get(job_name) else { continue };
            let has_run = |job: JobId| versions.versions_of_job(job).next().is_some();
            let is_reader = |(id, job): &(JobId, &Job)| {
                job.sync.is_some() && versions.order.ancestors(*id).get(&producer) == Some(&DependencyScope::AllTasks)
            };
            if versions.writers(path).next().is_none()
                && has_run(producer)
                && synced_paths.values().any(|inputs| inputs.get(path).is_some())
                && let Some((reader, _)) = jobs().find(is_reader)
                && record.is_unedited_output(&batch.root, path)
            {
                self.inputs.entry((reader, producer)).or_default().push(path.to_vec());
            }
        }
    }
}

/// Returns `true` if all tasks of a job read `path` by name, so that it only happens to resemble their outputs.
fn is_source(job: &Job, path: &LocalPath, root: &Path) -> bool {
    let fixed_path = |read| match read {
        JobRead::Shared(input) => Some(input.pattern.text().to_vec()),
        JobRead::Input(path) | JobRead::Stdin(path) => (!path.has_placeholders()).then(|| path.expand_text(&[], 1)),
        JobRead::Project | JobRead::Outputs(_) | JobRead::Rows(_) => None,
    };
    let axis_paths = job.derived.axis_files.iter().map(|query| query.path.clone());
    let mut paths = job.reads().into_iter().filter_map(fixed_path).chain(axis_paths);
    job.outputs.iter().all(|output| output.has_placeholders())
        && paths.any(|other| LocalPath::in_project(root, path_from_bytes(&other)) == *path)
}

fn could_wait_for(versions: &VersionIndex, job: JobId, other: JobId) -> bool {
    other < job || (other > job && !versions.order.ancestors(other).contains_key(&job))
}

/// A subdirectory of the project, and a file name extension.
type FileKind<'a> = (&'a Path, Option<&'a OsStr>);

fn file_kind(path: &[u8]) -> Option<FileKind<'_>> {
    let path = path_from_bytes(path);
    Some((path.parent().filter(|dir| !dir.is_empty())?, path.extension()))
}

/// Returns the jobs without declared outputs that have written each kind of file. They could produce others like it.
fn undeclared_outputs<'v>(versions: &'v VersionIndex, jobs: &[Job]) -> BTreeMap<FileKind<'v>, BTreeSet<JobId>> {
    let mut jobs_by_kind: BTreeMap<_, BTreeSet<JobId>> = BTreeMap::new();
    for (job, _) in (0..).map(JobId).zip(jobs).filter(|(_, job)| has_undeclared_outputs(job)) {
        let files = versions.versions_of_job(job).filter(|(_, version)| version.content.blob().is_some());
        for kind in files.filter_map(|(path, _)| file_kind(path)) {
            jobs_by_kind.entry(kind).or_default().insert(job);
        }
    }
    jobs_by_kind
}

/// Returns a job that has written what an axis was read from at the start, unless the axis has the right values anyway.
fn find_axis_writer(versions: &VersionIndex, id: JobId, job: &Job, query: &FileQuery, root: &Path) -> Option<JobId> {
    let normalize = |path: &[u8]| LocalPath::in_project(root, path_from_bytes(path));
    let pattern = LocalPattern::new(&normalize(&query.path), query.kind == FileQueryKind::Glob);
    let mut written_matches = BTreeSet::new();
    let mut writer = None;
    for path in versions.paths_with_prefix(pattern.literal_prefix()) {
        let mut candidates = parent_dirs(path).chain((!query.path.ends_with(b"/")).then_some(&path[..]));
        if let Some(matched) = candidates.find(|path| pattern.expands_to(path))
            && let Some(task) = versions.writers(path).find(|task| could_wait_for(versions, id, task.job))
        {
            written_matches.insert(LocalPath::new(matched));
            writer = Some(task.job);
        }
    }
    let has_written_matches = |axis: &AxisValues| matches!(axis, AxisValues::List(values) if values.iter().map(|value| normalize(value)).collect::<BTreeSet<_>>() == written_matches);
    let writer = writer?;
    let lists_only_written_files = job.values.preview().is_some_and(|array| array.axes.iter().any(has_written_matches));
    if lists_only_written_files { None } else { Some(writer) }
}
