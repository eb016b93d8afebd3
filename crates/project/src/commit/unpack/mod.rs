//! Writes the files in a command's result to temporary paths, and describes them as a [`ChangeSet`].
//!
//! A result is a stream of entries that a host has sent, each followed by its content. Besides the outputs, it has a
//! *removal* entry for each input that the task changed or deleted, which describes the input as the task received it.
//!
//! Each entry has a *task path*, relative to the task's working directory, and a *local path* on this machine. With
//! `-o /data/./x`, the task path `x/y` has the local path `/data/x/y`. Without a `/./` marker, the two are equal.
//!
//! A task's *successors* are the tasks that depend on it. A *caveat* is a warning for the user that a path may differ
//! from what running the task locally would have produced.
//!
//! [`directories`] creates the parent directories of the outputs, [`attributes`] decides their modes, [`content`] writes
//! the files, and [`change_set`] builds the result.

mod attributes;
mod change_set;
mod content;
mod directories;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::path::PathBuf;

use titan_blobs::database::{database_of_log, is_database};
use titan_config::paths::resolve_path;
use titan_fs::{UMASK, error_with_path};
use titan_manager::journal::{CommittedContent, FileAttributes, OutputNoteKind};
use titan_proto::capture::{CaptureChannel, ContentFile};
use titan_proto::files::{
    BlobId, ContentSource, FileEntry, FileEntryDecoder, FileEntryKind, LocalPath, UNCHANGED_DIR_FLAG,
    time_from_unix_nanos,
};
use titan_proto::id::{AttemptId, TaskId};
use titan_spec::paths::{DeclaredOutput, path_from_bytes};
use titan_store::hash::symlink_content;
use titan_store::spool::for_each_record;

use super::modes::{ModeChange, PERMISSION_BITS};
use super::{ChangeSet, Committer, OutputDeclaration, TaskInputVersion};
use crate::files::TaskFiles;
use crate::files::companions::is_log_of_output;
use crate::files::contents::WrittenFile;
use crate::files::listing::mtime_ns;
pub(super) use content::ContentTransfer;
use content::OutputFile;

const READ_BUFFER_BYTES: usize = 64 << 10;

/// Unpacks the result of one task.
pub(super) struct ResultUnpacker<'a> {
    committer: &'a Committer,
    task: TaskId,
    task_files: &'a TaskFiles,
    unpacked_entries: Vec<UnpackedEntry>,
    content_transfer: ContentTransfer,
    /// The attempt whose content files the result refers to, if any.
    pub(super) content_owner: Option<AttemptId>,
    /// The file whose content is being unpacked.
    current_file: Option<OutputFile>,
    /// The inputs that the task changed or deleted, by local path, each with its [`local_prefix_len`] and the version
    /// that the task received.
    changed_inputs: BTreeMap<LocalPath, (u32, TaskInputVersion)>,
    pub(super) created_directories: BTreeSet<PathBuf>,
    /// The original modification time of each existing directory that the task did not change, by local path. The times
    /// are restored at the end, because moving files into a directory updates its time.
    unchanged_dir_mtimes: BTreeMap<LocalPath, i64>,
    /// The parent directories of the next entry from which the task removed permissions, such as `out` after
    /// `chmod 700 out` with `-o out/a.txt`. The host sends them although they are not declared outputs.
    restricted_parents: Vec<FileEntry>,
    /// For each restricted parent that was an input, the version that the task received, by task path.
    restricted_parent_input_versions: BTreeMap<Vec<u8>, TaskInputVersion>,
    /// The caveats found so far, each with its local path.
    notes: Vec<(LocalPath, OutputNoteKind)>,
}

