//! Writes the files in a command's result to temporary paths, and describes them as a [`ChangeSet`].
//!
//! A result is a stream of entries, each followed by its content. Besides the outputs, it has a *removal* entry for
//! each input that the task changed or deleted, which describes the input as the task received it.
//!
//! [`directories`] creates the parent directories of the outputs.

mod directories;

use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use titan_agent::files::archive::UMASK;
use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::{error_with_path, parent_dir, resolve_path};
use titan_manager::journal::{CommittedContent, CommittedFile, FileAttributes, OutputCaveat, OutputNoteKind};
use titan_proto::capture::CaptureChannel;
use titan_proto::files::{
    BlobId, ContentSource, DEFAULT_MODES, FileEntry, FileEntryDecoder, FileEntryKind, UNCHANGED_DIR_FLAG,
    time_from_unix_nanos,
};
use titan_proto::id::TaskId;
use titan_spec::paths::{DeclaredOutput, path_from_bytes, path_to_bytes};
use titan_store::hash::symlink_content;
use titan_store::spool::for_each_record;

use super::modes::{DirectoryMode, ModeChange, PERMISSION_BITS, is_executable, output_mode};
use super::{ChangeSet, Committer, OutputDeclaration, ProjectContext, StagedFile, TaskInputVersion};
use crate::files::TaskFiles;
use crate::files::listing::mtime_ns;

const READ_BUFFER_BYTES: usize = 256 << 10;

/// Unpacks the result of one task.
pub(super) struct ResultUnpacker<'a> {
    committer: &'a Committer,
    task: TaskId,
    task_files: &'a TaskFiles,
    /// The outputs that the user declared. Empty if `--sync` downloads all changes.
    declared_outputs: Vec<(&'a DeclaredOutput, OutputProgress)>,
    received_entries: Vec<ReceivedEntry>,
    /// The writer and hasher of the file whose content is being received.
    current_file: Option<(BufWriter<File>, Sha256)>,
    /// The inputs that the task changed or deleted, by local path, each with its [`local_prefix_len`] and the version
    /// that the task received.
    changed_inputs: SortedMap<PathBuf, (u32, TaskInputVersion)>,
    created_directories: SortedSet<PathBuf>,
    /// The modification times of existing directories that the task did not change. They are restored at the end,
    /// because rewriting unchanged files in a directory updates its time.
    original_mtimes: SortedMap<PathBuf, i64>,
    /// Parent directories of the next entry that are not declared outputs. The host sent them because the task
    /// restricted their permissions.
    restricted_parents: Vec<FileEntry>,
    /// The versions of `restricted_parents` that the task received as input, by task path.
    parent_input_versions: SortedMap<Vec<u8>, TaskInputVersion>,
    notes: Vec<(Vec<u8>, OutputNoteKind)>,
}

/// The strongest evidence so far that a task wrote a declared output, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum OutputProgress {
    Nothing,
    Directory,
    UnchangedFile,
    WrittenFile,
}

/// A file, symlink or directory in the result.
struct ReceivedEntry {
    /// `None` for a directory or a deletion.
    temp_path: Option<PathBuf>,
    /// The local path, as it appears in messages and in the journal.
    path: PathBuf,
    destination: EntryDestination,
    /// See [`local_prefix_len`].
    prefix_len: u32,
    content: CommittedContent,
    declaration: OutputDeclaration,
    attributes: FileAttributes,
    /// The mode that the host sent, before the local umask is applied.
    sent_mode: u32,
}

#[derive(Clone, PartialEq, Eq)]
enum EntryDestination {
    /// The entry is written to this resolved path on the local machine.
    Local(PathBuf),
    /// The path is obstructed, for the given reason.
    Blocked(String),
    /// The entry is in a cache directory, so it is passed to dependent tasks (successors) but not written to the
    /// project.
    Cache,
}

