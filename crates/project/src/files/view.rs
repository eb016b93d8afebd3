//! Selects the files that a task receives in addition to its job's shared inputs: its own inputs, overlaid with the
//! changes of its *predecessors*, the tasks that it depends on.
//!
//! The task's declarations determine the paths. For each path, the task *inherits* the newest version that a
//! predecessor wrote, regardless of what other tasks have committed to the project in the meantime.
//!
//! A file's *task path* is its path in the task's working directory. Its *committed path* is the local path at which a
//! predecessor's version was saved.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use titan_blobs::database::is_database;
use titan_config::paths::resolve_path;
use titan_manager::journal::{CommittedContent, FileAttributes, OutputCaveat};
use titan_proto::files::{CACHE_MARKER_FILES, FileEntry, OutputPattern, is_safe_relative_path, parent_dirs};
use titan_proto::id::{JobId, TaskId};
use titan_spec::paths::{DeclaredInput, path_from_bytes, path_to_bytes, task_path_of};

use super::contents::{InputHasher, InputListing};
use super::digest::FileDigest;
use super::implied_dirs::{ImpliedDirectories, is_occupied};
use super::listing::{self, InputFile, InputFileKind, resolve_inputs, task_path_for_match};
use super::version_file::{input_file_for_version, removal_entry};
use super::version_index::{OutputVersion, PathKey, VersionIndex, VersionLocation};
use super::{InputError, TaskFiles, companions};

/// The inputs of one task, with the versions that it inherits from its predecessors.
#[derive(Debug, Default)]
pub struct InputView {
    /// Inputs that are read from the project in their current state.
    project_inputs: Vec<DeclaredInput>,
    /// Number of `project_inputs` that the task declares. They come first.
    declared_input_count: usize,
    /// The subset of `project_inputs` that need not exist locally, because they match an inherited version that was not
    /// written to the project.
    optional_project_inputs: Vec<DeclaredInput>,
    /// Paths in cache directories, such as `target/`, of which several predecessors wrote conflicting versions.
    contested_cache_paths: Vec<Vec<u8>>,
    /// Maps the task path of each inherited file to its committed path and its version.
    inherited_versions: BTreeMap<Vec<u8>, (Vec<u8>, OutputVersion)>,
    /// The task paths of the shared inputs that the task must not get; see [`super::omitted`].
    pub hidden_shared_paths: BTreeSet<Vec<u8>>,
    /// For each local path that several predecessors wrote, the mode and modification time of every version that has
    /// the same content and location as the inherited one.
    attributes_of_identical_versions: BTreeMap<Vec<u8>, Vec<FileAttributes>>,
    /// The parent directories of the task's outputs.
    output_directories: ImpliedDirectories,
    /// Whether the task must send back its changes to cache directories, because tasks that depend on it need them.
    pub must_send_back_caches: bool,
    /// Whether the listing is only for a signature, which needs no more than the hashes of temporary outputs.
    pub allows_absent_files: bool,
}

impl InputView {
    pub fn from_inputs(project_inputs: Vec<DeclaredInput>) -> Self {
        Self { declared_input_count: project_inputs.len(), project_inputs, ..Self::default() }
    }

    pub fn for_task(task: TaskId, task_files: &TaskFiles, version_index: &VersionIndex) -> Self {
        let mut view = Self::from_inputs(task_files.inputs.clone());
        view.output_directories = ImpliedDirectories::for_outputs(&task_files.outputs);
        view.must_send_back_caches = task_files.is_synced
            && !task_files.has_declared_outputs()
            && version_index.order.has_file_consumers(task.job);
        if version_index.order.has_dependencies(task.job) {
            view.inherit_versions_from_jobs(task, task_files, version_index);
            for input in task_files.shared_inputs.iter().chain(&task_files.inputs) {
                view.inherit_versions_matching_input(task, input, version_index);
            }
        }
        view
    }

