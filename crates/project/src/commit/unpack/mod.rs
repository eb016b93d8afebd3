//! Writes the files in a command's result to temporary paths, and describes them as a [`ChangeSet`].
//!
//! [`directories`] creates their parent directories.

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
use super::{BaseVersion, ChangeSet, Committer, OutputDeclaration, ProjectContext, StagedFile};
use crate::files::TaskFiles;
use crate::files::listing::mtime_ns;

const READ_BUFFER_BYTES: usize = 256 << 10;

/// Unpacks the result of one task.
pub(super) struct ResultUnpacker<'a> {
    committer: &'a Committer,
    task: TaskId,
    task_files: &'a TaskFiles,
    /// The outputs that the user declared. Empty if `--sync` downloads all changes.
    outputs: Vec<(&'a DeclaredOutput, OutputProgress)>,
    received: Vec<ReceivedEntry>,
    /// The writer and hasher of the file whose content is being received.
    current_file: Option<(BufWriter<File>, Sha256)>,
    /// The inputs that the task changed or deleted, each with its anchor length and base version.
    removals: SortedMap<PathBuf, (u32, BaseVersion)>,
    created_directories: SortedSet<PathBuf>,
    /// The modification times of existing directories that the task did not change. They are restored at the end,
    /// because rewriting unchanged files in a directory updates its time.
    original_mtimes: SortedMap<PathBuf, i64>,
    /// Undeclared parent directories of the next entry, which were sent because the task restricted their permissions.
    restricted_parents: Vec<FileEntry>,
    /// The base versions of the restricted parents, by task path.
    parent_bases: SortedMap<Vec<u8>, BaseVersion>,
    notes: Vec<(Vec<u8>, OutputNoteKind)>,
}

/// The most significant kind of entry received so far for a declared output. Variants are in ascending order of
/// significance.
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
    path: PathBuf,
    destination: EntryDestination,
    anchor_len: u32,
    content: CommittedContent,
    declaration: OutputDeclaration,
    attributes: FileAttributes,
    /// The mode that the host sent, before the local umask is applied.
    sent_mode: u32,
}

#[derive(Clone, PartialEq, Eq)]
enum EntryDestination {
    Local(PathBuf),
    /// The path is obstructed, for the given reason.
    Blocked(String),
    /// The entry is in a cache directory, so it is passed to successors but not written to the project.
    Cache,
}

impl<'a> ResultUnpacker<'a> {
    pub(super) fn new(committer: &'a Committer, task: TaskId, task_files: &'a TaskFiles) -> Self {
        let declared_outputs = task_files.outputs.iter().filter(|_| task_files.has_declared_outputs());
        Self {
            committer,
            task,
            task_files,
            outputs: declared_outputs.map(|output| (output, OutputProgress::Nothing)).collect(),
            received: Vec::new(),
            current_file: None,
            removals: SortedMap::new(),
            created_directories: SortedSet::new(),
            original_mtimes: SortedMap::new(),
            restricted_parents: Vec::new(),
            parent_bases: SortedMap::new(),
            notes: Vec::new(),
        }
    }

    pub(super) fn read(&mut self, result: &mut impl Read) -> io::Result<ChangeSet> {
        let mut decoder = FileEntryDecoder::default();
        for_each_record(result, READ_BUFFER_BYTES, |channel, bytes| {
            match (channel, &mut self.current_file, self.received.last()) {
                (CaptureChannel::Content, Some((file, hasher)), Some(last)) => {
                    hasher.update(bytes);
                    file.write_all(bytes).map_err(|error| error_with_path(&last.path, &error))?;
                }
                (CaptureChannel::Entry, ..) => {
                    decoder
                        .push(bytes)
                        .map_err(io::Error::other)?
                        .iter()
                        .try_for_each(|entry| self.add_entry(entry))?;
                }
                _ => {}
            }
            Ok(true)
        })?;
        self.finish_file()?;
        self.build_change_set()
    }

