//! Finds the axes that were read when the batch started, from files that a job has written since.

use std::collections::BTreeSet;
use std::path::Path;

use titan_proto::files::{LocalPath, LocalPattern, parent_dirs};
use titan_proto::id::JobId;
use titan_spec::batch::file_query::{FileQuery, FileQueryKind};
use titan_spec::batch::{AxisValues, Batch, Job};
use titan_spec::paths::path_from_bytes;

use super::ResultError;
use crate::files::version_index::VersionIndex;

pub(super) fn find_early_axes(versions: &VersionIndex, batch: &Batch) -> Vec<ResultError> {
    let mut errors = Vec::new();
    for (reader, job) in (0..).map(JobId).zip(&batch.jobs).filter(|(_, job)| !job.accumulates) {
        for query in &job.derived.axis_files {
            if let Some(writer) = find_axis_writer(versions, reader, job, query, &batch.root)
                && !batch.jobs[writer.0 as usize].accumulates
            {
                errors.push(ResultError::EarlyAxis { reader, writer, path: query.path.clone() });
            }
        }
    }
    errors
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
            && let Some(task) = versions.writers(path).find(|task| versions.order.ancestors(id).contains_key(&task.job))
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