    pub fn is_empty(&self) -> bool {
        self.project_inputs.is_empty()
            && self.inherited_versions.is_empty()
            && self.hidden_shared_paths.is_empty()
            && self.output_directories.is_empty()
    }

    /// Returns the local paths that the task cannot run without, and that no predecessor has written.
    pub fn required_project_paths(&self) -> impl Iterator<Item = &Path> {
        let is_required = |input: &&DeclaredInput| {
            !input.is_optional && !input.is_glob && !self.inherited_versions.contains_key(&*input.task_path())
        };
        self.project_inputs.iter().filter(is_required).map(|input| path_from_bytes(&input.local_path))
    }

    /// Returns `true` if the task does not get this one of the shared inputs.
    pub(super) fn is_hidden(&self, task_path: &[u8]) -> bool {
        parent_dirs(task_path).chain([task_path]).any(|path| self.hidden_shared_paths.contains(path))
    }

    /// Returns the versions that the task gets from its predecessors, each with its committed path.
    pub fn inherited_versions(&self) -> impl Iterator<Item = (&[u8], &OutputVersion)> {
        self.inherited_versions.values().map(|(path, version)| (&path[..], version))
    }

    /// Returns the local paths of the predecessors' symlinks that the task gets as the files that they point to.
    pub fn followed_symlinks(&self) -> impl Iterator<Item = &Path> {
        self.project_inputs[self.declared_input_count..].iter().map(|input| path_from_bytes(&input.local_path))
    }

    /// Returns the inputs that the caller must list in the project. Optional inputs are omitted if they do not exist.
    pub fn inputs_to_list(&self, root: &Path) -> Vec<DeclaredInput> {
        let exists = |input| {
            resolve_inputs(root, std::slice::from_ref(input)).is_ok_and(|paths| paths.iter().any(|path| path.exists()))
        };
        let inputs = self.project_inputs.iter();
        inputs.filter(|input| !self.optional_project_inputs.contains(input) || exists(*input)).cloned().collect()
    }

    /// Inherits the outputs of the jobs that the task declares as inputs. A `--sync` task inherits the outputs of all
    /// its predecessors.
    fn inherit_versions_from_jobs(&mut self, task: TaskId, task_files: &TaskFiles, version_index: &VersionIndex) {
        let jobs: Vec<JobId> = if task_files.is_synced {
            version_index.order.ancestors(task.job).keys().copied().collect()
        } else {
            task_files.input_jobs.clone()
        };
        let job_versions = jobs
            .into_iter()
            .filter_map(|job| version_index.order.related_tasks(task, job))
            .chain(task_files.input_joins.iter().map(|index| version_index.order.partners(task, *index).1))
            .flat_map(|tasks| version_index.versions_of_set(&tasks));
        let mut seen = BTreeSet::new();
        let job_versions = job_versions.filter(|(_, version)| task_files.is_synced || !version.is_in_cache_directory());
        for (path, &OutputVersion { prefix_len, .. }) in job_versions {
            if !seen.insert((path, prefix_len)) {
                continue;
            }
            for (rank, version) in self.reconcile_newest_versions(version_index, task, path).into_iter().enumerate() {
                let committed_path = version.committed_path(path);
                // Stripping `prefix_len` bytes turns a local path into a task path: `/data/x/y` becomes `x/y` if the
                // output was declared as `/data/./x/y`.
                let prefix_len = prefix_len as usize;
                // The preferred version gets the original path. Each other version is inherited only if a conflict gave
                // it another name in the project, and keeps that name.
                let task_path = match version.location {
                    _ if rank == 0 && !is_journal_of_other_version(version_index, task, path, &version) => {
                        task_path_of(path, prefix_len).into_owned()
                    }
                    VersionLocation::AtAlternatePath(_) => task_path_of(committed_path, prefix_len).into_owned(),
                    _ => continue,
                };
                if version.content.is_symlink() && !task_files.is_synced && !version.is_in_cache_directory() {
                    // The symlink would dangle if its target is not among the task's inputs. Add its path to
                    // `project_inputs` instead, so that the task receives the file that the symlink points to.
                    self.project_inputs.push(DeclaredInput {
                        local_path: committed_path.to_vec(),
                        prefix_len,
                        destination: Some(task_path),
                        ..DeclaredInput::default()
                    });
                } else {
                    self.inherited_versions.insert(task_path, (committed_path.to_vec(), version));
                }
            }
        }
    }