impl<'a> ResultUnpacker<'a> {
    pub(super) fn new(committer: &'a Committer, task: TaskId, task_files: &'a TaskFiles) -> Self {
        let declared_outputs = task_files.outputs.iter().filter(|_| task_files.has_declared_outputs());
        Self {
            committer,
            task,
            task_files,
            declared_outputs: declared_outputs.map(|output| (output, OutputProgress::Nothing)).collect(),
            received_entries: Vec::new(),
            current_file: None,
            changed_inputs: SortedMap::new(),
            created_directories: SortedSet::new(),
            original_mtimes: SortedMap::new(),
            restricted_parents: Vec::new(),
            parent_input_versions: SortedMap::new(),
            notes: Vec::new(),
        }
    }

    /// Reads the whole result, and returns its changes.
    pub(super) fn unpack(&mut self, result: &mut impl Read) -> io::Result<ChangeSet> {
        let mut decoder = FileEntryDecoder::default();
        for_each_record(result, READ_BUFFER_BYTES, |channel, payload| {
            match (channel, &mut self.current_file, self.received_entries.last()) {
                (CaptureChannel::Content, Some((file, hasher)), Some(last_entry)) => {
                    hasher.update(payload);
                    file.write_all(payload).map_err(|error| error_with_path(&last_entry.path, &error))?;
                }
                (CaptureChannel::Entry, ..) => {
                    decoder
                        .push(payload)
                        .map_err(io::Error::other)?
                        .iter()
                        .try_for_each(|entry| self.process_entry(entry))?;
                }
                _ => {}
            }
            Ok(true)
        })?;
        self.finish_current_file()?;
        self.build_change_set()
    }

    fn process_entry(&mut self, entry: &FileEntry) -> io::Result<()> {
        self.finish_current_file()?;
        let task_path = entry.removed_path().unwrap_or(&entry.path);
        let output = self.task_files.outputs.iter().find(|output| output.pattern.covers(task_path));
        if output.is_none() && entry.kind == FileEntryKind::Directory {
            match entry.removed_path() {
                Some(task_path) => {
                    _ = self
                        .parent_input_versions
                        .insert(task_path.to_vec(), input_version_from_removal(entry, CommittedContent::Directory));
                }
                None => self.restricted_parents.push(entry.clone()),
            }
            return Ok(());
        }
        let output =
            output.ok_or_else(|| io::Error::other("received a file that is not among the declared outputs"))?;
        let path = output.local_path(task_path);
        // The hash of an output is filled in once its content is complete.
        let blob = entry.blob().unwrap_or_default();
        let content = match &entry.kind {
            FileEntryKind::Directory if entry.mode & UNCHANGED_DIR_FLAG != 0 => CommittedContent::UnchangedDirectory,
            FileEntryKind::Directory => CommittedContent::Directory,
            FileEntryKind::Symlink { target } => match (symlink_content(target), self.input_symlink_hash(&path)) {
                (content, Some(input_blob)) if content.blob() == Some(input_blob) => {
                    CommittedContent::UnchangedSymlink(input_blob)
                }
                (content, _) => content,
            },
            FileEntryKind::File { content: ContentSource::InlineUnchanged, .. } => {
                CommittedContent::UnchangedInput(blob)
            }
            FileEntryKind::File { .. } => CommittedContent::File(blob),
        };
        // All entries from the first cache annotation onward belong to cache directories.
        if entry.annotated_cache().is_some()
            || self.received_entries.last().is_some_and(|last_entry| last_entry.destination == EntryDestination::Cache)
        {
            let content = if entry.removed_path().is_some() { CommittedContent::Deleted } else { content };
            return self.add_received_entry(
                entry,
                path,
                EntryDestination::Cache,
                content,
                OutputDeclaration::Undeclared,
            );
        }
        if entry.removed_path().is_some() {
            self.changed_inputs
                .insert(path.clone(), (local_prefix_len(&path, entry), input_version_from_removal(entry, content)));
            return Ok(());
        }
        let progress = match content {
            _ if content.is_directory() => OutputProgress::Directory,
            // A `--sync` task sends only the files that it wrote, so even an unchanged file counts as written.
            _ if content.is_unchanged() && !self.task_files.is_synced => OutputProgress::UnchangedFile,
            _ => OutputProgress::WrittenFile,
        };
        for (_, output_progress) in
            self.declared_outputs.iter_mut().filter(|(output, _)| output.pattern.covers(task_path))
        {
            *output_progress = progress.max(*output_progress);
        }
        titan_config::paths::check_project_exists(&self.committer.project.root)?;
        let declaration = match output.declared_path() {
            _ if self.declared_outputs.is_empty() => OutputDeclaration::Undeclared,
            declared_path if declared_path == path => OutputDeclaration::ByName,
            _ => OutputDeclaration::ByPattern,
        };
        // A host sends an input directory if its modification time has changed. That alone is no reason to create the
        // directory if it is missing locally, or to report its path as blocked.
        let is_input_directory = self
            .changed_inputs
            .get(&path)
            .is_some_and(|(_, input_version)| input_version.content == Some(CommittedContent::Directory));
        if is_input_directory
            && (content, declaration) == (CommittedContent::Directory, OutputDeclaration::Undeclared)
            && !self.committer.project.is_on_host()
            && !self.is_directory_without_symlinks(&path)
        {
            self.changed_inputs.remove(&path);
            return Ok(());
        }
        let destination = self
            .prepare_destination(&path, &output.declared_path(), content)
            .map_err(|error| error_with_path(&path, &error))?;
        if let (CommittedContent::UnchangedDirectory, EntryDestination::Local(resolved_path)) = (content, &destination)
            && !self.created_directories.contains(resolved_path)
        {
            self.original_mtimes.insert(
                path.clone(),
                mtime_ns(&resolved_path.metadata().map_err(|error| error_with_path(&path, &error))?),
            );
        }
        self.add_restricted_parents(output)?;
        self.add_received_entry(entry, path, destination, content, declaration)
    }

