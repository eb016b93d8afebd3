//! Selects the files that a task receives in addition to its job's shared inputs: its own inputs, overlaid with the
//! changes of its *predecessors*, the tasks that it depends on.
//!
//! The task's declarations determine the paths. For each path, the task receives the newest version that a predecessor
//! wrote, regardless of what other tasks have committed to the project in the meantime.

use std::fs;
use std::path::{Path, PathBuf};

use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::resolve_path;
use titan_manager::journal::{CommittedContent, FileAttributes, OutputCaveat};
use titan_proto::files::{CACHE_MARKER_FILES, FileEntry, OutputPattern, is_safe_relative_path, parent_dirs};
use titan_proto::id::{JobId, TaskId};
use titan_spec::paths::{DeclaredInput, path_from_bytes, path_to_bytes};

use super::contents::{InputHasher, InputListing};
use super::implied_dirs::{ImpliedDirectories, is_provided};
use super::listing::{self, InputFile, InputFileKind, resolve_inputs, task_path_of};
use super::version_index::{OutputVersion, PathKey, VersionIndex, VersionLocation};
use super::{InputError, TaskFiles, companions};

/// The inputs of one task, with the versions that it inherits from its predecessors.
#[derive(Debug, Default)]
pub struct InputView {
    /// Inputs that are read from the project in their current state.
    inputs: Vec<DeclaredInput>,
    /// The subset of `inputs` that need not exist locally, because they match versions that were not written to the
    /// project.
    optional_inputs: Vec<DeclaredInput>,
    /// Paths in cache directories, such as `target/`, of which several predecessors wrote conflicting versions.
    contested_cache_paths: Vec<Vec<u8>>,
    /// The versions inherited from predecessors, by their path in the task directory. Each has the local path at which
    /// it was committed.
    inherited_versions: SortedMap<Vec<u8>, (Vec<u8>, OutputVersion)>,
    /// For each path that several predecessors wrote with identical content, the attributes of all those versions.
    equivalent_attributes: SortedMap<Vec<u8>, Vec<FileAttributes>>,
    output_directories: ImpliedDirectories,
    /// Whether the task must send back its changes to cache directories, because its successors need them.
    pub forwards_caches: bool,
}

impl InputView {
    pub fn from_inputs(inputs: Vec<DeclaredInput>) -> Self {
        Self { inputs, ..Self::default() }
    }

    pub fn for_task(task: TaskId, task_files: &TaskFiles, versions: &VersionIndex) -> Self {
        let mut view = Self::from_inputs(task_files.inputs.clone());
        view.output_directories = ImpliedDirectories::for_outputs(&task_files.outputs);
        view.forwards_caches =
            task_files.is_synced && !task_files.has_declared_outputs() && versions.order.has_file_consumers(task.job);
        if versions.order.has_dependencies(task.job) {
            view.add_job_outputs(task, task_files, versions);
            task_files
                .shared_inputs
                .iter()
                .chain(&task_files.inputs)
                .for_each(|input| view.add_versions_for_input(task, input, versions));
        }
        view
    }

    pub fn is_empty(&self) -> bool {
        self.inputs.is_empty() && self.inherited_versions.is_empty() && self.output_directories.is_empty()
    }

    /// Returns the inputs that are read from the project, without the optional ones that do not exist.
    pub fn local_inputs(&self, root: &Path) -> Vec<DeclaredInput> {
        let exists = |input| {
            resolve_inputs(root, std::slice::from_ref(input)).is_ok_and(|paths| paths.iter().any(|path| path.exists()))
        };
        self.inputs.iter().filter(|input| !self.optional_inputs.contains(input) || exists(*input)).cloned().collect()
    }

