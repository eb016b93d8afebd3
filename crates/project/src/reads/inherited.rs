//! Finds the files that a task gets from its *predecessors*, the tasks that it depends on.
//!
//! The task's reads determine the paths. For each path, the task *inherits* the newest version that a predecessor wrote,
//! regardless of what other tasks have committed to the project in the meantime.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use titan_config::paths::resolve_path;
use titan_manager::journal::{CommittedContent, FileAttributes, OutputCaveat};
use titan_proto::files::{CACHE_MARKER_FILES, LocalPath, LocalPattern, TaskPath, is_safe_relative_path};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Read;
use titan_spec::order::TaskSet;
use titan_spec::paths::{DeclaredInput, InputKind};

use super::{Place, ResolvedFile, ResolvedReads, Source};
use crate::files::companions;
use crate::files::listing::{self, resolve_inputs};
use crate::files::version_index::{OutputVersion, VersionIndex, VersionLocation};

/// The versions that a task inherits, and the inputs that must still be looked up in the project.
#[derive(Debug, Default)]
pub struct InheritedFiles {
    files: BTreeMap<Place, ResolvedFile>,
    /// The task's own inputs, each with whether it matches a version that was not written to the project. Such an input
    /// need not exist there.
    project_inputs: Vec<(DeclaredInput, bool)>,
    /// The predecessors' symlinks that the task gets as the files that they point to.
    followed_symlinks: Vec<DeclaredInput>,
    /// The paths that were inherited as the outputs of a job, each with the length of its local prefix.
    visited_outputs: BTreeSet<(LocalPath, u32)>,
    /// The paths of which independent predecessors wrote versions that cannot be merged, each with one of those tasks.
    pub(super) contested_paths: Vec<(LocalPath, TaskId)>,
    /// For each local path that several predecessors wrote, the mode and modification time of every version that has
    /// the same content and location as the inherited one.
    attributes_of_identical_versions: BTreeMap<LocalPath, Vec<FileAttributes>>,
}

impl InheritedFiles {
    /// Resolves the `reads` of a task as far as the journal can. Of the files that the command only names, the result
    /// has just the temporary and the absent outputs, because the others can be found in the project.
    pub fn find(task: TaskId, reads: &[Read], versions: &VersionIndex) -> Self {
        let mut inherited = Self::default();
        let (order, is_synced) = (&versions.order, reads.first() == Some(&Read::Project));
        for read in reads {
            match read {
                Read::Project => {
                    for tasks in order.ancestors(task.job).keys().filter_map(|job| order.related_tasks(task, *job)) {
                        inherited.add_outputs_of(&tasks, task, is_synced, versions);
                    }
                }
                Read::Job(job) => {
                    if let Some(tasks) = order.related_tasks(task, *job) {
                        inherited.add_outputs_of(&tasks, task, is_synced, versions);
                    }
                }
                Read::Partners { dependency_index } => {
                    inherited.add_outputs_of(&order.partners(task, *dependency_index).1, task, is_synced, versions);
                }
                Read::Shared(input) => _ = inherited.add_matches_of(input, task, versions),
                Read::Input(input) => {
                    let may_be_missing = inherited.add_matches_of(input, task, versions);
                    inherited.project_inputs.push((input.clone(), may_be_missing));
                }
                Read::Chunk(chunk) => inherited.add_file_at(&chunk.local_path(), Place::Chunk, task, versions),
                Read::Stdin(path) => inherited.add_file_at(path, Place::Stdin, task, versions),
                Read::Named(pattern) => {
                    for (path, version) in temporary_files(versions, task, pattern) {
                        inherited.insert(Place::Named(path.clone()), path, version.clone());
                    }
                }
                Read::WorkingDirectory => {}
            }
        }
        inherited
    }

    /// Returns the inherited versions, each with the local path at which it was saved.
    pub fn versions(&self) -> impl Iterator<Item = (&LocalPath, &OutputVersion)> {
        self.files.values().filter_map(|file| Some((&file.local_path, file.source.version()?)))
    }

    /// Returns the local paths of the predecessors' symlinks that the task gets as the files that they point to.
    pub fn followed_symlinks(&self) -> impl Iterator<Item = &LocalPath> {
        self.followed_symlinks.iter().filter_map(|input| input.pattern.as_literal())
    }

