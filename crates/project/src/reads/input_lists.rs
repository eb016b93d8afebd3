//! Finds the paths that `{inputs}` stands for among the files that a task gets.

use std::collections::BTreeSet;

use titan_proto::files::{LocalPath, TaskPath};
use titan_proto::id::TaskId;
use titan_spec::batch::file_lists::InputLists;
use titan_spec::listed_inputs::{ListedInput, listed_inputs};

use super::{Place, ReadResolver, ResolvedReads, Source};
use crate::files::TaskFiles;
use crate::files::version_index::VersionIndex;

impl ReadResolver {
    /// Returns the paths of each of the task's `inputs`, or nothing if its job does not use `{inputs}`.
    pub fn list_inputs(&self, task: TaskId, files: &TaskFiles, resolved: &ResolvedReads) -> InputLists {
        let mut lists = InputLists::new();
        for reads in &files.listed_reads {
            let versions = self.versions.lock();
            let candidates = listed_inputs(task, reads, &self.earlier_runs.jobs, &versions.order).unwrap_or_default();
            let mut listed = BTreeSet::new();
            let mut paths = Vec::new();
            for candidate in &candidates {
                for path in find_matches(candidate, resolved, &versions) {
                    let is_required = !candidate.input.is_optional() && !candidate.input.pattern.is_glob();
                    if (is_required || resolved.has_own_path(&path)) && listed.insert(path.clone()) {
                        paths.push(path.into());
                    }
                }
            }
            lists.push(paths);
        }
        lists
    }
}

/// Returns the task paths that a candidate may stand for, sorted by name.
fn find_matches(
    ListedInput { input, writer }: &ListedInput,
    resolved: &ResolvedReads,
    versions: &VersionIndex,
) -> BTreeSet<TaskPath> {
    if !input.pattern.is_glob() {
        return BTreeSet::from([input.task_path()]);
    }
    let to_match = |path: &LocalPath| Some(input.task_path_of_match(&LocalPath::new(input.pattern.find_match(path)?)));
    match *writer {
        Some(writer) => versions.versions_of_tasks(writer..=writer).filter_map(|(path, _)| to_match(path)).collect(),
        None => resolved.files.values().filter_map(|file| to_match(&file.local_path)).collect(),
    }
}

impl ResolvedReads {
    /// Returns `true` if the task gets a file at `path`, or in a directory there.
    fn has_own_path(&self, path: &TaskPath) -> bool {
        let files = self.files.range(Place::Own(path.clone())..);
        let mut candidates = files.map_while(|(place, file)| match place {
            Place::Own(other) if other.starts_with(path) => Some((other, &file.source)),
            _ => None,
        });
        candidates.any(|(other, source)| {
            let exists = source.version().map_or(!matches!(source, Source::Hidden), |version| version.content.exists());
            exists && other.get(path.len()).is_none_or(|byte| *byte == b'/')
        })
    }
}