    /// Adds the paths written by the task's input jobs. A `--sync` task receives those of all its predecessors.
    fn add_job_outputs(&mut self, task: TaskId, task_files: &TaskFiles, versions: &VersionIndex) {
        let jobs: Vec<JobId> = match task_files.is_synced {
            true => versions.order.ancestors(task.job).keys().copied().collect(),
            false => task_files.input_jobs.clone(),
        };
        let job_versions = jobs
            .into_iter()
            .filter_map(|job| versions.order.related_tasks(task, job))
            .flat_map(|tasks| versions.for_tasks(tasks));
        let mut seen = SortedSet::new();
        let job_versions = job_versions.filter(|(_, version)| task_files.is_synced || !version.is_cached());
        for (path, &OutputVersion { prefix_len, .. }) in
            job_versions.filter(|(path, version)| seen.insert((*path, version.prefix_len)))
        {
            for (position, version) in self.select_versions(versions, task, path).into_iter().enumerate() {
                let committed_path = version.committed_path(path);
                // The path in the task directory is the local path without its first `prefix_len` bytes.
                let prefix_len = prefix_len as usize;
                // The first version gets the original path. Conflicting versions get the names under which they were
                // saved in the project.
                let task_path = match version.location {
                    _ if position == 0 => path[prefix_len..].to_vec(),
                    VersionLocation::SavedAs(_) => committed_path[prefix_len..].to_vec(),
                    _ => continue,
                };
                if version.content.is_symlink() && !task_files.is_synced && !version.is_cached() {
                    // The task may not have the symlink's target, so send the target instead.
                    self.inputs.push(DeclaredInput {
                        local_path: committed_path.to_vec(),
                        is_glob: false,
                        prefix_len,
                        destination: Some(task_path),
                    });
                } else {
                    self.inherited_versions.insert(task_path, (committed_path.to_vec(), version));
                }
            }
        }
    }

    /// Adds the predecessors' versions of the paths that a declared input matches, including the contents of
    /// directories and the journals of databases.
    fn add_versions_for_input(&mut self, task: TaskId, input: &DeclaredInput, versions: &VersionIndex) {
        let is_project_root = input.local_path == b".";
        let pattern = OutputPattern { text: input.local_path.clone(), is_glob: input.is_glob };
        let prefix = if is_project_root { &[][..] } else { pattern.literal_prefix() };
        for path in versions.paths_with_prefix(prefix) {
            let matched_path =
                parent_dirs(path).chain([&path[..]]).find(|ancestor| matches_like_shell(&pattern, ancestor));
            let matched_path = matched_path.or_else(|| {
                companions::database_path(path_from_bytes(path))
                    .map(path_to_bytes)
                    .filter(|database| matches_like_shell(&pattern, database))
            });
            let task_path = match matched_path {
                _ if is_project_root => path.to_vec(),
                Some(matched_path) => match task_path_of(input, matched_path) {
                    matched_task_path if matched_task_path.is_empty() => {
                        path.get(matched_path.len() + 1..).unwrap_or_default().to_vec()
                    }
                    matched_task_path => [&matched_task_path, &path[matched_path.len()..]].concat(),
                },
                None => continue,
            };
            match self
                .select_versions(versions, task, path)
                .into_iter()
                .next()
                .filter(|_| is_safe_relative_path(&task_path))
            {
                // A symlink that is declared directly is followed, so it is listed as a local input instead.
                Some(version) if version.content.is_symlink() && matched_path == Some(path) && !version.is_cached() => {
                    self.inherited_versions.remove(&task_path);
                }
                Some(version) => {
                    self.inherited_versions.insert(task_path, (version.committed_path(path).to_vec(), version.clone()));
                    if !version.is_in_project()
                        && version.content != CommittedContent::Deleted
                        && self.optional_inputs.last() != Some(input)
                    {
                        self.optional_inputs.push(input.clone());
                    }
                }
                None => {}
            }
        }
    }

    /// Returns the [`newest_versions`] of a path.
    ///
    /// Also records conflicts in cache directories, which commits cannot detect because caches are not written to the
    /// project.
    fn select_versions(&mut self, versions: &VersionIndex, task: TaskId, path: &PathKey) -> Vec<OutputVersion> {
        let mut newest: Vec<OutputVersion> = newest_versions(versions, task, path).into_iter().cloned().collect();
        merge_directories(&mut newest);
        if let [
            first @ OutputVersion { content: CommittedContent::File(_), location: VersionLocation::AtPath, .. },
            _,
            ..,
        ] = &newest[..]
        {
            let equivalent_versions = newest
                .iter()
                .filter(|version| (version.content, &version.location) == (first.content, &first.location));
            self.equivalent_attributes
                .insert(path.to_vec(), equivalent_versions.filter_map(|version| version.attributes).collect());
        }
        // A file that only marks its directory as a cache, such as `CACHEDIR.TAG`, is not worth a warning.
        let is_cache_marker = CACHE_MARKER_FILES.iter().any(|marker| path_from_bytes(path).ends_with(marker));
        if newest.len() > 1
            && !is_cache_marker
            && newest.iter().any(OutputVersion::is_cached)
            && newest.iter().any(|version| version.content.blob().is_some())
        {
            self.contested_cache_paths.push(path.to_vec());
        }
        newest
    }