    /// Returns the inputs to list in the project.
    pub(super) fn inputs_to_list(&self, root: &Path) -> Vec<DeclaredInput> {
        let exists = |input| {
            resolve_inputs(root, std::slice::from_ref(input)).is_ok_and(|paths| paths.iter().any(|path| path.exists()))
        };
        let mut inputs = Vec::new();
        for (input, may_be_missing) in &self.project_inputs {
            if !may_be_missing {
                inputs.push(input.clone());
            } else if exists(input) {
                inputs.push(DeclaredInput { kind: InputKind::Optional, ..input.clone() });
            }
        }
        inputs.extend_from_slice(&self.followed_symlinks);
        inputs
    }

    pub(super) fn into_resolved(mut self, root: &Path) -> ResolvedReads {
        // Of several versions that differ only in their attributes, take the one with the mode of the project's file.
        for ResolvedFile { local_path, source } in self.files.values_mut() {
            if let Source::Produced(version) = source
                && let Some(candidates) = self.attributes_of_identical_versions.get(local_path)
                && let Ok(metadata) = resolve_path(root, local_path).metadata()
            {
                let mode = listing::file_attributes(&metadata).mode;
                let attributes = candidates.iter().copied().find(|attributes| attributes.mode == mode);
                version.attributes = attributes.or(version.attributes);
            }
        }
        ResolvedReads { files: self.files, ..ResolvedReads::default() }
    }

    /// Adds a version whose original local path is `path`.
    fn insert(&mut self, place: Place, path: &LocalPath, version: OutputVersion) {
        let local_path = version.committed_path(path).clone();
        self.files.insert(place, ResolvedFile { local_path, source: Source::from_version(version) });
    }

    fn add_file_at(&mut self, path: &LocalPath, place: Place, task: TaskId, versions: &VersionIndex) {
        if let Some(version) = newest_version(versions, task, path) {
            self.insert(place, path, version.clone());
        }
    }

    /// Adds the newest version of each path that one of `producers` has among its outputs. Only a task that has a copy
    /// of the project gets cache directories.
    fn add_outputs_of(&mut self, producers: &TaskSet, task: TaskId, is_synced: bool, versions: &VersionIndex) {
        for (path, output) in versions.versions_of_set(producers) {
            if (output.is_in_cache_directory() && !is_synced)
                || !self.visited_outputs.insert((path.clone(), output.prefix_len))
            {
                continue;
            }
            for (rank, version) in self.reconcile_newest_versions(versions, task, path).into_iter().enumerate() {
                // The preferred version gets the original path. Each other version is inherited only if a conflict gave
                // it another name in the project, and keeps that name.
                let task_path = match &version.location {
                    _ if rank == 0 && !is_journal_of_other_version(versions, task, path, &version) => {
                        output.task_path(path)
                    }
                    VersionLocation::AtAlternatePath(alternate_path) => output.task_path(alternate_path),
                    _ => continue,
                };
                // A symlink would dangle if its target is not among the task's inputs.
                if version.content.is_symlink() && !is_synced && !version.is_in_cache_directory() {
                    self.followed_symlinks
                        .push(DeclaredInput::renamed(version.committed_path(path).clone(), task_path));
                } else {
                    self.insert(Place::Own(task_path), path, version);
                }
            }
        }
    }