/// A file, symlink or directory from the result, with its local path and attributes.
struct UnpackedEntry {
    /// `None` for a directory or a deletion.
    temp_path: Option<PathBuf>,
    /// The local path, as it appears in messages and in the journal.
    local_path: LocalPath,
    destination: EntryDestination,
    /// See [`local_prefix_len`].
    prefix_len: u32,
    content: CommittedContent,
    declaration: OutputDeclaration,
    attributes: FileAttributes,
    /// The mode that the host sent, before the local umask is applied.
    sent_mode: u32,
}

/// Where an entry goes.
#[derive(Clone, PartialEq, Eq)]
enum EntryDestination {
    /// The entry is written to this resolved path on the local machine.
    Local(PathBuf),
    /// An existing file, symlink or directory is in the way. The string describes it for the user.
    Blocked(String),
    /// The entry is in a cache directory such as `target/`, so it is passed to successors but not written to the
    /// project.
    InCacheDirectory,
}

impl<'a> ResultUnpacker<'a> {
    pub(super) fn new(
        committer: &'a Committer,
        task: TaskId,
        task_files: &'a TaskFiles,
        content_transfer: ContentTransfer,
    ) -> Self {
        Self {
            committer,
            task,
            task_files,
            unpacked_entries: Vec::new(),
            content_transfer,
            content_owner: None,
            current_file: None,
            changed_inputs: BTreeMap::new(),
            created_directories: BTreeSet::new(),
            unchanged_dir_mtimes: BTreeMap::new(),
            restricted_parents: Vec::new(),
            restricted_parent_input_versions: BTreeMap::new(),
            notes: Vec::new(),
        }
    }

    /// Reads the whole result, and returns its changes.
    pub(super) fn unpack(&mut self, result: &mut impl Read) -> io::Result<ChangeSet> {
        let mut decoder = FileEntryDecoder::default();
        for_each_record(result, READ_BUFFER_BYTES, |channel, payload| {
            match (channel, &mut self.current_file, self.unpacked_entries.last()) {
                (CaptureChannel::Content, Some(file), Some(last_entry)) => {
                    file.append(payload).map_err(|error| error_with_path(last_entry.local_path.as_path(), &error))?;
                }
                (CaptureChannel::ContentFile, file, last_entry) => {
                    let content = ContentFile::decode(payload).map_err(io::Error::other)?;
                    self.content_owner = Some(content.attempt);
                    if let (Some(file), Some(last_entry)) = (file, last_entry) {
                        file.fill_from(
                            &self.committer.spool.content_path(&content),
                            content.blob,
                            self.content_transfer,
                        )
                        .map_err(|error| error_with_path(last_entry.local_path.as_path(), &error))?;
                    }
                }
                (CaptureChannel::Entry, ..) => {
                    for sent_entry in &decoder.push(payload).map_err(io::Error::other)? {
                        self.process_sent_entry(sent_entry)?;
                    }
                }
                _ => {}
            }
            Ok(true)
        })?;
        self.finish_current_file()?;
        self.join_logs_to_databases();
        self.build_change_set()
    }