    fn add_entry(&mut self, entry: &FileEntry) -> io::Result<()> {
        self.finish_file()?;
        let task_path = entry.removed_path().unwrap_or(&entry.path);
        let output = self.task_files.outputs.iter().find(|output| output.pattern.covers(task_path));
        if output.is_none() && entry.kind == FileEntryKind::Directory {
            match entry.removed_path() {
                Some(task_path) => {
                    _ = self
                        .parent_bases
                        .insert(task_path.to_vec(), base_from_removal(entry, CommittedContent::Directory));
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
            FileEntryKind::Symlink { target } => match (symlink_content(target), self.input_symlink(&path)) {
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
        if entry.annotated_cache().is_some()
            || self.received.last().is_some_and(|last| last.destination == EntryDestination::Cache)
        {
            let content = if entry.removed_path().is_some() { CommittedContent::Deleted } else { content };
            return self.receive(entry, path, EntryDestination::Cache, content, OutputDeclaration::Undeclared);
        }
        if entry.removed_path().is_some() {
            self.removals.insert(path.clone(), (anchor_len_of(&path, entry), base_from_removal(entry, content)));
            return Ok(());
        }
        let progress = match content {
            _ if content.is_directory() => OutputProgress::Directory,
            // A `--sync` task sends only the files that it wrote.
            _ if content.is_unchanged() && !self.task_files.is_synced => OutputProgress::UnchangedFile,
            _ => OutputProgress::WrittenFile,
        };
        for (_, output_progress) in self.outputs.iter_mut().filter(|(output, _)| output.pattern.covers(task_path)) {
            *output_progress = progress.max(*output_progress);
        }
        titan_config::paths::check_project_exists(&self.committer.project.root)?;
        let declaration = match output.declared_path() {
            _ if self.outputs.is_empty() => OutputDeclaration::Undeclared,
            declared_path if declared_path == path => OutputDeclaration::ByName,
            _ => OutputDeclaration::ByPattern,
        };
        // An input directory that is missing locally is neither created nor reported as blocked just because its
        // modification time changed.
        let is_input_directory =
            self.removals.get(&path).is_some_and(|(_, base)| base.content == Some(CommittedContent::Directory));
        if is_input_directory
            && (content, declaration) == (CommittedContent::Directory, OutputDeclaration::Undeclared)
            && !self.committer.project.is_on_host()
            && !self.is_local_directory(&path)
        {
            self.removals.remove(&path);
            return Ok(());
        }
        let destination = self
            .prepare_destination(&path, &output.declared_path(), content)
            .map_err(|error| error_with_path(&path, &error))?;
        if let (CommittedContent::UnchangedDirectory, EntryDestination::Local(local_path)) = (content, &destination)
            && !self.created_directories.contains(local_path)
        {
            self.original_mtimes.insert(
                path.clone(),
                mtime_ns(&local_path.metadata().map_err(|error| error_with_path(&path, &error))?),
            );
        }
        self.add_restricted_parents(output)?;
        self.receive(entry, path, destination, content, declaration)
    }

    /// Records an entry, and creates the temporary file that receives its content.
    fn receive(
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
        let anchor_len = anchor_len_of(&path, entry);
        let sent_mode = entry.mode & PERMISSION_BITS;
        let received =
            ReceivedEntry { temp_path, path, destination, anchor_len, content, declaration, attributes, sent_mode };
        if self.has_uncertain_mode(&received, entry) {
            self.report_uncertain_mode(&received.path);
        }
        self.received.push(received);
        Ok(())
    }

    /// Returns `true` if the task set the mode of a path, and a local run could have produced a different mode.
    fn has_uncertain_mode(
        &self,
        ReceivedEntry { path, destination, content, attributes, sent_mode, .. }: &ReceivedEntry,
        entry: &FileEntry,
    ) -> bool {
        let EntryDestination::Local(local_path) = destination else { return false };
        if *content == CommittedContent::UnchangedDirectory {
            return false;
        }
        let change = self.mode_change(path);
        let is_explicit_mode =
            !DEFAULT_MODES.contains(&entry.mode) && change.is_none_or(|change| change.before != *sent_mode);
        let overrides_explicit_mode = |mode: u32| is_explicit_mode && mode & PERMISSION_BITS != *sent_mode;
        if *content == CommittedContent::Directory {
            let Ok(metadata) = local_path.metadata() else { return false };
            let is_new = self.created_directories.contains(local_path);
            let directory_mode = DirectoryMode::new(metadata.mode(), change.filter(|_| !is_new), *sent_mode);
            return overrides_explicit_mode(directory_mode.mode) || !(is_new || directory_mode.is_certain);
        }
        let base_mtime_ns =
            self.removals.get(path).and_then(|(_, base)| base.size_and_mtime).map(|(_, mtime_ns)| mtime_ns);
        let is_masked =
            base_mtime_ns == Some(attributes.mtime_ns) && change.is_some_and(|change| change.is_masked(*sent_mode));
        !content.is_symlink() && (is_masked || overrides_explicit_mode(attributes.mode))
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
        let mode = match (&entry.kind, self.removals.get_mut(path), destination) {
            (FileEntryKind::File { content: ContentSource::InlineUnchanged, .. }, ..) => sent_mode,
            (FileEntryKind::Directory, ..) if entry.mode & UNCHANGED_DIR_FLAG != 0 => sent_mode,
            (kind, Some((_, base)), _) => {
                base.mode.take_if(|_| {
                    (*kind == FileEntryKind::Directory) != (base.content == Some(CommittedContent::Directory))
                });
                base.mode = base.mode.map(|change| ModeChange::from_sent_mode(change.before, sent_mode));
                base.mode.map_or(sent_mode & !*UMASK, |change| change.after)
            }
            (FileEntryKind::File { .. }, None, EntryDestination::Local(file)) => {
                let local_mode = fs::metadata(file).ok().filter(Metadata::is_file).map(|metadata| metadata.mode());
                let mode = output_mode(local_mode, sent_mode, declaration);
                // In a detached batch, successors have already received the file from a manager that could not see the
                // local mode.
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
        self.removals.get(path)?.1.mode
    }

    /// Returns the hash of the symlink that the task received as input at `path`, if any.
    fn input_symlink(&self, path: &Path) -> Option<BlobId> {
        if let CommittedContent::Symlink(blob) = self.removals.get(path)?.1.content? { Some(blob) } else { None }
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
                if self.committer.project.is_on_host() && mode & *UMASK != 0 {
                    file.set_permissions(Permissions::from_mode(mode))?;
                }
                self.current_file = Some((BufWriter::new(file), Sha256::new()));
            }
        }
        Ok(Some(temp_path))
    }

    fn finish_file(&mut self) -> io::Result<()> {
        let (Some((mut file, hasher)), Some(last)) = (self.current_file.take(), self.received.last_mut()) else {
            return Ok(());
        };
        if let CommittedContent::File(blob) | CommittedContent::UnchangedInput(blob) = &mut last.content {
            *blob = BlobId(hasher.finalize().into());
        }
        // An agent cannot distinguish a write from `ln` or from a no-op `chmod`, so an identical file is treated as
        // unchanged. Declared outputs are exempt, because they are more likely to have been written, for example by
        // `cp -p`.
        if let (CommittedContent::File(blob), Some((_, base))) = (last.content, self.removals.get(&last.path))
            && last.declaration == OutputDeclaration::Undeclared
            && base.content == Some(last.content)
            && base.mode.is_some_and(ModeChange::is_unchanged)
            && base.size_and_mtime.is_some_and(|(_, mtime_ns)| mtime_ns == last.attributes.mtime_ns)
        {
            last.content = CommittedContent::UnchangedInput(blob);
        }
        file.flush()
            .and_then(|()| file.get_ref().set_modified(time_from_unix_nanos(last.attributes.mtime_ns)))
            .map_err(|error| error_with_path(&last.path, &error))
    }

    fn build_change_set(&self) -> io::Result<ChangeSet> {
        let has_successors = self.committer.project.jobs_with_successors.contains(&self.task.job);
        let mut changes =
            ChangeSet { notes: [self.output_caveats(), self.notes.clone()].concat(), ..ChangeSet::default() };
        let parents: SortedSet<&[u8]> =
            self.received.iter().map(|entry| path_to_bytes(parent_dir(&entry.path))).collect();
        let journaled = self.received.iter().filter(|entry| {
            !entry.content.is_directory()
                || self.needs_journal_entry(entry, parents.contains(path_to_bytes(&entry.path)))
        });
        for &ReceivedEntry {
            ref temp_path,
            ref path,
            ref destination,
            anchor_len,
            content,
            declaration,
            attributes,
            ..
        } in journaled.clone()
        {
            if self.committer.project.has_dependencies()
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
                        anchor_len,
                        content,
                        declaration,
                    });
                }
                (None, EntryDestination::Local(_)) => {
                    changes.journal_only_entries.push(CommittedFile {
                        path: path_to_bytes(path).to_vec(),
                        anchor_len,
                        content,
                    });
                }
                (temp_path, destination) => {
                    if let Some(temp_path) = temp_path.as_ref().filter(|_| has_successors) {
                        self.committer.backups.store(content, temp_path)?;
                    }
                    temp_path.iter().for_each(|temp_path| self.committer.discard(temp_path));
                    let note = match destination {
                        EntryDestination::Blocked(reason) => OutputNoteKind::Blocked { anchor_len, content, reason },
                        _ => OutputNoteKind::Cached(content),
                    };
                    changes.notes.push((path_to_bytes(path).to_vec(), note));
                }
            }
        }
        let directories = self
            .received
            .iter()
            .filter(|entry| entry.content == CommittedContent::Directory && self.mode_change(&entry.path).is_some());
        self.add_removals(
            &journaled.chain(directories).map(|entry| path_to_bytes(&entry.path)).collect(),
            &mut changes,
        );
        Ok(changes)
    }