    /// Adds the newest version of each path that a declared input matches. These include the contents of a matching
    /// directory, and the journal files of a matching database, such as `a.db-wal` for `a.db`.
    ///
    /// Returns `true` if one of the versions is not in the project.
    fn add_matches_of(&mut self, input: &DeclaredInput, task: TaskId, versions: &VersionIndex) -> bool {
        if !versions.order.has_dependencies(task.job) {
            return false;
        }
        let mut has_version_elsewhere = false;
        for path in versions.paths_with_prefix(input.pattern.literal_prefix()) {
            // For `in/a.db-wal`, the match may be the directory `in`, the file itself, or its database `in/a.db`.
            let database = || companions::database_path(path).filter(|database| input.pattern.expands_to(database));
            let Some(matched_path) = input.pattern.find_match(path).map(LocalPath::new).or_else(database) else {
                continue;
            };
            // With the input `/data/./in`, the match has the task path `in`, so `/data/in/a` becomes `in/a`. With
            // `/data/./`, its task path is empty, so `/data/a` becomes `a`.
            let task_path = [&input.task_path_of_match(&matched_path), &path[matched_path.len()..]].concat();
            let task_path = TaskPath::new(task_path.trim_prefix(b"/"));
            let mut newest = self.reconcile_newest_versions(versions, task, path).into_iter();
            let version = newest.find(|version| !is_journal_of_other_version(versions, task, path, version));
            let Some(version) = version else { continue };
            if !is_safe_relative_path(&task_path) {
                continue;
            }
            if version.content.is_symlink() && matched_path == *path && !version.is_in_cache_directory() {
                // A symlink that the input names directly is followed, so it is read from the project.
                self.files.remove(&Place::Own(task_path));
            } else {
                has_version_elsewhere |= !version.is_in_project() && version.content != CommittedContent::Deleted;
                self.insert(Place::Own(task_path), path, version);
            }
        }
        has_version_elsewhere
    }

    /// Returns the result of [`find_newest_versions`], with the attributes of directories merged.
    ///
    /// If there are several versions, this also updates `attributes_of_identical_versions` and `contested_paths`.
    fn reconcile_newest_versions(
        &mut self,
        versions: &VersionIndex,
        task: TaskId,
        path: &LocalPath,
    ) -> Vec<OutputVersion> {
        let mut newest: Vec<OutputVersion> = find_newest_versions(versions, task, path).into_iter().cloned().collect();
        merge_directory_attributes(&mut newest);
        // If there are at least two versions, and the preferred one is a regular file at its original path, record the
        // attributes of all versions that are identical to it.
        if let [
            first @ OutputVersion {
                content: CommittedContent::File(_), location: VersionLocation::AtOriginalPath, ..
            },
            _,
            ..,
        ] = &newest[..]
        {
            let identical_versions = newest
                .iter()
                .filter(|version| (version.content, &version.location) == (first.content, &first.location));
            self.attributes_of_identical_versions
                .insert(path.clone(), identical_versions.filter_map(|version| version.attributes).collect());
        }
        let mut written_files = newest.iter().filter(|version| matches!(version.content, CommittedContent::File(_)));
        if let Some(first) = written_files.next() {
            let has_lost_append = || versions.caveats.contains_key(&(OutputCaveat::LostAppend, path.clone()));
            // A file such as `CACHEDIR.TAG` only marks its directory as a cache.
            let is_cache_marker = || CACHE_MARKER_FILES.iter().any(|marker| path.as_path().ends_with(marker));
            if written_files.any(|other| other.content != first.content || has_lost_append()) && !is_cache_marker() {
                self.contested_paths.push((path.clone(), first.task));
            }
        }
        newest
    }
}

/// Returns the predecessors that must run again before `task` can, because their outputs are absent.
pub fn producers_of_absent_files(task: TaskId, reads: &[Read], versions: &VersionIndex) -> BTreeSet<TaskId> {
    let mut producers = BTreeSet::new();
    if !versions.has_absent_outputs() {
        return producers;
    }
    for file in InheritedFiles::find(task, reads, versions).files.values() {
        if let Source::Absent(version) = &file.source {
            producers.insert(version.task);
        }
    }
    // Such a task declares no files, so only its dependencies show what its programs may read.
    if reads.contains(&Read::WorkingDirectory) {
        for (dependency_index, _) in versions.order.upstream_jobs(task.job) {
            producers.extend(versions.tasks_with_absent_outputs_in(&versions.order.partners(task, dependency_index).1));
        }
    }
    producers
}

/// Returns the jobs whose temporary outputs a task may read without declaring them.
pub fn producers_of_undeclared_files(task: TaskId, reads: &[Read], versions: &VersionIndex) -> BTreeSet<JobId> {
    let named: Vec<Read> = reads.iter().filter(|read| matches!(read, Read::Named(_))).cloned().collect();
    let mut jobs: BTreeSet<JobId> =
        InheritedFiles::find(task, &named, versions).versions().map(|(_, version)| version.task.job).collect();
    if reads.contains(&Read::WorkingDirectory) {
        jobs.extend(versions.order.upstream_jobs(task.job).map(|(_, job)| job));
    }
    jobs
}