    fn process_sent_entry(&mut self, sent_entry: &FileEntry) -> io::Result<()> {
        self.finish_current_file()?;
        let task_path = sent_entry.removed_path().unwrap_or(&sent_entry.path);
        let output = self.task_files.outputs.iter().find(|output| output.pattern.covers(task_path));
        // A directory that no declared output covers is a restricted parent.
        if output.is_none() && sent_entry.kind == FileEntryKind::Directory {
            match sent_entry.removed_path() {
                Some(task_path) => {
                    _ = self.restricted_parent_input_versions.insert(
                        task_path.to_vec(),
                        input_version_from_removal(sent_entry, CommittedContent::Directory),
                    );
                }
                None => self.restricted_parents.push(sent_entry.clone()),
            }
            return Ok(());
        }
        let output = output
            .or_else(|| self.task_files.outputs.iter().find(|output| is_log_of_output(sent_entry, output)))
            .ok_or_else(|| io::Error::other("received a file that is not among the declared outputs"))?;
        let local_path = output.local_path(task_path);
        // For an output file, this is a placeholder that `finish_current_file` replaces with the real hash.
        let blob = sent_entry.blob().unwrap_or_default();
        let content = match &sent_entry.kind {
            FileEntryKind::Directory if sent_entry.mode & UNCHANGED_DIR_FLAG != 0 => {
                CommittedContent::UnchangedDirectory
            }
            FileEntryKind::Directory => CommittedContent::Directory,
            FileEntryKind::Symlink { target } => {
                match (symlink_content(target), self.input_symlink_hash(&local_path)) {
                    (content, Some(input_blob)) if content.blob() == Some(input_blob) => {
                        CommittedContent::UnchangedSymlink(input_blob)
                    }
                    (content, _) => content,
                }
            }
            FileEntryKind::File { content: ContentSource::InlineUnchanged, .. } => {
                CommittedContent::UnchangedInput(blob)
            }
            FileEntryKind::File { .. } => CommittedContent::File(blob),
        };
        // The host sends cache directories last, starting with an annotation entry. All later entries belong to caches.
        if sent_entry.annotated_cache().is_some()
            || self
                .unpacked_entries
                .last()
                .is_some_and(|last_entry| last_entry.destination == EntryDestination::InCacheDirectory)
        {
            let content = if sent_entry.removed_path().is_some() { CommittedContent::Deleted } else { content };
            return self.add_unpacked_entry(
                sent_entry,
                local_path,
                EntryDestination::InCacheDirectory,
                content,
                OutputDeclaration::Undeclared,
            );
        }
        if sent_entry.removed_path().is_some() {
            self.changed_inputs.insert(
                local_path.clone(),
                (local_prefix_len(&local_path, sent_entry), input_version_from_removal(sent_entry, content)),
            );
            return Ok(());
        }
        // An old copy of an optional output may have come with a directory among the task's inputs.
        let is_old_copy = content.is_unchanged()
            && !self.task_files.is_synced()
            && !self.task_files.names_input(&local_path)
            && !self.task_files.updates_in_place(output);
        let is_required = |output: &DeclaredOutput| !output.is_optional && output.pattern.covers(task_path);
        if is_old_copy && output.is_optional && !self.task_files.outputs.iter().any(is_required) {
            return Ok(());
        }
        titan_config::paths::check_project_exists(&self.committer.project.root)?;
        let declaration = if !self.task_files.has_declared_outputs() {
            OutputDeclaration::Undeclared
        } else if output.declared_path() == local_path {
            OutputDeclaration::ByName
        } else {
            OutputDeclaration::ByPattern
        };
        // A host sends an input directory even if only its modification time has changed. If the directory no longer
        // exists locally, skip it, rather than recreating it or reporting its path as blocked.
        let is_input_directory = self
            .changed_inputs
            .get(&local_path)
            .is_some_and(|(_, input_version)| input_version.content == Some(CommittedContent::Directory));
        let is_undeclared_directory =
            content == CommittedContent::Directory && declaration == OutputDeclaration::Undeclared;
        if is_input_directory
            && is_undeclared_directory
            && !self.committer.project.is_on_host()
            && !self.is_directory_without_symlinks(&local_path)
        {
            self.changed_inputs.remove(&local_path);
            return Ok(());
        }
        let destination = self
            .prepare_destination(&local_path, &output.declared_path(), content)
            .map_err(|error| error_with_path(local_path.as_path(), &error))?;
        if let (CommittedContent::UnchangedDirectory, EntryDestination::Local(resolved_path)) = (content, &destination)
            && !self.created_directories.contains(resolved_path)
        {
            self.unchanged_dir_mtimes.insert(
                local_path.clone(),
                mtime_ns(&resolved_path.metadata().map_err(|error| error_with_path(local_path.as_path(), &error))?),
            );
        }
        self.add_restricted_parents(output)?;
        self.add_unpacked_entry(sent_entry, local_path, destination, content, declaration)
    }