    fn add_removals(&self, written_paths: &SortedSet<&[u8]>, changes: &mut ChangeSet) {
        let has_successors = self.committer.project.jobs_with_successors.contains(&self.task.job);
        let parents: SortedSet<&Path> = self.removals.keys().map(|path| parent_dir(path)).collect();
        for (path, &(anchor_len, base)) in &self.removals {
            changes.bases.insert(path.clone(), base);
            if !written_paths.contains(path_to_bytes(path)) {
                let deleted = CommittedFile {
                    path: path_to_bytes(path).to_vec(),
                    anchor_len,
                    content: CommittedContent::Deleted,
                };
                let is_leaf = !parents.contains(path.as_path());
                changes
                    .notes
                    .extend(is_leaf.then(|| (deleted.path.clone(), OutputNoteKind::Caveat(OutputCaveat::Deleted))));
                changes.journal_only_entries.extend(has_successors.then_some(deleted));
            }
        }
    }

    /// Returns caveats for the declared outputs where stale files could be mistaken for results.
    fn output_caveats(&self) -> Vec<(Vec<u8>, OutputNoteKind)> {
        let to_note = |(output, progress): &(&DeclaredOutput, OutputProgress)| {
            let declared_path = resolve_path(&self.committer.project.root, output.declared_path());
            let caveat = match progress {
                OutputProgress::Nothing | OutputProgress::UnchangedFile => OutputCaveat::NotWritten,
                _ if declared_path.is_dir() && !self.created_directories.contains(&declared_path) => {
                    OutputCaveat::Collection
                }
                _ => return None,
            };
            Some((output.local_pattern(), OutputNoteKind::Caveat(caveat)))
        };
        self.outputs.iter().filter_map(to_note).collect()
    }

    /// Removes the temporary files, and any newly created directories that are empty.
    pub(super) fn roll_back(&self) {
        self.received.iter().filter_map(|entry| entry.temp_path.as_ref()).for_each(|path| self.committer.discard(path));
        self.created_directories.iter().rev().for_each(|directory| drop(fs::remove_dir(directory)));
    }
}

/// Returns the length of the prefix of an entry's local path that precedes its task path.
fn anchor_len_of(path: &Path, entry: &FileEntry) -> u32 {
    (path_to_bytes(path).len() - entry.removed_path().unwrap_or(&entry.path).len()) as u32
}

/// Returns the base version that a removal entry describes.
fn base_from_removal(removal: &FileEntry, content: CommittedContent) -> BaseVersion {
    let mode = (!content.is_symlink()).then_some(ModeChange::unchanged(removal.mode & PERMISSION_BITS));
    match removal.kind {
        FileEntryKind::File { bytes, .. } => BaseVersion {
            content: removal.blob().map(CommittedContent::File),
            size_and_mtime: Some((bytes, removal.mtime_ns)),
            mode,
        },
        _ => BaseVersion { content: Some(content), size_and_mtime: None, mode },
    }
}