    /// Among several versions of `path` with the same content, returns the attributes whose mode matches the project's
    /// file.
    fn attributes_in_project(&self, root: &Path, path: &[u8]) -> Option<FileAttributes> {
        let equivalent_attributes = self.equivalent_attributes.get(path)?;
        let mode = listing::file_attributes(&resolve_path(root, path_from_bytes(path)).metadata().ok()?).mode;
        equivalent_attributes.iter().copied().find(|attributes| attributes.mode == mode)
    }

    /// Describes the view for an agent.
    ///
    /// `files` is the listing of [`Self::local_inputs`]. `report_caveat` is called for each path that differs from what
    /// the predecessors wrote.
    pub fn describe(
        &self,
        mut files: Vec<InputFile>,
        root: &Path,
        hasher: &InputHasher,
        is_local: bool,
        report_caveat: &dyn Fn(OutputCaveat, &[u8]),
    ) -> Result<InputListing, InputError> {
        for path in &self.contested_cache_paths {
            let cache_dir = parent_dirs(path)
                .find(|ancestor| self.inherited_versions.contains_key(&FileEntry::cache_annotation(ancestor).path));
            report_caveat(OutputCaveat::ContestedCache, cache_dir.or_else(|| parent_dirs(path).next()).unwrap_or(path));
        }
        let mut inherited_files = SortedMap::new();
        let mut implied_dirs = self.output_directories.clone();
        for (task_path, (committed_path, version @ OutputVersion { content, .. })) in &self.inherited_versions {
            let attributes = self.attributes_in_project(root, committed_path).or(version.attributes);
            let file = input_file_for_version(
                task_path,
                root,
                committed_path,
                &OutputVersion { attributes, ..version.clone() },
                hasher,
            )?;
            if let (&InputFileKind::File { stamp }, CommittedContent::File(blob)) = (&file.kind, content)
                && hasher.hash(&file.local_path, stamp)? != *blob
            {
                report_caveat(OutputCaveat::Edited, committed_path);
            }
            // Remove the database journals of an older version, which would corrupt the database. This version's own
            // journals come later in the loop, and replace these removal markers.
            if matches!(content, CommittedContent::File(_)) && companions::is_database(&file.local_path) {
                for db_journal in companions::journal_paths(path_from_bytes(task_path))
                    .map(|db_journal| path_to_bytes(&db_journal).to_vec())
                {
                    inherited_files.insert(db_journal.clone(), removal_marker(&db_journal));
                }
            }
            if *content != CommittedContent::Deleted {
                implied_dirs.add_parents(task_path, path_from_bytes(committed_path));
            }
            inherited_files.insert(task_path.clone(), file);
        }
        files.retain(|file| !inherited_files.contains_key(&file.task_path));
        for file in &files {
            implied_dirs.add_parents(&file.task_path, &file.local_path);
        }
        files.extend(inherited_files.into_values());
        files.sort_by(|a, b| a.task_path.cmp(&b.task_path));
        let listing = hasher.describe(files, is_local, &|task_path| self.inherited_versions.contains_key(task_path))?;
        let implied_directories = implied_dirs.describe(root, |task_path| is_provided(task_path, &listing.entries));
        Ok(InputListing { implied_directories, ..listing })
    }
}

/// Matches `path` against `pattern`. As in a shell, hidden names match only if the pattern spells out the leading dot.
fn matches_like_shell(pattern: &OutputPattern, path: &[u8]) -> bool {
    let count_hidden = |path: &[u8]| path.split(|byte| *byte == b'/').filter(|name| name.starts_with(b".")).count();
    pattern.matches(path) && count_hidden(path) <= count_hidden(&pattern.text)
}

/// Returns the versions of `path` that predecessors of `task` wrote and that no other predecessor replaced.
///
/// If independent tasks wrote the path, there are several versions, and the one in the project comes first.
fn newest_versions<'v>(versions: &'v VersionIndex, task: TaskId, path: &PathKey) -> Vec<&'v OutputVersion> {
    let predecessor_ranges: Vec<_> = versions.predecessors_at(task, path).collect();
    let mut newest = Vec::new();
    let mut replaced_blobs = SortedSet::new();
    for (position, tasks) in predecessor_ranges.iter().enumerate() {
        for (author, version) in versions.for_path(path, tasks) {
            let is_replaced = predecessor_ranges[position + 1..].iter().any(|later_range| {
                let Some(successors) = versions.order.related_tasks(author, later_range.start().job) else {
                    return false;
                };
                let overlap = *successors.start().max(later_range.start())..=*successors.end().min(later_range.end());
                !overlap.is_empty()
                    && versions.for_path(path, &overlap).any(|(_, later_version)| !later_version.content.is_unchanged())
            });
            if is_replaced { replaced_blobs.extend(version.content.blob()) } else { newest.push(version) }
        }
    }
    // Prefer changed files to unchanged ones, existing files to deletions, and the version at its own path to others.
    titan_collections::sort_by_key(&mut newest, |OutputVersion { content, location, .. }| {
        let has_replaced_content = content.blob().is_some_and(|blob| replaced_blobs.contains(&blob));
        (
            content.is_unchanged(),
            *content == CommittedContent::Deleted,
            *location != VersionLocation::AtPath,
            has_replaced_content,
        )
    });
    newest
}