    /// Ties each transaction log that the task wrote, such as `a.db-wal`, to the database that it sent.
    ///
    /// The database counts as written even if its own file is unchanged, so that a conflict preserves both files. If
    /// the database is not written at its own path, the log is not written either.
    fn join_logs_to_databases(&mut self) {
        for index in 0..self.unpacked_entries.len() {
            // Hosts send entries in the order of their paths, so a database shortly precedes its log.
            let (earlier_entries, [log, ..]) = self.unpacked_entries.split_at_mut(index) else { break };
            let Some(database_path) = database_of_log(&log.local_path) else { continue };
            let database = earlier_entries
                .iter_mut()
                .rev()
                .take_while(|entry| entry.local_path.starts_with(database_path))
                .find(|entry| *entry.local_path == *database_path);
            let Some(database) = database.filter(|entry| entry.temp_path.as_deref().is_some_and(is_database)) else {
                continue;
            };
            let has_content = log.temp_path.iter().any(|path| path.metadata().is_ok_and(|log| log.len() > 0));
            if !has_content || !matches!(log.content, CommittedContent::File(_)) {
                continue;
            }
            if let CommittedContent::UnchangedInput(blob) = database.content {
                database.content = CommittedContent::File(blob);
            }
            let own_path = resolve_path(&self.committer.project.root, &database.local_path);
            if matches!(log.destination, EntryDestination::Local(_))
                && database.destination != EntryDestination::Local(own_path)
            {
                let reason =
                    format!("it belongs with {}, which is not a regular file", database.local_path.as_path().display());
                log.destination = EntryDestination::Blocked(reason);
            }
        }
    }

    /// Records an entry, and creates the temporary file that receives its content.
    fn add_unpacked_entry(
        &mut self,
        sent_entry: &FileEntry,
        local_path: LocalPath,
        destination: EntryDestination,
        content: CommittedContent,
        declaration: OutputDeclaration,
    ) -> io::Result<()> {
        let attributes = self.compute_attributes(sent_entry, &local_path, &destination, declaration);
        let temp_path = match content {
            CommittedContent::Deleted => None,
            _ => self
                .create_temp_file(sent_entry, &destination, attributes.mode)
                .map_err(|error| error_with_path(local_path.as_path(), &error))?,
        };
        let prefix_len = local_prefix_len(&local_path, sent_entry);
        let sent_mode = sent_entry.mode & PERMISSION_BITS;
        let unpacked_entry = UnpackedEntry {
            temp_path,
            local_path,
            destination,
            prefix_len,
            content,
            declaration,
            attributes,
            sent_mode,
        };
        if self.has_uncertain_mode(&unpacked_entry, sent_entry) {
            self.add_mode_caveat(&unpacked_entry.local_path);
        }
        self.unpacked_entries.push(unpacked_entry);
        Ok(())
    }

    /// Returns the hash of the symlink that the task received as input at `local_path`, if any.
    fn input_symlink_hash(&self, local_path: &LocalPath) -> Option<BlobId> {
        if let CommittedContent::Symlink(blob) = self.changed_inputs.get(local_path)?.1.content? {
            Some(blob)
        } else {
            None
        }
    }