    /// Records an entry, and creates the temporary file that receives its content.
    fn add_received_entry(
        &mut self,
        entry: &FileEntry,
        path: PathBuf,
        destination: EntryDestination,
        content: CommittedContent,
        declaration: OutputDeclaration,
    ) -> io::Result<()> {
        let attributes = self.resolve_attributes(entry, &path, &destination, declaration);
        let temp_path = match content {
            CommittedContent::Deleted => None,
            _ => self
                .create_temp_file(entry, &destination, attributes.mode)
                .map_err(|error| error_with_path(&path, &error))?,
        };
        let prefix_len = local_prefix_len(&path, entry);
        let sent_mode = entry.mode & PERMISSION_BITS;
        let received_entry =
            ReceivedEntry { temp_path, path, destination, prefix_len, content, declaration, attributes, sent_mode };
        if self.has_uncertain_mode(&received_entry, entry) {
            self.report_uncertain_mode(&received_entry.path);
        }
        self.received_entries.push(received_entry);
        Ok(())
    }

    /// Returns `true` if the task set the mode of a path, and a local run could have produced a different mode.
    fn has_uncertain_mode(
        &self,
        ReceivedEntry { path, destination, content, attributes, sent_mode, .. }: &ReceivedEntry,
        entry: &FileEntry,
    ) -> bool {
        let EntryDestination::Local(resolved_path) = destination else { return false };
        if *content == CommittedContent::UnchangedDirectory {
            return false;
        }
        let mode_change = self.mode_change(path);
        let is_explicit_mode = !DEFAULT_MODES.contains(&entry.mode)
            && mode_change.is_none_or(|mode_change| mode_change.before != *sent_mode);
        let differs_from_explicit_mode = |mode: u32| is_explicit_mode && mode & PERMISSION_BITS != *sent_mode;
        if *content == CommittedContent::Directory {
            let Ok(metadata) = resolved_path.metadata() else { return false };
            let is_new = self.created_directories.contains(resolved_path);
            let directory_mode = DirectoryMode::new(metadata.mode(), mode_change.filter(|_| !is_new), *sent_mode);
            return differs_from_explicit_mode(directory_mode.mode) || !(is_new || directory_mode.is_certain);
        }
        // An unchanged modification time means that the task ran `chmod`, rather than recreating the file.
        let input_mtime_ns = self
            .changed_inputs
            .get(path)
            .and_then(|(_, input_version)| input_version.size_and_mtime)
            .map(|(_, mtime_ns)| mtime_ns);
        let is_hidden_by_umask = input_mtime_ns == Some(attributes.mtime_ns)
            && mode_change.is_some_and(|mode_change| mode_change.is_hidden_by_umask(*sent_mode));
        !content.is_symlink() && (is_hidden_by_umask || differs_from_explicit_mode(attributes.mode))
    }