/// Returns the regular files that `pattern` expands to, and that `task` gets from temporary jobs, or that are absent.
pub(super) fn temporary_files<'v>(
    versions: &'v VersionIndex,
    task: TaskId,
    pattern: &LocalPattern,
) -> Vec<(&'v LocalPath, &'v OutputVersion)> {
    if !versions.order.has_temporary_jobs() && !versions.has_absent_outputs() {
        return Vec::new();
    }
    let paths = versions.paths_with_prefix(pattern.literal_prefix()).filter(|path| pattern.expands_to(path));
    let files = paths.filter_map(|path| Some((path, newest_version(versions, task, path)?)));
    files.filter(|(_, version)| version.is_absent_file() || versions.temporary_blob(version).is_some()).collect()
}

/// Returns the version of `path` that `task` prefers among those of its predecessors.
pub(super) fn newest_version<'v>(
    versions: &'v VersionIndex,
    task: TaskId,
    path: &LocalPath,
) -> Option<&'v OutputVersion> {
    find_newest_versions(versions, task, path).first().copied()
}

/// Returns `true` if `path` is the journal of a database, and a conflict has separated `journal` from the version of
/// that database that `task` receives.
fn is_journal_of_other_version(
    versions: &VersionIndex,
    task: TaskId,
    path: &LocalPath,
    journal: &OutputVersion,
) -> bool {
    let Some(database_path) = companions::database_path(path) else { return false };
    let databases = find_newest_versions(versions, task, &database_path);
    let Some(&database) = databases.first().filter(|database| !database.content.is_unchanged()) else { return false };
    let was_seen_by_journal_author =
        database.task == journal.task || versions.order.are_related(journal.task, database.task);
    !was_seen_by_journal_author
        && [database, journal].iter().any(|version| matches!(version.location, VersionLocation::AtAlternatePath(_)))
}

/// Returns the versions of `path` that predecessors of `task` wrote and that no later predecessor replaced.
///
/// There are several if the predecessors that wrote the path are independent of each other. The preferred version comes
/// first.
fn find_newest_versions<'v>(versions: &'v VersionIndex, task: TaskId, path: &LocalPath) -> Vec<&'v OutputVersion> {
    let predecessors: Vec<_> = versions.predecessors_at(task, path).collect();
    let mut newest = Vec::new();
    let mut replaced_blobs = BTreeSet::new();
    for (set_index, tasks) in predecessors.iter().enumerate() {
        for version in versions.versions_at_path(path, tasks) {
            // A version is replaced if a task that follows its author and precedes `task` has changed the path.
            let is_replaced = predecessors[set_index + 1..].iter().any(|later_tasks| {
                let Some(successors) = versions.order.related_tasks(version.task, later_tasks.job) else {
                    return false;
                };
                let mut later_versions = versions.versions_at_path(path, &successors.intersection(later_tasks));
                later_versions.any(|later_version| !later_version.content.is_unchanged())
            });
            if is_replaced { replaced_blobs.extend(version.content.blob()) } else { newest.push(version) }
        }
    }
    // In order of importance, prefer changed files to unchanged inputs, existing files to deletions, the version at the
    // original path to others, and new content to content that a predecessor has replaced.
    newest.sort_by_key(|OutputVersion { content, location, .. }| {
        let has_replaced_content = content.blob().is_some_and(|blob| replaced_blobs.contains(&blob));
        (
            content.is_unchanged(),
            *content == CommittedContent::Deleted,
            *location != VersionLocation::AtOriginalPath,
            has_replaced_content,
        )
    });
    newest
}

/// If the first version is a directory, gives it the merged attributes of all directory versions: the latest
/// modification time and the intersection of the permissions. Unlike files, directories never conflict.
fn merge_directory_attributes(versions: &mut [OutputVersion]) {
    let directory_attributes = versions
        .iter()
        .filter(|version| version.content == CommittedContent::Directory)
        .filter_map(|version| version.attributes);
    let merged_attributes = directory_attributes
        .reduce(|a, b| FileAttributes { mode: a.mode & b.mode, mtime_ns: a.mtime_ns.max(b.mtime_ns) });
    if let [first @ OutputVersion { content: CommittedContent::Directory, .. }, ..] = versions {
        first.attributes = merged_attributes;
    }
}