    /// Creates the temporary file or symlink for an entry, and returns its path. Returns `None` for a directory.
    ///
    /// The file is created next to its local destination, or in the batch directory if it has none.
    fn create_temp_file(
        &mut self,
        sent_entry: &FileEntry,
        destination: &EntryDestination,
        mode: u32,
    ) -> io::Result<Option<PathBuf>> {
        let temp_path_base = match destination {
            EntryDestination::Local(resolved_path) => resolved_path.clone(),
            _ => self.committer.backups.batch_dir.join("output"),
        };
        let temp_path = self.committer.temp_path_for(&temp_path_base);
        let temp_files = &self.committer.temp_files;
        match &sent_entry.kind {
            FileEntryKind::Directory => return Ok(None),
            FileEntryKind::Symlink { target } => {
                temp_files.create(&temp_path, || symlink(path_from_bytes(target), &temp_path))?;
            }
            FileEntryKind::File { .. } => {
                let create = || OpenOptions::new().write(true).create_new(true).mode(mode).open(&temp_path);
                let file = temp_files.create(&temp_path, create)?;
                // If the manager runs on a host, successors get the file's mode from this copy. Restore the bits that
                // the umask has cleared.
                if self.committer.project.is_on_host() && mode & *UMASK != 0 {
                    file.set_permissions(Permissions::from_mode(mode))?;
                }
                self.current_file = Some(OutputFile::new(file, temp_path.clone()));
            }
        }
        Ok(Some(temp_path))
    }

    /// Flushes the file that is being unpacked, if any, and records its hash.
    fn finish_current_file(&mut self) -> io::Result<()> {
        let (Some(file), Some(last_entry)) = (self.current_file.take(), self.unpacked_entries.last_mut()) else {
            return Ok(());
        };
        let hash = file
            .finish(time_from_unix_nanos(last_entry.attributes.mtime_ns))
            .map_err(|error| error_with_path(last_entry.local_path.as_path(), &error))?;
        if let CommittedContent::File(blob) | CommittedContent::UnchangedInput(blob) = &mut last_entry.content {
            *blob = hash;
        }
        // The host reports a file as written even if the task only hard-linked it or ran a no-op `chmod`. So an
        // undeclared file counts as unchanged if it has the content, mode and modification time of the input. A
        // declared output still counts as written, because the task more likely did write it, for example with `cp -p`.
        if let (CommittedContent::File(blob), Some((_, input_version))) =
            (last_entry.content, self.changed_inputs.get(&last_entry.local_path))
            && last_entry.declaration == OutputDeclaration::Undeclared
        {
            let has_same_content = input_version.content == Some(last_entry.content);
            let has_same_mode = input_version.mode_change.is_some_and(ModeChange::is_unchanged);
            let has_same_mtime =
                input_version.size_and_mtime.is_some_and(|(_, mtime_ns)| mtime_ns == last_entry.attributes.mtime_ns);
            if has_same_content && has_same_mode && has_same_mtime {
                last_entry.content = CommittedContent::UnchangedInput(blob);
            }
        }
        Ok(())
    }

    /// Describes the staged files that came with a hash. Must be called before they are renamed.
    pub(super) fn written_files(&self) -> Vec<WrittenFile> {
        let describe = |entry: &UnpackedEntry| match (&entry.temp_path, &entry.destination, entry.content) {
            (Some(temp_path), EntryDestination::Local(destination), CommittedContent::File(blob)) => {
                WrittenFile::observe(temp_path, destination, blob)
            }
            _ => None,
        };
        if self.content_owner.is_none() {
            Vec::new()
        } else {
            self.unpacked_entries.iter().filter_map(describe).collect()
        }
    }

    /// Removes the temporary files, and any newly created directories that are empty.
    pub(super) fn roll_back(&self) {
        for temp_path in self.unpacked_entries.iter().filter_map(|entry| entry.temp_path.as_ref()) {
            self.committer.discard_temp_file(temp_path);
        }
        for directory in self.created_directories.iter().rev() {
            let _ = fs::remove_dir(directory);
        }
    }
}

/// Returns the number of leading bytes to strip from `local_path` to get the entry's task path.
///
/// For example, for the local path `/data/x/y` and the task path `x/y`, this is 6, the length of `/data/`. It is 0
/// for a mirrored path.
fn local_prefix_len(local_path: &LocalPath, sent_entry: &FileEntry) -> u32 {
    let task_path = sent_entry.removed_path().unwrap_or(&sent_entry.path);
    local_path.strip_suffix(task_path).map_or(0, <[u8]>::len) as u32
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