    fn report_uncertain_mode(&mut self, path: &Path) {
        if !self.committer.project.is_on_host() {
            self.notes.push((path_to_bytes(path).to_vec(), OutputNoteKind::Caveat(OutputCaveat::UncertainMode)));
        }
    }

    /// Returns the attributes that an entry would have after a local run, and records any mode change by the task.
    fn resolve_attributes(
        &mut self,
        entry: &FileEntry,
        path: &Path,
        destination: &EntryDestination,
        declaration: OutputDeclaration,
    ) -> FileAttributes {
        let sent_mode = entry.mode & PERMISSION_BITS;
        let mode = match (&entry.kind, self.changed_inputs.get_mut(path), destination) {
            (FileEntryKind::File { content: ContentSource::InlineUnchanged, .. }, ..) => sent_mode,
            (FileEntryKind::Directory, ..) if entry.mode & UNCHANGED_DIR_FLAG != 0 => sent_mode,
            (kind, Some((_, input_version)), _) => {
                // The old mode is irrelevant if the task replaced a file with a directory, or the reverse.
                input_version.mode_change.take_if(|_| {
                    (*kind == FileEntryKind::Directory) != (input_version.content == Some(CommittedContent::Directory))
                });
                input_version.mode_change = input_version
                    .mode_change
                    .map(|mode_change| ModeChange::from_sent_mode(mode_change.before, sent_mode));
                input_version.mode_change.map_or(sent_mode & !*UMASK, |mode_change| mode_change.after)
            }
            (FileEntryKind::File { .. }, None, EntryDestination::Local(resolved_path)) => {
                let local_mode =
                    fs::metadata(resolved_path).ok().filter(Metadata::is_file).map(|metadata| metadata.mode());
                let mode = output_mode(local_mode, sent_mode, declaration);
                // In a detached batch, successors have already received the file with `sent_mode`, because the manager
                // on the hosts could not see the local file's mode.
                let ProjectContext { is_download, jobs_with_successors, .. } = &self.committer.project;
                let successor_mode =
                    if *is_download && jobs_with_successors.contains(&self.task.job) { sent_mode } else { mode };
                if declaration != OutputDeclaration::Undeclared
                    && local_mode.is_some_and(is_executable)
                    && !is_executable(successor_mode)
                {
                    self.notes
                        .push((path_to_bytes(path).to_vec(), OutputNoteKind::Caveat(OutputCaveat::NotExecutable)));
                }
                mode
            }
            _ => sent_mode & !*UMASK,
        };
        FileAttributes { mode, mtime_ns: entry.mtime_ns }
    }

    fn mode_change(&self, path: &Path) -> Option<ModeChange> {
        self.changed_inputs.get(path)?.1.mode_change
    }

    /// Returns the hash of the symlink that the task received as input at `path`, if any.
    fn input_symlink_hash(&self, path: &Path) -> Option<BlobId> {
        if let CommittedContent::Symlink(blob) = self.changed_inputs.get(path)?.1.content? { Some(blob) } else { None }
    }