    /// Inherits the predecessors' versions of the paths that a declared input matches. These include the contents of a
    /// matching directory, and the journal files of a matching database, such as `a.db-wal` for `a.db`.
    fn inherit_versions_matching_input(&mut self, task: TaskId, input: &DeclaredInput, version_index: &VersionIndex) {
        let is_project_root = input.local_path == b".";
        let pattern = OutputPattern { text: input.local_path.clone(), is_glob: input.is_glob };
        let prefix = if is_project_root { &[][..] } else { pattern.literal_prefix() };
        for path in version_index.paths_with_prefix(prefix) {
            // Find the path that the input matches. For `in/a.db-wal`, this may be the directory `in`, the file itself,
            // or its database `in/a.db`.
            let matched_path =
                parent_dirs(path).chain([&path[..]]).find(|ancestor| matches_like_shell(&pattern, ancestor));
            let matched_path = matched_path.or_else(|| {
                companions::database_path(path_from_bytes(path))
                    .map(path_to_bytes)
                    .filter(|database| matches_like_shell(&pattern, database))
            });
            // Build the task path from the match's task path and the rest of `path`:
            //
            // - With the input `/data/./in`, the match has the task path `in`, so `/data/in/a` becomes `in/a`.
            // - With the input `/data/./`, the match has an empty task path, so `/data/a` becomes `a`.
            let task_path = match matched_path {
                _ if is_project_root => path.to_vec(),
                Some(matched_path) => match task_path_for_match(input, matched_path) {
                    matched_task_path if matched_task_path.is_empty() => {
                        path.get(matched_path.len() + 1..).unwrap_or_default().to_vec()
                    }
                    matched_task_path => [&matched_task_path, &path[matched_path.len()..]].concat(),
                },
                None => continue,
            };
            let newest_version = self
                .reconcile_newest_versions(version_index, task, path)
                .into_iter()
                .find(|version| !is_journal_of_other_version(version_index, task, path, version));
            let inheritable_version = if is_safe_relative_path(&task_path) { newest_version } else { None };
            match inheritable_version {
                // A symlink that the input names directly must be followed. Do not inherit it, so that it is read from
                // the project like any other input.
                Some(version)
                    if version.content.is_symlink()
                        && matched_path == Some(path)
                        && !version.is_in_cache_directory() =>
                {
                    self.inherited_versions.remove(&task_path);
                }
                Some(version) => {
                    self.inherited_versions.insert(task_path, (version.committed_path(path).to_vec(), version.clone()));
                    if !version.is_in_project()
                        && version.content != CommittedContent::Deleted
                        && self.optional_project_inputs.last() != Some(input)
                    {
                        self.optional_project_inputs.push(input.clone());
                    }
                }
                None => {}
            }
        }
    }