/// Merges the attributes of directory versions into the first one, because directories never conflict. The result has
/// the latest modification time and the intersection of the permissions.
fn merge_directories(versions: &mut [OutputVersion]) {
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

/// Returns an input file that has no counterpart on the local disk.
fn synthetic_file(FileEntry { path: task_path, mode, mtime_ns, .. }: FileEntry, kind: InputFileKind) -> InputFile {
    InputFile { task_path, local_path: PathBuf::new(), mode, mtime_ns, kind }
}

/// Returns an entry that makes the agent omit the shared input at `task_path`.
fn removal_marker(task_path: &[u8]) -> InputFile {
    synthetic_file(FileEntry::directory(task_path.to_vec()).into_removal(), InputFileKind::Directory)
}

/// Returns the input file that provides `version`.
///
/// The copy in the batch's version store is preferred. Without one, the file is read at its committed path, where the
/// user may have edited it.
fn input_file_for_version(
    task_path: &[u8],
    root: &Path,
    committed_path: &[u8],
    version: &OutputVersion,
    hasher: &InputHasher,
) -> Result<InputFile, InputError> {
    let describe_file = |path: &Path, metadata: std::io::Result<fs::Metadata>| {
        let file = metadata.and_then(|metadata| InputFile::new(task_path.to_vec(), path.to_owned(), &metadata));
        file.map_err(|error| InputError::unreadable(path, error))?.ok_or_else(|| InputError::Changed(path.to_owned()))
    };
    let with_attributes = |file: InputFile| match version.attributes {
        Some(FileAttributes { mode, mtime_ns }) => InputFile { mode, mtime_ns, ..file },
        None => file,
    };
    let local_path = &resolve_path(root, path_from_bytes(committed_path));
    let default_entry = FileEntry::directory(task_path.to_vec());
    // A version is outdated if the user has edited the file, and resumed the batch with the edited file as input.
    if hasher.store.is_outdated(version.task, committed_path) {
        let metadata = if version.content.is_symlink() { local_path.symlink_metadata() } else { local_path.metadata() };
        return if metadata.is_ok() { describe_file(local_path, metadata) } else { Ok(removal_marker(task_path)) };
    }
    match version.content {
        CommittedContent::Deleted => Ok(removal_marker(task_path)),
        CommittedContent::Directory | CommittedContent::UnchangedDirectory => match local_path.is_dir() {
            true => describe_file(local_path, local_path.metadata()).map(with_attributes),
            false => Ok(with_attributes(synthetic_file(default_entry, InputFileKind::Directory))),
        },
        CommittedContent::Symlink(blob) | CommittedContent::UnchangedSymlink(blob) => {
            let target =
                fs::read(hasher.store.path(blob)).map_err(|error| InputError::unreadable(local_path, error))?;
            Ok(synthetic_file(default_entry, InputFileKind::Symlink { target }))
        }
        CommittedContent::LegacySymlink => describe_file(local_path, local_path.symlink_metadata()),
        CommittedContent::File(blob) | CommittedContent::UnchangedInput(blob) => {
            // Examine the project's file before checking the store. A version is added to the store before its file is
            // replaced, so in this order at least one of the two has it.
            let project_file = describe_file(local_path, local_path.metadata());
            let Some(stored_path) = Some(hasher.store.path(blob)).filter(|path| path.exists()) else {
                return project_file;
            };
            match project_file.as_ref().map(|file| &file.kind) {
                // Batches from older releases (journal formats up to 3) have no recorded attributes. The stored copy
                // may have those of another file with the same content, so prefer the project's file.
                Ok(&InputFileKind::File { stamp })
                    if version.attributes.is_none() && hasher.hash(local_path, stamp).ok() == Some(blob) =>
                {
                    project_file
                }
                _ => describe_file(&stored_path, stored_path.metadata()).map(with_attributes),
            }
        }
    }
}