    /// Creates the temporary file or symlink for an entry. Entries without a local destination use the batch directory.
    fn create_temp_file(
        &mut self,
        entry: &FileEntry,
        destination: &EntryDestination,
        mode: u32,
    ) -> io::Result<Option<PathBuf>> {
        let destination = match destination {
            EntryDestination::Local(path) => path.clone(),
            _ => self.committer.backups.batch_dir.join("output"),
        };
        let temp_path = self.committer.temp_path_for(&destination);
        let temp_files = &self.committer.temp_files;
        match &entry.kind {
            FileEntryKind::Directory => return Ok(None),
            FileEntryKind::Symlink { target } => {
                temp_files.create(&temp_path, || symlink(path_from_bytes(target), &temp_path))?;
            }
            FileEntryKind::File { .. } => {
                let create = || OpenOptions::new().write(true).create_new(true).mode(mode).open(&temp_path);
                let file = temp_files.create(&temp_path, create)?;
                // On a host, successors need the exact mode, so restore the bits that the umask has cleared.
                if self.committer.project.is_on_host() && mode & *UMASK != 0 {
                    file.set_permissions(Permissions::from_mode(mode))?;
                }
                self.current_file = Some((BufWriter::new(file), Sha256::new()));
            }
        }
        Ok(Some(temp_path))
    }

    /// Flushes the file that is being received, if any, and records its hash.
    fn finish_current_file(&mut self) -> io::Result<()> {
        let (Some((mut file, hasher)), Some(last_entry)) = (self.current_file.take(), self.received_entries.last_mut())
        else {
            return Ok(());
        };
        if let CommittedContent::File(blob) | CommittedContent::UnchangedInput(blob) = &mut last_entry.content {
            *blob = BlobId(hasher.finalize().into());
        }
        // An agent cannot distinguish a write from `ln` or from a no-op `chmod`. An undeclared file with the content,
        // mode and modification time of the input is therefore treated as unchanged. A declared output is not, because
        // the task is more likely to have written it, for example with `cp -p`.
        if let (CommittedContent::File(blob), Some((_, input_version))) =
            (last_entry.content, self.changed_inputs.get(&last_entry.path))
            && last_entry.declaration == OutputDeclaration::Undeclared
            && input_version.content == Some(last_entry.content)
            && input_version.mode_change.is_some_and(ModeChange::is_unchanged)
            && input_version.size_and_mtime.is_some_and(|(_, mtime_ns)| mtime_ns == last_entry.attributes.mtime_ns)
        {
            last_entry.content = CommittedContent::UnchangedInput(blob);
        }
        file.flush()
            .and_then(|()| file.get_ref().set_modified(time_from_unix_nanos(last_entry.attributes.mtime_ns)))
            .map_err(|error| error_with_path(&last_entry.path, &error))
    }

    fn build_change_set(&self) -> io::Result<ChangeSet> {
        let has_successors = self.committer.project.jobs_with_successors.contains(&self.task.job);
        let mut changes =
            ChangeSet { notes: [self.output_caveats(), self.notes.clone()].concat(), ..ChangeSet::default() };
        let parents: SortedSet<&[u8]> =
            self.received_entries.iter().map(|entry| path_to_bytes(parent_dir(&entry.path))).collect();
        let journaled_entries = self.received_entries.iter().filter(|entry| {
            !entry.content.is_directory()
                || self.needs_journal_entry(entry, parents.contains(path_to_bytes(&entry.path)))
        });
        for &ReceivedEntry {
            ref temp_path,
            ref path,
            ref destination,
            prefix_len,
            content,
            declaration,
            attributes,
            ..
        } in journaled_entries.clone()
        {
            if self.committer.project.has_jobs_with_successors()
                && !content.is_symlink()
                && content != CommittedContent::Deleted
            {
                changes.notes.push((path_to_bytes(path).to_vec(), OutputNoteKind::Attributes(attributes)));
            }
            match (temp_path.clone(), destination.clone()) {
                (Some(temp_path), EntryDestination::Local(destination)) => {
                    changes.files.push(StagedFile {
                        temp_path,
                        path: path.clone(),
                        destination,
                        prefix_len,
                        content,
                        declaration,
                    });
                }
                (None, EntryDestination::Local(_)) => {
                    changes.journal_only_entries.push(CommittedFile {
                        path: path_to_bytes(path).to_vec(),
                        prefix_len,
                        content,
                    });
                }
                (temp_path, destination) => {
                    if let Some(temp_path) = temp_path.as_ref().filter(|_| has_successors) {
                        self.committer.backups.store_version(content, temp_path)?;
                    }
                    temp_path.iter().for_each(|temp_path| self.committer.discard_temp_file(temp_path));
                    let note = match destination {
                        EntryDestination::Blocked(reason) => OutputNoteKind::Blocked { prefix_len, content, reason },
                        _ => OutputNoteKind::Cached(content),
                    };
                    changes.notes.push((path_to_bytes(path).to_vec(), note));
                }
            }
        }
        let changed_input_directories = self
            .received_entries
            .iter()
            .filter(|entry| entry.content == CommittedContent::Directory && self.mode_change(&entry.path).is_some());
        self.add_changed_inputs(
            &journaled_entries.chain(changed_input_directories).map(|entry| path_to_bytes(&entry.path)).collect(),
            &mut changes,
        );
        Ok(changes)
    }