    /// Returns the result of [`find_newest_versions`], with the attributes of directories merged.
    ///
    /// If there are several versions, this also updates `attributes_of_identical_versions` and `contested_cache_paths`.
    /// Conflicts in cache directories must be detected here: caches are not written to the project, so committing them
    /// reveals no conflict.
    fn reconcile_newest_versions(
        &mut self,
        version_index: &VersionIndex,
        task: TaskId,
        path: &PathKey,
    ) -> Vec<OutputVersion> {
        let mut newest: Vec<OutputVersion> =
            find_newest_versions(version_index, task, path).into_iter().cloned().collect();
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
                .insert(path.to_vec(), identical_versions.filter_map(|version| version.attributes).collect());
        }
        // A file that only marks its directory as a cache, such as `CACHEDIR.TAG`, is not worth a warning.
        let is_cache_marker = CACHE_MARKER_FILES.iter().any(|marker| path_from_bytes(path).ends_with(marker));
        if newest.len() > 1
            && !is_cache_marker
            && newest.iter().any(OutputVersion::is_in_cache_directory)
            && newest.iter().any(|version| version.content.blob().is_some())
        {
            self.contested_cache_paths.push(path.to_vec());
        }
        newest
    }

    /// Chooses between versions of `path` that have the same content but different attributes. Returns the attributes
    /// of the version that has the same mode as the file in the project.
    fn attributes_matching_project_file(&self, root: &Path, path: &[u8]) -> Option<FileAttributes> {
        let candidates = self.attributes_of_identical_versions.get(path)?;
        let mode = listing::file_attributes(&resolve_path(root, path_from_bytes(path)).metadata().ok()?).mode;
        candidates.iter().copied().find(|attributes| attributes.mode == mode)
    }

    /// Builds the listing that an agent receives.
    ///
    /// `files` holds the files found by listing [`Self::inputs_to_list`]. `report_caveat` records a warning for the
    /// user. It is called for each inherited file that the user has edited, and for each cache directory with
    /// conflicting versions.
    pub fn build_listing(
        &self,
        mut files: Vec<InputFile>,
        root: &Path,
        hasher: &InputHasher,
        is_local_agent: bool,
        report_caveat: &dyn Fn(OutputCaveat, &[u8]),
    ) -> Result<InputListing, InputError> {
        for path in &self.contested_cache_paths {
            // Warn about the enclosing cache directory, such as `target` for `target/debug/app`. Predecessors mark each
            // cache directory with an annotation entry. If there is none, use the first component of the path.
            let cache_dir = parent_dirs(path)
                .find(|ancestor| self.inherited_versions.contains_key(&FileEntry::cache_annotation(ancestor).path));
            report_caveat(OutputCaveat::ContestedCache, cache_dir.or_else(|| parent_dirs(path).next()).unwrap_or(path));
        }
        let mut inherited_files = BTreeMap::new();
        let mut implied_dirs = self.output_directories.clone();
        let mut absent_digests = BTreeMap::new();
        let mut removed_db_journals = BTreeSet::new();
        for (task_path, (committed_path, version @ OutputVersion { content, .. })) in &self.inherited_versions {
            if version.is_absent_file() && self.allows_absent_files {
                let mode = version.attributes.map_or(0, |attributes| attributes.mode);
                absent_digests.insert(task_path.clone(), FileDigest::new(*content, mode));
                continue;
            }
            let attributes = self.attributes_matching_project_file(root, committed_path).or(version.attributes);
            let file = input_file_for_version(
                task_path,
                root,
                committed_path,
                &OutputVersion { attributes, ..version.clone() },
                hasher,
            )?;
            if let (&InputFileKind::File { stamp }, CommittedContent::File(blob)) = (&file.kind, content)
                && hasher.get_or_compute_hash(&file.local_path, stamp)? != *blob
            {
                report_caveat(OutputCaveat::Edited, committed_path);
            }
            // The shared inputs may contain journal files of an older version of this database, such as `a.db-wal`,
            // which would corrupt the new version. Remove them. The new version's own journal files sort after the
            // database, so later iterations overwrite their removal entries.
            if matches!(content, CommittedContent::File(_)) && is_database(&file.local_path) {
                for db_journal in companions::journal_paths(path_from_bytes(task_path))
                    .map(|db_journal| path_to_bytes(&db_journal).to_vec())
                {
                    let removal = removal_entry(&db_journal);
                    removed_db_journals.insert(removal.task_path.clone());
                    inherited_files.insert(db_journal, removal);
                }
            }
            if *content != CommittedContent::Deleted {
                implied_dirs.add_parents(task_path, path_from_bytes(committed_path));
            }
            inherited_files.insert(task_path.clone(), file);
        }
        files.retain(|file| {
            !inherited_files.contains_key(&file.task_path) && !absent_digests.contains_key(&file.task_path)
        });
        for path in &self.hidden_shared_paths {
            inherited_files.entry(path.clone()).or_insert_with(|| removal_entry(path));
        }
        for file in &files {
            implied_dirs.add_parents(&file.task_path, &file.local_path);
        }
        let passed_on = self
            .inherited_versions
            .values()
            .filter(|(_, version)| matches!(version.content, CommittedContent::UnchangedInput(_)));
        let unproduced_paths = files
            .iter()
            .filter(|file| file.kind != InputFileKind::Directory)
            .map(|file| file.local_path.clone())
            .chain(passed_on.map(|(path, _)| resolve_path(root, path_from_bytes(path))))
            .collect();
        let written = self.inherited_versions.values().filter(|(_, version)| !version.content.is_unchanged());
        let producers = written.map(|(_, version)| version.task.job).collect();
        files.extend(inherited_files.into_values());
        files.sort_by(|a, b| a.task_path.cmp(&b.task_path));
        let is_inherited = |task_path: &[u8]| self.inherited_versions.contains_key(task_path);
        let mut listing = hasher.build_listing(files, is_local_agent, &is_inherited)?;
        // These follow from the content of the database.
        listing.digests.retain(|(path, _)| !removed_db_journals.contains(path));
        listing.digests.extend(absent_digests);
        let implied_directories = implied_dirs.into_entries(root, |task_path| is_occupied(task_path, &listing.entries));
        Ok(InputListing { implied_directories, producers, unproduced_paths, ..listing })
    }
}