    /// Adds the versions of the changed inputs to `changes`. Inputs that are not in `written_paths` count as deleted.
    fn add_changed_inputs(&self, written_paths: &SortedSet<&[u8]>, changes: &mut ChangeSet) {
        let has_successors = self.committer.project.jobs_with_successors.contains(&self.task.job);
        let parents: SortedSet<&Path> = self.changed_inputs.keys().map(|path| parent_dir(path)).collect();
        for (path, &(prefix_len, input_version)) in &self.changed_inputs {
            changes.input_versions.insert(path.clone(), input_version);
            if !written_paths.contains(path_to_bytes(path)) {
                let deletion = CommittedFile {
                    path: path_to_bytes(path).to_vec(),
                    prefix_len,
                    content: CommittedContent::Deleted,
                };
                // Warn only about the innermost deleted paths, and not also about their directories.
                let is_leaf = !parents.contains(path.as_path());
                changes
                    .notes
                    .extend(is_leaf.then(|| (deletion.path.clone(), OutputNoteKind::Caveat(OutputCaveat::Deleted))));
                changes.journal_only_entries.extend(has_successors.then_some(deletion));
            }
        }
    }

    /// Returns a caveat for each declared output at which older files could be mistaken for results: outputs that the
    /// task did not write, and directories that already existed.
    fn output_caveats(&self) -> Vec<(Vec<u8>, OutputNoteKind)> {
        let to_note = |(output, progress): &(&DeclaredOutput, OutputProgress)| {
            let declared_path = resolve_path(&self.committer.project.root, output.declared_path());
            let caveat = match progress {
                OutputProgress::Nothing | OutputProgress::UnchangedFile => OutputCaveat::NotWritten,
                _ if declared_path.is_dir() && !self.created_directories.contains(&declared_path) => {
                    OutputCaveat::MayMatchOldFiles
                }
                _ => return None,
            };
            Some((output.local_pattern(), OutputNoteKind::Caveat(caveat)))
        };
        self.declared_outputs.iter().filter_map(to_note).collect()
    }

    /// Removes the temporary files, and any newly created directories that are empty.
    pub(super) fn roll_back(&self) {
        self.received_entries
            .iter()
            .filter_map(|entry| entry.temp_path.as_ref())
            .for_each(|path| self.committer.discard_temp_file(path));
        self.created_directories.iter().rev().for_each(|directory| drop(fs::remove_dir(directory)));
    }
}

/// Returns the length of the prefix that the local `path` has in addition to the entry's path in the task directory.
fn local_prefix_len(path: &Path, entry: &FileEntry) -> u32 {
    (path_to_bytes(path).len() - entry.removed_path().unwrap_or(&entry.path).len()) as u32
}

/// Returns the input version that a removal entry describes.
fn input_version_from_removal(removal: &FileEntry, content: CommittedContent) -> TaskInputVersion {
    let mode_change = (!content.is_symlink()).then_some(ModeChange::unchanged(removal.mode & PERMISSION_BITS));
    match removal.kind {
        FileEntryKind::File { size_bytes, .. } => TaskInputVersion {
            content: removal.blob().map(CommittedContent::File),
            size_and_mtime: Some((size_bytes, removal.mtime_ns)),
            mode_change,
        },
        _ => TaskInputVersion { content: Some(content), size_and_mtime: None, mode_change },
    }
}