/// Matches `path` against `pattern`. As in a shell, hidden names match only if the pattern spells out the leading dot:
/// `d/*` does not match `d/.env`, but `d/.*` does.
pub(crate) fn matches_like_shell(pattern: &OutputPattern, path: &[u8]) -> bool {
    let count_hidden = |path: &[u8]| path.split(|byte| *byte == b'/').filter(|name| name.starts_with(b".")).count();
    pattern.matches(path) && count_hidden(path) <= count_hidden(&pattern.text)
}

/// Returns `true` if `path` is the journal of a database, and a conflict has separated `journal` from the version of
/// that database that `task` receives.
fn is_journal_of_other_version(
    version_index: &VersionIndex,
    task: TaskId,
    path: &[u8],
    journal: &OutputVersion,
) -> bool {
    let Some(database_path) = companions::database_path(path_from_bytes(path)) else { return false };
    let databases = find_newest_versions(version_index, task, &PathKey::from(path_to_bytes(database_path)));
    let Some(&database) = databases.first().filter(|database| !database.content.is_unchanged()) else { return false };
    let was_seen_by_journal_author =
        database.task == journal.task || version_index.order.are_related(journal.task, database.task);
    !was_seen_by_journal_author
        && [database, journal].iter().any(|version| matches!(version.location, VersionLocation::AtAlternatePath(_)))
}

/// Returns the versions of `path` that predecessors of `task` wrote and that no later predecessor replaced.
///
/// There are several if the predecessors that wrote the path are independent of each other. The preferred version comes
/// first.
pub(super) fn find_newest_versions<'v>(
    version_index: &'v VersionIndex,
    task: TaskId,
    path: &PathKey,
) -> Vec<&'v OutputVersion> {
    let predecessors: Vec<_> = version_index.predecessors_at(task, path).collect();
    let mut newest = Vec::new();
    let mut replaced_blobs = BTreeSet::new();
    for (set_index, tasks) in predecessors.iter().enumerate() {
        for version in version_index.versions_at_path(path, tasks) {
            // A version is replaced if a task that follows its author and precedes `task` has changed the path.
            let is_replaced = predecessors[set_index + 1..].iter().any(|later_tasks| {
                let Some(successors) = version_index.order.related_tasks(version.task, later_tasks.job) else {
                    return false;
                };
                let mut later_versions = version_index.versions_at_path(path, &successors.intersection(later_tasks));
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
